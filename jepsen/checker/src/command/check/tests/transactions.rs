//! A database with weak isolation, and a brute-force test of every consistency level.
//!
//! The oracle tries every commit order, and every set of earlier transactions that each one may see,
//! as in Cerone, Bernardi and Gotsman, "A Framework for Transactional Consistency Models with Atomic
//! Visibility" (CONCUR 2015). It builds no dependency graph.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::history::{
    Data, EMPTY, Op, Store, corrupt_list, pick, precedes, precedes_in_process, run_clients,
};
use crate::history::Outcome;
use crate::transactions::Order;

const KEYS: usize = 3;

#[derive(Clone, Copy, PartialEq)]
enum Isolation {
    Uncommitted,
    Committed,
    Atomic,
    Causal,
    ParallelSnapshot,
    Snapshot,
    Repeatable,
    Serial,
}

pub(super) struct Level {
    pub(super) name: &'static str,
    isolation: Isolation,
    order: Order,
}

const fn level(name: &'static str, isolation: Isolation, order: Order) -> Level {
    Level { name, isolation, order }
}

pub(super) const LEVELS: [Level; 16] = [
    level("read-uncommitted", Isolation::Uncommitted, Order::None),
    level("read-committed", Isolation::Committed, Order::None),
    level("read-atomic", Isolation::Atomic, Order::None),
    level("causal", Isolation::Causal, Order::Process),
    level("psi", Isolation::ParallelSnapshot, Order::None),
    level("snapshot-isolation", Isolation::Snapshot, Order::None),
    level("repeatable-read", Isolation::Repeatable, Order::None),
    level("serializable", Isolation::Serial, Order::None),
    level("strong-session-read-uncommitted", Isolation::Uncommitted, Order::Process),
    level("strong-session-read-committed", Isolation::Committed, Order::Process),
    level("strong-session-snapshot-isolation", Isolation::Snapshot, Order::Process),
    level("strong-session-serializable", Isolation::Serial, Order::Process),
    level("strong-read-uncommitted", Isolation::Uncommitted, Order::RealTime),
    level("strong-read-committed", Isolation::Committed, Order::RealTime),
    level("strong-snapshot-isolation", Isolation::Snapshot, Order::RealTime),
    level("strict-serializable", Isolation::Serial, Order::RealTime),
];

/// Each level, with the levels directly below it.
pub(super) const WEAKER_LEVELS: [(&str, &[&str]); 15] = [
    ("read-committed", &["read-uncommitted"]),
    ("read-atomic", &["read-committed"]),
    ("causal", &["read-atomic", "strong-session-read-committed"]),
    ("psi", &["read-atomic"]),
    ("snapshot-isolation", &["psi"]),
    ("repeatable-read", &["read-committed"]),
    ("serializable", &["snapshot-isolation", "repeatable-read"]),
    ("strong-session-read-uncommitted", &["read-uncommitted"]),
    ("strong-session-read-committed", &["read-committed", "strong-session-read-uncommitted"]),
    ("strong-session-snapshot-isolation", &["snapshot-isolation", "causal"]),
    ("strong-session-serializable", &["serializable", "strong-session-snapshot-isolation"]),
    ("strong-read-uncommitted", &["strong-session-read-uncommitted"]),
    ("strong-read-committed", &["strong-session-read-committed", "strong-read-uncommitted"]),
    ("strong-snapshot-isolation", &["strong-session-snapshot-isolation", "strong-read-committed"]),
    ("strict-serializable", &["strong-session-serializable", "strong-snapshot-isolation"]),
];

/// The values that were written to each key, in order.
type State = [Vec<Data>; KEYS];

/// Iterates over the micro-operations in `body`, as `(is_read, key, value)`.
fn micro_ops(body: &Data) -> impl Iterator<Item = (bool, usize, &Data)> {
    body.items().iter().map(|op| match op.items() {
        [Data::Function(f), Data::Opaque(key), value] => (*f == "r", *key, value),
        other => panic!("{other:?}"),
    })
}

fn writes(txn: &Op, key: usize) -> impl Iterator<Item = &Data> {
    micro_ops(&txn.input).filter(move |op| !op.0 && op.1 == key).map(|(.., value)| value)
}

