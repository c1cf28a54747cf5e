//! Monitors, on the leader, how promptly each member stores new log entries.
//!
//! Lag is measured in time, because a few large entries can take minutes to cross a slow link. A
//! member that is down or needs a snapshot has its own diagnosis, and is not reported here.
//!
//! The samples also decide whether the quorum can do without a member that has an apply backlog.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;

use crate::{
    runtime::{Instant, Runtime},
    strong::context::{NodeContext, liveness::leader_timeout},
    types::ids::{LogIndex, NodeId},
    why::warnings::WarningKind,
};

/// How long a member may be missing an entry before it is reported.
const SLOW_AFTER: Duration = Duration::from_secs(5);

/// How recently a member must have responded to be reported. This is less than [`SLOW_AFTER`], so
/// that a member that has just crashed is not called slow.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(3);

/// How promptly the other voters must acknowledge entries before the leader may pause replication
/// to a voter that has an apply backlog.
const KEEPING_UP_WITHIN: Duration = Duration::from_secs(1);

/// A member's progress, as the leader sees it.
struct MemberProgress {
    node_id: NodeId,
    match_index: Option<LogIndex>,
    /// The time since the last heartbeat that the member acknowledged.
    silence: Duration,
    needs_snapshot: bool,
}

/// The recent history of replication. Times are the node's uptime.
#[derive(Default)]
pub(crate) struct ReplicationMonitor {
    /// Samples of the leader's last log index, oldest first.
    last_index_samples: VecDeque<(Duration, Option<u64>)>,
    /// Since when each member has been responsive and not in need of a snapshot.
    receiving_since: BTreeMap<NodeId, Duration>,
    /// The warnings that the last sample raised.
    raised: Vec<WarningKind>,
}

impl ReplicationMonitor {
    /// Samples the members' progress and updates the warnings. Must be called regularly.
    pub(crate) fn sample<R: Runtime>(&mut self, ctx: &NodeContext<R>) {
        let now = Duration::from_micros(ctx.uptime.now_us());
        let (last_index, mut members) = read_progress(ctx);
        self.record_last_index(now, last_index);
        let mut warnings = self.update_backpressure(ctx, now, &members);
        members.retain(|member| {
            member.node_id != ctx.identity.node
                && !ctx.compaction.backpressure.is_paused(member.node_id)
        });
        for MemberProgress { node_id, match_index, .. } in self.find_slow(now, members) {
            let text = format!(
                "replication to node {node_id} is slow. The node responds to heartbeats, but its \
                 log is at least {} s behind the leader's. It has acknowledged entry {} of {}",
                SLOW_AFTER.as_secs(),
                match_index.unwrap_or(0),
                last_index.unwrap_or(0)
            );
            warnings.insert(WarningKind::SlowReplication(node_id), text);
        }
        for kind in mem::replace(&mut self.raised, warnings.keys().copied().collect()) {
            if !warnings.contains_key(&kind) {
                ctx.warnings.clear(kind);
            }
        }
        warnings.into_iter().for_each(|(kind, text)| ctx.warnings.raise(kind, text));
    }

    /// Updates which members may be paused. Returns a warning for each that has too many unapplied
    /// entries.
    fn update_backpressure<R: Runtime>(
        &self,
        ctx: &NodeContext<R>,
        now: Duration,
        members: &[MemberProgress],
    ) -> BTreeMap<WarningKind, String> {
        let responsive = |within: Duration| {
            members.iter().filter(move |member| {
                member.node_id == ctx.identity.node || member.silence <= within
            })
        };
        let timeout = leader_timeout(&ctx.config);
        // A member is keeping up if it has every entry that is older than `KEEPING_UP_WITHIN`.
        let due_index = self.last_index_older_than(now, KEEPING_UP_WITHIN);
        let keeping_up = responsive(timeout).filter(|member| member.match_index >= due_index);

        let voter_sets = ctx
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .get_joint_config()
            .clone();

        let backpressure = &ctx.compaction.backpressure;
        // `update` forgets long-silent members, and returns those with too many unapplied entries.
        let backlogged = backpressure.update(
            voter_sets,
            keeping_up.map(|member| member.node_id).collect(),
            |node| responsive(4 * timeout).any(|member| member.node_id == *node),
        );

        let warnings = backlogged.into_iter().map(|node| {
            let text = if backpressure.is_paused(node) {
                format!(
                    "replication to node {node} is paused, because the node has too many \
                     unapplied log entries. Replication resumes when the node has applied them"
                )
            } else {
                format!(
                    "node {node} has too many unapplied log entries, and its log keeps growing. \
                     The leader cannot pause replication to the node, because the majority \
                     depends on it"
                )
            };
            (WarningKind::UnappliedLog(node), text)
        });
        warnings.collect()
    }

