//! Executes one plan and checks the result.
//!
//! ```text
//!   setup -> clients and nemesis -> heal -> election, admin operations, -> history checks
//!                                           new writes, convergence
//!            \-- safety phase --/           \---- liveness phase -----/
//!   \------------------- oracles check every event -------------------/
//! ```
//!
//! A run takes a [`Plan`], a [`Suite`] and an optional injected bug. It produces a [`RunResult`]
//! with the first violation, or a [`RunRecord`] for callers that do their own analysis.
//!
//! The Raft oracles do not apply to eventual mode. There, the supervisor samples the nodes'
//! statuses and disks during the run, and everything else is checked at the end.
//!
//! # Invariants
//!
//! - A run depends only on its inputs, so repeating it gives the same trace hash.
//! - The first violation ends the run, because later ones may just be its consequences.
//! - Every wait in the liveness phase is bounded in simulated time.

pub(crate) mod phases;
mod state_type;
pub(crate) mod upgrade_under_load;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use sixbells::{At, Mode, StateMachine, Time};

use self::phases::{ExtraSteps, FinalState, RunArtifacts, run_phases};
use super::{
    Host, Observation, Replica,
    bug::Bug,
    client::history::{self, Entry, Record, typed},
    cluster::{backups::BackupFile, upgrade::OldVersion},
    invariants::{
        commutativity, convergence,
        oracle::{NOT_DETERMINISTIC, OracleSet, Violation},
    },
    nemesis::buggify,
    plan::{Plan, RoutingPolicy, variation},
    scenarios::restore::RestoredState,
    world::{
        self, RunStats, Settings, World,
        runtime::{EPOCH, panic_message},
    },
};
use crate::sim::exemptions::Exemption;
use crate::{
    checker::{
        Explanation,
        eventual::{CONVERGENCE, DURABILITY, EXACTLY_ONCE, revocations, settled},
        replay::{ApplyTimeline, Typed, verify_log_order},
    },
    generator::{Op, Suite},
    history::{Clock, Event},
    machine::{digest::digest, instrumented::comparable},
};

/// How far cluster time may be ahead of the true time. Clock samples can travel over slow links.
const CLUSTER_TIME_TOLERANCE: Duration = Duration::from_secs(2);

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
    pub check_counts: Vec<(&'static str, u64)>,
}

/// The full record of a run, before its history is checked.
#[derive(Debug)]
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
    pub check_counts: Vec<(&'static str, u64)>,
}

/// Feeds a run's events to the oracles, and records the apply order.
#[derive(Default)]
struct RunObserver {
    mode: Mode,
    oracles: OracleSet,
    apply_order: Vec<u64>,
    contexts: ApplyTimeline,
    /// Whether to compare cluster time with the true time. This needs a majority of correct clocks.
    checks_cluster_time: bool,
    /// Whether equal states may produce different snapshot files, as they do with a `HashMap`.
    ignores_snapshot_bytes: bool,
    applied: BTreeMap<u64, BTreeMap<Host, Duration>>,
    failure: Option<Violation>,
}

impl RunObserver {
    /// Handles one event. Returns `true` to halt the run.
    fn observe(&mut self, at: Duration, event: &Observation) -> bool {
        match event {
            // Apply contexts are checked here, and are not passed on to the oracles.
            Observation::Placed { node, position, at: context } => {
                let index = usize::try_from(position.saturating_sub(1)).unwrap_or(usize::MAX);
                self.record_context(at, *node, *context, |contexts| {
                    contexts.record_command(index, *context)
                });
                return self.failure.is_some();
            }
            Observation::Ticked { node, position, at: context } => {
                let commands = usize::try_from(*position).unwrap_or(usize::MAX);
                self.record_context(at, *node, *context, |contexts| {
                    contexts.record_tick(commands, *context)
                });
                return self.failure.is_some();
            }
            Observation::Applied { node, position, command, .. } => {
                if *position == self.apply_order.len() as u64 + 1 {
                    self.apply_order.push(*command);
                }
                self.applied.entry(*command).or_default().entry(*node).or_insert(at);
            }
            Observation::Snapshot { node, name, last, hash: 1.. }
                if self.ignores_snapshot_bytes =>
            {
                Exemption::SnapshotBytes.record();
                let event =
                    Observation::Snapshot { node: *node, name: name.clone(), last: *last, hash: 0 };
                return self.observe(at, &event);
            }
            Observation::Truncated { .. } | Observation::Purged { .. } => {
                Exemption::DiscardedEntries.record();
            }
            Observation::Wiped { .. } => Exemption::WipedDisk.record(),
            Observation::Failed { node, reason, expected: false } => {
                let message = format!("node {node} {reason}");
                self.failure.get_or_insert(Violation { oracle: "node", at, message });
            }
            _ => {}
        }

        if let Some(state) = coverage_point(event) {
            world::reach(state);
        }
        if self.mode == Mode::Strong {
            self.oracles.observe(at, event);
        }
        self.failure.is_some() || self.oracles.violation().is_some()
    }

