//! Builds this node's diagnostic [`Report`], and collects the reports of all members for `why`.
//!
//! Every request completes within a few seconds, whichever members are down.
//!
//! `why` is the cluster diagnosis (`sixbells why`), which turns the members' reports into likely
//! causes and advice.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use openraft::async_runtime::WatchReceiver;

use super::{HealthMonitor, log_growth::Sample};
use crate::{
    error::{CodedError, Error, ErrorCode},
    runtime::{Instant, Runtime},
    status::{
        cause::Cause,
        report::{MemberWarning, Report},
    },
    strong::{
        clock::wall_clock_ms,
        context::{cluster_view::Leader, liveness::round_trip_max},
        raft::types::to_peer,
        split_brain::identify::identify,
    },
    transport::{
        Lane, Peer, RpcError, Transport,
        rpc::{self, Rpc},
    },
    types::ids::NodeId,
    why::{UnreachableMember, Why},
};

/// The timeout for a ping.
const PING_TIMEOUT: Duration = Duration::from_millis(700);

/// The timeout for a peer's report, which includes pinging its own peers.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to reuse a report unless the membership changes. Reports cause all-to-all traffic.
const CACHE_TTL: Duration = Duration::from_millis(500);

/// How long to wait for a message from a leader that this node cannot reach.
const LEADER_WAIT: Duration = Duration::from_secs(1);

impl<R: Runtime> HealthMonitor<R> {
    /// Returns this node's report, including its connectivity to each peer. It may be cached.
    pub(crate) async fn report(&self) -> Report {
        let mut cached = self.report_cache.report.lock().await;
        if let Some((cached_at, report)) = cached.as_ref()
            && R::Instant::now() - *cached_at < CACHE_TTL
            && self.has_same_membership(report)
        {
            return Report { date_ms: wall_clock_ms::<R>(), ..report.clone() };
        }
        let report = self.build_report().await;
        *cached = Some((R::Instant::now(), report.clone()));
        report
    }

    /// Whether the membership in a report is still current.
    fn has_same_membership(&self, Report { status: cached, .. }: &Report) -> bool {
        let current = self.status();
        current.voters == cached.voters && current.learners == cached.learners
    }

    /// Pings every peer, and combines the results with the local status and statistics.
    async fn build_report(&self) -> Report {
        let rtts = self.peers().into_iter().map(async |(node, peer)| {
            let fast_us = micros(round_trip_max(&self.ctx.config) / 2);
            match best_round_trip(fast_us, || self.ping(&peer)).await {
                Ok(round_trip) => (node, Ok(round_trip)),
                Err(error) => (node, Err(self.explain_ping_error(&peer, error).await)),
            }
        });
        let has_stale_address =
            async { self.ctx.live_leader().is_none() && self.has_stale_address().await };
        let (rtts, has_stale_address) = join(join_all(rtts), has_stale_address).await;
        let rtts: BTreeMap<_, _> = rtts.into_iter().collect();
        let (one_way_leader, in_other_cluster) =
            join(self.detect_one_way_leader(&rtts), self.peers_in_other_cluster(&rtts)).await;

        let is_leader = matches!(self.ctx.leader(), Leader::Local);
        let members = self.ctx.membership();
        // A failed snapshot transfer matters only while this node leads and the peer is a member.
        let is_relevant = |node| is_leader && members.get_node(&node).is_some();

        let transport_warnings = self.ctx.transport.warnings().into_iter();
        let transport_warnings = transport_warnings
            .map(|warning| (Cause::from_warning_code(warning.code), warning.text));
        let warnings =
            self.ctx.warnings.messages_with_causes().into_iter().chain(transport_warnings);
        let is_leaderless =
            self.ctx.warnings.message(crate::why::warnings::WarningKind::NoLeader).is_some();

        let status = self.status();
        let apply_lag = self.ctx.apply_lag();
        let log_sample = self.log_sample();
        let log_reach = self.log_growth.lock().reach(log_sample, &self.ctx.config);
        // A healed replica is a founder again once its disk is empty.
        let is_founder =
            self.ctx.replica.is_some() || self.ctx.cluster_meta.peers.contains_key(&status.id);
        let report = Report {
            cluster_id: self.ctx.cluster_meta.cluster_id(),
            incarnation: self.ctx.cluster_meta.incarnation(),
            in_other_cluster,
            date_ms: wall_clock_ms::<R>(),
            up_ms: self.ctx.uptime.now_us() / 1_000,
            peers: self.ctx.cluster_meta.peers.clone(),
            moved_to: self.ctx.changed_address().cloned(),
            // The leader, if its messages arrive but this node cannot reach it.
            follows: one_way_leader,
            is_misplaced: has_stale_address,
            recovery: self.report_cache.suggested_recovery().filter(|_| is_leaderless),
            // The error code of the fault.
            fault_fact: status.fault.as_ref().map(|_| self.ctx.fault_code()),
            heard: self.ctx.stats.recently_pinged_by(),
            // One statistics sample per second.
            seconds: self.ctx.stats.samples(),
            log_waits_us: self.ctx.stats.log_stall_us(),
            snapshots: self.ctx.stats.failing_snapshots(is_relevant),
            // The outgoing snapshot transfers in progress.
            copies: self.ctx.compaction.retention.transfer_progress(self.ctx.uptime.now_us()),
            // How long a membership change has been incomplete.
            changing_ms: self.ctx.track_membership_change(),
            disk_free_bytes: self.ctx.stats.disk_free_bytes(),
            in_flight: self.admission.in_flight() as u64,
            in_flight_max: self.ctx.config.in_flight_max as u64,
            last_limit_reached: self.admission.last_limit_reached().map(str::to_owned),
            round_trip_max_us: micros(round_trip_max(&self.ctx.config)),
            troubles: warnings.map(|(cause, text)| MemberWarning { cause, text }).collect(),
            apply_delay_us: micros(apply_lag.delay),
            apply_running_us: micros(apply_lag.running_for),
            write_delay_us: micros(apply_lag.write_delay),
            readiness: self.ready(),
            preferred_leader: self.leadership.preferred_leader(),
            replaying: self.ctx.stats.replaying_peers.current(self.ctx.uptime.now_us()),
            position: self.ctx.replica.as_ref().map(|replica| replica.settings.position),
            catches_panics: Some(self.ctx.catches_panics),
            occupants: self.ctx.occupants(),
            tls: self.ctx.transport.tls_status(),
            log_reach,
            is_log_rate_unknown: self.log_growth.lock().is_rate_unknown(log_sample),
            may_bootstrap: Some(self.ctx.may_bootstrap && is_founder),
            ..Report::from_status(status)
        };
        report.with_peers(rtts, self.ctx.stats.peer_stop_reasons())
    }

