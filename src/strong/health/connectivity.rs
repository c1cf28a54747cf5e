//! Connectivity checks that explain why there is no usable leader.
//!
//! They raise a warning if a majority is unreachable, if round trips are too slow for
//! `Config::election_timeout`, or if the link to the leader is broken in either direction. Each
//! warning names the affected members and the reason, or the setting to change. The checks do not
//! influence elections.
//!
//! A forced recovery is suggested only if there is no sign that the unreachable members are alive,
//! or that another cluster has taken their place.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;

use super::HealthMonitor;
use crate::{
    error::{CodedError, ErrorCode},
    runtime::Runtime,
    status::report::Recovery,
    strong::{
        context::{
            cluster_view::Leader,
            liveness::{leader_timeout, round_trip_max},
        },
        raft::types::to_peer,
        split_brain::{
            identify::probe_lost_member,
            rules::{RecoveryObstacle, recovery_obstacle},
        },
    },
    transport::{Peer, RpcError},
    types::ids::{LogId, NodeId},
    why::warnings::WarningKind,
};

/// How long the leader's round trips must stay too slow before it warns. A busy machine causes
/// occasional slow ones.
const SLOW_RTT_WARN_AFTER: Duration = Duration::from_secs(3);

/// How long RPCs to the leader must keep failing before a warning. A single failure makes a link
/// back off for up to a second.
const ONE_WAY_WARN_AFTER: Duration = Duration::from_secs(3);

/// The timeout for probing this node's own address.
const SELF_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The round-trip time to a member, or why it is unreachable.
type RttResult = Result<Duration, CodedError>;

/// Detects that this node receives messages from the leader but cannot connect to it. The condition
/// persists across leader changes until an RPC succeeds.
#[derive(Debug, Default)]
struct OneWayLink {
    /// When the first RPC could not be sent.
    failing_since: Option<Duration>,
    /// The last error, once the failures have lasted for [`ONE_WAY_WARN_AFTER`].
    error: Option<RpcError>,
}

impl OneWayLink {
    /// Records the result of an RPC to the leader, and returns the error if the link is one-way.
    ///
    /// `result` is `None` if no leader is known. `is_receiving` is whether the leader's messages
    /// arrived since the previous RPC.
    fn observe(
        &mut self,
        result: Option<Result<(), RpcError>>,
        is_receiving: bool,
        now: Duration,
    ) -> Option<&RpcError> {
        match result {
            Some(Err(error)) if is_receiving && !error.was_sent() => {
                if now.saturating_sub(*self.failing_since.get_or_insert(now)) >= ONE_WAY_WARN_AFTER
                {
                    self.error = Some(error);
                }
            }
            // Inconclusive, so keep the current state. An RPC that was sent may have failed only
            // because the leader is busy, and counting it would make every follower unready.
            Some(Err(_)) | None if is_receiving => {}
            _ => *self = Self::default(),
        }
        self.error.as_ref()
    }
}

impl<R: Runtime> HealthMonitor<R> {
    /// Clears the warnings that a live leader disproves. On the leader, also warns about slow round
    /// trips.
    pub(crate) fn on_leader_alive(&self, leader_id: NodeId) {
        let is_leader = leader_id == self.ctx.identity.node;
        self.ctx.warnings.clear(WarningKind::NoLeader);
        let membership = self.ctx.membership();
        self.ctx
            .warnings
            .retain_members(self.ctx.identity.node, |node| membership.get_node(&node).is_some());
        self.set_slow_network_warning(
            self.ctx.liveness.sustained_slow_rtt(SLOW_RTT_WARN_AFTER).filter(|_| is_leader),
        );
    }