    /// Records and checks the context (log index and cluster time) of a command or timer tick.
    ///
    /// The context must be identical on all nodes and on every replay of the log. Cluster time must
    /// not go backwards, or be more than [`CLUSTER_TIME_TOLERANCE`] ahead of the true time.
    fn record_context(
        &mut self,
        at: Duration,
        node: Host,
        context: At,
        record: impl FnOnce(&mut ApplyTimeline) -> Result<(), At>,
    ) {
        if self.mode == Mode::Eventual {
            return;
        }

        if !self.checks_cluster_time {
            Exemption::ClusterTime.record_once();
        }
        let previous_time = self.contexts.last().map_or(Time::default(), At::time);
        let known = record(&mut self.contexts);
        let make_violation = |oracle, message| Some(Violation { oracle, at, message });
        let true_time = Time::from_millis(0) + EPOCH + at;
        let time = context.time();

        let violation = match known {
            Err(known) => make_violation(
                "place",
                format!(
                    "node {node} passed {context:?} to the state machine, but another node passed \
                     {known:?} at the same position"
                ),
            ),
            // Check only the newest entry, because a node that replays its log sees earlier times.
            Ok(()) if self.contexts.last() == Some(&context) && time < previous_time => {
                make_violation(
                    "time",
                    format!(
                        "cluster time went backwards from {previous_time:?} to {time:?} on node {node}"
                    ),
                )
            }
            Ok(()) if self.checks_cluster_time && time > true_time + CLUSTER_TIME_TOLERANCE => {
                make_violation(
                    "time",
                    format!(
                        "cluster time on node {node} is {time:?}, ahead of the true time {true_time:?}"
                    ),
                )
            }
            Ok(()) => None,
        };
        self.failure = self.failure.take().or(violation);
    }

    fn violation(&self) -> Option<Violation> {
        self.oracles.violation().cloned().or_else(|| self.failure.clone())
    }
}

/// Returns the coverage point that an event hits, if any.
fn coverage_point(event: &Observation) -> Option<&'static str> {
    Some(match event {
        Observation::Voted { node, vote } if vote.committed && vote.voted_for == *node => {
            world::LEADER_ELECTED
        }
        Observation::Truncated { .. } => world::LOG_TRUNCATED,
        Observation::Purged { .. } => "a log was purged",
        Observation::Restored { .. } => "a state was restored",
        Observation::Appended { entries, .. }
            if entries.iter().any(|e| e.voters.as_ref().is_some_and(|sets| sets.len() > 1)) =>
        {
            "a joint configuration was appended"
        }
        _ => return None,
    })
}

/// Executes a plan and checks the result. `log` receives the lines of the event trace.
///
/// Starts the cluster on `old_version` if given, runs `extra_step` before the safety phase, and
/// calls `inspect` on a run that has passed all checks.
pub(super) fn run_inspected<S: StateMachine>(
    old_version: Option<OldVersion<S>>,
    extra_step: Option<&dyn ExtraSteps<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    bug: Option<Bug>,
    log: Option<Box<dyn FnMut(String)>>,
    inspect: &dyn Fn(&RunRecord<S>, &ApplyTimeline),
) -> RunResult {
    let (run_record, inputs) = simulate_from(old_version, extra_step, plan, suite, bug, log);
    let at = run_record.stats.simulated;

    // A mistake in the state machine takes precedence, because it explains any other violation.
    let mistake = check_state_type(suite, &run_record, &inputs.contexts);
    let (violation, check_counts) = match mistake.or_else(|| run_record.violation.clone()) {
        Some(violation) => (Some(violation), Vec::new()),
        None => {
            let checked = catch_panic(|| {
                let (failure, check_counts) = check_run(plan, suite, &run_record, &inputs);
                let failure = failure
                    .or_else(|| extra_step?.check_history(&typed(&run_record.entries)).err());
                if failure.is_none() {
                    inspect(&run_record, &inputs.contexts);
                }
                (failure, check_counts)
            });
            let (failure, check_counts) =
                checked.unwrap_or_else(|message| (Some(("panic", message)), Vec::new()));
            let violation = failure.map(|(oracle, message)| Violation { oracle, at, message });
            (violation, check_counts)
        }
    };

    let history =
        if violation.is_some() { history::events(&run_record.entries) } else { Vec::new() };
    let check_counts = run_record.check_counts.into_iter().chain(check_counts).collect();
    RunResult { stats: run_record.stats, violation, history, check_counts }
}

