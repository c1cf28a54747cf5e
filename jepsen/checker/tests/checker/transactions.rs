//! Tests that the transaction checker names the anomalies of faulty databases.
//!
//! A simulated store holds append-only lists. On each tick, a random client advances its
//! transaction by one step, so transactions overlap. Each faulty [`Store`] variant adds one bug
//! seen in real databases.

use std::{
    assert_matches,
    collections::{BTreeMap, BTreeSet},
};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::Verdict;
use sixbells_checker::history::{Clock, Operation, Outcome, Value};
use sixbells_checker::transactions::{Judgement, Level, Transactions, Workload};

const CLIENTS: usize = 6;
const KEYS: i64 = 4;
const STEPS: usize = 2_000;

/// The bug or weak isolation level to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Store {
    Healthy,
    /// Writes apply immediately without locks, so those of different transactions interleave.
    DirtyWrites,
    /// Writes are visible immediately, but the writer locks the list until its transaction ends. An
    /// abort rolls the writes back.
    ReadsUncommitted,
    /// Each read sees the latest committed state.
    ReadsCommitted,
    /// Reads see a snapshot from the start of the transaction. A commit fails only on a write-write
    /// conflict.
    SnapshotIsolation,
    /// Snapshot isolation at two sites that replicate asynchronously.
    TwoSites,
    /// A read-only transaction may see a stale snapshot.
    StaleReads,
    /// Some acknowledged commits are lost.
    LostCommits,
    /// Some commits are applied twice.
    DuplicateCommits,
}

type Lists = BTreeMap<i64, Vec<i64>>;

/// A transaction in progress.
struct ActiveTxn {
    invoked: u64,
    /// The planned micro-operations: a key and the value to append, or `None` for a read.
    planned: Vec<(i64, Option<i64>)>,
    /// The executed micro-operations: `Ok` holds an appended value, and `Err` a list that was read.
    done: Vec<(i64, Result<i64, Vec<i64>>)>,
    /// The indexes of the commits visible to this transaction.
    snapshot: BTreeSet<usize>,
    aborts: bool,
}

/// The commit log. Each entry holds the originating site and the `(key, value)` appends.
type Commits = Vec<(usize, Vec<(i64, i64)>)>;

/// Returns the list at `key`, applying only the commits whose index satisfies `seen`.
fn list(commits: &Commits, key: i64, seen: impl Fn(usize) -> bool) -> Vec<i64> {
    let writes =
        commits.iter().enumerate().filter(|(at, _)| seen(*at)).flat_map(|(_, (_, all))| all);
    writes.filter(|(other, _)| *other == key).map(|(_, value)| *value).collect()
}

/// Simulates `store` and returns the history that its clients observe.
fn history(store: Store, seed: u64) -> Vec<Operation> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut running: Vec<Option<ActiveTxn>> = (0..CLIENTS).map(|_| None).collect();
    let mut commits = Commits::new();
    let mut dirty = Lists::new();
    let mut operations = Vec::new();
    let mut value = 0;
    let in_place = matches!(store, Store::DirtyWrites | Store::ReadsUncommitted);
    let locks = matches!(store, Store::ReadsUncommitted | Store::ReadsCommitted);
    for now in (1..).take(STEPS) {
        let client = rng.random_range(0..CLIENTS);
        let site = client % 2;
        // Move to fresh keys every 100 ticks to keep the lists short.
        let first_key = i64::try_from(now / 100).unwrap() * KEYS;
        let Some(txn) = &mut running[client] else {
            // The client is idle, so start a transaction.
            let mut plan_op = || {
                value += 1;
                let key = first_key + rng.random_range(0..KEYS);
                (key, rng.random_bool(0.5).then_some(value))
            };
            let planned: Vec<_> = (0..4).map(|_| plan_op()).collect();
            let reads_only = planned.iter().all(|(_, value)| value.is_none());
            let commit_count = commits.len();
            let snapshot = (0..commit_count).filter(|at| match store {
                Store::TwoSites => commits[*at].0 == site || at + 6 < commit_count,
                Store::StaleReads if reads_only => at + 6 < commit_count,
                _ => true,
            });
            let snapshot = snapshot.collect();
            let aborts = in_place && rng.random_bool(0.1);
            running[client] =
                Some(ActiveTxn { invoked: now, planned, done: Vec::new(), snapshot, aborts });
            continue;
        };
        if let Some((key, append)) = txn.planned.get(txn.done.len()).copied() {
            let holds_lock =
                |other: &ActiveTxn| other.done.iter().any(|(at, done)| *at == key && done.is_ok());
            let mut others = running.iter().enumerate().filter(|(at, _)| *at != client);
            let is_locked = others.any(|(_, other)| other.as_ref().is_some_and(holds_lock));
            let Some(txn) = &mut running[client] else { continue };
            let done = match append {
                Some(_) if locks && is_locked => {
                    // Abort, because waiting for the lock could deadlock.
                    txn.aborts = true;
                    txn.planned.truncate(txn.done.len());
                    continue;
                }
                Some(value) => {
                    dirty.entry(key).or_default().push(value);
                    Ok(value)
                }
                None => {
                    let mut seen = match store {
                        _ if in_place => dirty.get(&key).cloned().unwrap_or_default(),
                        Store::ReadsCommitted => list(&commits, key, |_| true),
                        _ => list(&commits, key, |at| txn.snapshot.contains(&at)),
                    };
                    if !in_place {
                        let own = txn.done.iter().filter(|(at, _)| *at == key);
                        seen.extend(own.filter_map(|(_, done)| done.as_ref().ok()));
                    }
                    Err(seen)
                }
            };
            txn.done.push((key, done));
            continue;
        }
        // All micro-operations have run. Check for conflicts, then commit or abort.
        let Some(txn) = running[client].take() else { continue };
        let writes: Vec<(i64, i64)> =
            txn.done.iter().filter_map(|(key, done)| Some((*key, *done.as_ref().ok()?))).collect();
        let unseen = (0..commits.len()).filter(|at| !txn.snapshot.contains(at));
        let mut unseen = unseen.flat_map(|at| &commits[at].1);
        let fails = txn.aborts
            || match store {
                Store::SnapshotIsolation | Store::TwoSites => {
                    unseen.any(|(key, _)| writes.iter().any(|(own, _)| own == key))
                }
                Store::StaleReads if writes.is_empty() => false,
                Store::DirtyWrites | Store::ReadsUncommitted | Store::ReadsCommitted => false,
                _ => unseen.any(|(key, _)| txn.done.iter().any(|(own, _)| own == key)),
            };
        if fails && in_place {
            let own = |value: &i64| writes.iter().any(|(_, own)| own == value);
            dirty.values_mut().for_each(|list| list.retain(|value| !own(value)));
        }
        let is_lost = store == Store::LostCommits && rng.random_bool(0.05);
        if !fails && !is_lost {
            if store == Store::DuplicateCommits && rng.random_bool(0.05) {
                commits.push((site, writes.clone()));
            }
            commits.push((site, writes));
        }
        let outcome = if fails { Outcome::Fail } else { Outcome::Ok };
        operations.push(operation(client, Some(now), &txn, outcome));
    }
    let unfinished = (0..).zip(running).filter_map(|(client, txn)| Some((client, txn?)));
    operations.extend(unfinished.map(|(client, txn)| operation(client, None, &txn, Outcome::Info)));
    operations
}

