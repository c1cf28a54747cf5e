//! Runs the built-in workloads over many seeds, guided by coverage.
//!
//! A [`Campaign`] selects the faults, the scenarios, the workload and an optional injected bug, and
//! turns each seed into a [`Case`]. A [`Sweep`] holds the coverage counters and the first failing
//! case.

mod any_kind;
mod corpus;
mod sweep;

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::Mode;
use sixbells_jepsen::internal::{
    plan::{Plan, PlanConstraints, variation},
    seeds,
    world::{pair_coverage, panics::PanicPlan},
};

pub use self::sweep::Sweep;
pub(crate) use self::{any_kind::AnyKind, sweep::THOROUGH_SEEDS_MIN};
use crate::{
    sim::{
        bug::BugSpec,
        case::Case,
        scenarios::{
            panics::Panics,
            paused_timers::PausedTimers,
            registry::{AnyScenario, ScenarioKind, Selection},
            volumes::suits_replicas,
        },
    },
    workload::Workload,
};

/// The number of seeds that run between updates of the corpus.
const BATCH_SEEDS: u64 = 100;

/// The settings shared by all runs of a sweep.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// Constraints on the generated plans, such as fault kinds and cluster sizes.
    pub constraints: PlanConstraints,
    /// The scenarios to choose from.
    scenarios: Vec<ScenarioKind>,
    /// The client workload. If `None`, the injected bug or the seed selects one.
    pub(crate) workload: Option<Workload>,
    waiters: bool,
    /// The bug to inject. If set, it determines the plans and the scenarios.
    pub bug: Option<&'static BugSpec>,
}

impl Campaign {
    /// Creates a campaign in which each seed gets a random subset of the faults and scenarios.
    pub fn new(mode: Mode) -> Self {
        let mut scenarios = ScenarioKind::ALL.to_vec();
        scenarios.retain(|kind| {
            kind.supports(mode) && !matches!(kind.selection(), Selection::OnlyIfAdded(_))
        });
        Self {
            constraints: PlanConstraints::of(mode),
            scenarios,
            workload: None,
            waiters: false,
            bug: None,
        }
    }

    /// Runs the nodes as replicas, which lose their volumes.
    pub(crate) fn with_replicas(mut self) -> Self {
        use ScenarioKind::{DiskFaults, Join, OperatorActions};

        self.constraints.nodes.retain(|nodes| *nodes >= 3);
        self.constraints.faults.retain(|kind| suits_replicas(*kind));
        // The volumes scenario interrupts disk operations itself, and moves disks between hosts.
        self.scenarios.retain(|kind| !matches!(kind, DiskFaults | Join | OperatorActions));
        self.scenarios.push(ScenarioKind::Volumes);
        self
    }

    /// Lets commands and timers panic or hang.
    pub(crate) fn with_panics(mut self) -> Self {
        self.scenarios.extend([ScenarioKind::Panics, ScenarioKind::FrequentRestarts]);
        self
    }

    /// Uses job queues with waiters as the workload.
    pub(crate) fn with_waiters(mut self) -> Self {
        // A sweep requires these scenarios to fire, but only one of them can run beside the waiters.
        self.scenarios.retain(|kind| {
            !matches!(kind.selection(), Selection::Requestable(_))
                || *kind == ScenarioKind::OperatorActions
        });
        Self { waiters: true, ..self }
    }

    /// Leaves out the scenarios that take long, and end before any volume is lost.
    pub(crate) fn without_slow_members(mut self) -> Self {
        self.scenarios
            .retain(|kind| !matches!(kind, ScenarioKind::SlowMember | ScenarioKind::Overload));
        self
    }

    /// Injects the `requested` faults into every plan, and no others.
    pub(crate) fn with_only(mut self, requested: &[AnyKind]) -> Self {
        self.constraints.faults.retain(|kind| requested.contains(&AnyKind::Fault(*kind)));
        self.constraints.uses_all_faults = true;
        self.scenarios.retain(|kind| {
            matches!(kind.selection(), Selection::OnlyIfAdded(_))
                || requested.contains(&AnyKind::Scenario(*kind))
        });
        self
    }

    /// Returns the faults that the campaign can inject.
    pub(crate) fn faults(&self) -> impl Iterator<Item = AnyKind> {
        AnyKind::all().filter(|kind| match kind {
            AnyKind::Fault(kind) => self.constraints.faults.contains(kind),
            AnyKind::Scenario(kind) => self.scenarios.contains(kind),
        })
    }

    fn has_replicas(&self) -> bool {
        self.scenarios.contains(&ScenarioKind::Volumes)
    }

