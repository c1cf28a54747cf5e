//! Publishes openraft's metrics as gauges, and logs changes of term, leader and voters.
//!
//! The task only reads, and exits at most [`UPDATE_INTERVAL_MIN`] after Raft does. A gauge that
//! does not apply, such as replication lag on a follower, is -1. Counters and histograms are
//! recorded where their operations happen. Installing a `metrics` recorder or a `tracing`
//! subscriber is up to the binary.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use openraft::{
    RaftMetrics, alias::WatchReceiverOf, async_runtime::watch::WatchReceiver, errors::Fatal,
};

use crate::{
    runtime::{Instant, Runtime, watchdog::run_user_code},
    strong::{
        context::liveness::{LeaderLiveness, last_quorum_ack},
        raft::{errors, state::SharedState, types::TypeConfig},
    },
    telemetry::metric::{self, NodeMetrics},
    types::{
        ids::{LogIndex, NodeId, Term},
        text::format_optional,
    },
};

/// The minimum interval between updates. openraft's metrics change several times per write, and
/// updating ten gauges each time would be a large part of a write's cost at low concurrency.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(25);

/// The maximum interval between updates, because a leader's death does not change the metrics.
const UPDATE_INTERVAL_MAX: Duration = Duration::from_millis(500);

type RaftMetricsReceiver<R> = WatchReceiverOf<TypeConfig<R>, RaftMetrics<TypeConfig<R>>>;

/// The part of the Raft state whose changes are logged.
#[derive(Clone, PartialEq)]
struct LoggedRaftState {
    term: Term,
    leader: Option<u64>,
    voters: Vec<NodeId>,
    stopped: Option<RaftStop>,
}

#[derive(Clone, PartialEq)]
enum RaftStop {
    /// A requested shutdown.
    Shutdown,
    /// A fatal error.
    Fault(String),
}

/// Publishes the node's metrics until Raft shuts down.
pub(crate) async fn metrics_loop<R: Runtime>(
    node_id: NodeId,
    mut metrics: RaftMetricsReceiver<R>,
    liveness: Arc<LeaderLiveness<R>>,
    gauges: Arc<NodeMetrics>,
    state: Weak<SharedState<R>>,
) {
    let mut previous = None;
    let mut followers = BTreeSet::new();
    loop {
        // openraft's applied index stands still while a backlog is being applied.
        let applied = state
            .upgrade()
            .and_then(|state| state.with_cached_summary(|summary| summary.applied()).ok()?);
        let current = {
            let metrics = metrics.borrow_watched();
            publish_lag::<R>(&gauges, &metrics, &mut followers);
            publish_raft_gauges::<R>(
                &gauges,
                &metrics,
                liveness.live_leader(&metrics),
                applied.map(|id| id.index),
            )
        };
        if previous.as_ref() != Some(&current) {
            // The application's `tracing` subscriber may block, so treat logging as user code.
            run_user_code(|| log_state_change(node_id, previous.as_ref(), &current));
            previous = Some(current);
        }

        let is_running = R::timeout(UPDATE_INTERVAL_MAX, wait_for_change::<R>(&mut metrics)).await;
        if matches!(is_running, Ok(false)) {
            return;
        }
    }
}

/// Waits for the next change, at a limited rate. Returns `false` once Raft has shut down.
async fn wait_for_change<R: Runtime>(metrics: &mut RaftMetricsReceiver<R>) -> bool {
    R::sleep(UPDATE_INTERVAL_MIN).await;
    metrics.changed().await.is_ok()
}

/// Waits until Raft has failed or shut down, and returns the reason.
pub(crate) async fn wait_for_stop<R: Runtime>(mut metrics: RaftMetricsReceiver<R>) -> String {
    loop {
        if let Err(fatal) = &metrics.borrow_watched().running_state {
            return errors::describe_fatal(fatal);
        }
        if !wait_for_change::<R>(&mut metrics).await {
            return errors::SHUT_DOWN.into();
        }
    }
}

/// Logs the new Raft state, and counts a change of leader.
fn log_state_change(node: NodeId, previous: Option<&LoggedRaftState>, current: &LoggedRaftState) {
    let LoggedRaftState { term, leader, voters, stopped } = current;
    if previous.is_some_and(|previous| previous.leader != *leader) && leader.is_some() {
        metric::LEADER_CHANGES.add(1);
    }
    match stopped {
        Some(RaftStop::Fault(reason)) => tracing::error!(node, term, reason, "stopped"),
        Some(RaftStop::Shutdown) => tracing::info!(node, term, "shut down"),
        None => {
            let leader = format_optional(*leader);
            tracing::info!(node, term, %leader, ?voters, "Raft state changed");
        }
    }
}

/// Updates the Raft gauges, and returns the state whose changes are logged.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point")]
fn publish_raft_gauges<R: Runtime>(
    gauges: &NodeMetrics,
    metrics: &RaftMetrics<TypeConfig<R>>,
    leader: Option<u64>,
    applied_index: Option<LogIndex>,
) -> LoggedRaftState {
    let gauge = |gauge: &metric::Metric, value: Option<u64>| {
        gauges.set(gauge, value.map_or(-1.0, |value| value as f64));
    };
    gauge(&metric::HAS_LEADER, Some(u64::from(leader.is_some())));
    gauge(&metric::IS_LEADER, Some(u64::from(leader == Some(metrics.id))));
    gauge(&metric::TERM, Some(metrics.current_term));
    gauge(&metric::LAST_LOG_INDEX, metrics.last_log_index);
    gauge(&metric::COMMITTED_INDEX, metrics.local_committed.as_ref().map(|id| id.index));
    gauge(&metric::APPLIED_INDEX, applied_index.or(metrics.last_applied.map(|id| id.index)));
    gauge(&metric::SNAPSHOT_INDEX, metrics.snapshot.as_ref().map(|id| id.index));
    let age = last_quorum_ack(metrics).map(|acked| (R::Instant::now() - acked).as_secs_f64());
    gauges.set(&metric::QUORUM_ACK_AGE, age.unwrap_or(-1.0));
    LoggedRaftState {
        term: metrics.current_term,
        leader,
        voters: metrics.membership_config.membership().voter_ids().collect(),
        stopped: metrics.running_state.as_ref().err().map(|fatal| match fatal {
            Fatal::Stopped => RaftStop::Shutdown,
            fault => RaftStop::Fault(errors::describe_fatal(fault)),
        }),
    }
}

/// Publishes each follower's replication lag, and resets the gauges of former followers.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point")]
fn publish_lag<R: Runtime>(
    gauges: &NodeMetrics,
    metrics: &RaftMetrics<TypeConfig<R>>,
    followers: &mut BTreeSet<NodeId>,
) {
    let gauge = |peer: u64, lag: f64| {
        gauges.set_for_peer(&metric::REPLICATION_LAG, peer, lag);
    };
    let next_index = metrics.last_log_index.map_or(0, |last_index| last_index + 1);
    let former_followers = std::mem::take(followers);
    for (peer, matched) in metrics.replication.iter().flatten() {
        gauge(
            *peer,
            next_index.saturating_sub(matched.as_ref().map_or(0, |id| id.index + 1)) as f64,
        );
        followers.insert(*peer);
    }
    former_followers.difference(followers).for_each(|peer| gauge(*peer, -1.0));
}
