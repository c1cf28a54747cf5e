//! A case: everything that determines one simulated run. The `sim` command runs, shrinks and saves
//! it.

use rand::{SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::Mode;
use sixbells_jepsen::internal::{
    cluster::{BootstrapOptions, upgrade::OldVersion},
    machine::digest::digest,
    plan::{Plan, shrink::shrink, variation},
    run,
    run::{RunOptions, RunRecord, RunResult, TraceLog, run_and_check},
    scenarios::Scenario,
};

use crate::{
    machine::{Workbench, jobs::Jobs, previous_version::Before},
    sim::{
        bug::BugSpec,
        scenarios::{
            eventual::{Converge, Finalize},
            registry::{AnyScenario, ScenarioKind},
            table_file::TableFileSize,
            waiters::Waiters,
        },
    },
    workload::Workload,
};

/// A serializable description of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    pub(crate) workload: Workload,
    /// Whether job queues with waiters take the place of the workload.
    pub(crate) waiters: bool,
    /// The name of the injected bug, if any.
    pub(crate) bug: Option<String>,
    /// The cluster configuration and the fault schedule.
    pub plan: Plan,
    /// At most one of each kind, sorted by kind.
    pub(crate) scenarios: Vec<AnyScenario>,
}

impl Case {
    pub(crate) fn new(workload: Workload, plan: Plan) -> Self {
        Self { workload, waiters: false, bug: None, plan, scenarios: Vec::new() }
    }

    /// Adds a scenario with random parameters, if it suits the plan.
    pub(crate) fn add(&mut self, kind: ScenarioKind) {
        let mut rng =
            SmallRng::seed_from_u64(digest((variation::root(self.plan.seed), kind.name())));
        if let Some(scenario) = kind.draw(&mut self.plan, &mut rng) {
            self.set(scenario);
        }
    }

    /// Adds `scenario`, in place of any other of its kind.
    pub(crate) fn set(&mut self, scenario: AnyScenario) {
        self.remove(scenario.kind());
        self.scenarios.push(scenario);
        self.scenarios.sort_by_key(AnyScenario::kind);
    }

    fn remove(&mut self, kind: ScenarioKind) {
        self.scenarios.retain(|scenario| scenario.kind() != kind);
    }

    pub(crate) fn without_bug(self) -> Self {
        Self { bug: None, ..self }
    }

    pub(crate) fn workload_name(&self) -> &'static str {
        if self.waiters { "waiters" } else { self.workload.name() }
    }

    /// Runs and checks the case.
    pub fn run(&self, log: Option<TraceLog>) -> RunResult {
        if self.waiters {
            return self.run_waiters(log);
        }

        let scenarios = self.scenarios.iter().map(AnyScenario::for_workbench);
        let options = RunOptions {
            bootstrap: workbench_bootstrap(&self.plan),
            scenarios: &with_mandatory_scenarios(self.plan.mode, scenarios.collect()),
            bug: self.bug.as_deref().and_then(BugSpec::named).map(|spec| spec.bug),
            log,
        };
        run_and_check(&self.plan, &self.workload.suite(), options, &|_| {})
    }

    fn run_waiters(&self, log: Option<TraceLog>) -> RunResult {
        let waiters = Waiters::default();
        let mut scenarios: Vec<&dyn Scenario<Jobs>> = vec![&waiters];
        scenarios.extend(self.scenarios.iter().filter_map(AnyScenario::for_jobs));

        // An upgrade restarts the nodes on the same state machine.
        let old_version = self.plan.needs_old_version().then(OldVersion::release::<Jobs>);
        let bootstrap = BootstrapOptions { old_version, ..BootstrapOptions::strong() };
        let options = RunOptions { bootstrap, scenarios: &scenarios, bug: None, log };
        run_and_check(&self.plan, &Jobs::suite(), options, &|_| {})
    }

    /// Searches for a smaller case that still fails `oracle`. Tries to drop or simplify each
    /// scenario, and then up to `tries` smaller plans.
    pub fn shrink(&self, oracle: &str, tries: u32) -> Self {
        let fails = |case: &Self| case.run(None).violation.is_some_and(|it| it.oracle == oracle);

        let mut best = self.clone();
        for kind in self.scenarios.iter().map(AnyScenario::kind) {
            while let Some(simpler) = best.simplifications(kind).into_iter().find(fails) {
                best = simpler;
            }
        }

        let with_plan = |plan: &Plan| Self { plan: plan.clone(), ..best.clone() };
        with_plan(&shrink(&best.plan, tries, |plan| fails(&with_plan(plan))))
    }

    /// Returns this case without its scenario of the given kind, and then with each simpler form.
    fn simplifications(&self, kind: ScenarioKind) -> Vec<Self> {
        let Some(scenario) = self.scenarios.iter().find(|it| it.kind() == kind) else {
            return Vec::new();
        };

        let mut cases = vec![self.clone()];
        cases[0].remove(kind);
        for simpler in scenario.shrink() {
            cases.push_mut(self.clone()).set(simpler);
        }
        cases
    }
}