    /// Generates the case for `seed`.
    pub fn case(&self, seed: u64) -> Case {
        let mut case = match self.bug {
            Some(bug) => bug.case(seed),
            None => self.draw_case(seed),
        };
        case.workload = self.workload.unwrap_or(case.workload);
        case.plan.watched |= case.workload == Workload::Watch;

        if self.waiters {
            case.waiters = true;
            case.scenarios.retain(|scenario| scenario.for_jobs().is_some());
            // A small limit could evict a key while its retry waits, which applies the command twice.
            case.plan.limits.keys_max = 100_000;
        } else if case.workload == Workload::Lease && self.scenarios.contains(&ScenarioKind::Panics)
        {
            case.set(AnyScenario::PausedTimers(PausedTimers));
        }
        case
    }

    fn draw_case(&self, seed: u64) -> Case {
        let PlanConstraints { mode, uses_all_faults, .. } = self.constraints;
        let root = variation::root(seed);
        let rng = &mut SmallRng::seed_from_u64(root);

        // Only leases have timers that can fail, so they get more than their turn.
        let needs_timers = self.scenarios.contains(&ScenarioKind::Panics) && root % 4 == 1;
        let workload =
            if needs_timers { Workload::Lease } else { Workload::of_seed_in(mode, root) };
        let mut case = Case::new(workload, Plan::draw(seed, &self.constraints));

        if mode == Mode::Strong && !uses_all_faults && !self.has_replicas() {
            prefer_leaders(&mut case.plan, rng);
        }
        if mode == Mode::Strong
            && let Some(plan) = PanicPlan::harmless_for_seed(root)
        {
            case.set(AnyScenario::Panics(Panics(plan)));
        }
        for kind in ScenarioKind::ALL.iter().filter(|kind| self.scenarios.contains(kind)) {
            let share = match kind.selection() {
                Selection::Requestable(_) if uses_all_faults => 1.0,
                Selection::Requestable(share)
                | Selection::Random(share)
                | Selection::OnlyIfAdded(share) => share,
            };
            if rng.random_bool(share) {
                case.add(*kind);
            }
        }
        case
    }

    /// Runs `seeds` on `jobs` threads until one fails.
    pub fn sweep(&self, seeds: Range<u64>, jobs: usize) -> Sweep {
        self.run_batches(seeds, u64::MAX, jobs, &|_| {})
    }

    /// Runs seeds in batches, and mixes in variations once `mutate_after` seeds have completed:
    /// three out of four runs are then variations of seeds that added coverage. After each run,
    /// calls `progress` with the number of completed seeds.
    ///
    /// The corpus only changes between batches, so thread timing cannot affect the choice of seeds.
    pub(crate) fn run_batches(
        &self,
        mut fresh_seeds: Range<u64>,
        mutate_after: u64,
        jobs: usize,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Sweep {
        let mut sweep = Sweep::default();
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
                let case = self.case(seed);
                let (outcome, pairs) = pair_coverage::collect(|| case.run(None));
                progress(done.fetch_add(1, Ordering::Relaxed) + 1);
                (case, outcome, pairs)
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

/// In some plans, makes all nodes prefer one leader, or each node its neighbour.
fn prefer_leaders(plan: &mut Plan, rng: &mut SmallRng) {
    let nodes = plan.nodes;
    let chosen_node = rng.random_range(1..=nodes);
    match rng.random_range(0..8) {
        0 | 1 => plan.prefers.extend((1..=nodes).map(|node| (node, chosen_node))),
        2 => plan.prefers.extend((1..=nodes).map(|node| (node, node % nodes + 1))),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(campaign: &Campaign, seed: u64) -> Vec<ScenarioKind> {
        campaign.case(seed).scenarios.iter().map(AnyScenario::kind).collect()
    }

    #[test]
    fn half_of_the_seeds_catch_panics() {
        let campaign = Campaign::new(Mode::Strong);
        let seeds = (0..20).filter(|seed| kinds(&campaign, *seed).contains(&ScenarioKind::Panics));
        assert_eq!(seeds.count(), 10);
    }

    #[test]
    fn every_scenario_is_drawn_by_some_campaign() {
        let strong = Campaign::new(Mode::Strong);
        let mut campaigns =
            vec![strong.clone().with_replicas().with_panics(), Campaign::new(Mode::Eventual)];
        campaigns.extend(
            crate::sim::bug::catalogue().map(|bug| Campaign { bug: Some(bug), ..strong.clone() }),
        );
        campaigns.push(strong);

        let drawn = campaigns.iter().flat_map(|it| (0..100).flat_map(|seed| kinds(it, seed)));
        assert_eq!(Vec::from_iter(std::collections::BTreeSet::from_iter(drawn)), ScenarioKind::ALL);
    }

    #[test]
    fn requested_scenario_is_in_every_suitable_case_and_alone() {
        let requested = ScenarioKind::Decommission;
        let mut campaign = Campaign::new(Mode::Eventual).with_only(&[AnyKind::Scenario(requested)]);
        campaign.constraints.nodes = vec![3];
        assert!((0..20).all(|seed| kinds(&campaign, seed) == [requested]));
    }
}
