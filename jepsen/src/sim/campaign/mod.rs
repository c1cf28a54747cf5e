//! Runs the built-in workloads over many seeds and measures their coverage.
//!
//! A [`Campaign`] selects the faults, the workload and an optional injected bug, and turns each
//! seed into a [`Case`]. A case is plain data that fully determines its run, so it can be saved and
//! replayed. A [`Sweep`] holds the coverage counters and the first failing case.
//!
//! A passing sweep says nothing about faults and states that it never reached, so [`Sweep::gaps`]
//! reports them.

pub(crate) mod corpus;
pub mod extended_case;
pub(crate) mod seeds;
mod waiters;

use std::{
    collections::BTreeMap,
    fmt::Write,
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::Mode;

use self::corpus::Corpus;
use super::{
    bug::BugSpec,
    cluster::upgrade::OldVersion,
    plan::{Kind, Plan, PlanConstraints, slow::SlowKind, variation},
    run::{RunResult, phases::ExtraSteps, run_inspected},
    scenarios::volumes::suits_replicas,
    world::pair_coverage,
};
use crate::{
    machine::{Workbench, previous_version::Before},
    workload::Workload,
};

/// A sweep of at least this many seeds must cover every fault kind and every required state.
pub(crate) const THOROUGH_SEEDS_MIN: u64 = 200;

/// The number of seeds that run between updates of the corpus.
const BATCH_SEEDS: u64 = 100;

/// Coverage points that a thorough sweep must hit, in addition to every fault kind.
const REQUIRED_COVERAGE: &[&str] = &[
    "a client cancelled an operation",
    "a disk was full",
    "a failed fsync lost a sector",
    "sectors were written out of order",
    "a log write failed",
    "a log was purged",
    "a directory update was lost",
    "a node stopped itself",
    "a state was restored",
    "an fsync failed",
    "a write was torn",
    "an operation definitely failed",
    "an operation had an unknown outcome",
    "an operation succeeded",
    "power failed during a disk operation",
];

/// Coverage points that a thorough sweep must hit in strong mode, in addition to
/// [`REQUIRED_COVERAGE`].
const REQUIRED_STRONG_COVERAGE: &[&str] = &[
    "a leader was elected",
    "a log was truncated",
    "a joint configuration was appended",
    "a snapshot was built",
    "a snapshot was received",
    "commands were batched in one entry",
    "leadership was transferred",
];

/// Further points in strong mode, if an operator chooses the node IDs.
const REQUIRED_OPERATOR_COVERAGE: &[&str] = &[
    "a lost node was replaced",
    "a node joined",
    "a node left",
    "decommissioned nodes were restarted",
    "the operator followed advice from `why`",
    "the operator restored a backup",
    "the operator forced a recovery",
];

/// Further points in strong mode, if the nodes are replicas.
const REQUIRED_REPLICA_COVERAGE: &[&str] = &[
    "a forced recovery completed",
    "replicas: a corrupt volume was refused, and was emptied",
    "replicas: a majority ran on empty volumes",
    "replicas: a wrong data path stalled a rollout",
    "replicas: an empty replica got a new ID",
    "replicas: an old volume stopped, and was emptied",
    "replicas: an operator confirmed a second lost disk",
    "replicas: interrupted after the promotion",
    "replicas: interrupted before the addition",
    "replicas: interrupted during the catch-up",
    "replicas: interrupted in the joint step",
    "replicas: the next disk was lost as soon as the probes passed",
];

/// The settings shared by all runs of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Campaign {
    /// Constraints on the generated plans, such as fault kinds and cluster sizes.
    pub constraints: PlanConstraints,
    /// The client workload. If `None`, the injected bug or the seed selects one.
    pub workload: Option<Workload>,
    /// The bug to inject. If set, its plans replace those generated from `constraints`.
    pub planted: Option<&'static BugSpec>,
}

