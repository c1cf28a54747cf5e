//! A checker for a bounded priority queue: the Rust twin of `priority_queue.py`.
//!
//! ```sh
//! cargo run -p sixbells-checker --example priority_queue -- history.jsonl --html timeline.html
//! ```

use std::process::ExitCode;

use serde::Deserialize;
use serde_json::{Value, json};
use sixbells_checker::command;
use sixbells_checker::model::{HistoryModel, Spec};

const CAPACITY: usize = 8;

/// A priority and an ID. The lowest priority is popped first.
type Job = (u64, u64);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Op {
    Push(Job),
    Pop,
}

pub(crate) fn model() -> impl HistoryModel + Clone {
    let spec = Spec::new(Vec::new(), |jobs: &Vec<Job>, op: &Op, output: Option<&Value>| {
        let mut jobs = jobs.clone();
        let result = match *op {
            Op::Push(_) if jobs.len() == CAPACITY => json!("full"),
            Op::Push(job) => {
                jobs.insert(jobs.partition_point(|other| other.0 <= job.0), job);
                json!("stored")
            }
            Op::Pop if jobs.is_empty() => Value::Null,
            Op::Pop => json!(jobs.remove(0).1),
        };
        output.is_none_or(|output| *output == result).then_some(jobs)
    });
    spec.named("priority queue")
}

fn main() -> ExitCode {
    command::main_with(&model())
}
