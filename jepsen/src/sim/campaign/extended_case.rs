//! A [`Case`] together with its slowdowns and its opening scenarios. This is what the `sim` command
//! runs, shrinks and saves.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use sixbells::{Mode, StateMachine};

use super::{Campaign, Case, waiters};
use crate::{
    checker::replay::Typed,
    generator::Suite,
    machine::Workbench,
    sim::{
        Replica,
        bug::BugSpec,
        client::Clients,
        cluster::Cluster,
        invariants::table_file,
        nemesis,
        plan::{
            Plan, SlowMember,
            habits::Habits,
            shrink::shrink,
            slow::{SlowKind, SlowPlan},
            trigger::TriggeredFault,
        },
        run::{
            RunResult,
            phases::{ExtraSteps, wait_for_replicas},
        },
        scenarios::{
            disk_faults::DiskFaultPlan,
            frequent_restarts,
            join::JoinPlan,
            large_values::{self, LargeValues},
            overload,
            partial_network::{self, PartialNetwork},
            paused_timers, slow_member,
            volumes::{self, VolumePlan},
            wrong_data_path,
        },
        workload::{callers, key_replays::KeyReplays},
        world::panics::{self, PanicPlan},
    },
    workload::Workload,
};

/// A serializable description of one run, including its slowdowns.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ExtendedCase {
    #[serde(flatten)]
    pub(crate) base: Case,
    #[serde(flatten)]
    pub(crate) slow: SlowPlan,
    /// The first scenario to run before the safety phase in eventual mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) large_values: Option<LargeValues>,
    /// The second such scenario.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partial_network: Option<PartialNetwork>,
    /// The join during the safety phase in strong mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<JoinPlan>,
    /// How the application calls the cluster, in addition to the plan's clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) habits: Option<Habits>,
    /// If set, a client retries its finished calls, and the nodes keep few keys by count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_replays: Option<KeyReplays>,
    /// The read errors, and the kills between two disk operations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) disk_faults: Option<DiskFaultPlan>,
    /// The fault that follows each step of the plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) triggered: Option<TriggeredFault>,
    /// If set, the nodes are replicas, and lose their volumes during the safety phase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) volumes: Option<VolumePlan>,
    /// If set, the nodes catch panics, and commands and timers may fail during the safety phase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) panics: Option<PanicPlan>,
    /// Whether the run opens with restarts that are more frequent than `Config::keys_time`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) frequent_restarts: bool,
    /// Whether job queues with waiters take the place of the workload.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) waiters: bool,
}

/// The part of a saved case that describes its scenarios.
#[derive(Deserialize)]
struct SavedScenarios {
    habits: Option<Habits>,
    join: Option<JoinPlan>,
    large_values: Option<LargeValues>,
    partial_network: Option<PartialNetwork>,
    key_replays: Option<KeyReplays>,
    disk_faults: Option<DiskFaultPlan>,
    triggered: Option<TriggeredFault>,
    volumes: Option<VolumePlan>,
    panics: Option<PanicPlan>,
    #[serde(default)]
    frequent_restarts: bool,
    #[serde(default)]
    waiters: bool,
}

