//! Seeded generators of register and set operations.
//!
//! All clients share a [`RegisterWorkload`] or [`SetWorkload`], and each draws operations from the
//! generator for its worker number. The test runner paces and sends them.
//!
//! In the register workload, workers are divided into groups. Each worker performs its share of the
//! operations on its group's key, then moves to the group's next key. Keys are short-lived because
//! the cost of checking grows steeply with the number of operations per key, especially those with
//! an unknown outcome. In the set workload, each worker adds elements that no other worker adds.
//!
//! # Invariants
//!
//! - A worker's keys, functions and written values depend only on the seed and the worker number,
//!   not on timing or on other workers. Only the expected value of a compare-and-set depends on
//!   responses: it is the last value that the worker saw, because a guess would almost always fail.
//!   However, `sixbells-test` makes a worker that has fallen behind skip to the others' key.
//! - Written values are unique per key, so a read identifies the write that it observed.
//! - A key belongs to one group, and a worker never returns to an earlier key.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use sixbells_checker::history::Value;

/// An operation for a client to invoke.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invocation {
    /// The function name (Jepsen's `:f`), such as `read`.
    pub f: &'static str,
    /// The key, if the workload uses several independent objects.
    pub key: Option<i64>,
    /// The argument: a value, or a pair for a compare-and-set.
    pub argument: Value,
}

impl Invocation {
    /// Returns the value to record in the history: `[key argument]` if there is a key.
    pub fn value(&self) -> Value {
        self.keyed(self.argument.clone())
    }

    /// Pairs `result` with the key, if there is one, for recording in the history.
    pub fn keyed(&self, result: Value) -> Value {
        match self.key {
            Some(key) => Value::pair(key, result),
            None => result,
        }
    }
}

/// The relative weights of the register operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    /// Reads.
    pub read: u32,
    /// Writes of a fresh value.
    pub write: u32,
    /// Compare-and-sets to a fresh value.
    pub cas: u32,
}

/// A workload of reads, writes and compare-and-sets on independent registers.
#[derive(Clone, Copy, Debug)]
pub struct RegisterWorkload {
    /// The run's seed.
    pub seed: u64,
    /// The total number of workers.
    pub concurrency: u64,
    /// The number of workers that share a key. The last group may be smaller.
    pub group: u64,
    /// The number of operations that a full group performs on each key.
    pub operations_per_key: u64,
    /// The operation mix.
    pub mix: Mix,
}

impl RegisterWorkload {
    /// Creates a workload with groups of five, 150 operations per key, and the mix of Jepsen's etcd
    /// test.
    pub fn new(seed: u64, concurrency: u64) -> Self {
        let mix = Mix { read: 2, write: 2, cas: 1 };
        Self { seed, concurrency, group: 5, operations_per_key: 150, mix }
    }

    /// Returns the generator for worker `number`, counting from 0.
    ///
    /// # Panics
    ///
    /// Panics if the worker does not exist, the group size is zero, or all weights are zero.
    pub fn worker(&self, number: u64) -> RegisterWorker {
        assert!(number < self.concurrency, "worker {number} of {}", self.concurrency);
        assert!(self.group > 0, "a group needs at least one worker");
        assert!(self.mix.read + self.mix.write + self.mix.cas > 0, "the mix has no operations");
        let operations_per_key = (self.operations_per_key / self.group).max(1);
        RegisterWorker {
            workload: *self,
            number,
            operations_per_key,
            generated: 0,
            last_seen: None,
            rng: rng(self.seed, number),
        }
    }
}

/// An endless generator for one worker of a [`RegisterWorkload`].
#[derive(Debug)]
pub struct RegisterWorker {
    workload: RegisterWorkload,
    number: u64,
    operations_per_key: u64,
    generated: u64,
    /// The last value observed on the current key.
    last_seen: Option<i64>,
    rng: SmallRng,
}

impl RegisterWorker {
    /// Generates the next operation.
    pub fn next_operation(&mut self) -> Invocation {
        let RegisterWorkload { concurrency, group, mix, .. } = self.workload;
        let round = self.generated / self.operations_per_key;
        let step = self.generated % self.operations_per_key;
        self.generated += 1;
        if step == 0 {
            self.last_seen = None;
        }
        let groups = concurrency.div_ceil(group);
        let key = Some(saturating_i64(round * groups + self.number / group));
        // Values start at 1 and step by the group size, so workers in a group never share one.
        let fresh = saturating_i64(step * group + self.number % group + 1);
        let draw = self.rng.random_range(0..mix.read + mix.write + mix.cas);
        if draw < mix.read {
            Invocation { f: "read", key, argument: Value::Nil }
        } else if draw < mix.read + mix.write {
            Invocation { f: "write", key, argument: fresh.into() }
        } else {
            Invocation { f: "cas", key, argument: Value::pair(self.last_seen, fresh) }
        }
    }

    /// Returns the number of keys that this worker has finished.
    #[cfg(unix)]
    pub(crate) fn round(&self) -> u64 {
        self.generated / self.operations_per_key
    }

    /// Skips ahead to the key of `round`, if this worker is behind. A client of an isolated node is
    /// slow, and its reads can only be stale on a key that the other clients are still writing.
    #[cfg(unix)]
    pub(crate) fn catch_up(&mut self, round: u64) {
        self.generated = self.generated.max(round * self.operations_per_key);
    }

    /// Records the value of a successful read, write or compare-and-set. The next compare-and-set
    /// on the same key expects this value.
    pub fn observe(&mut self, value: Option<i64>) {
        self.last_seen = value;
    }
}

