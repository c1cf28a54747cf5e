//! Checks the history and the final state of a run that has ended without a violation.

use std::collections::{BTreeMap, BTreeSet};

use sixbells::StateMachine;

use super::{RunRecord, phases::RunArtifacts};
use crate::{
    checker::{
        Explanation,
        replay::{ApplyTimeline, verify_log_order},
    },
    generator::{Op, Suite},
    history::Clock,
    machine::{digest::digest, instrumented::comparable},
    sim::{
        Replica,
        client::history::{Entry, typed},
        cluster::backups::BackupFile,
        invariants::{commutativity, oracle::NOT_DETERMINISTIC},
        plan::Plan,
        scenarios::{CheckCounts, Failure, restore::RestoredState},
    },
};

/// Checks a run in strong mode. In eventual mode, a scenario does that.
pub(super) fn check_strong_run<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
    counts: &mut CheckCounts,
) -> Result<(), Failure> {
    let failed = |check| move |message| (check, message);
    let RunRecord { entries, order, final_state, contexts, artifacts, .. } = run_record;
    check_replay(suite, entries, order, contexts, &final_state.replicas)
        .map_err(failed("invariant"))?;
    artifacts.embedded_reads.check().map_err(failed("linearizable"))?;

    let mut watch_checks = 0;
    for mirror in [&artifacts.client_mirror, &artifacts.node_mirror] {
        let (states, changes) = mirror.check(order).map_err(failed("watch"))?;
        watch_checks += states + changes as u64;
    }
    let leader_writes = artifacts.leader_tasks.check(order).map_err(failed("leader task"))?;
    if plan.watched {
        counts.extend([("watch", watch_checks), ("leader task", leader_writes)]);
    }

    // Only eventual mode relies on commutativity, but the same state machine may run in both modes.
    commutativity::check(entries, order, contexts).map_err(failed(COMMUTING))?;

    // The log order itself must be a valid linearization. It is not enough that another order is.
    verify_log_order(&typed(entries), order, contexts, Clock::Nanoseconds)
        .map_err(|explanation| ("linearizable", format_explanation(&explanation)))?;
    Ok(())
}

/// The maximum number of backups restored per run, starting with the newest.
const BACKUPS_MAX: usize = 3;

/// Restores each of the newest backups into a new strong-mode cluster, and checks its state.
pub(super) fn check_backups<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    run_record: &RunRecord<S>,
) -> Result<(), String> {
    let RunRecord { contexts, artifacts: RunArtifacts { backups, keys, .. }, .. } = run_record;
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

/// The name of the check that commands declared to commute really do.
pub const COMMUTING: &str = "commuting";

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
pub fn check_replay<S: StateMachine>(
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