    fn record_last_index(&mut self, now: Duration, last_index: Option<u64>) {
        self.last_index_samples.push_back((now, last_index));
        while self.last_index_samples.get(1).is_some_and(|(at, _)| *at + SLOW_AFTER <= now) {
            self.last_index_samples.pop_front();
        }
    }

    /// The last entry that is known to be at least `age` old.
    fn last_index_older_than(&self, now: Duration, age: Duration) -> Option<u64> {
        self.last_index_samples.iter().rfind(|(at, _)| *at + age <= now)?.1
    }

    /// Returns the members that are missing an entry that they have had [`SLOW_AFTER`] to receive.
    fn find_slow(
        &mut self,
        now: Duration,
        mut members: Vec<MemberProgress>,
    ) -> Vec<MemberProgress> {
        let overdue_index = self.last_index_older_than(now, SLOW_AFTER);
        let previous = mem::take(&mut self.receiving_since);
        members.retain(|member| {
            if member.silence > RESPONSIVE_WITHIN || member.needs_snapshot {
                return false;
            }
            let since = previous.get(&member.node_id).copied().unwrap_or(now);
            self.receiving_since.insert(member.node_id, since);
            since + SLOW_AFTER <= now && member.match_index < overdue_index
        });
        members
    }
}

/// Returns the last log index and, on the leader, the progress of every member including itself.
fn read_progress<R: Runtime>(ctx: &NodeContext<R>) -> (Option<u64>, Vec<MemberProgress>) {
    let transfers = ctx.compaction.retention.transfer_progress(ctx.uptime.now_us());
    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.replication.iter().flatten().map(|(node_id, matched)| {
        let acked_at = metrics.heartbeat.as_ref().and_then(|acks| acks.get(node_id)?.as_ref());
        MemberProgress {
            node_id: *node_id,
            match_index: matched.map(|id| id.index),
            silence: acked_at.map_or(Duration::MAX, |at| at.elapsed()),
            needs_snapshot: *matched < metrics.purged || transfers.contains_key(node_id),
        }
    });
    (metrics.last_log_index, members.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second in which a member is reported, while the leader appends one entry
    /// per second. `progress` gives the member's match index and seconds of silence.
    fn first_report(progress: fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut monitor = ReplicationMonitor::default();
        (0..60).find(|second| {
            let now = Duration::from_secs(*second);
            let (match_index, silence) = progress(*second);
            let member = MemberProgress {
                node_id: 2,
                match_index: Some(match_index),
                silence: Duration::from_secs(silence),
                needs_snapshot: false,
            };
            monitor.record_last_index(now, Some(*second));
            !monitor.find_slow(now, vec![member]).is_empty()
        })
    }

    #[test]
    fn member_is_slow_once_an_entry_is_overdue() {
        assert_eq!(first_report(|second| (second.saturating_sub(3), 0)), None);
        assert_eq!(first_report(|second| (second / 2, 0)), Some(11));
    }

    #[test]
    fn downtime_does_not_count() {
        assert_eq!(first_report(|second| (0, if second < 30 { second } else { 0 })), Some(35));
    }
}