    /// Probes all voters while this node has no leader. Warns if the others have one, or else if a
    /// majority is unreachable.
    pub(crate) async fn diagnose_no_leader(&self) {
        let (voter_sets, members) = self.voters_or_peers();
        if members.is_empty() {
            // This node is waiting to be added.
            return;
        }

        let rtts = join_all(members.iter().map(|(node, peer)| async move {
            (
                *node,
                if *node == self.ctx.identity.node {
                    Ok(Duration::ZERO)
                } else {
                    self.ctx.measure_rtt(peer).await
                },
            )
        }));
        let rtts: BTreeMap<NodeId, RttResult> = rtts.await.into_iter().collect();
        let other_leader = self.find_leader_of_peers(&rtts).await;
        if self.ctx.live_leader().is_some() {
            return self.ctx.warnings.clear(WarningKind::NoLeader);
        }

        let quorum_rtts: Vec<_> =
            voter_sets.iter().map(|voters| quorum_rtt(voters, &rtts)).collect();
        let longest = quorum_rtts.iter().flatten().max().copied();
        self.set_slow_network_warning(
            longest.filter(|rtt| *rtt > round_trip_max(&self.ctx.config)),
        );
        if let Some(leader) = other_leader {
            let text = format!(
                "this node receives no messages from the leader, node {leader}, although other \
                 members do. Until that link is repaired, send requests to another member"
            );
            self.report_cache.set_suggested_recovery(None);
            return self.ctx.warnings.raise(WarningKind::NoLeader, text);
        }
        // A cluster that has not formed has no quorum to lose. The bootstrap explains the wait.
        let is_forming =
            self.ctx.membership().nodes().next().is_none() && self.ctx.reported_voters().is_none();
        if is_forming || quorum_rtts.iter().all(Option::is_some) {
            return self.ctx.warnings.clear(WarningKind::NoLeader);
        }

        let missing = rtts.iter().filter_map(|(node, rtt)| {
            Some(format!("node {node} at {}: {}", members[node].addr, rtt.as_ref().err()?))
        });
        let missing: Vec<String> = missing.collect();
        let text = format!(
            "quorum lost, or this node is cut off: {} of {} voters cannot be reached. Last errors: {}",
            missing.len(),
            rtts.len(),
            missing.join("; ")
        );

        let last = self.ctx.log.upgrade().and_then(|log| log.state().last);
        if let Some(advice) = self.find_recovery_obstacle(&rtts, last).await {
            self.report_cache.set_suggested_recovery(None);
            return self.ctx.warnings.raise_with_advice(WarningKind::NoLeader, text, Some(advice));
        }

        let has_moved = self.ctx.changed_address().is_some() || self.has_stale_address().await;
        let recovery = presumed_lost(&rtts, has_moved).zip(last);
        let recovery = recovery.map(|(lost, last)| Recovery { lost, last });
        // Another survivor may have a longer log. Learners are not probed, so any of them may.
        let may_have_other_survivors = |lost: &[NodeId]| {
            let membership = self.ctx.membership();
            membership.nodes().any(|(id, _)| *id != self.ctx.identity.node && !lost.contains(id))
        };
        let advice = match (&recovery, last.filter(|_| has_moved)) {
            (Some(suggested), _) if may_have_other_survivors(&suggested.lost) => Some(
                "if those voters are permanently lost, read docs/recovery.md, and run `sixbells \
                 why`, which names the survivor with the most up-to-date log"
                    .into(),
            ),
            (Some(suggested), _) => Some(suggested.instructions("this node")),
            (None, Some(last)) => Some(format!(
                "this node has moved to a new address, and other members may have moved too. To \
                 reconnect the cluster, restart each member with the new addresses of all members \
                 in `peers` or `join`. (This node's last log entry is {last}. You need that value \
                 only for a forced recovery, if the other members are permanently lost.)"
            )),
            (None, None) => None,
        };

        self.report_cache.set_suggested_recovery(recovery);
        self.ctx.warnings.raise_with_advice(WarningKind::NoLeader, text, advice);
    }

    /// Returns advice if the node that responds instead of a voter rules out a forced recovery of this
    /// node, whose log ends at `last`.
    async fn find_recovery_obstacle(
        &self,
        rtts: &BTreeMap<NodeId, RttResult>,
        last: Option<LogId>,
    ) -> Option<String> {
        let cluster_id = self.ctx.cluster_meta.cluster_id();
        let probes = rtts.iter().map(async |(node, rtt)| {
            let code = rtt.as_ref().err()?.code;
            if !matches!(code, ErrorCode::OtherDisk | ErrorCode::OtherNode) {
                return None;
            }
            let member = self.ctx.voter(*node)?;
            let addr = self.ctx.transport.resolve(*node, &member.addr);
            let probe = probe_lost_member::<R>(&*self.ctx.transport, *node, &addr).await;
            match recovery_obstacle(cluster_id, last?, &member, &probe, false)? {
                RecoveryObstacle::OtherCluster => Some(format!(
                    "a member of another cluster with the same name runs at {addr}. If that cluster \
                     has replaced this one, as after a restore, stop this node. To continue from \
                     this node's data instead, stop that cluster first, and disable its services"
                )),
                RecoveryObstacle::Replacement => Some(format!(
                    "a newer member of this cluster runs at {addr}, and has entries that this node \
                     lacks. Run `sixbells why` against that member"
                )),
                _ => None,
            }
        });
        join_all(probes).await.into_iter().flatten().next()
    }