/// Checks a user's state machine on the commands of a run, even one that ended early.
fn check_state_type<S: StateMachine>(
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    contexts: &ApplyTimeline,
) -> Option<Violation> {
    if !suite.is_user_machine {
        return None;
    }

    // Other checks report a panic outside `apply`, `tick` and `query`.
    let (oracle, message) = catch_panic(|| state_type::check(run_record, contexts)).ok()??;
    Some(Violation { oracle, at: run_record.stats.simulated, message })
}

/// Executes a plan and returns its full record, without checking the history. `log` receives the
/// lines of the event trace.
pub fn simulate<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    bug: Option<Bug>,
    log: Option<Box<dyn FnMut(String)>>,
) -> RunRecord<S> {
    simulate_from(None, None, plan, suite, bug, log).0
}

/// Data that the final checks need in addition to the public [`RunRecord`].
#[derive(Default)]
struct CheckInputs {
    /// The context of each command and timer tick. Empty in eventual mode.
    contexts: ApplyTimeline,
    artifacts: RunArtifacts,
}

fn simulate_from<S: StateMachine>(
    old_version: Option<OldVersion<S>>,
    extra_step: Option<&dyn ExtraSteps<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    bug: Option<Bug>,
    log: Option<Box<dyn FnMut(String)>>,
) -> (RunRecord<S>, CheckInputs) {
    let checks_cluster_time = plan.nodes >= 3 && plan.has_steady_clocks();
    let run_observer = RunObserver {
        mode: plan.mode,
        checks_cluster_time,
        ignores_snapshot_bytes: suite.is_user_machine,
        ..RunObserver::default()
    };
    let run_observer = Rc::new(RefCell::new(run_observer));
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
        World::run(settings, run_phases(plan, suite, bug, old_version, extra_step, &record))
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
    let run_record = RunRecord {
        stats,
        violation,
        entries: record.entries(),
        order,
        final_state,
        applied: run_observer.applied,
        check_counts,
    };
    (run_record, CheckInputs { contexts: run_observer.contexts, artifacts })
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

/// The first violation as (check name, message), and how many items each check examined.
type FinalCheckResult = (Option<(&'static str, String)>, Vec<(&'static str, u64)>);

/// Checks the history and the final state of a run that completed without a violation.
fn check_run<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    inputs: &CheckInputs,
) -> FinalCheckResult {
    let CheckInputs { contexts, artifacts } = inputs;
    let RunArtifacts { client_mirror, node_mirror, leader_tasks, embedded_reads, .. } = artifacts;
    let RunRecord { entries, order, final_state, .. } = run_record;
    let operations = typed(entries);
    if plan.mode == Mode::Eventual {
        let (failure, check_counts) = check_eventual_run(suite, run_record, &operations);
        let backup_error = || check_backups(plan, suite, run_record, contexts, artifacts).err();
        return (failure.or_else(|| Some(("backup", backup_error()?))), check_counts);
    }

    if let Err(message) = check_replay(suite, entries, order, contexts, &final_state.replicas) {
        return (Some(("invariant", message)), Vec::new());
    }

    if let Err(message) = embedded_reads.check() {
        return (Some(("linearizable", message)), Vec::new());
    }

    let mut watch_checks = 0;
    for mirror in [client_mirror, node_mirror] {
        match mirror.check(order) {
            Ok((states, changes)) => watch_checks += states + changes as u64,
            Err(message) => return (Some(("watch", message)), Vec::new()),
        }
    }

    let leader_writes = match leader_tasks.check(order) {
        Ok(leader_writes) => leader_writes,
        Err(message) => return (Some(("duty", message)), Vec::new()),
    };

    if let Err(message) = check_backups(plan, suite, run_record, contexts, artifacts) {
        return (Some(("backup", message)), Vec::new());
    }

    // Only eventual mode relies on commutativity, but the same state machine may run in both modes.
    if let Err(message) = commutativity::check(entries, order, contexts) {
        return (Some((COMMUTING, message)), Vec::new());
    }

    // The log order itself must be a valid linearization. It is not enough that another order is.
    let linearized = verify_log_order(&operations, order, contexts, Clock::Nanoseconds);
    let check_counts = if plan.watched {
        vec![("watch", watch_checks), ("duty", leader_writes)]
    } else {
        Vec::new()
    };
    (
        linearized.err().map(|explanation| ("linearizable", format_explanation(&explanation))),
        check_counts,
    )
}

