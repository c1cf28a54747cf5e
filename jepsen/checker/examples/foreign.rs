//! Checks Jepsen histories through the library API.
//!
//! ```text
//! cargo run -p sixbells-checker --example foreign
//! ```
//!
//! Jepsen's `history.edn` has one map per event. A process *invokes* an operation, then completes
//! it with `:ok`, `:fail` (it had no effect) or `:info` (the outcome is unknown). To check a
//! history:
//! 1. Parse it. Malformed events are reported with their line number.
//! 2. Pair the events into operations.
//! 3. Check the operations against a [`model`](sixbells_checker::model). This example uses a
//!    compare-and-set register, and a key-value store whose values are `[key value]`.
//!
//! Use [`History::read`] for a file, or `Operations::read` for a very large one. The command-line
//! equivalent is `cargo jepsen check history.edn --model kv`.

use std::error::Error;
use std::time::Duration;

use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Format, History};
use sixbells_checker::linearizable::{Verdict, check_operations};
use sixbells_checker::model::{HistoryModel, Keyed, Register};

/// An invalid history. Process 1's cas timed out, but it took effect, because process 2 read its
/// value. Process 2's second read is therefore stale.
const REGISTER: &str = "
{:index 0, :time 1000000, :process 0, :type :invoke, :f :write, :value 3}
{:index 1, :time 3000000, :process 0, :type :ok, :f :write, :value 3}
{:index 2, :time 4000000, :process 1, :type :invoke, :f :cas, :value [3 4]}
{:index 3, :time 5000000, :process :nemesis, :type :info, :f :partition, :value :majority}
{:index 4, :time 6000000, :process 2, :type :invoke, :f :read, :value nil}
{:index 5, :time 8000000, :process 2, :type :ok, :f :read, :value 4}
{:index 6, :time 9000000, :process 1, :type :info, :f :cas, :value [3 4], :error :timeout}
{:index 7, :time 9500000, :process 2, :type :invoke, :f :read, :value nil}
{:index 8, :time 9900000, :process 2, :type :ok, :f :read, :value 3}
";

/// A valid key-value history. The reads of key 1 are concurrent with the write of 5, so the first
/// read may miss it.
const KEYED: &str = "
[{:process 0, :type :invoke, :f :write, :value [1 5], :time 10}
 {:process 1, :type :invoke, :f :read, :value [1 nil], :time 20}
 {:process 1, :type :ok, :f :read, :value [1 nil], :time 30}
 {:process 1, :type :invoke, :f :read, :value [1 nil], :time 40}
 {:process 2, :type :invoke, :f :cas, :value [2 [7 8]], :time 45}
 {:process 1, :type :ok, :f :read, :value [1 5], :time 50}
 {:process 2, :type :fail, :f :cas, :value [2 [7 8]], :time 55}
 {:process 0, :type :ok, :f :write, :value [1 5], :time 60}]
";

fn check_history(
    name: &str,
    text: &str,
    mut model: impl HistoryModel,
) -> Result<Verdict, Box<dyn Error>> {
    let history = History::parse(name, text, Format::Edn)?;
    let (clock, operations) = history.operations()?;
    let mut budget = Budget::new(Duration::from_mins(1), 1 << 30);
    let verdict = check_operations(&mut model, &operations, clock, &[], &mut budget);
    // If the model cannot parse an operation, report its line number.
    Ok(verdict.map_err(|error| history.error_at(error.index, error.reason))?)
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("etcd.edn: {}", check_history("etcd.edn", REGISTER, Register::with_cas())?);
    println!("keyed.edn: {}", check_history("keyed.edn", KEYED, Keyed::kv())?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_read_fails_and_concurrent_reads_pass() {
        let stale = check_history("etcd.edn", REGISTER, Register::with_cas()).unwrap().to_string();
        assert!(stale.starts_with("not linearizable: stale read: process 2 read 3"), "{stale}");
        let overlapping = check_history("keyed.edn", KEYED, Keyed::kv()).unwrap();
        assert_eq!(overlapping.unwrap().orders.len(), 1);
        let other = check_history("etcd.edn", REGISTER, Keyed::kv()).unwrap_err().to_string();
        assert!(other.starts_with("etcd.edn:2: "), "{other}");
    }
}