    /// Returns the live leader that the reachable voters report in their latest term.
    async fn find_leader_of_peers(&self, rtts: &BTreeMap<NodeId, RttResult>) -> Option<NodeId> {
        let node_id = self.ctx.identity.node;
        let reachable = rtts.iter().filter(|(node, rtt)| **node != node_id && rtt.is_ok());
        let statuses = reachable.map(|(node, _)| async move {
            // A peer may take a little longer than this node to notice that the leader has died.
            R::sleep(self.ctx.config.election_timeout.start).await;
            self.ctx.fetch_status(*node, &self.ctx.voter(*node)?).await.ok()?
        });

        let statuses = join_all(statuses).await.into_iter().flatten();
        let (_, leader) = statuses.map(|status| (status.term, status.leader)).max()?;
        leader.filter(|leader| *leader != node_id)
    }

    /// Checks the link to the leader periodically. This is not part of the tick, whose other calls
    /// would each have to time out first.
    pub(crate) async fn leader_link_loop(&self) {
        let mut link = OneWayLink::default();
        loop {
            let appends_before = self.ctx.stats.lag.append_count();
            R::sleep(leader_timeout(&self.ctx.config)).await;
            self.check_leader_link(appends_before, &mut link).await;
        }
    }

    /// Polls the leader, and warns if the link to it is one-way. `appends_before` is the number of
    /// `AppendEntries` requests that had been received by the end of the previous check.
    async fn check_leader_link(&self, appends_before: u64, link: &mut OneWayLink) {
        let leader_before = self.ctx.live_leader();
        let result = self.poll_leader_quorum().await;
        let is_lost = matches!(&result, Some(Err(error)) if error.was_sent());
        let is_receiving = self.ctx.stats.lag.append_count() > appends_before;
        let text =
            link.observe(result, is_receiving, Duration::from_micros(self.ctx.uptime.now_us()));
        let text = text.map(|error| {
            format!(
                "this node receives messages from the leader, but cannot send requests to it. \
                 Until the link is repaired, this node cannot forward writes. Last error: \
                 {error}"
            )
        });

        // One lost RPC is enough to send clients elsewhere, because their requests would hang. But
        // an RPC that was lost in a partition says nothing about the link after it has healed.
        let stayed_alive = leader_before.is_some() && leader_before == self.ctx.live_leader();
        self.ctx.liveness.set_one_way(stayed_alive && (is_lost || text.is_some()));
        self.ctx.warnings.set(WarningKind::LeaderUnreachable, text);
    }

    /// Whether this node's address in the membership definitely does not reach it. A node that
    /// listens on all interfaces has no other way to tell that it has moved.
    pub(super) async fn has_stale_address(&self) -> bool {
        let node_id = self.ctx.identity.node;
        let Some(member) = self.ctx.membership().get_node(&node_id).cloned() else { return false };
        let local = Peer { addr: member.addr, node: Some(node_id), disk: None };
        let result = R::timeout(SELF_PROBE_TIMEOUT, self.ctx.measure_rtt(&local)).await;
        let Ok(Err(CodedError { code, .. })) = result else { return false };
        // Either nothing listens at the address, or a different node does.
        matches!(code, ErrorCode::NotListening | ErrorCode::OtherNode)
    }

    /// Returns the voter sets, two during joint consensus, and the voters' addresses. Before
    /// bootstrap, uses the configured `peers`.
    fn voters_or_peers(&self) -> (Vec<BTreeSet<NodeId>>, BTreeMap<NodeId, Peer>) {
        let membership = self.ctx.membership();
        if membership.get_joint_config().is_empty() {
            let peers = self.ctx.expected_voters();
            let all = peers.iter().map(|(node, addr)| {
                (*node, Peer { addr: addr.clone(), node: Some(*node), disk: None })
            });
            return (vec![peers.keys().copied().collect()], all.collect());
        }
        let all = membership.nodes().map(|(node, member)| (*node, to_peer(*node, member)));
        let voters = all.filter(|(node, _)| membership.voter_ids().any(|voter| voter == *node));
        (membership.get_joint_config().clone(), voters.collect())
    }

    /// Warns that `round_trip` is too slow for the election timeout. `None` clears the warning.
    fn set_slow_network_warning(&self, round_trip: Option<Duration>) {
        let Some(round_trip) = round_trip else {
            return self.ctx.warnings.clear(WarningKind::HighLatency);
        };
        let timeout = &self.ctx.config.election_timeout;
        let text = format!(
            "the network is too slow for Config::election_timeout ({timeout:?}). A round trip to \
             a majority takes {} ms. On every node, set the lower bound of the timeout to at \
             least three round trips",
            round_trip.as_millis()
        );
        self.ctx.warnings.raise(WarningKind::HighLatency, text);
    }

