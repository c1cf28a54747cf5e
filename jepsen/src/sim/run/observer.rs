//! Checks the events of a run as they happen.

use std::{collections::BTreeMap, time::Duration};

use sixbells::{At, Mode, StateMachine, Time};

use crate::{
    checker::replay::ApplyTimeline,
    generator::Suite,
    sim::{
        Host, Observation,
        exemptions::Exemption,
        invariants::oracle::{OracleSet, Violation},
        plan::Plan,
        world::{self, runtime::EPOCH},
    },
};

/// How far cluster time may be ahead of the true time. Clock samples can travel over slow links.
const CLUSTER_TIME_TOLERANCE: Duration = Duration::from_secs(2);

/// Feeds a run's events to the oracles, and records the apply order.
#[derive(Default)]
pub(super) struct RunObserver {
    mode: Mode,
    pub(super) oracles: OracleSet,
    pub(super) apply_order: Vec<u64>,
    pub(super) contexts: ApplyTimeline,
    /// Whether to compare cluster time with the true time. This needs a majority of correct clocks.
    checks_cluster_time: bool,
    /// Whether equal states may produce different snapshot files, as they do with a `HashMap`.
    ignores_snapshot_bytes: bool,
    pub(super) applied: BTreeMap<u64, BTreeMap<Host, Duration>>,
    failure: Option<Violation>,
}

impl RunObserver {
    pub(super) fn new<S: StateMachine>(plan: &Plan, suite: &Suite<S>) -> Self {
        Self {
            mode: plan.mode,
            checks_cluster_time: plan.nodes >= 3 && plan.has_steady_clocks(),
            ignores_snapshot_bytes: suite.is_user_machine,
            ..Self::default()
        }
    }

    /// Handles one event. Returns `true` to halt the run.
    pub(super) fn observe(&mut self, at: Duration, event: &Observation) -> bool {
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

    pub(super) fn violation(&self) -> Option<Violation> {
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
