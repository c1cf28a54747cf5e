//! The `set` workload, in which clients add unique elements to one set.
//!
//! [`SetWorkload`] generates the operations. [`set`] checks that no acknowledged element is lost,
//! and [`linearizable`] checks the intermediate reads.
//!
//! A final read goes through every node, because a node that lost data would go unnoticed if only
//! the others were read.

use std::collections::BTreeSet;

use sixbells_checker::{
    OpError, Verdict,
    budget::Budget,
    history::{Completion, Event, Value},
    linearizable,
    model::Set,
    report::Check,
    set,
};
use sixbells_test::generator::{Invocation, SetWorker, SetWorkload};

use super::{Action, Evidence, Generator, Reply, Request, Script, unexpected_reply};
use crate::machine::{Answer, Command, Query, Response};

/// The [`Script`] of the `set` workload.
#[derive(Clone, Copy, Debug)]
pub struct Elements(pub SetWorkload);

impl Script for Elements {
    fn generator(&self, worker: u64) -> Box<dyn Generator> {
        Box::new(self.0.worker(worker))
    }

    fn completion(&self, action: &Action, reply: &Reply) -> Completion {
        let invocation = &action.invocation;
        match (reply, invocation.f) {
            (Reply::Response(Response::Done), "add") => Completion::Ok(invocation.value()),
            (Reply::Answer(Answer::Set(elements)), "read") => {
                let elements: BTreeSet<Value> = elements.iter().copied().map(Value::Int).collect();
                Completion::Ok(Value::Set(elements))
            }
            _ => unexpected_reply(reply),
        }
    }

    fn final_reads(&self, nodes: &[u64], _events: &[Event]) -> Vec<(u64, Action)> {
        nodes.iter().map(|node| (*node, action(SetWorkload::final_read()))).collect()
    }

    fn check(&self, evidence: &Evidence<'_>, budget: &mut Budget) -> Result<Vec<Check>, OpError> {
        let Evidence { clock, operations, .. } = *evidence;
        let report = set::check(operations)?;
        let details = serde_json::to_value(&report).unwrap_or_default();
        let verdict = match report.verdict {
            // Without a successful final read, lost elements could go undetected.
            Verdict::Valid { .. } if report.final_reads == 0 => {
                let why = "no read succeeded after the last acknowledged add";
                Verdict::Unknown { why: why.to_owned() }
            }
            verdict => verdict,
        };
        let set_check = Check { name: "set".to_owned(), verdict, details };
        let mut model = Set::whole();
        let verdict =
            linearizable::check_operations(&mut model, operations, clock, &[], budget)?.into();
        let name = "linearizable (set)".to_owned();
        Ok(vec![set_check, Check { name, verdict, details: serde_json::Value::Null }])
    }
}

impl Generator for SetWorker {
    fn next_operation(&mut self) -> Action {
        action(SetWorker::next_operation(self))
    }

    fn observe(&mut self, _action: &Action, _reply: &Reply) {}
}

/// Translates a generated invocation into a request.
fn action(invocation: Invocation) -> Action {
    let request = match (invocation.f, &invocation.argument) {
        ("add", Value::Int(element)) => Request::Write(Command::Add(*element)),
        _ => Request::Read(Query::Set),
    };
    Action { invocation, request }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn translates_requests_and_replies() {
        let elements = Elements(SetWorkload::new(1, 2));
        let add = action(Invocation { f: "add", key: None, argument: 5.into() });
        assert_matches!(add.request, Request::Write(Command::Add(5)));
        let done = elements.completion(&add, &Reply::Response(Response::Done));
        assert_eq!(done, Completion::Ok(5.into()));
        let read = action(SetWorkload::final_read());
        assert_matches!(read.request, Request::Read(Query::Set));
        let seen = elements.completion(&read, &Reply::Answer(Answer::Set(vec![1, 2])));
        assert_eq!(seen, Completion::Ok(Value::Set([1, 2].map(Value::Int).into())));
        let unexpected = elements.completion(&add, &Reply::Answer(Answer::Set(Vec::new())));
        assert_matches!(unexpected, Completion::Info(_));
    }

    #[test]
    fn final_reads_go_through_every_node() {
        let reads = Elements(SetWorkload::new(1, 2)).final_reads(&[1, 2, 3], &[]);
        assert_eq!(reads.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [1, 2, 3]);
    }
}