    /// Asks a remote leader whether it still has a quorum, and updates the failure detector.
    /// Returns the result of the RPC, `Ok` if this node is the leader, or `None` if no leader is
    /// known.
    async fn poll_leader_quorum(&self) -> Option<Result<(), RpcError>> {
        let (leader, member) = match self.ctx.leader() {
            Leader::Remote(leader, member) => (leader, member),
            Leader::Local => return Some(Ok(())),
            Leader::Unknown => return None,
        };
        // If the RPC fails, the leader's heartbeats alone determine its liveness.
        Some(self.ctx.fetch_status(leader, &member).await.map(|status| {
            if let Some(status) = status {
                self.ctx.liveness.record_quorum_report(
                    leader,
                    status.term,
                    status.leader == Some(leader),
                );
            }
        }))
    }
}

/// The time for a majority to respond, or `None` if no majority is reachable.
fn quorum_rtt(voters: &BTreeSet<NodeId>, rtts: &BTreeMap<NodeId, RttResult>) -> Option<Duration> {
    let reachable = voters.iter().filter_map(|node| rtts.get(node)?.as_ref().ok().copied());
    let mut reachable: Vec<Duration> = reachable.collect();
    reachable.sort_unstable();
    reachable.get(voters.len() / 2).copied()
}

/// Returns the unreachable members, or `None` if one may be alive. A member that responds but
/// rejects the handshake is alive. If this node has moved, the others may just have moved too.
///
/// A connection that is closed without a word is no sign of life, because a proxy does that for a
/// dead node. The recovery itself still asks the operator to confirm such a member.
fn presumed_lost(rtts: &BTreeMap<NodeId, RttResult>, has_moved: bool) -> Option<Vec<NodeId>> {
    // Each unreachable member with its error code.
    let missing = || rtts.iter().filter_map(|(node, rtt)| Some((*node, rtt.as_ref().err()?.code)));
    let may_be_alive = has_moved || missing().any(|(_, code)| code.is_rejection());
    (!may_be_alive).then(|| missing().map(|(node, _)| node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a failed RPC at `second`, and returns whether the link then counts as one-way.
    fn fail_rpc(link: &mut OneWayLink, was_sent: bool, is_receiving: bool, second: u64) -> bool {
        let leader = Peer { addr: "n1".into(), node: Some(1), disk: None };
        let error = if was_sent {
            RpcError::lost(&leader, "")
        } else {
            RpcError::not_sent(&leader, ErrorCode::Unknown.with_message(""))
        };
        link.observe(Some(Err(error)), is_receiving, Duration::from_secs(second)).is_some()
    }

    #[test]
    fn link_is_one_way_until_rpc_succeeds() {
        let mut link = OneWayLink::default();
        assert!(!fail_rpc(&mut link, false, true, 0));
        assert!(fail_rpc(&mut link, false, true, 3));
        assert!(fail_rpc(&mut link, true, true, 4));
        assert!(link.observe(None, true, Duration::from_secs(5)).is_some());
        assert!(link.observe(Some(Ok(())), true, Duration::from_secs(6)).is_none());
        assert!(!fail_rpc(&mut link, false, true, 7), "a success resets the timer");
    }

    #[test]
    fn busy_or_restarting_leader_is_not_a_one_way_link() {
        let mut link = OneWayLink::default();
        assert!(!(0..10).any(|second| fail_rpc(&mut link, true, true, second)));
        assert!(!fail_rpc(&mut link, false, true, 10));
        assert!(!(11..20).any(|second| fail_rpc(&mut link, false, false, second)));
    }

    /// If all members have moved, none may suggest a forced recovery without the others.
    #[test]
    fn no_recovery_suggested_if_peers_may_be_alive() {
        let rtts = |code: ErrorCode| {
            let closed = ErrorCode::NotListening.with_message("");
            BTreeMap::from([
                (1, Ok(Duration::ZERO)),
                (2, Err(closed)),
                (3, Err(code.with_message(""))),
            ])
        };
        assert_eq!(presumed_lost(&rtts(ErrorCode::Unknown), false), Some(vec![2, 3]));
        assert_eq!(presumed_lost(&rtts(ErrorCode::NameNotFound), false), Some(vec![2, 3]));
        assert_eq!(presumed_lost(&rtts(ErrorCode::HungUp), false), Some(vec![2, 3]));
        assert_eq!(presumed_lost(&rtts(ErrorCode::NotListening), true), None);
        assert_eq!(presumed_lost(&rtts(ErrorCode::OtherSecret), false), None);
        assert_eq!(presumed_lost(&rtts(ErrorCode::CertificateName), false), None);
    }
}
