//! The `lease` workload, which checks that leases are exclusive and that they expire.
//!
//! Both checks use only the clients' clock, with a tolerance of [`CLOCK_TOLERANCE`] because cluster
//! time may differ from that clock. The simulator additionally replays the state machine.
//!
//! An operation with an unknown outcome can explain an apparent violation, but never proves one.

use std::{collections::BTreeMap, time::Duration};

use sixbells_checker::{
    Explanation, OpError, Verdict,
    budget::Budget,
    history::{Completion, Event},
    report::Check,
};
use sixbells_jepsen::internal::replay::{Act, Typed, debug_truncated};

use super::{Action, Evidence, Generator, Reply, Script, SuiteScript};
use crate::machine::{Command, Response, Workbench};

/// The maximum assumed difference between cluster time and the clients' clock.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The [`Script`] of the `lease` workload.
#[derive(Clone, Copy, Debug)]
pub struct Leases(pub SuiteScript);

impl Script for Leases {
    fn goes_by_time(&self) -> bool {
        true
    }

    fn generator(&self, worker: u64) -> Box<dyn Generator> {
        self.0.generator(worker)
    }

    fn completion(&self, action: &Action, reply: &Reply) -> Completion {
        self.0.completion(action, reply)
    }

    fn final_reads(&self, nodes: &[u64], events: &[Event]) -> Vec<(u64, Action)> {
        self.0.final_reads(nodes, events)
    }

    fn check(&self, evidence: &Evidence<'_>, _budget: &mut Budget) -> Result<Vec<Check>, OpError> {
        let check = |name: &str, result: LeaseCheckResult| {
            let verdict = match result {
                (_, Some(sentence)) => {
                    let explanation = Explanation { sentence, ..Explanation::default() };
                    Verdict::Invalid { explanation }
                }
                (0, None) => {
                    Verdict::Unknown { why: "the history has no leases to check".to_owned() }
                }
                (operations, None) => Verdict::Valid { operations, partitions: 1 },
            };
            Check { name: name.to_owned(), verdict, details: serde_json::Value::Null }
        };
        Ok(vec![
            check("one holder", check_exclusive(evidence.typed)),
            check("a lease ends", check_expiry(evidence.typed)),
        ])
    }
}

/// The number of operations checked, and the first violation.
type LeaseCheckResult = (usize, Option<String>);

/// The time bounds of one lease acquisition, on the clients' clock.
#[derive(Clone, Copy)]
struct LeaseInterval {
    owner: i64,
    /// The start of the interval in which the lease is definitely held.
    held_from: u64,
    /// The end of that interval.
    held_until: u64,
    /// The time by which the lease has definitely expired.
    expired_by: u64,
    /// The index of the operation that acquired the lease.
    op_index: usize,
}

const CLOCK_TOLERANCE_NS: u64 = 1_000_000_000 * CLOCK_TOLERANCE.as_secs();

/// Returns the bounds of every acquisition or renewal that may have succeeded, by lease key.
fn lease_intervals(operations: &[Typed<Workbench>]) -> BTreeMap<i64, Vec<LeaseInterval>> {
    let mut intervals = BTreeMap::<i64, Vec<LeaseInterval>>::new();
    for (op_index, operation) in operations.iter().enumerate() {
        let Act::Write { command: Command::Borrow { key, owner, ms }, response } = &operation.act
        else {
            continue;
        };
        let length = ms * 1_000_000;
        let (held_from, held_until, expired_by) = match (operation.returned, response) {
            (Some(held_from), Some(Response::Done)) => {
                (held_from, operation.invoked + length, held_from.saturating_add(length))
            }
            (Some(_), _) => continue,
            // An operation with an unknown outcome may take effect at any later time, or never.
            (None, _) => (u64::MAX, 0, u64::MAX),
        };
        let owner = *owner;
        let held_until = held_until.saturating_sub(CLOCK_TOLERANCE_NS);
        let expired_by = expired_by.saturating_add(CLOCK_TOLERANCE_NS);
        intervals.entry(*key).or_default().push(LeaseInterval {
            owner,
            held_from,
            held_until,
            expired_by,
            op_index,
        });
    }

    // A lease may be free as soon as its owner invokes a release.
    for operation in operations {
        if let Act::Write { command: Command::GiveBack { key, owner }, .. } = &operation.act {
            for lease in intervals.get_mut(key).into_iter().flatten().filter(|h| h.owner == *owner)
            {
                lease.held_until = lease.held_until.min(operation.invoked);
            }
        }
    }
    intervals
}