/// The maximum number of backups restored per run, starting with the newest.
const BACKUPS_MAX: usize = 3;

/// Restores each of the newest backups into a new strong-mode cluster, and checks its state.
fn check_backups<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    contexts: &ApplyTimeline,
    RunArtifacts { backups, keys, .. }: &RunArtifacts,
) -> Result<(), String> {
    for (index, backup) in backups.iter().rev().take(BACKUPS_MAX).enumerate() {
        let included_keys = &keys[..keys.partition_point(|key| key.at < backup.asked)];
        let restored = backup.restore(plan.seed ^ index as u64, suite, included_keys);
        let result = restored
            .and_then(|state| check_restored_state(suite, run_record, contexts, backup, &state));
        result.map_err(|message| format!("after restoring a backup: {message}"))?;
    }
    Ok(())
}

/// Checks that a restored state results from a prefix of the original command order, and that the
/// prefix includes every write acknowledged before the backup was requested.
fn check_restored_state<S: StateMachine>(
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    contexts: &ApplyTimeline,
    backup: &BackupFile,
    restored: &RestoredState,
) -> Result<(), String> {
    let RunRecord { entries, order, .. } = run_record;
    let position = usize::try_from(restored.applied_commands).unwrap_or(usize::MAX);
    let included = order.get(..position).ok_or("the backup has more commands than were applied")?;

    let required = entries.iter().filter(|entry| {
        let acknowledged = entry.ended.as_ref().filter(|(_, result)| result.is_ok());
        matches!(entry.op, Op::Write(_))
            && acknowledged.is_some_and(|(at, _)| u128::from(*at) <= backup.asked.as_nanos())
    });
    let included: BTreeSet<u64> = included.iter().copied().collect();
    if let Some(lost) = required.into_iter().find(|entry| !included.contains(&entry.number)) {
        return Err(format!(
            "the backup is missing operation {} ({:?}), which was acknowledged {:.3} s before the \
             backup was requested",
            lost.number,
            lost.op,
            backup.asked.as_secs_f64() - lost.ended.as_ref().map_or(0, |(at, _)| *at) as f64 / 1e9
        ));
    }

    let mut machine = S::default();
    replay(&mut machine, entries, &order[..position], contexts, |_, _| Ok(()))?;
    let old_ticks = contexts.ticks_before(position).iter();
    let old_ticks = old_ticks.filter(|tick| tick.index() <= Some(backup.last.index));
    old_ticks.chain(&restored.ticks).for_each(|tick| machine.tick(tick));
    if digest(comparable(&machine, suite.is_user_machine)) != restored.digest {
        return Err(format!("the state differs from a replay of the first {position} commands"));
    }
    Ok(())
}

/// Checks the guarantees of eventual mode for a completed run. Always succeeds in strong mode, for
/// which the caller checks linearizability.
///
/// # Errors
/// Names the violated guarantee and describes the violation.
pub fn check_guarantees<S: StateMachine>(
    suite: &Suite<S>,
    mode: Mode,
    run_record: &RunRecord<S>,
    operations: &[Typed<S>],
) -> Result<(), String> {
    let failure = match mode {
        Mode::Strong => None,
        Mode::Eventual => check_eventual_run(suite, run_record, operations).0,
    };
    failure.map_or(Ok(()), |(guarantee, message)| Err(format!("{guarantee}: {message}")))
}

/// Checks the guarantees of eventual mode: convergence, durability, exactly-once application,
/// commutativity, session guarantees and revocation notices.
fn check_eventual_run<S: StateMachine>(
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    operations: &[Typed<S>],
) -> FinalCheckResult {
    let RunRecord { entries, order, final_state, .. } = run_record;
    let acknowledged = operations.iter().filter(|o| o.is_write() && o.returned.is_some()).count();
    let mut check_counts = vec![
        (CONVERGENCE, final_state.replicas.len() as u64),
        (DURABILITY, acknowledged as u64),
        (EXACTLY_ONCE, order.len() as u64),
    ];

    let state_check = convergence::check_identical(&final_state.replicas)
        .map_err(|message| (CONVERGENCE, message))
        .and_then(|()| settled(operations, order))
        .and_then(|()| {
            let replayed = check_replay(
                suite,
                entries,
                order,
                &ApplyTimeline::default(),
                &final_state.replicas,
            );
            replayed.map_err(|message| (CONVERGENCE, message))
        });

    let mut failure = None;
    match commutativity::check(entries, order, &ApplyTimeline::default()) {
        Ok(tried) => check_counts.push((COMMUTING, tried)),
        Err(message) => failure = Some((COMMUTING, message)),
    }

    if let Some(check_sessions) = &suite.guarantees {
        let with_token = entries.iter().filter(|entry| entry.routing == RoutingPolicy::Session);
        let processes = with_token.map(|entry| entry.process).collect();
        let (checked, message) = check_sessions(operations, order, &processes);
        check_counts.push((GUARANTEES, checked));
        failure = failure.or(message.map(|message| (GUARANTEES, message)));
    }

    if let Some(notified) = &final_state.revoked {
        let (_, revoked) = revocations(operations, order);
        check_counts.push((RECEIPTS, revoked.len() as u64));
        let unnotified = revoked.iter().find(|revoked| !notified.contains(&revoked.number));
        let message =
            unnotified.map(|revoked| format!("{revoked:?}, and no node reported the revocation"));
        failure = failure.or(message.map(|message| (RECEIPTS, message)));
    }

    (state_check.err().or(failure), check_counts)
}

