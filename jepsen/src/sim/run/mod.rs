//! Executes one plan and checks the result.
//!
//! ```text
//!   setup -> clients and nemesis -> heal -> election, admin operations, -> history checks
//!                                           new writes, convergence
//!            \-- safety phase --/           \---- liveness phase -----/
//!   \------------------- oracles check every event -------------------/
//! ```
//!
//! A run takes a [`Plan`], a [`Suite`] and a list of [`Scenario`]s. It produces a [`RunResult`] with
//! the first violation, or a [`RunRecord`] for callers that do their own analysis.
//!
//! The Raft oracles do not apply to eventual mode. There, the supervisor samples the nodes'
//! statuses and disks during the run, and scenarios check everything else at the end.
//!
//! # Invariants
//!
//! - A run depends only on its inputs, so repeating it gives the same trace hash.
//! - The first violation ends the run, because later ones may just be its consequences.
//! - Every wait in the liveness phase is bounded in simulated time.

pub mod checks;
mod observer;
mod phases;
mod state_type;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use sixbells::{Mode, StateMachine};

use self::{
    observer::RunObserver,
    phases::{RunArtifacts, run_phases},
};
use super::{
    Host, Observation,
    client::history::{self, Entry, Record},
    cluster::BootstrapOptions,
    invariants::oracle::Violation,
    nemesis::buggify,
    plan::{Plan, variation},
    scenarios::{
        CheckCounts, FinalState, FinishedRun, Scenario, ending::Ending,
        lasting_faults::LastingFaults,
    },
    world::{self, RunStats, Settings, World, bug_kind::Bug, runtime::panic_message},
};
use crate::{checker::replay::ApplyTimeline, generator::Suite, history::Event};

/// Receives the lines of a run's event trace.
pub type TraceLog = Box<dyn FnMut(String)>;

/// What a run has besides its plan and its suite.
pub struct RunOptions<'a, S: StateMachine> {
    pub bootstrap: BootstrapOptions<S>,
    pub scenarios: &'a [&'a dyn Scenario<S>],
    pub bug: Option<Bug>,
    pub log: Option<TraceLog>,
}

/// The verdict of a run.
#[derive(Debug)]
pub struct RunResult {
    /// The trace hash, statistics and coverage.
    pub stats: RunStats,
    /// The first violation, or `None` if the run passed.
    pub violation: Option<Violation>,
    /// The client history. Empty if the run passed.
    pub history: Vec<Event>,
    /// The number of checks that each oracle performed.
    pub check_counts: CheckCounts,
}

/// The full record of a run, before its history is checked.
pub struct RunRecord<S: StateMachine> {
    /// The trace hash, statistics and coverage.
    pub stats: RunStats,
    /// The first violation detected during the run.
    pub violation: Option<Violation>,
    /// The client history.
    pub entries: Vec<Entry<S>>,
    /// The operation numbers of the commands, in the order on which the replicas agreed.
    pub order: Vec<u64>,
    /// The final state of the cluster. Empty if the run ended early.
    pub final_state: FinalState,
    /// The time at which each node first applied each command, by operation number.
    pub applied: BTreeMap<u64, BTreeMap<Host, Duration>>,
    /// The number of checks that each oracle performed.
    pub check_counts: CheckCounts,
    /// The context of each command and timer tick. Empty in eventual mode.
    pub(super) contexts: ApplyTimeline,
    artifacts: RunArtifacts,
}