fn operation(client: usize, now: Option<u64>, txn: &ActiveTxn, outcome: Outcome) -> Operation {
    let micro_op = |(key, done): &(i64, Result<i64, Vec<i64>>)| {
        let (f, value) = match done {
            Ok(value) => ("append", Value::from(*value)),
            Err(read) => {
                ("r", Value::Vector(read.iter().map(|value| Value::from(*value)).collect()))
            }
        };
        Value::Vector(vec![Value::Keyword(f.into()), Value::from(*key), value])
    };
    let value = Value::Vector(txn.done.iter().map(micro_op).collect());
    let index = usize::try_from(txn.invoked).unwrap();
    let base = super::operation(client as u64, "txn", value, txn.invoked, now);
    Operation { index, outcome, ..base }
}

fn check_store(store: Store, seed: u64, level: &str) -> Judgement {
    let mut transactions = Transactions::new(Workload::ListAppend);
    for operation in &history(store, seed) {
        transactions.push(operation).unwrap();
    }
    transactions.check(level.parse::<Level>().unwrap(), Clock::Nanoseconds)
}

/// Each bug produces the anomalies that the literature predicts, and the history is valid at the
/// strongest level that the store still provides.
#[test]
#[ignore = "slow: run by .ci/run"]
fn each_bug_yields_expected_anomalies_without_false_positives() {
    let stores = [
        (Store::Healthy, "", "strict-serializable"),
        (Store::DirtyWrites, "G0", ""),
        (Store::ReadsUncommitted, "G1a G1b G1c", "read-uncommitted"),
        (Store::ReadsCommitted, "G-single-item lost-update", "read-committed"),
        (Store::SnapshotIsolation, "G2-item", "strong-snapshot-isolation"),
        (Store::TwoSites, "G-nonadjacent-item", "parallel-snapshot-isolation"),
        (Store::StaleReads, "G-single-item-realtime", "serializable"),
        (Store::LostCommits, "G-single-item", ""),
        (Store::DuplicateCommits, "duplicate-elements", ""),
    ];
    for (store, expected, holds) in stores {
        let mut found = BTreeSet::new();
        for seed in 0..5 {
            if !holds.is_empty() {
                let Judgement { verdict, .. } = check_store(store, seed, holds);
                assert_matches!(
                    verdict,
                    Verdict::Valid { .. },
                    "{store:?}, seed {seed}: {verdict:?}"
                );
            }
            for level in
                ["strict-serializable", "snapshot-isolation", "read-committed", "read-uncommitted"]
            {
                found.extend(
                    check_store(store, seed, level).anomalies.iter().map(ToString::to_string),
                );
            }
        }
        let missing: Vec<&str> =
            expected.split_whitespace().filter(|name| !found.contains(*name)).collect();
        assert!(missing.is_empty(), "{store:?}: {missing:?} not among {found:?}");
    }
}