/// A workload that adds unique elements to one set, followed by a final read from every worker.
#[derive(Clone, Copy, Debug)]
pub struct SetWorkload {
    /// The run's seed.
    pub seed: u64,
    /// The total number of workers.
    pub concurrency: u64,
    /// The percentage of operations that are reads, excluding the final reads.
    pub reads_percent: u32,
}

impl SetWorkload {
    /// Creates a workload of 98% adds and 2% reads.
    pub fn new(seed: u64, concurrency: u64) -> Self {
        Self { seed, concurrency, reads_percent: 2 }
    }

    /// Returns the generator for worker `number`, counting from 0.
    ///
    /// # Panics
    ///
    /// Panics if the worker does not exist.
    pub fn worker(&self, number: u64) -> SetWorker {
        assert!(number < self.concurrency, "worker {number} of {}", self.concurrency);
        SetWorker { workload: *self, number, added: 0, rng: rng(self.seed, number) }
    }

    /// Returns the read that every worker performs after the adds end and the faults are healed.
    /// Retry it until it succeeds, because the checker needs a final read to reach a verdict.
    pub fn final_read() -> Invocation {
        Invocation { f: "read", key: None, argument: Value::Nil }
    }
}

/// An endless generator for one worker of a [`SetWorkload`].
#[derive(Debug)]
pub struct SetWorker {
    workload: SetWorkload,
    number: u64,
    added: u64,
    rng: SmallRng,
}

impl SetWorker {
    /// Generates the next operation.
    pub fn next_operation(&mut self) -> Invocation {
        if self.rng.random_range(0..100) < self.workload.reads_percent {
            return SetWorkload::final_read();
        }
        let element = saturating_i64(self.added * self.workload.concurrency + self.number);
        self.added += 1;
        Invocation { f: "add", key: None, argument: element.into() }
    }
}

/// Derives a separate RNG for `worker`, so that its choices do not depend on other workers' timing.
pub fn rng(seed: u64, worker: u64) -> SmallRng {
    let mut run_rng = SmallRng::seed_from_u64(seed);
    SmallRng::seed_from_u64(run_rng.random::<u64>().wrapping_add(worker))
}

/// Converts a counter to a key or value. No test runs long enough to reach 2^63.
fn saturating_i64(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn operations(seed: u64, number: u64) -> Vec<Invocation> {
        let mut worker = RegisterWorkload::new(seed, 12).worker(number);
        (0..300).map(|_| worker.next_operation()).collect()
    }

    #[test]
    fn operations_depend_on_seed_and_worker() {
        assert_eq!(operations(7, 3), operations(7, 3));
        assert_ne!(operations(7, 3), operations(8, 3));
        assert_ne!(operations(7, 3), operations(7, 4));
    }

    #[test]
    fn keys_are_short_lived_with_one_group_and_unique_values() {
        let mut workers: BTreeMap<i64, BTreeSet<u64>> = BTreeMap::new();
        let mut written: BTreeSet<(i64, Value)> = BTreeSet::new();
        let mut count: BTreeMap<i64, u64> = BTreeMap::new();
        for worker in 0..12 {
            for Invocation { f, key, argument } in operations(7, worker) {
                let key = key.unwrap();
                workers.entry(key).or_default().insert(worker);
                *count.entry(key).or_default() += 1;
                let value = match (f, argument.as_pair()) {
                    ("cas", Some((_, to))) => to.clone(),
                    ("write", _) => argument,
                    _ => continue,
                };
                assert!(written.insert((key, value.clone())), "{value} twice at {key}");
            }
        }
        assert_eq!(count.len(), 30);
        assert!(count.values().all(|operations| *operations <= 150));
        let groups: BTreeSet<_> = workers.into_values().collect();
        assert_eq!(groups.iter().map(BTreeSet::len).collect::<Vec<_>>(), [5, 5, 2]);
    }

    #[test]
    fn cas_expects_last_value_observed_on_key() {
        let mix = Mix { read: 0, write: 0, cas: 1 };
        let workload =
            RegisterWorkload { mix, operations_per_key: 15, ..RegisterWorkload::new(1, 5) };
        let mut worker = workload.worker(2);
        assert_eq!(worker.next_operation().value(), Value::pair(0, Value::pair(Value::Nil, 3)));
        worker.observe(Some(3));
        assert_eq!(worker.next_operation().value(), Value::pair(0, Value::pair(3, 8)));
        worker.next_operation();
        // The worker has moved to a new key, on which it has not observed a value.
        assert_eq!(worker.next_operation().value(), Value::pair(1, Value::pair(Value::Nil, 3)));
    }

    #[cfg(unix)]
    #[test]
    fn slow_worker_skips_to_the_key_of_a_fast_one() {
        let workload = RegisterWorkload::new(1, 5);
        let [mut slow, mut fast] = [0, 1].map(|number| workload.worker(number));
        let key = (0..70).map(|_| fast.next_operation().key).last().unwrap();

        slow.catch_up(fast.round());
        assert_eq!(slow.next_operation().key, key);
        slow.catch_up(0);
        assert_eq!(slow.next_operation().key, key);
    }

    #[test]
    fn no_element_is_added_twice() {
        let workload = SetWorkload::new(3, 4);
        let mut added = BTreeSet::new();
        for number in 0..4 {
            let mut worker = workload.worker(number);
            for _ in 0..500 {
                let operation = worker.next_operation();
                assert!(operation.f == "read" || added.insert(operation.argument));
            }
        }
        assert!(added.len() > 1800);
    }
}