/// Checks that no lease was acquired while another owner definitely held it.
pub(crate) fn check_exclusive(operations: &[Typed<Workbench>]) -> LeaseCheckResult {
    let mut checked = 0;
    for leases in lease_intervals(operations).values() {
        for one in leases.iter().filter(|held| held.held_from < held.held_until) {
            checked += 1;
            let other = leases.iter().find(|other| {
                let operation = &operations[other.op_index];
                let within = one.held_from < operation.invoked
                    && operation.returned.is_some_and(|returned| returned < one.held_until);
                other.owner != one.owner && within
            });
            if let Some(other) = other {
                let [one, other] =
                    [one, other].map(|held| debug_truncated(&operations[held.op_index]));
                return (checked, Some(format!("{other}, but the lease was still held: {one}")));
            }
        }
    }
    (checked, None)
}

/// Checks that no acquisition was rejected because of a lease that had definitely expired.
fn check_expiry(operations: &[Typed<Workbench>]) -> LeaseCheckResult {
    let held = lease_intervals(operations);
    let mut checked = 0;
    for rejected in operations {
        let Act::Write {
            command: Command::Borrow { key, .. },
            response: Some(Response::Found(Some(owner))),
        } = &rejected.act
        else {
            continue;
        };
        checked += 1;
        let leases = held.get(key).into_iter().flatten().filter(|held| held.owner == *owner);
        let last = leases.max_by_key(|held| held.expired_by);
        if let Some(last) = last.filter(|held| held.expired_by < rejected.invoked) {
            let rejected = debug_truncated(rejected);
            let last = debug_truncated(&operations[last.op_index]);
            return (checked, Some(format!("{rejected}, but that lease had expired: {last}")));
        }
    }
    (checked, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn operation(number: u64, at: u64, command: Command, response: Response) -> Typed<Workbench> {
        let act = Act::Write { command, response: Some(response) };
        let (invoked, returned) = (at * SECOND, Some(at * SECOND + 1));
        Typed { process: number, number, node: None, invoked, returned, act }
    }

    fn acquire(owner: i64) -> Command {
        Command::Borrow { key: 1, owner, ms: 10_000 }
    }

    /// In the first history, both owners hold the lease from second 5 to second 10.
    #[test]
    fn detects_overlapping_holders() {
        let first = operation(1, 0, acquire(7), Response::Done);
        let second = |at| operation(2, at, acquire(8), Response::Done);
        assert!(check_exclusive(&[first.clone(), second(5)]).1.is_some());
        assert_eq!(check_exclusive(&[first.clone(), second(10)]), (2, None));
        let release = operation(3, 4, Command::GiveBack { key: 1, owner: 7 }, Response::Done);
        assert_eq!(check_exclusive(&[first, release, second(5)]), (2, None));
    }

    #[test]
    fn detects_lease_that_does_not_expire() {
        let first = operation(1, 0, acquire(7), Response::Done);
        let rejected = |at| operation(2, at, acquire(8), Response::Found(Some(7)));
        assert_eq!(check_expiry(&[first.clone(), rejected(9)]), (1, None));
        assert!(check_expiry(&[first.clone(), rejected(12)]).1.is_some());
        let unknown = Typed { returned: None, ..operation(3, 1, acquire(7), Response::Done) };
        assert_eq!(
            check_expiry(&[first, unknown, rejected(12)]),
            (1, None),
            "it may have been renewed"
        );
    }
}