impl Campaign {
    /// Generates the case for `seed`, with slowdowns drawn from `kinds`. An injected bug determines
    /// its own slowdowns instead.
    pub fn extended_case(&self, seed: u64, kinds: &[SlowKind]) -> ExtendedCase {
        let mut base = self.case(seed);
        let slow = match self.planted {
            Some(bug) => SlowPlan { slow_member: bug.slow_member(), ..SlowPlan::default() },
            None => SlowPlan::draw(&base.plan, kinds, self.constraints.uses_all_faults),
        };
        if slow.slow_member.is_some() || slow.overload {
            SlowMember::tune(&mut base.plan);
        }
        let partial_network = match self.planted {
            Some(bug) if !bug.needs_partial_network() => None,
            // An empty list of kinds, or a selection of faults, asks for nothing else.
            None if kinds.is_empty() || self.constraints.uses_all_faults => None,
            planted => PartialNetwork::draw(&base.plan, planted.is_some()),
        };
        let is_default_mix =
            self.planted.is_none() && !kinds.is_empty() && !self.constraints.uses_all_faults;
        let large_values = if is_default_mix { LargeValues::draw(&base.plan) } else { None };
        let join = if is_default_mix { JoinPlan::draw(&base.plan) } else { None };
        let key_replays = if is_default_mix { KeyReplays::draw(&base.plan) } else { None };
        let disk_faults = if is_default_mix { DiskFaultPlan::draw(&base.plan) } else { None };
        let has_habits = is_default_mix || self.planted.is_some_and(BugSpec::needs_habits);
        let habits = has_habits.then(|| Habits::draw(&mut base.plan));
        let triggered = self.planted.and_then(BugSpec::triggered_fault);
        let volumes =
            self.planted.is_some_and(BugSpec::needs_replicas).then(|| VolumePlan::draw(&base.plan));
        let panics = match self.planted {
            Some(bug) => bug.needs_panics().then(|| PanicPlan::for_seed(seed)),
            None if base.plan.mode == Mode::Strong => PanicPlan::harmless_for_seed(seed),
            None => None,
        };
        ExtendedCase {
            base,
            slow,
            large_values,
            partial_network,
            join,
            habits,
            key_replays,
            disk_faults,
            triggered,
            volumes,
            panics,
            frequent_restarts: false,
            waiters: false,
        }
    }
}

impl ExtendedCase {
    /// Parses a saved case, with or without slowdowns.
    ///
    /// # Errors
    /// Fails if `json` does not describe a case.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        // Parse each part, because serde cannot read integer map keys inside a flattened field.
        let SavedScenarios {
            habits,
            join,
            large_values,
            partial_network,
            key_replays,
            disk_faults,
            triggered,
            volumes,
            panics,
            frequent_restarts,
            waiters,
        } = serde_json::from_slice(json)?;
        Ok(Self {
            base: serde_json::from_slice(json)?,
            slow: serde_json::from_slice(json)?,
            large_values,
            partial_network,
            join,
            habits,
            key_replays,
            disk_faults,
            triggered,
            volumes,
            panics,
            frequent_restarts,
            waiters,
        })
    }

    /// Runs and checks the case. `log` receives the lines of the event trace.
    pub fn run(&self, log: Option<Box<dyn FnMut(String)>>) -> RunResult {
        if self.waiters { waiters::run(self, log) } else { self.base.run_with(self, log) }
    }

    pub(crate) fn workload_name(&self) -> String {
        if self.waiters { "waiters".into() } else { self.base.workload.to_string() }
    }

    /// Runs the nodes as replicas. The plan's faults must [suit](volumes::suits_replicas) them.
    pub(crate) fn with_replicas(self) -> Self {
        // The volume plan interrupts disk operations itself, and moves disks between hosts.
        let volumes = Some(VolumePlan::draw(&self.base.plan));
        Self { volumes, join: None, disk_faults: None, ..self }
    }

    pub(crate) fn with_panics(self) -> Self {
        let seed = self.base.plan.seed;
        let plan = PanicPlan::for_seed(seed).with_endless_calls_and_failing_timers(seed);
        let plan = plan.with_state_dependent_panics(seed);
        let frequent_restarts = seed % 8 == 2 && frequent_restarts::can_run(&self.base.plan);
        Self { panics: Some(plan), frequent_restarts, ..self }
    }

    fn has_failing_lease_timers(&self) -> bool {
        self.base.workload == Workload::Lease && self.panics.is_some_and(PanicPlan::has_timer_fault)
    }

    pub(crate) fn with_waiters(mut self) -> Self {
        // A small limit could evict a key while its retry waits, which applies the command twice.
        self.base.plan.limits.keys_max = 100_000;
        Self { waiters: true, habits: None, key_replays: None, disk_faults: None, ..self }
    }

    pub(crate) fn without_bug(self) -> Self {
        Self { base: self.base.without_bug(), ..self }
    }

    /// Searches for a smaller case that still fails `oracle`. Tries to drop each scenario and each
    /// slowdown, and then up to `tries` smaller plans.
    pub fn shrink(&self, oracle: &str, tries: u32) -> Self {
        let fails = |case: &Self| {
            case.run(None).violation.is_some_and(|violation| violation.oracle == oracle)
        };
        let mut best = self.clone();
        let mut try_change = |change: &dyn Fn(&mut Self)| {
            let mut candidate = best.clone();
            change(&mut candidate);
            if candidate != best && fails(&candidate) {
                best = candidate;
            }
        };

        try_change(&|case| case.habits = None);
        try_change(&|case| case.key_replays = None);
        try_change(&|case| case.disk_faults = None);
        try_change(&|case| case.join = None);
        try_change(&|case| case.frequent_restarts = false);
        try_change(&|case| case.panics = None);
        try_change(&|case| case.large_values = None);
        try_change(&|case| case.partial_network = None);
        try_change(&|case| case.triggered = None);
        try_change(&|case| case.slow.slow_member = None);
        try_change(&|case| case.slow.overload = false);
        for step in &self.slow.slow_steps {
            try_change(&|case| case.slow.slow_steps.retain(|other| other != step));
        }
        for step in self.volumes.iter().flat_map(|volumes| &volumes.steps) {
            try_change(&|case| {
                if let Some(volumes) = &mut case.volumes {
                    volumes.steps.retain(|other| other != step);
                }
            });
        }

        let with_plan = |plan: &Plan| {
            let mut case = best.clone();
            case.base.plan.clone_from(plan);
            case
        };
        with_plan(&shrink(&best.base.plan, tries, |plan| fails(&with_plan(plan))))
    }
}