/// Iterates over the results of all successful reads of `key`.
fn reads(history: &[Op], key: usize) -> impl Iterator<Item = &Data> {
    let all = history.iter().filter(|txn| txn.is_ok()).flat_map(|txn| micro_ops(&txn.result));
    all.filter(move |op| op.0 && op.1 == key).map(|(.., value)| value)
}

fn state_after<'a>(txns: impl Iterator<Item = &'a Op>) -> State {
    let mut state = State::default();
    for (is_read, key, value) in txns.flat_map(|txn| micro_ops(&txn.input)) {
        state[key].extend((!is_read).then(|| value.clone()));
    }
    state
}

pub(super) struct Database {
    has_lists: bool,
    keys: usize,
    /// The probability that a transaction misses a recent one.
    miss_rate: f64,
    /// Whether each read has a snapshot of its own.
    is_fuzzy: bool,
    /// Every value that a transaction tried to write.
    attempted: State,
    committed: Vec<Op>,
}

impl Database {
    pub(super) fn random(rng: &mut SmallRng) -> Self {
        Self {
            has_lists: rng.random_bool(0.6),
            keys: pick(rng, &[1, 2, 2, 2, KEYS]),
            miss_rate: pick(rng, &[0.0, 0.2, 0.5]),
            is_fuzzy: rng.random_bool(0.3),
            attempted: State::default(),
            committed: Vec::new(),
        }
    }

    /// Returns the command line, separated by tabs.
    pub(super) fn options(&self, level: &str) -> String {
        let model = if self.has_lists { "list-append" } else { "rw-register" };
        format!("--model\t{model}\t--consistency\t{level}")
    }

    /// Returns a history in which some reads may have been corrupted.
    pub(super) fn history(&mut self, rng: &mut SmallRng, count: usize) -> Vec<Op> {
        let mut history = run_clients(rng, self, count);
        let corruption_rate = pick(rng, &[0.0, 0.0, 0.1, 0.5]);
        for txn in history.iter_mut().filter(|txn| txn.is_ok()) {
            let results = micro_ops(&txn.result).map(|(is_read, key, value)| {
                let is_corrupt = is_read && rng.random_bool(corruption_rate);
                self.micro_op(
                    is_read,
                    key,
                    if is_corrupt { self.corrupt(rng, key, value) } else { value.clone() },
                )
            });
            txn.result = Data::List(results.collect());
        }
        history
    }

    fn corrupt(&self, rng: &mut SmallRng, key: usize, result: &Data) -> Data {
        let mut values = self.attempted[key].clone();
        if values.is_empty() || rng.random_bool(0.05) {
            values.push(Data::Opaque(999));
        }
        if !self.has_lists {
            return pick(rng, &values);
        }
        let mut list = result.items().to_vec();
        if rng.random_bool(0.5) {
            list.clear();
            for value in values {
                list.insert(rng.random_range(0..=list.len()), value);
            }
            list.truncate(rng.random_range(1..=list.len()));
        } else {
            corrupt_list(rng, &mut list, &values);
        }
        Data::List(list)
    }

    fn micro_op(&self, is_read: bool, key: usize, value: Data) -> Data {
        let write = if self.has_lists { "append" } else { "w" };
        Data::List(vec![
            Data::Function(if is_read { "r" } else { write }),
            Data::Opaque(key),
            value,
        ])
    }

    /// Returns what a read returns after `written`.
    fn result(&self, written: &[Data]) -> Data {
        if self.has_lists {
            return Data::List(written.to_vec());
        }
        written.last().cloned().unwrap_or(Data::Nil)
    }

    fn snapshot(&self, rng: &mut SmallRng) -> State {
        let recent = self.committed.len().saturating_sub(3);
        let all = self.committed.iter().enumerate();
        let visible = all.filter(|(index, _)| *index < recent || !rng.random_bool(self.miss_rate));
        state_after(visible.map(|(_, txn)| txn))
    }