/// A serializable description of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Case {
    /// The client workload.
    pub workload: Workload,
    /// The name of the injected bug, if any.
    pub planted: Option<String>,
    /// The cluster configuration and the fault schedule.
    pub plan: Plan,
}

/// The combined results of many seeds.
#[derive(Debug, Default)]
pub struct Sweep {
    /// The consistency mode under test.
    pub mode: Mode,
    /// The number of seeds that ran.
    pub seeds: u64,
    /// The total simulated time.
    pub simulated: Duration,
    /// The number of plans that included each fault kind.
    pub planned: BTreeMap<Kind, u64>,
    /// The hit count of each coverage point.
    pub reached: BTreeMap<&'static str, u64>,
    /// The number of checks that each oracle performed.
    pub check_counts: BTreeMap<&'static str, u64>,
    /// The first failing case and its result.
    pub failed: Option<(Case, RunResult)>,
    /// The event pairs covered so far, and the seeds that covered them first.
    pub corpus: Corpus,
}

impl Campaign {
    /// Generates the case for `seed`.
    pub fn case(&self, seed: u64) -> Case {
        let mut plan = match self.planted {
            Some(bug) => bug.plan(seed),
            None => Plan::draw(seed, &self.constraints),
        };
        let workload = self.workload.or(self.planted.map(BugSpec::workload));
        let workload =
            workload.unwrap_or_else(|| Workload::of_seed_in(plan.mode, variation::root(seed)));
        plan.watched |= workload == Workload::Watch;
        Case { workload, planted: self.planted.map(|bug| bug.name.to_owned()), plan }
    }

    /// Runs `seeds` on `jobs` threads until one fails. After each run, calls `progress` with the
    /// number of completed seeds.
    pub fn sweep(&self, seeds: Range<u64>, jobs: usize, progress: impl Fn(u64) + Sync) -> Sweep {
        self.run_batches(seeds, u64::MAX, &|seed| self.extended_case(seed, &[]), jobs, &progress)
    }

    /// Runs seeds in batches, and mixes in variations once `mutate_after` seeds have completed:
    /// three out of four runs are then variations of seeds that added coverage.
    ///
    /// The corpus only changes between batches, so thread timing cannot affect the choice of seeds.
    pub(crate) fn run_batches(
        &self,
        mut fresh_seeds: Range<u64>,
        mutate_after: u64,
        make_case: &(dyn Fn(u64) -> extended_case::ExtendedCase + Sync),
        jobs: usize,
        progress: &(impl Fn(u64) + Sync),
    ) -> Sweep {
        let mut sweep = Sweep { mode: self.constraints.mode, ..Sweep::default() };
        let count = fresh_seeds.end.saturating_sub(fresh_seeds.start);
        while sweep.seeds < count && sweep.failed.is_none() {
            let done = sweep.seeds;
            let corpus = &mut sweep.corpus;
            let batch = (done..count.min(done + BATCH_SEEDS)).filter_map(|index| {
                let should_mutate = index >= mutate_after && !index.is_multiple_of(4);
                should_mutate
                    .then(|| corpus.next_variation())
                    .flatten()
                    .or_else(|| fresh_seeds.next())
            });
            let batch: Vec<u64> = batch.collect();

            let done = AtomicU64::new(done);
            let run = |index| {
                let seed = batch[usize::try_from(index).unwrap_or_default()];
                let case = make_case(seed);
                let (outcome, pairs) = pair_coverage::collect(|| case.run(None));
                progress(done.fetch_add(1, Ordering::Relaxed) + 1);
                (case.base, outcome, pairs)
            };
            let results = seeds::each(0..batch.len() as u64, jobs, run, |_, (_, outcome, _)| {
                outcome.violation.is_some()
            });

            for (_, (case, outcome, pairs)) in results {
                sweep.corpus.record(case.plan.seed, &pairs);
                sweep.record_run(case, outcome);
            }
        }
        sweep
    }
}

