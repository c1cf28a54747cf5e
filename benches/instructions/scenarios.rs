//! The list of scenarios, and the implementations of the checker and log scenarios.
//!
//! Each scenario sets up, calls [`measured`](crate::measured) once, and verifies the result,
//! because an early failure would look like a speedup. Scenarios must do the same work in every
//! run, and stay on one thread unless the handoff to other threads is part of what they measure.

use std::{hint::black_box, sync::mpsc, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use sixbells::{
    LogEngine,
    storage::{LogId, Record, open_log},
};
use sixbells_checker::{
    budget::Budget,
    generate::Shape,
    history::pairing::pair,
    linearizable::{Verdict, check},
    model::{HistoryModel, Keyed, Register},
};

use crate::{calls, measured, nodes, remote};

/// The part of a scenario whose instructions are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Only the code inside `measured`, on the calling thread.
    Measured,
    /// The whole process, for work that runs on background threads.
    Process,
}

/// A code path to measure. Its name is the key in the baseline file.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) operations: u64,
    pub(crate) scope: Scope,
    pub(crate) run: fn() -> anyhow::Result<()>,
}

/// Every scenario, in output order.
pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("write: one node, 64 at once", nodes::WRITES, || nodes::writes(1)),
    scenario("write: three nodes, entries 64 at a time", nodes::WRITES, || nodes::writes(3)),
    scenario(
        "write: three nodes, one at a time",
        nodes::SEQUENTIAL_WRITES,
        nodes::sequential_writes,
    ),
    scenario(
        "write once: one node, keys instead of a session",
        nodes::WRITES,
        nodes::idempotent_writes,
    ),
    scenario("apply: a node's log, after a restart", nodes::WRITES, nodes::replay),
    scenario("read: linearizable, one node, 64 at once", nodes::WRITES, nodes::reads),
    scenario("read: linearizable, follower, 64 at once", nodes::WRITES, nodes::follower_reads),
    scenario("remote write: client and three nodes, TCP", nodes::WRITES, remote::writes),
    scenario("remote read: client and three nodes, TCP", nodes::WRITES, remote::reads),
    scenario("client: writes, answered at once", nodes::WRITES, calls::client),
    scenario("frames: requests and replies over TCP", calls::CALLS, calls::frames),
    Scenario {
        scope: Scope::Process,
        ..scenario("log: appends, 64 entries at a time", RECORDS, appends)
    },
    scenario("checker: register, unique values", Shape::UNIQUE.operations as u64, || {
        check_history(&mut Register::with_cas(), &Shape::UNIQUE)
    }),
    scenario("checker: kv, 100 keys", KV.operations as u64, || {
        check_history(&mut Keyed::kv(), &KV)
    }),
    scenario("checker: register, 5 values, compare-and-set", Shape::FIVE.operations as u64, || {
        check_history(&mut Register::with_cas(), &Shape::FIVE)
    }),
];

const fn scenario(
    name: &'static str,
    operations: u64,
    run: fn() -> anyhow::Result<()>,
) -> Scenario {
    Scenario { name, operations, scope: Scope::Measured, run }
}

const KV: Shape = Shape { operations: 10_000, clients: 50, keys: 100, ..Shape::UNIQUE };

/// Checks a history that is linearizable by construction.
fn check_history<M: HistoryModel>(model: &mut M, shape: &Shape) -> anyhow::Result<()> {
    let events = shape.events().map_err(anyhow::Error::msg)?;
    let (_, operations) = pair(&events).map_err(|error| anyhow::anyhow!(error.reason))?;
    let (calls, _) =
        model.calls(&operations).map_err(|error| anyhow::anyhow!(error.to_string()))?;
    let mut budget = Budget::new(Duration::from_mins(10), 1 << 30).explaining_for(Duration::ZERO);
    let mut verdict = None;
    measured(&mut || verdict = Some(check(black_box(&calls), model, &mut budget)));
    let is_linearizable = matches!(verdict, Some(Verdict::Linearizable { .. }));
    ensure!(is_linearizable, "the checker did not accept a linearizable history");
    Ok(())
}

const RECORDS: u64 = 12_800;
const BATCH: u64 = 64;

/// Appends batches to the on-disk WAL, one at a time. The whole process is counted, because the WAL
/// uses background threads. Waiting for the disk adds no instructions.
fn appends() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let log = open_log(LogEngine::Wal, dir.path())?;
    let payload = Bytes::from_static(&[7; 128]);
    let (tx, done) = mpsc::channel();
    for first in (0..RECORDS).step_by(usize::try_from(BATCH)?) {
        let id = |index| LogId { term: 1, index };
        let record = |index| Record { id: id(index), payload: payload.clone() };
        let tx = tx.clone();
        let on_flushed = move |written| drop(tx.send(written));
        log.append((first..first + BATCH).map(record).collect(), Box::new(on_flushed));
        done.recv().context("the log writer stopped")??;
    }
    ensure!(log.state().last.is_some_and(|last| last.index == RECORDS - 1), "entries are missing");
    Ok(())
}