/// Executes a plan with no optional scenario, and returns its record without checking the history.
pub fn simulate(plan: &Plan, workload: Workload) -> RunRecord<Workbench> {
    let scenarios = &with_mandatory_scenarios(plan.mode, Vec::new());
    let options =
        RunOptions { bootstrap: workbench_bootstrap(plan), scenarios, bug: None, log: None };
    run::simulate(plan, &workload.suite(), options)
}

fn with_mandatory_scenarios(
    mode: Mode,
    optional: Vec<&dyn Scenario<Workbench>>,
) -> Vec<&dyn Scenario<Workbench>> {
    let mut scenarios = optional;
    match mode {
        // This must precede any scenario that replaces a disk.
        Mode::Strong => scenarios.insert(0, &TableFileSize),
        Mode::Eventual => {
            scenarios.insert(0, &Converge);
            scenarios.push(&Finalize);
        }
    }
    scenarios
}

fn workbench_bootstrap(plan: &Plan) -> BootstrapOptions<Workbench> {
    // In a third of the seeds, the schema changes without a bump of `RELEASE`. Only strong mode
    // detects that, because only it compares the members' schemas.
    let old_version = if plan.mode == Mode::Strong && variation::root(plan.seed) % 3 == 2 {
        OldVersion::release::<Before<1>>()
    } else {
        OldVersion::release_in::<Before<0>>(plan.mode)
    };
    let old_version = plan.needs_old_version().then_some(old_version);
    BootstrapOptions { old_version, ..BootstrapOptions::in_mode(plan.mode) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::campaign::Campaign;

    #[test]
    fn scenarios_round_trip_through_json() {
        let campaigns = [
            Campaign::new(Mode::Strong).with_replicas().with_panics(),
            Campaign::new(Mode::Strong),
            Campaign::new(Mode::Eventual),
        ];
        for case in campaigns.iter().flat_map(|it| (0..50).map(|seed| it.case(seed))) {
            let saved: Case = serde_json::from_slice(&serde_json::to_vec(&case).unwrap()).unwrap();
            // serde_json may round the last digit of a loss rate, so the plans may differ.
            assert_eq!(saved.scenarios, case.scenarios, "seed {}", case.plan.seed);
        }
    }

    #[test]
    fn control_run_of_a_bug_keeps_its_scenarios() {
        let case = BugSpec::named("truncate-before-snapshot").unwrap().case(0).without_bug();
        let kinds = Vec::from_iter(case.scenarios.iter().map(AnyScenario::kind));
        assert_eq!((case.bug, kinds), (None, vec![ScenarioKind::TriggeredFault]));
    }

    #[test]
    fn shrinking_tries_to_drop_a_scenario_and_each_of_its_steps() {
        let case = Campaign::new(Mode::Strong).with_replicas().case(0);
        let volumes = case.scenarios.last().unwrap();

        let simpler = case.simplifications(ScenarioKind::Volumes);

        assert_eq!(simpler[0].scenarios, case.scenarios[..case.scenarios.len() - 1]);
        assert!(simpler.len() >= 3);
        assert!(simpler.iter().all(|other| !other.scenarios.contains(volumes)));
    }
}