impl Case {
    fn run_with(
        &self,
        extra_step: &dyn ExtraSteps<Workbench>,
        log: Option<Box<dyn FnMut(String)>>,
    ) -> RunResult {
        let injected = self.planted.as_deref().and_then(BugSpec::named);
        // In a third of the seeds, the schema changes without a bump of `RELEASE`. Only strong mode
        // detects that, because only it compares the members' schemas.
        let skips_version_bump =
            self.plan.mode == Mode::Strong && variation::root(self.plan.seed) % 3 == 2;
        let old_version = self.plan.needs_old_version().then(match skips_version_bump {
            true => OldVersion::release::<Before<1>>,
            false => OldVersion::release::<Before<0>>,
        });
        run_inspected(
            old_version,
            Some(extra_step),
            &self.plan,
            &self.workload.suite(),
            injected.map(|injected| injected.bug),
            log,
            &|_, _| {},
        )
    }

    /// Returns this case without its injected bug.
    pub fn without_bug(&self) -> Self {
        Self { planted: None, ..self.clone() }
    }
}

impl Sweep {
    fn record_run(&mut self, case: Case, outcome: RunResult) {
        self.seeds += 1;
        self.simulated += outcome.stats.simulated;
        let mut kinds: Vec<Kind> = case.plan.kinds().collect();
        kinds.sort_unstable();
        kinds.dedup();
        for kind in kinds {
            *self.planned.entry(kind).or_default() += 1;
        }
        for (point, count) in &outcome.stats.reached {
            *self.reached.entry(point).or_default() += count;
        }
        for (oracle, count) in &outcome.check_counts {
            *self.check_counts.entry(oracle).or_default() += count;
        }
        if outcome.violation.is_some() && self.failed.is_none() {
            self.failed = Some((case, outcome));
        }
    }

    fn hit_count(&self, point: &str) -> u64 {
        self.reached.get(point).copied().unwrap_or(0)
    }

    /// Whether `faults` are all kinds of this mode, or all of those that suit replicas.
    fn are_default(&self, faults: &[Kind]) -> bool {
        let all = PlanConstraints::of(self.mode).faults;
        faults == all || faults.iter().eq(all.iter().filter(|kind| suits_replicas(**kind)))
    }

    /// Describes the coverage gaps: `faults` that never fired, required states that were never
    /// reached, and oracles that were never exercised.
    pub fn gaps(&self, faults: &[Kind]) -> Vec<String> {
        let thorough = self.seeds >= THOROUGH_SEEDS_MIN;
        let mut gaps = Vec::new();
        for kind in self.unfired(faults) {
            match self.planned.get(&kind) {
                // A fault cannot fire if all nodes are down when it is due. In a short sweep over
                // all fault kinds, some rarely planned kind is likely to be that unlucky.
                Some(1 | 2) if !thorough && self.are_default(faults) => {}
                Some(plans) => {
                    gaps.push(format!("{kind} never fired, although {plans} plans included it"));
                }
                None if thorough => gaps.push(format!("no plan included {kind}")),
                None => {}
            }
        }

        let expects_full_coverage = thorough && self.are_default(faults);
        let states = self
            .required_coverage(faults != PlanConstraints::of(self.mode).faults)
            .filter(|state| expects_full_coverage && self.hit_count(state) == 0);
        gaps.extend(states.map(|state| format!("never reached: {state}")));

        // Leader completeness needs a second election, which a subset of the faults may never
        // cause.
        let is_required =
            |oracle: &str| expects_full_coverage || thorough && oracle != "leader completeness";
        let unexercised =
            self.check_counts.iter().filter(|(oracle, count)| is_required(oracle) && **count == 0);
        gaps.extend(
            unexercised.map(|(oracle, _)| format!("the {oracle} check was never exercised")),
        );
        gaps
    }

    /// Returns those of `faults` that never fired, whether or not a plan included them.
    pub(crate) fn unfired(&self, faults: &[Kind]) -> impl Iterator<Item = Kind> {
        faults.iter().copied().filter(|kind| self.hit_count(kind.reached()) == 0)
    }

