//! Counts what the seeds of a [`Test`](super::Test) exercised, so that a passing test shows what it
//! covered.

use std::{collections::BTreeMap, fmt};

use sixbells::StateMachine;

use super::{OpOutcome, plan::Kind, run::RunRecord};
use crate::{checker::replay::ApplyTimeline, generator::Op};

/// A condition on a command's response and on the state after that command.
pub(super) type Condition<S> =
    Box<dyn Fn(&S, &<S as StateMachine>::Response) -> bool + Send + Sync>;

/// Totals over the seeds that passed.
#[derive(Default)]
pub(super) struct Summary {
    seeds: u64,
    writes: u64,
    reads: u64,
    failed: u64,
    unknown: u64,
    ticks: usize,
    /// How often each fault fired, by name.
    faults: BTreeMap<&'static str, u64>,
    /// How often each condition held, by name.
    conditions: BTreeMap<String, u64>,
}

impl Summary {
    /// Adds the operations, timer ticks and faults of a run.
    pub(super) fn add_run<S: StateMachine>(
        &mut self,
        run: &RunRecord<S>,
        timeline: &ApplyTimeline,
    ) {
        self.seeds += 1;
        self.ticks += timeline.tick_count();
        for entry in &run.entries {
            match (entry.end(), &entry.op) {
                (OpOutcome::Ok, Op::Write(_)) => self.writes += 1,
                (OpOutcome::Ok, _) => self.reads += 1,
                (OpOutcome::Fail, _) => self.failed += 1,
                (OpOutcome::Info, _) => self.unknown += 1,
            }
        }
        for kind in Kind::ALL {
            if let Some(count) = run.traces.reached.get(kind.reached()) {
                *self.faults.entry(kind.name()).or_default() += count;
            }
        }
    }

    /// Replays a run's commands, and counts those after which each condition holds.
    pub(super) fn add_conditions<S: StateMachine>(
        &mut self,
        conditions: &BTreeMap<String, Condition<S>>,
        run: &RunRecord<S>,
        timeline: &ApplyTimeline,
    ) {
        if conditions.is_empty() {
            return;
        }
        let ops: BTreeMap<_, _> =
            run.entries.iter().map(|entry| (entry.number, &entry.op)).collect();
        let mut state = S::default();
        for (position, number) in run.order.iter().enumerate() {
            let Some(Op::Write(command)) = ops.get(number) else { continue };
            let response = timeline.apply(position, &mut state, command.clone());
            for (name, holds) in conditions {
                if holds(&state, &response) {
                    *self.conditions.entry(name.clone()).or_default() += 1;
                }
            }
        }
    }

    /// Whether the condition called `name` held at least once.
    pub(super) fn has_held(&self, name: &str) -> bool {
        self.conditions.contains_key(name)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, writes, reads, failed, unknown, ticks, faults, conditions } = self;
        writeln!(f, "  seeds: {seeds}")?;
        writeln!(
            f,
            "  operations: {writes} writes, {reads} reads, {failed} failed, {unknown} unknown"
        )?;
        writeln!(f, "  timer ticks: {ticks}")?;
        let faults: Vec<_> = faults.iter().map(|(name, count)| format!("{count} {name}")).collect();
        let faults = if faults.is_empty() { "none".into() } else { faults.join(", ") };
        writeln!(f, "  faults: {faults}")?;
        conditions.iter().try_for_each(|(name, count)| writeln!(f, "  sometimes {name}: {count}"))
    }
}