/// Executes a plan and checks the result. Calls `inspect` on a run that has passed all checks.
pub fn run_and_check<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    options: RunOptions<'_, S>,
    inspect: &dyn Fn(&RunRecord<S>),
) -> RunResult {
    let scenarios = options.scenarios;
    let run_record = simulate(plan, suite, options);
    let mut check_counts = run_record.check_counts.clone();

    let check = || {
        if plan.mode == Mode::Strong {
            checks::check_strong_run(plan, suite, &run_record, &mut check_counts)?;
        }
        let RunRecord { entries, final_state, .. } = &run_record;
        let run = FinishedRun { plan, suite, entries, final_state };
        for scenario in scenarios {
            scenario.check(&run, &mut check_counts)?;
        }
        checks::check_backups(plan, suite, &run_record).map_err(|message| ("backup", message))?;
        inspect(&run_record);
        Ok(())
    };
    // A mistake in the state machine takes precedence, because it explains any other violation.
    let earlier = check_state_type(suite, &run_record).or_else(|| run_record.violation.clone());
    let violation = earlier.or_else(|| {
        let checked = catch_panic(check).unwrap_or_else(|message| Err(("panic", message)));
        let (oracle, message) = checked.err()?;
        Some(Violation { oracle, at: run_record.stats.simulated, message })
    });

    let history =
        if violation.is_some() { history::events(&run_record.entries) } else { Vec::new() };
    RunResult { stats: run_record.stats, violation, history, check_counts }
}

/// Checks a user's state machine on the commands of a run, even one that ended early.
fn check_state_type<S: StateMachine>(
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
) -> Option<Violation> {
    if !suite.is_user_machine {
        return None;
    }

    // Other checks report a panic outside `apply`, `tick` and `query`.
    let (oracle, message) =
        catch_panic(|| state_type::check(run_record, &run_record.contexts)).ok()??;
    Some(Violation { oracle, at: run_record.stats.simulated, message })
}

/// Executes a plan and returns its full record, without checking the history.
pub fn simulate<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    options: RunOptions<'_, S>,
) -> RunRecord<S> {
    let RunOptions { bootstrap, scenarios, bug, log } = options;
    let scenarios = [scenarios, &[&LastingFaults, &Ending]].concat();

    let run_observer = Rc::new(RefCell::new(RunObserver::new(plan, suite)));
    let observer = {
        let run_observer = run_observer.clone();
        Box::new(move |at, event: &Observation| run_observer.borrow_mut().observe(at, event))
    };
    let settings = Settings {
        seed: variation::root(plan.seed),
        mode: plan.mode,
        shuffle: plan.shuffle,
        compares_content: suite.is_user_machine,
        observer: Some(observer),
        log,
        planted: bug,
    };

    let record = Record::<S>::default();
    Bug::inject(bug);
    let outcome = catch_panic(|| {
        World::run(settings, run_phases(plan, suite, bug, bootstrap, &scenarios, &record))
    });
    Bug::inject(None);
    buggify::disable_all();

    let mut run_observer = run_observer.take();
    let mut panicked = None;
    let (result, stats) = outcome.unwrap_or_else(|panic_text| {
        let at = Duration::ZERO;
        panicked = Some(Violation { oracle: "panic", at, message: panic_text });
        (Err(world::Stop::Halted), RunStats::default())
    });

    let at = stats.simulated;
    let mut final_state = FinalState::default();
    let mut artifacts = RunArtifacts::default();
    let mut violation = run_observer.violation().or(panicked).or_else(|| {
        let (host, panic_text) = stats.panics.first()?;
        let message = format!("a task on host {host} panicked: {panic_text}");
        Some(Violation { oracle: "panic", at, message })
    });
    if violation.is_none() {
        let liveness = |message| Some(Violation { oracle: "liveness", at, message });
        match result {
            Ok(Ok((end_state, end_artifacts))) => {
                if plan.mode == Mode::Strong {
                    run_observer.oracles.finish(at, &end_state.replicas);
                }
                violation = run_observer.violation();
                final_state = end_state;
                artifacts = end_artifacts;
            }
            Ok(Err(message)) => violation = liveness(message),
            Err(stop) => violation = liveness(format!("the simulation cannot continue: {stop}")),
        }
    }

    let (order, check_counts) = match plan.mode {
        Mode::Strong => (run_observer.apply_order, run_observer.oracles.coverage()),
        Mode::Eventual => (final_state.order.clone(), Vec::new()),
    };
    RunRecord {
        stats,
        violation,
        entries: record.entries(),
        order,
        final_state,
        applied: run_observer.applied,
        check_counts,
        contexts: run_observer.contexts,
        artifacts,
    }
}

/// Runs user code and turns a panic into an error, so that it is reported with its seed.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        format!(
            "a generator, an invariant or the state machine panicked: {}",
            panic_message(&*panic)
        )
    })
}