    /// Describes the slowdowns among `kinds` that never fired, although `constraints` and the number
    /// of seeds give reason to expect them.
    pub(crate) fn slowdown_gaps(
        &self,
        kinds: &[SlowKind],
        constraints: &PlanConstraints,
    ) -> Vec<String> {
        let is_expected = constraints.uses_all_faults
            || (self.seeds >= THOROUGH_SEEDS_MIN
                && constraints.nodes.iter().any(|nodes| *nodes >= 3));
        let missing =
            kinds.iter().filter(|kind| is_expected && self.hit_count(kind.coverage_point()) == 0);
        missing.map(|kind| format!("{} never fired", kind.name())).collect()
    }

    /// Returns the coverage points that a thorough sweep must hit in this mode.
    fn required_coverage(&self, has_replicas: bool) -> impl Iterator<Item = &'static str> {
        let mut points = REQUIRED_COVERAGE.to_vec();
        if self.mode == Mode::Strong {
            points.extend(REQUIRED_STRONG_COVERAGE);
            points.extend(if has_replicas {
                REQUIRED_REPLICA_COVERAGE
            } else {
                REQUIRED_OPERATOR_COVERAGE
            });
        }
        points.into_iter()
    }

    /// Formats the coverage counters as a table.
    pub fn table(&self) -> String {
        let mut rows: Vec<(String, u64, u64)> = Vec::new();
        for kind in &PlanConstraints::of(self.mode).faults {
            let planned = self.planned.get(kind).copied().unwrap_or(0);
            rows.push((kind.reached().to_owned(), self.hit_count(kind.reached()), planned));
        }
        let other = self.reached.iter().filter(|(label, _)| !label.starts_with("fault: "));
        rows.extend(other.map(|(label, count)| ((*label).to_owned(), *count, 0)));
        let missing = self
            .required_coverage(self.reached.keys().any(|point| point.starts_with("replicas:")))
            .filter(|state| self.hit_count(state) == 0);
        rows.extend(missing.map(|state| (state.to_owned(), 0, 0)));
        let oracle_counts = self.check_counts.iter();
        rows.extend(oracle_counts.map(|(oracle, count)| (format!("oracle: {oracle}"), *count, 0)));
        rows.push((
            "distinct event pairs within one second".to_owned(),
            self.corpus.pairs() as u64,
            self.corpus.kept() as u64,
        ));
        let mut table = format!("{:<42} {:>12} {:>8}\n", "", "times", "plans");
        for (label, count, plans) in rows {
            let plans = if plans == 0 { String::new() } else { plans.to_string() };
            // Writing to a string cannot fail.
            let _ = writeln!(table, "{label:<42} {count:>12} {plans:>8}");
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_of_replicas_in_which_nothing_heals_has_a_gap() {
        let sweep = Sweep { seeds: THOROUGH_SEEDS_MIN, ..Sweep::default() };
        let mut faults = PlanConstraints::default().faults;
        let gap = "never reached: replicas: interrupted after the promotion".to_owned();
        assert!(!sweep.gaps(&faults).contains(&gap));

        faults.retain(|kind| suits_replicas(*kind));
        assert!(sweep.gaps(&faults).contains(&gap));
    }

    #[test]
    fn short_sweep_tolerates_an_unlucky_fault_unless_it_was_requested() {
        let sweep = Sweep { seeds: 2, planned: [(Kind::Snapshots, 1)].into(), ..Sweep::default() };
        let mut faults = PlanConstraints::default().faults;
        assert_eq!(sweep.gaps(&faults), [""; 0]);

        faults.retain(|kind| suits_replicas(*kind));
        assert_eq!(sweep.gaps(&faults), [""; 0]);
        assert_eq!(sweep.gaps(&[Kind::Snapshots]).len(), 1);
    }
}