/// The steps that work with any state machine.
impl ExtendedCase {
    pub(super) fn configure_nodes<S: StateMachine>(&self, cluster: &Cluster<S>) {
        if let Some(volumes) = &self.volumes {
            cluster.use_replicas(volumes.heal_interval);
        }
        if let Some(plan) = self.panics {
            panics::enable(plan);
        }
    }

    pub(super) async fn start_membership_changes<S: StateMachine>(
        &self,
        cluster: &Arc<Cluster<S>>,
    ) -> Result<(), String> {
        if let Some(plan) = &self.volumes {
            volumes::wait_for_full_tolerance(cluster).await?;
            plan.spawn(cluster, self.base.plan.active);
        }
        if let Some(join) = &self.join {
            join.spawn(cluster, self.base.plan.active);
        }
        Ok(())
    }

    pub(super) fn start_panics_and_slowdowns<S: StateMachine>(&self, cluster: &Arc<Cluster<S>>) {
        panics::inject_for(self.base.plan.active);
        nemesis::slow::spawn(cluster, &self.slow.slow_steps, self.base.plan.active);
    }

    pub(super) async fn roll_out_wrong_path<S: StateMachine>(
        &self,
        cluster: &Arc<Cluster<S>>,
        suite: &Suite<S>,
        clients: &mut Clients<S>,
        replicas: &mut Vec<Replica>,
    ) -> Result<(), String> {
        if self.volumes.as_ref().is_some_and(|volumes| volumes.rolls_out_wrong_path) {
            let result = wrong_data_path::run_scenario(cluster, suite, clients).await;
            result.map_err(|error| format!("with a wrong data path: {error}"))?;
            *replicas = wait_for_replicas(cluster).await?;
        }
        Ok(())
    }
}

impl ExtraSteps<Workbench> for ExtendedCase {
    fn configure(&self, cluster: &Cluster<Workbench>) {
        self.configure_nodes(cluster);
        if self.key_replays.is_some() {
            cluster.configure(KeyReplays::set_limits);
        }
        if let Some(faults) = &self.disk_faults {
            faults.configure(cluster);
        }
    }