    /// Whether `history` satisfies `level`, or `None` if the README says that this is unknown.
    pub(super) fn satisfies(&self, history: &[Op], level: &Level, has_times: bool) -> Option<bool> {
        let attempted = state_after(history.iter());
        let has_repeated_write = attempted.iter().any(|values| has_duplicates(values));
        if has_repeated_write || !history.iter().any(Op::is_ok) {
            return None;
        }

        let is_sound = |key: usize| {
            reads(history, key).all(|read| {
                let values = if self.has_lists || *read == Data::Nil {
                    read.items()
                } else {
                    std::slice::from_ref(read)
                };
                !has_duplicates(values) && values.iter().all(|value| attempted[key].contains(value))
            })
        };
        let order = if has_times { level.order } else { level.order.min(Order::Process) };
        if !(0..KEYS).all(is_sound) {
            return Some(false);
        }

        let isolation = level.isolation;
        let has_choices = self.has_lists && isolation == Isolation::Uncommitted;
        let choices = if has_choices { version_orders(history) } else { vec![State::default()] };
        let mut verdicts = choices.into_iter().map(|version_orders| {
            Search { database: self, history, isolation, order, version_orders }
                .finds_order(&mut Vec::new())
        });
        let holds = verdicts.next().unwrap();
        if verdicts.any(|other| other != holds) {
            return None;
        }
        (!holds || order == level.order).then_some(holds)
    }
}

/// Returns every way to choose, for each list, a read that no other read extends. Only the appends
/// of `ok` transactions count.
fn version_orders(history: &[Op]) -> Vec<State> {
    let committed = state_after(history.iter().filter(|txn| txn.is_ok()));
    let mut choices = vec![State::default()];
    for (key, list) in committed.iter().enumerate() {
        let all: BTreeSet<Vec<Data>> = reads(history, key)
            .map(|read| read.items().iter().filter(|value| list.contains(value)).cloned().collect())
            .chain([Vec::new()])
            .collect();
        let is_maximal =
            |read: &&Vec<Data>| all.iter().all(|other| other == *read || !other.starts_with(read));
        let earlier = std::mem::take(&mut choices);
        for read in all.iter().filter(is_maximal) {
            for mut choice in earlier.iter().cloned() {
                choice[key].clone_from(read);
                choices.push(choice);
            }
        }
    }
    choices
}

fn has_duplicates(values: &[Data]) -> bool {
    (0..values.len()).any(|index| values[..index].contains(&values[index]))
}

impl Store for Database {
    fn request(&mut self, rng: &mut SmallRng) -> (&'static str, Option<usize>, Data) {
        let mut ops = Vec::new();
        for _ in 0..rng.random_range(1..=4) {
            let key = rng.random_range(0..self.keys);
            if rng.random_bool(0.5) {
                ops.push(self.micro_op(true, key, Data::Nil));
                continue;
            }
            let attempted = &mut self.attempted[key];
            let value = match rng.random_range(0..300) {
                0 => Data::Opaque(0),
                1..20 if self.has_lists && !attempted.contains(&Data::Nil) => Data::Nil,
                20..30 if !attempted.contains(&EMPTY) => EMPTY,
                _ => Data::Opaque(attempted.len()),
            };
            attempted.push(value.clone());
            ops.push(self.micro_op(false, key, value));
        }
        ("txn", None, Data::List(ops))
    }

    fn execute(&mut self, rng: &mut SmallRng, txn: &mut Op) -> bool {
        let mut snapshot = self.snapshot(rng);
        let mut own = State::default();
        let mut results = Vec::new();
        for (is_read, key, value) in micro_ops(&txn.input) {
            if self.is_fuzzy {
                snapshot = self.snapshot(rng);
            }
            own[key].extend((!is_read).then(|| value.clone()));
            let seen = self.result(&[&snapshot[key][..], &own[key]].concat());
            results.push(self.micro_op(is_read, key, if is_read { seen } else { value.clone() }));
        }
        txn.result = Data::List(results);
        self.committed.push(txn.clone());
        true
    }
}

/// A committed transaction, and the bit set of the earlier commits that it sees.
type Commit = (usize, u32);

struct Search<'a> {
    database: &'a Database,
    history: &'a [Op],
    isolation: Isolation,
    order: Order,
    /// The read of each list that read uncommitted must explain.
    version_orders: State,
}

