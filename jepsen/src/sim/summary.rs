//! Counts what the seeds of a [`Test`](super::Test) exercised, so that a passing test shows what it
//! covered.

use std::{collections::BTreeMap, fmt};

use sixbells::StateMachine;

use super::{
    OpOutcome,
    plan::Kind,
    random::{Random, names::method_of, quick::Coverage},
    run::RunRecord,
};
use crate::generator::Op;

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
    has_set_timer: bool,
    release: u32,
    /// How often each method was called without a definite failure, by name.
    calls: BTreeMap<String, u64>,
    /// The methods whose arguments a random test cannot invent.
    impossible: Vec<String>,
    /// The types of which it can invent only some values.
    partial: Vec<String>,
    rejections: String,
    quick_run: Option<Coverage>,
    /// How often each fault fired, by name.
    faults: BTreeMap<&'static str, u64>,
    /// How often each condition held, by name.
    conditions: BTreeMap<String, u64>,
}

impl Summary {
    /// Creates a summary for the methods that `random` has found.
    pub(super) fn new<S: StateMachine>(random: &Random<S>, quick_run: Option<Coverage>) -> Self {
        let calls = random.names.iter().map(|name| (name.clone(), 0)).collect();
        let mut summary = Self { release: S::RELEASE, calls, ..Self::default() };
        if let Some(coverage) = &quick_run {
            summary.has_set_timer = coverage.has_set_timer;
            summary.impossible.clone_from(&random.impossible);
            summary.partial.extend(random.partial.iter().cloned());
            summary.rejections.clone_from(&random.rejections);
        }
        Self { quick_run, ..summary }
    }

    /// Adds the operations, timer ticks and faults of a run.
    pub(super) fn add_run<S: StateMachine>(&mut self, run: &RunRecord<S>) {
        self.seeds += 1;
        self.ticks += run.contexts.tick_count();
        for entry in &run.entries {
            if entry.end() != OpOutcome::Fail {
                *self.calls.entry(method_of(&entry.op)).or_default() += 1;
            }
            match (entry.end(), &entry.op) {
                (OpOutcome::Ok, Op::Write(_)) => self.writes += 1,
                (OpOutcome::Ok, _) => self.reads += 1,
                (OpOutcome::Fail, _) => self.failed += 1,
                (OpOutcome::Info, _) => self.unknown += 1,
            }
        }
        for kind in Kind::ALL {
            if let Some(count) = run.stats.reached.get(kind.coverage_point()) {
                *self.faults.entry(kind.name()).or_default() += count;
            }
        }
    }

    /// Replays a run's commands, and counts those after which each condition holds. Also notes
    /// whether any of them sets a timer.
    pub(super) fn add_conditions<S: StateMachine>(
        &mut self,
        conditions: &BTreeMap<String, Condition<S>>,
        run: &RunRecord<S>,
    ) {
        if conditions.is_empty() && self.has_set_timer {
            return;
        }
        let ops: BTreeMap<_, _> =
            run.entries.iter().map(|entry| (entry.number, &entry.op)).collect();
        let mut state = S::default();
        self.has_set_timer |= state.due().is_some();
        for (position, number) in run.order.iter().enumerate() {
            let Some(Op::Write(command)) = ops.get(number) else { continue };
            let response = run.contexts.apply(position, &mut state, command.clone());
            self.has_set_timer |= state.due().is_some();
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
        let Self { seeds, writes, reads, failed, unknown, ticks, .. } = self;
        writeln!(f, "  RELEASE: {}", self.release)?;
        let mut uncalled = self.calls.clone();
        uncalled.retain(|_, count| *count == 0);

        if let Some(Coverage { calls, ticks, .. }) = &self.quick_run {
            writeln!(f, "  quick run: {}; {ticks} ticks", counts(calls))?;
            uncalled.retain(|name, _| !calls.contains_key(name));
        }
        if *seeds > 0 {
            writeln!(f, "  seeds: {seeds}")?;
            writeln!(
                f,
                "  operations: {writes} writes, {reads} reads, {failed} failed, {unknown} unknown"
            )?;
            writeln!(f, "  calls: {}", counts(&self.calls))?;
            writeln!(f, "  timer ticks: {ticks}")?;
            writeln!(f, "  faults: {}", counts(&self.faults))?;
        }
        for (name, count) in &self.conditions {
            writeln!(f, "  sometimes {name}: {count}")?;
        }

        let uncalled: Vec<_> = uncalled.into_keys().collect();
        for (label, names) in [
            ("never called", &uncalled),
            ("cannot invent arguments (use `Test::arguments`)", &self.impossible),
            ("can invent only some values of", &self.partial),
        ] {
            if !names.is_empty() {
                writeln!(f, "  {label}: {}", names.join(", "))?;
            }
        }
        f.write_str(&self.rejections)?;
        let mut all_ticks = *ticks;
        if let Some(coverage) = &self.quick_run {
            coverage.write_gaps(f)?;
            all_ticks += coverage.ticks;
        }
        if !self.has_set_timer {
            writeln!(f, "  no timer was ever set")?;
        } else if all_ticks == 0 {
            writeln!(f, "  a timer was set, but never fired")?;
        }
        Ok(())
    }
}

fn counts(counts: &BTreeMap<impl fmt::Display, u64>) -> String {
    let counts: Vec<_> = counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
    if counts.is_empty() { "none".into() } else { counts.join(", ") }
}
