//! Groups processes into timeline rows (lanes), one per client thread.
//!
//! After an unknown outcome, a Jepsen worker continues under a new process ID: its old ID plus the
//! number of workers. One thread can therefore have hundreds of IDs, and a row for each would be
//! unreadable.
//!
//! Processes are grouped only if the whole history follows that rule, so that every non-initial
//! process has a predecessor that crashed before it started. Otherwise, each gets its own lane.
//!
//! In a history with one record per operation, the parser names the successors of client `w1`
//! `w1#2`, `w1#3` and so on. The IDs of named processes mean nothing, so they are grouped by name.
//!
//! Every process is in exactly one lane, and lanes are sorted by their first process.

use std::collections::BTreeMap;

use crate::collection::Map;
use crate::history::{Operation, Outcome};

/// The maximum number of candidate worker counts to try.
const TRIES_MAX: usize = 1000;

/// The first and last invocation time of a process, and whether its last outcome is unknown.
#[derive(Clone, Copy)]
struct ProcessLifetime {
    first: u64,
    last: u64,
    crashed: bool,
}

/// Returns the process IDs of each lane, in chronological order. `names` has the names of the
/// processes that have one.
pub(super) fn assign(operations: &[Operation], names: &BTreeMap<u64, String>) -> Vec<Vec<u64>> {
    let mut lifetimes: BTreeMap<u64, ProcessLifetime> = BTreeMap::new();
    for operation in operations {
        let invoked = operation.invoked;
        let crashed = operation.outcome == Outcome::Info;
        let lifetime = lifetimes.entry(operation.process).or_insert(ProcessLifetime {
            first: invoked,
            last: invoked,
            crashed,
        });
        lifetime.last = invoked.max(lifetime.last);
        lifetime.crashed = crashed;
    }
    if !names.is_empty() {
        return group_by_name(&lifetimes, names);
    }
    let Some(workers) = infer_worker_count(&lifetimes) else {
        return lifetimes.keys().map(|process| vec![*process]).collect();
    };

    // Processes with equal IDs modulo the worker count share a lane. IDs are visited in ascending
    // order, which sorts the lanes too.
    let mut lanes = Vec::new();
    let mut lane_by_worker = Map::default();
    let base = lifetimes.keys().next().copied().unwrap_or_default();
    for process in lifetimes.keys() {
        let lane: usize = *lane_by_worker.entry((process - base) % workers).or_insert_with(|| {
            lanes.push(Vec::new());
            lanes.len() - 1
        });
        lanes[lane].push(*process);
    }
    lanes
}

/// Puts each process named `client#n` in the lane of its predecessor, if that one crashed.
fn group_by_name(
    lifetimes: &BTreeMap<u64, ProcessLifetime>,
    names: &BTreeMap<u64, String>,
) -> Vec<Vec<u64>> {
    let mut lanes: Vec<Vec<u64>> = Vec::new();
    // The lane of each crashed process, by the name that its successor would have.
    let mut awaited: Map<String, (usize, String)> = Map::default();
    // Names get their IDs in order of appearance, so a predecessor is visited first.
    for (process, lifetime) in lifetimes {
        let name = names.get(process).cloned().unwrap_or_else(|| process.to_string());
        let (lane, client) = awaited.remove(&name).unwrap_or_else(|| {
            lanes.push(Vec::new());
            (lanes.len() - 1, name)
        });
        lanes[lane].push(*process);
        if lifetime.crashed {
            awaited.insert(format!("{client}#{}", lanes[lane].len() + 1), (lane, client));
        }
    }
    lanes
}

/// Infers the smallest worker count that fits all process IDs, if any process has a successor.
fn infer_worker_count(lifetimes: &BTreeMap<u64, ProcessLifetime>) -> Option<u64> {
    let base = *lifetimes.keys().next()?;
    let (crashed, _) = lifetimes.iter().find(|(_, lifetime)| lifetime.crashed)?;
    let candidates = lifetimes.range(crashed + 1..).map(|(process, _)| process - crashed);
    candidates.take(TRIES_MAX).find(|workers| {
        lifetimes.iter().all(|(process, lifetime)| {
            let predecessor =
                process.checked_sub(*workers).filter(|predecessor| *predecessor >= base);
            let Some(predecessor) = predecessor else { return true };
            let predecessor = lifetimes.get(&predecessor);
            predecessor.is_some_and(|predecessor| {
                predecessor.crashed && predecessor.last <= lifetime.first
            })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Completion, Recorder, Value, pairing};

    fn lanes(rounds: &[(u64, bool)], workers: u64) -> Vec<Vec<u64>> {
        let recorder = Recorder::new(workers);
        let mut all: Vec<_> = (0..workers).map(|number| recorder.worker(number)).collect();
        for (number, crash) in rounds {
            let worker = all.iter_mut().find(|w| w.process() % workers == *number).unwrap();
            worker.invoke("write", Value::Int(1));
            let end = if *crash {
                Completion::Info("lost".to_owned())
            } else {
                Completion::Ok(Value::Int(1))
            };
            worker.complete(end, None, None);
        }
        assign(&pairing::pair(&recorder.events()).unwrap().1, &BTreeMap::new())
    }

    #[test]
    fn processes_of_one_worker_share_a_lane() {
        let rounds =
            [(0, false), (1, true), (2, true), (1, true), (0, false), (1, false), (2, false)];
        assert_eq!(lanes(&rounds, 3), [vec![0], vec![1, 4, 7], vec![2, 5]]);
    }

    #[test]
    fn unrelated_processes_get_separate_lanes() {
        assert_eq!(lanes(&[(0, false), (1, false), (2, true)], 3), [[0], [1], [2]]);
    }
}