    fn after_setup<'a>(
        &'a self,
        cluster: &'a Arc<Cluster<Workbench>>,
        clients: &'a mut Clients<Workbench>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            if let Some(faults) = &self.disk_faults {
                faults.run_opening(cluster, &self.base.workload.suite(), clients).await?;
            }

            if self.frequent_restarts && frequent_restarts::can_run(&self.base.plan) {
                let result = frequent_restarts::run_scenario(cluster, clients).await;
                result.map_err(|error| format!("with frequent restarts: {error}"))?;
            }

            if let Some(scenario) = self.slow.slow_member
                && SlowMember::can_run(&self.base.plan)
            {
                let result = slow_member::run_scenario(cluster, clients, scenario).await;
                result.map_err(|error| format!("with {scenario}: {error}"))?;
            }

            if self.slow.overload && SlowMember::can_run(&self.base.plan) {
                let result = overload::run_scenario(cluster, clients).await;
                result.map_err(|error| format!("with an overload: {error}"))?;
            }

            if let Some(scenario) = self.large_values
                && LargeValues::can_run(&self.base.plan)
            {
                let result = large_values::run_scenario(cluster, clients, scenario).await;
                result.map_err(|error| format!("with {scenario}: {error}"))?;
            }

            if let Some(network) = self.partial_network {
                let suite = self.base.workload.suite();
                let result = partial_network::run_scenario(cluster, &suite, clients, network).await;
                result.map_err(|error| format!("with {network}: {error}"))?;
            }

            self.start_membership_changes(cluster).await?;
            if let Some(habits) = &self.habits {
                callers::spawn(cluster, clients, &self.base.plan, habits);
            }
            if let Some(replays) = self.key_replays {
                replays.spawn(cluster, &self.base.workload.suite(), clients, &self.base.plan);
            }
            if let Some(faults) = &self.disk_faults {
                faults.spawn(cluster, self.base.plan.active);
            }
            if let Some(triggered) = &self.triggered {
                nemesis::trigger::spawn(cluster, &self.base.plan, triggered);
            }
            self.start_panics_and_slowdowns(cluster);
            Ok(())
        })
    }

    fn after_healing<'a>(
        &'a self,
        cluster: &'a Arc<Cluster<Workbench>>,
        clients: &'a mut Clients<Workbench>,
        replicas: &'a mut Vec<Replica>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            if self.has_failing_lease_timers() {
                paused_timers::wait_for_expiry(cluster, clients).await?;
                *replicas = wait_for_replicas(cluster).await?;
            }
            table_file::check_size(cluster)?;
            self.roll_out_wrong_path(cluster, &self.base.workload.suite(), clients, replicas).await
        })
    }

    fn check_history(&self, operations: &[Typed<Workbench>]) -> Result<(), (&'static str, String)> {
        if !self.has_failing_lease_timers() {
            return Ok(());
        }
        paused_timers::check_holders(&self.base.plan, operations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn triggered_fault_is_saved_and_applies_without_the_bug() {
        let campaign =
            Campaign { planted: BugSpec::named("truncate-before-snapshot"), ..Campaign::default() };
        let json = serde_json::to_vec(&campaign.extended_case(0, &[]).without_bug()).unwrap();
        assert!(ExtendedCase::from_json(&json).unwrap().triggered.is_some());
    }

    #[test]
    fn saved_case_keeps_its_waiters() {
        let json = serde_json::to_vec(&Campaign::default().extended_case(0, &[]).with_waiters());
        assert!(ExtendedCase::from_json(&json.unwrap()).unwrap().waiters);
    }

    #[test]
    fn half_of_the_seeds_catch_panics() {
        let cases = (0..20).map(|seed| Campaign::default().extended_case(seed, &SlowKind::ALL));
        assert_eq!(cases.filter(|case| case.panics.is_some()).count(), 10);
    }

    #[test]
    fn slowdowns_keep_the_other_faults_and_round_trip_through_json() {
        let campaign = Campaign::default();
        for seed in 0..50 {
            let plain = campaign.case(seed);
            let case = campaign.extended_case(seed, &SlowKind::ALL);
            assert_eq!(case.base.plan.steps, plain.plan.steps);
            for case in [case, campaign.extended_case(seed, &[])] {
                // serde_json may round the last digit of a loss rate, so parse the base alone too.
                let base_json = serde_json::to_vec(&case.base).unwrap();
                let base = serde_json::from_slice(&base_json).unwrap();
                let json = serde_json::to_vec(&case).unwrap();
                let expected = ExtendedCase { base, ..case };
                assert_eq!(ExtendedCase::from_json(&json).unwrap(), expected);
                let without_slowdowns = ExtendedCase::from_json(&base_json).unwrap();
                assert_eq!(without_slowdowns.base, expected.base);
                assert!(without_slowdowns.slow.slow_steps.is_empty());
            }
        }
    }
}
