//! Stores that break one rule each, under transactions of concurrent clients: the checker names what is wrong.
//!
//! A store keeps lists. Clients take turns at random, so that their transactions overlap; one step is one moment. Each [`Store`] is the healthy
//! one with a bug that databases have had.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::Verdict;
use sixbells_checker::history::{Clock, Operation, Outcome, Value};
use sixbells_checker::transactions::{Judgement, Level, Transactions, Workload};

const CLIENTS: usize = 6;
const KEYS: i64 = 4;
const STEPS: usize = 2_000;

/// How a store is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Store {
    Healthy,
    /// Writes are there at once, and those of two transactions mix.
    WritesAtOnce,
    /// Writes are there at once, but a writer locks the list until it ends. A transaction that aborts takes its writes back.
    ReadsUncommitted,
    /// Each read sees what is committed by then.
    ReadsCommitted,
    /// Reads see the moment at which the transaction began. A commit is refused only if a concurrent one wrote the same key.
    Snapshots,
    /// Snapshots at two sites, which hear of each other's commits later.
    TwoSites,
    /// A read-only transaction may see an old moment.
    OldReads,
    /// Some commits are forgotten.
    Forgets,
    /// Some commits are carried out twice.
    Repeats,
}

type Lists = BTreeMap<i64, Vec<i64>>;

/// A transaction that runs.
struct Running {
    invoked: u64,
    /// Keys, and what is appended; nothing if it reads.
    wants: Vec<(i64, Option<i64>)>,
    done: Vec<(i64, Result<i64, Vec<i64>>)>,
    /// The commits that it sees.
    sees: BTreeSet<usize>,
    aborts: bool,
}

/// What was committed, in order: a site and the writes.
type Commits = Vec<(usize, Vec<(i64, i64)>)>;

/// What a list holds after the commits that one sees.
fn list(commits: &Commits, key: i64, seen: impl Fn(usize) -> bool) -> Vec<i64> {
    let writes =
        commits.iter().enumerate().filter(|(at, _)| seen(*at)).flat_map(|(_, (_, all))| all);
    writes.filter(|(other, _)| *other == key).map(|(_, value)| *value).collect()
}