    /// Samples the log's growth, once this node has caught up. Catching up is not the rate of writes.
    pub(crate) fn record_log_growth(&self) {
        let has_snapshot = self.ctx.raft.metrics().borrow_watched().snapshot.is_some();
        let sample = self.log_sample();
        let is_due = self.log_growth.lock().is_due(sample);
        if is_due && self.ready().is_ok() {
            self.log_growth.lock().record(sample, has_snapshot, &self.ctx.config);
        }
    }

    fn log_sample(&self) -> Sample {
        let (entries, bytes) = self.ctx.compaction.retention.applied_index_and_bytes();
        Sample { uptime: Duration::from_micros(self.ctx.uptime.now_us()), entries, bytes }
    }

    /// Recognizes a replica that has lost its disk, although it now runs under another node ID.
    async fn explain_ping_error(&self, peer: &Peer, error: CodedError) -> CodedError {
        if self.ctx.replica.is_some()
            && peer.disk.is_some()
            && matches!(error.code, ErrorCode::OtherNode | ErrorCode::OtherDisk)
            && let Ok(info) = identify(&*self.ctx.transport, None, &peer.addr, PING_TIMEOUT).await
            && !info.initialized
        {
            return ErrorCode::OtherDisk
                .with_message(format!("an empty node runs at {}", peer.addr));
        }
        error
    }