impl Search<'_> {
    fn must_precede(&self, first: usize, second: usize) -> bool {
        match self.order {
            Order::None => false,
            Order::Process => precedes_in_process(self.history, first, second),
            Order::RealTime => precedes(self.history, first, second),
        }
    }

    /// Returns the state after those of `commits` that are in the bit set `visible`.
    fn state(&self, commits: &[Commit], visible: u32) -> State {
        let commits = commits.iter().enumerate().filter(|(bit, _)| visible >> bit & 1 == 1);
        state_after(commits.map(|(_, (txn, _))| &self.history[*txn]))
    }

    /// Tries every way to extend `commits`. A transaction with an unknown outcome is optional.
    fn finds_order(&self, commits: &mut Vec<Commit>) -> bool {
        // Read uncommitted is defined on the appends of `ok` transactions alone.
        let may_commit = |txn: &Op| {
            txn.is_ok() || txn.outcome == Outcome::Info && self.isolation != Isolation::Uncommitted
        };
        let remaining: Vec<usize> = (0..self.history.len())
            .filter(|txn| may_commit(&self.history[*txn]))
            .filter(|txn| commits.iter().all(|(other, _)| other != txn))
            .collect();
        if remaining.iter().all(|txn| !self.history[*txn].is_ok()) {
            return !self.database.has_lists
                || (0..KEYS).all(|key| self.explains_order(commits, key));
        }

        let everything = (1 << commits.len()) - 1;
        for txn in &remaining {
            if remaining.iter().any(|other| self.must_precede(*other, *txn)) {
                continue;
            }
            for visible in 0..=everything {
                if !self.may_see(commits, *txn, visible)
                    || !self.explains_reads(commits, *txn, visible)
                {
                    continue;
                }
                commits.push((*txn, visible));
                if self.finds_order(commits) {
                    return true;
                }
                commits.pop();
                // Only transitive visibility makes this choice matter to later transactions.
                if !matches!(self.isolation, Isolation::Causal | Isolation::ParallelSnapshot) {
                    break;
                }
            }
        }
        false
    }

    /// Whether the level lets `txn` see exactly the bit set `visible` of the earlier `commits`.
    fn may_see(&self, commits: &[Commit], txn: usize, visible: u32) -> bool {
        let writes_key = |txn: usize, key| writes(&self.history[txn], key).next().is_some();
        commits.iter().enumerate().all(|(bit, (other, visible_to_other))| {
            let conflicts = || (0..KEYS).any(|key| writes_key(txn, key) && writes_key(*other, key));
            let is_visible = visible >> bit & 1 == 1;
            match self.isolation {
                Isolation::Causal | Isolation::ParallelSnapshot if is_visible => {
                    visible_to_other & !visible == 0
                }
                _ if is_visible => true,
                Isolation::Atomic | Isolation::Causal => !self.must_precede(*other, txn),
                Isolation::ParallelSnapshot => !conflicts(),
                Isolation::Snapshot => {
                    visible >> bit == 0 && !conflicts() && !self.must_precede(*other, txn)
                }
                _ => false,
            }
        })
    }

    fn explains_reads(&self, commits: &[Commit], txn: usize, visible: u32) -> bool {
        if self.isolation == Isolation::Uncommitted || !self.history[txn].is_ok() {
            return true;
        }
        let mut state = self.state(commits, visible);
        // The results that the level allows besides the current one.
        let mut earlier = State::default();
        if self.isolation == Isolation::Committed {
            for count in 0..commits.len() {
                for (key, written) in self.state(&commits[..count], visible).iter().enumerate() {
                    earlier[key].push(self.database.result(written));
                }
            }
        }

        micro_ops(&self.history[txn].result).all(|(is_read, key, value)| {
            let current = self.database.result(&state[key]);
            if is_read {
                return *value == current || earlier[key].contains(value);
            }
            if matches!(self.isolation, Isolation::Committed | Isolation::Repeatable) {
                earlier[key].push(current);
            }
            state[key].push(value.clone());
            true
        })
    }

    /// Whether the reads of the list `key` agree with the order of `commits`.
    fn explains_order(&self, commits: &[Commit], key: usize) -> bool {
        let list = &self.state(commits, u32::MAX)[key];
        if self.isolation != Isolation::Uncommitted {
            return reads(self.history, key).all(|read| list.starts_with(read.items()));
        }

        // Reads may show aborted appends and disagree. But the chosen one must show
        // the committed appends in commit order, and must not skip an earlier transaction's append.
        let writer = |value: &Data| {
            commits
                .iter()
                .position(|(txn, _)| writes(&self.history[*txn], key).any(|other| other == value))
        };
        let read = &self.version_orders[key];
        let last_writer = read.last().and_then(writer);
        read.is_sorted_by_key(writer)
            && list.iter().all(|value| read.contains(value) || writer(value) >= last_writer)
    }
}