/// The name of the check that commands declared to commute really do.
pub const COMMUTING: &str = "commuting";

/// The name of the check that every revoked response produces a revocation notice.
pub const RECEIPTS: &str = "receipts";

/// The name of the check that session clients get read-your-writes and monotonic reads.
pub const GUARANTEES: &str = "session guarantees";

fn format_explanation(explanation: &Explanation) -> String {
    let mut text = explanation.to_string();
    for operation in &explanation.operations {
        text += "\n    ";
        text += operation;
    }
    text
}

/// Replays commands and timer ticks on `machine` with their original contexts. After each step,
/// calls `after_step` with the state and a closure that describes the step.
fn replay<S: StateMachine>(
    machine: &mut S,
    history: &[Entry<S>],
    order: &[u64],
    contexts: &ApplyTimeline,
    mut after_step: impl FnMut(&S, &dyn Fn() -> String) -> Result<(), String>,
) -> Result<(), String> {
    let entries: BTreeMap<u64, &Entry<S>> = history.iter().map(|e| (e.number, e)).collect();
    for (position, number) in order.iter().enumerate() {
        let Some(entry @ Entry { op: Op::Write(command), .. }) = entries.get(number) else {
            return Err(format!(
                "operation {number} was applied, but no client submitted it as a write"
            ));
        };
        let add_context = |error| with_earlier_commands(error, history, &order[..position]);
        for at in contexts.ticks_before(position) {
            machine.tick(at);
            after_step(machine, &|| format!("the `tick` at {:?}", at.time()))
                .map_err(add_context)?;
        }
        machine.apply_at(command.clone(), &contexts.at(position));
        after_step(machine, &|| format!("operation {number}, {:?}", entry.op))
            .map_err(add_context)?;
    }
    Ok(())
}

/// Appends the last five commands of `order` to `message`, latest first.
fn with_earlier_commands<S: StateMachine>(
    mut message: String,
    history: &[Entry<S>],
    order: &[u64],
) -> String {
    for number in order.iter().rev().take(5) {
        if let Some(entry) = history.iter().find(|entry| entry.number == *number) {
            message += &format!("\n    after operation {number}, {:?}", entry.op);
        }
    }
    message
}

/// Replays all commands, checks the invariants after each step, and compares the resulting state
/// with every replica.
fn check_replay<S: StateMachine>(
    suite: &Suite<S>,
    history: &[Entry<S>],
    order: &[u64],
    contexts: &ApplyTimeline,
    replicas: &[Replica],
) -> Result<(), String> {
    let mut machine = S::default();
    let check_invariants = |machine: &S, describe_step: &dyn Fn() -> String| {
        for (name, invariant) in &suite.invariants {
            invariant(machine).map_err(|error| {
                format!("{name}: does not hold after {}: {error}", describe_step())
            })?;
        }
        Ok(())
    };
    replay(&mut machine, history, order, contexts, check_invariants)?;

    // Skip timer ticks that ran after the replicas' states were sampled.
    let last_applied =
        replicas.iter().filter_map(|replica| replica.applied).map(|id| id.index).max();
    let ticks =
        contexts.ticks_before(order.len()).iter().filter(|tick| tick.index() <= last_applied);
    for tick in ticks {
        machine.tick(tick);
        check_invariants(&machine, &|| format!("the `tick` at {:?}", tick.time()))
            .map_err(|error| with_earlier_commands(error, history, order))?;
    }

    let state = digest(comparable(&machine, suite.is_user_machine));
    match replicas.iter().find(|replica| replica.state != state) {
        Some(Replica { node, .. }) => Err(format!(
            "the serialized state of node {node} differs from a replay of its commands; \
             {NOT_DETERMINISTIC}"
        )),
        None => Ok(()),
    }
}