    /// Returns the ID of the cluster that each peer has joined instead of this one. The handshake
    /// error alone does not tell such a peer from an empty node.
    async fn peers_in_other_cluster(
        &self,
        rtts: &BTreeMap<NodeId, Result<u64, CodedError>>,
    ) -> BTreeMap<NodeId, u64> {
        let own_id = self.ctx.cluster_meta.cluster_id();
        let probes = self.peers().into_iter().map(async |(node, peer)| {
            let code = rtts.get(&node)?.as_ref().err()?.code;
            if !matches!(code, ErrorCode::OtherDisk | ErrorCode::OtherCluster) {
                return None;
            }
            let addr = self.ctx.transport.resolve(node, &peer.addr);
            let info =
                identify(&*self.ctx.transport, Some(node), &addr, PING_TIMEOUT).await.ok()?;
            (info.initialized && info.cluster_id != own_id).then_some((node, info.cluster_id))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the leader if pinging it failed but its messages still arrive. Waiting for a new
    /// message rules out a leader that has just died.
    async fn detect_one_way_leader(
        &self,
        rtts: &BTreeMap<NodeId, Result<u64, CodedError>>,
    ) -> Option<u64> {
        let unreachable_leader =
            || self.ctx.live_leader().filter(|leader| rtts.get(leader).is_some_and(Result::is_err));
        let appends_before = self.ctx.stats.lag.append_count();
        let wait = self.ctx.config.election_timeout.start.min(LEADER_WAIT);
        // Skip the wait unless the leader is unreachable.
        unreachable_leader()?;
        R::sleep(wait).await;
        unreachable_leader().filter(|_| self.ctx.stats.lag.append_count() > appends_before)
    }

    /// The other members or, before bootstrap, the other configured `peers`.
    pub(crate) fn peers(&self) -> Vec<(NodeId, Peer)> {
        let membership = self.ctx.membership();
        let all: Vec<_> = if membership.get_joint_config().is_empty() {
            let peers = self.ctx.expected_voters().into_iter();
            peers.map(|(node, addr)| (node, Peer { addr, node: Some(node), disk: None })).collect()
        } else {
            membership.nodes().map(|(node, m)| (*node, to_peer(*node, m))).collect()
        };
        all.into_iter().filter(|(node, _)| *node != self.ctx.identity.node).collect()
    }

    /// Measures the round-trip time to a peer, in microseconds.
    async fn ping(&self, to: &Peer) -> Result<u64, CodedError> {
        let started = R::Instant::now();
        // Any reply counts, even a rejection from a build that does not know this request.
        let ping = rpc::Ping { node: self.ctx.identity.node };
        let _reply = self.call_peer(to, ping, PING_TIMEOUT).await?;
        Ok(micros(R::Instant::now() - started))
    }

    /// Sends a diagnostic request to a peer, whichever cluster it is in.
    pub(super) async fn call_peer<Q: Rpc>(
        &self,
        to: &Peer,
        request: Q,
        timeout: Duration,
    ) -> Result<Result<Q::Reply, Error>, CodedError> {
        let call = request.call(&*self.ctx.transport, to, Lane::Client, timeout);
        call.await.map_err(RpcError::reason)
    }

    /// Diagnoses the cluster from all members' reports. Concurrent callers share the result.
    pub(crate) async fn diagnose_cluster(&self) -> Why {
        let mut cached = self.report_cache.diagnosis.lock().await;
        if let Some((cached_at, diagnosis)) = cached.as_ref()
            && R::Instant::now() - *cached_at < CACHE_TTL
            && diagnosis
                .reports
                .iter()
                .filter(|report| report.status.id == self.ctx.identity.node)
                .all(|local| self.has_same_membership(local))
        {
            return diagnosis.clone();
        }
        let diagnosis = self.collect_and_diagnose().await;
        *cached = Some((R::Instant::now(), diagnosis.clone()));
        diagnosis
    }

    /// Fetches every member's report, estimates its clock offset, and runs the diagnosis.
    async fn collect_and_diagnose(&self) -> Why {
        let remote = self.peers().into_iter().map(async |(node, peer)| {
            let sent = R::wall();
            let report = self.fetch_report(&peer).await;
            let received = R::wall();
            (
                node,
                peer,
                report.map(|report| Report {
                    ahead_ms: clock_offset_ms(report.date_ms, sent, received),
                    ..report
                }),
            )
        });
        let (local, remote) = join(self.report(), join_all(remote)).await;

        let mut reports = vec![local];
        let mut unreachable = BTreeMap::new();
        for (node, peer, report) in remote {
            match report {
                Ok(report) => reports.push(report),
                Err(reason) => {
                    unreachable.insert(node, UnreachableMember::new(peer.addr, reason));
                }
            }
        }
        Why::from_reports(self.ctx.identity.node, reports, unreachable)
    }

    async fn fetch_report(&self, to: &Peer) -> Result<Report, CodedError> {
        let report = self.call_peer(to, rpc::Report, REPORT_TIMEOUT).await?;
        report.map_err(|error| ErrorCode::Refused.with_message(error.message_without_outcome()))
    }
}

/// Pings a peer up to three times, and returns the shortest round trip in microseconds.
///
/// A ping may be lost, or time out while the connection is set up, so one failure is tolerated. The
/// first reply may include part of that setup, so it is final only if it takes at most `fast_us`.
async fn best_round_trip<F: Future<Output = Result<u64, CodedError>>>(
    fast_us: u64,
    mut ping: impl FnMut() -> F,
) -> Result<u64, CodedError> {
    let first = match ping().await {
        Ok(round_trip) => round_trip,
        Err(_) => ping().await?,
    };
    if first <= fast_us {
        return Ok(first);
    }
    Ok(first.min(ping().await?))
}

/// How far the peer's timestamp `wall_ms` lies outside `[sent, received]`, or 0 if it is inside.
/// Positive if the peer's clock is ahead.
fn clock_offset_ms(wall_ms: u64, sent: Duration, received: Duration) -> i64 {
    let ms = |at: Duration| i64::try_from(at.as_millis()).unwrap_or(i64::MAX);
    let peer_ms = i64::try_from(wall_ms).unwrap_or(i64::MAX);
    match peer_ms {
        // The peer did not report its wall clock.
        0 => 0,
        peer_ms if peer_ms > ms(received) => peer_ms - ms(received),
        peer_ms if peer_ms < ms(sent) => peer_ms - ms(sent),
        _ => 0,
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn round_trip_excludes_connection_setup() {
        let timeout = Err(ErrorCode::Deadline.with_message("timed out"));
        let mut pings = [timeout, Ok(500), Ok(300)].into_iter();
        assert_eq!(best_round_trip(375, || ready(pings.next().unwrap())).await, Ok(300));
    }
}