/// What clients see of a store.
fn history(store: Store, seed: u64) -> Vec<Operation> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut running: Vec<Option<Running>> = (0..CLIENTS).map(|_| None).collect();
    let (mut commits, mut dirty) = (Commits::new(), Lists::new());
    let (mut operations, mut value) = (Vec::new(), 0);
    let in_place = matches!(store, Store::WritesAtOnce | Store::ReadsUncommitted);
    let locks = matches!(store, Store::ReadsUncommitted | Store::ReadsCommitted);
    for now in (1..).take(STEPS) {
        let client = rng.random_range(0..CLIENTS);
        let site = client % 2;
        // Others use other lists by then, so that these stay short.
        let first = i64::try_from(now / 100).unwrap() * KEYS;
        let Some(txn) = &mut running[client] else {
            let mut want = || {
                value += 1;
                let key = first + rng.random_range(0..KEYS);
                (key, rng.random_bool(0.5).then_some(value))
            };
            let wants: Vec<_> = (0..4).map(|_| want()).collect();
            let reads_only = wants.iter().all(|(_, value)| value.is_none());
            let all = commits.len();
            let sees = (0..all).filter(|at| match store {
                Store::TwoSites => commits[*at].0 == site || at + 6 < all,
                Store::OldReads if reads_only => at + 6 < all,
                _ => true,
            });
            let (sees, aborts) = (sees.collect(), in_place && rng.random_bool(0.1));
            running[client] = Some(Running { invoked: now, wants, done: Vec::new(), sees, aborts });
            continue;
        };
        if let Some((key, wanted)) = txn.wants.get(txn.done.len()).copied() {
            let held =
                |other: &Running| other.done.iter().any(|(at, done)| *at == key && done.is_ok());
            let mut others = running.iter().enumerate().filter(|(at, _)| *at != client);
            let is_held = others.any(|(_, other)| other.as_ref().is_some_and(held));
            let Some(txn) = &mut running[client] else { continue };
            let done = match wanted {
                Some(_) if locks && is_held => {
                    // It would wait for ever if the other one waited for it.
                    txn.aborts = true;
                    txn.wants.truncate(txn.done.len());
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
                        _ => list(&commits, key, |at| txn.sees.contains(&at)),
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
        let Some(txn) = running[client].take() else { continue };
        let writes: Vec<(i64, i64)> =
            txn.done.iter().filter_map(|(key, done)| Some((*key, *done.as_ref().ok()?))).collect();
        let news = (0..commits.len()).filter(|at| !txn.sees.contains(at));
        let mut news = news.flat_map(|at| &commits[at].1);
        let fails = txn.aborts
            || match store {
                Store::Snapshots | Store::TwoSites => {
                    news.any(|(key, _)| writes.iter().any(|(own, _)| own == key))
                }
                Store::OldReads if writes.is_empty() => false,
                Store::WritesAtOnce | Store::ReadsUncommitted | Store::ReadsCommitted => false,
                _ => news.any(|(key, _)| txn.done.iter().any(|(own, _)| own == key)),
            };
        if fails && in_place {
            let own = |value: &i64| writes.iter().any(|(_, own)| own == value);
            dirty.values_mut().for_each(|list| list.retain(|value| !own(value)));
        }
        let forgets = store == Store::Forgets && rng.random_bool(0.05);
        if !fails && !forgets {
            if store == Store::Repeats && rng.random_bool(0.05) {
                commits.push((site, writes.clone()));
            }
            commits.push((site, writes));
        }
        let outcome = if fails { Outcome::Fail } else { Outcome::Ok };
        operations.push(operation(client, Some(now), &txn, outcome));
    }
    let cut_off = (0..).zip(running).filter_map(|(client, txn)| Some((client, txn?)));
    operations.extend(cut_off.map(|(client, txn)| operation(client, None, &txn, Outcome::Info)));
    operations
}

fn operation(client: usize, now: Option<u64>, txn: &Running, outcome: Outcome) -> Operation {
    let told = |(key, done): &(i64, Result<i64, Vec<i64>>)| {
        let (f, value) = match done {
            Ok(value) => ("append", Value::from(*value)),
            Err(read) => {
                ("r", Value::Vector(read.iter().map(|value| Value::from(*value)).collect()))
            }
        };
        Value::Vector(vec![Value::Keyword(f.into()), Value::from(*key), value])
    };
    let value = Value::Vector(txn.done.iter().map(told).collect());
    let index = usize::try_from(txn.invoked).unwrap();
    let whole = super::operation(client as u64, "txn", value, txn.invoked, now);
    Operation { index, outcome, ..whole }
}

fn judged(store: Store, seed: u64, level: &str) -> Judgement {
    let mut transactions = Transactions::new(Workload::ListAppend);
    for operation in &history(store, seed) {
        transactions.push(operation).unwrap();
    }
    transactions.judge(level.parse::<Level>().unwrap(), Clock::Nanoseconds)
}

/// The anomalies that the literature says a bug leads to, and the strongest level that still holds.
#[test]
fn each_bug_is_named_and_no_level_that_holds_is_called_broken() {
    let stores = [
        (Store::Healthy, "", "strict-serializable"),
        (Store::WritesAtOnce, "G0", ""),
        (Store::ReadsUncommitted, "G1a G1b G1c", "read-uncommitted"),
        (Store::ReadsCommitted, "G-single-item lost-update", "read-committed"),
        (Store::Snapshots, "G2-item", "strong-snapshot-isolation"),
        (Store::TwoSites, "G-nonadjacent-item", "parallel-snapshot-isolation"),
        (Store::OldReads, "G-single-item-realtime", "serializable"),
        (Store::Forgets, "G-single-item", ""),
        (Store::Repeats, "duplicate-elements", ""),
    ];
    for (store, expected, holds) in stores {
        let mut found = BTreeSet::new();
        for seed in 0..5 {
            if !holds.is_empty() {
                let Judgement { verdict, .. } = judged(store, seed, holds);
                assert!(
                    !matches!(verdict, Verdict::Invalid { .. }),
                    "{store:?}, seed {seed}: {verdict:?}"
                );
            }
            for level in
                ["strict-serializable", "snapshot-isolation", "read-committed", "read-uncommitted"]
            {
                found.extend(judged(store, seed, level).anomalies.iter().map(ToString::to_string));
            }
        }
        let missing: Vec<&str> =
            expected.split_whitespace().filter(|name| !found.contains(*name)).collect();
        assert!(missing.is_empty(), "{store:?}: {missing:?} not among {found:?}");
    }
}
