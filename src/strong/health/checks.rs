//! Liveness and readiness checks, and the sampling of health metrics.
//!
//! [`HealthMonitor::alive`] and [`HealthMonitor::ready`] use only in-memory state, so they respond
//! immediately whatever the condition of the disk or the peers.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::HealthMonitor;
use crate::{
    runtime::Runtime,
    status::health::{
        APPLY_BACKLOG_AFTER, APPLY_BLOCKED_AFTER, DISK_LIVENESS_TIMEOUT, DISK_STALL_TIMEOUT,
        Health, disk_stall_message,
    },
    storage::Peers,
    strong::{
        membership::join::has_joined,
        stats::{SAMPLE_POLL_INTERVAL, SampleInputs},
    },
    telemetry::{metric, process},
    transport::{Transport, loopback::LoopbackCheck},
    why::warnings::WarningKind,
};

/// How often to check for a loopback address, which a new member can turn into a problem.
const LOOPBACK_INTERVAL: Duration = Duration::from_secs(3);

impl<R: Runtime> HealthMonitor<R> {
    /// Records a statistics sample and refreshes the health gauges, at most once per second.
    pub(crate) fn sample_stats(&self) {
        self.ctx.stats.maybe_sample(|| {
            self.ctx.track_membership_change();
            self.ctx.warnings.set(
                WarningKind::DiskStalled,
                disk_stall_message(self.ctx.log_stall_time(), DISK_STALL_TIMEOUT),
            );
            self.update_health_gauges();
            let leader = self.ctx.live_leader();
            let term = self.ctx.raft.metrics().borrow_watched().current_term;
            self.ctx.gauges.set(&metric::IN_FLIGHT, self.admission.in_flight() as f64);
            let duplicates = self.ctx.state.duplicates();
            let rejected = self.admission.rejected_count();
            SampleInputs { term, leader, duplicates, rejected }
        });
    }

    /// The liveness check. It fails only for a problem on this node, never because a peer is down.
    pub(crate) fn alive(&self) -> Health {
        Health::default().with_check("node", self.node_problem(DISK_LIVENESS_TIMEOUT))
    }

    /// Checks that the node is running, that its disk has not been stalled for `stall_timeout`, and
    /// that `apply` is not blocked.
    fn node_problem(&self, stall_timeout: Duration) -> Option<String> {
        let stopped = self.ctx.ensure_running().err().map(|error| error.to_string());
        stopped
            .or_else(|| disk_stall_message(self.ctx.log_stall_time(), stall_timeout))
            .or_else(|| self.ctx.apply_lag().liveness_problem())
    }

    /// The readiness check: whether this node can serve requests.
    pub(crate) fn ready(&self) -> Health {
        let status = self.status();
        let lag = &self.ctx.stats.lag;
        // A learner that awaits promotion is not ready.
        let is_member =
            status.voters.contains_key(&status.id) || status.readers.contains(&status.id);
        // During joint consensus, the cluster still needs a majority of the old voters. A platform
        // that saw the newcomer ready would stop one of them, or replace its disk.
        let has_joined = self
            .ctx
            .state
            .with_cached_summary(|state| has_joined(status.id, state.membership(), &state.readers));
        let member_problem = if is_member && has_joined != Ok(false) {
            self.fence.reason()
        } else {
            Some("this node is not a voter yet".into())
        };
        let leader_problem = match self.ctx.live_leader() {
            None if status.voters.is_empty() && self.ctx.reported_voters().is_some() => {
                let cause = self.ctx.warnings.message(WarningKind::Joining);
                cause.or_else(|| {
                    Some("this replica has not been admitted to the cluster yet".into())
                })
            }
            None if status.voters.is_empty() && !self.ctx.is_waiting_to_join() => {
                Some("the cluster has not formed yet".into())
            }
            None => Some(self.ctx.no_leader_reason()),
            Some(leader) if leader == status.id => {
                // The leader receives no `AppendEntries`, so it tracks its own commit index.
                lag.on_local_commit(status.committed.map_or(0, |id| id.index));
                None
            }
            Some(_) => self.ctx.warnings.message(WarningKind::LeaderUnreachable),
        };
        let applied = status.applied.map_or(0, |id| id.index);
        let behind = lag.check(applied, self.ctx.uptime.now_us());
        // A deleted directory must not fail liveness, because a restart would lose the state.
        let node_problem = self
            .node_problem(DISK_STALL_TIMEOUT)
            .or_else(|| self.ctx.warnings.message(WarningKind::DataDirDeleted));
        Health::default()
            .with_check("node", node_problem)
            .with_check("leader", leader_problem)
            .with_check("member", member_problem)
            .with_check("caught up", behind.map(|behind| behind.to_string()))
    }

    /// Renders this node's gauges, and the metrics that the process shares.
    pub(crate) fn metrics(&self) -> String {
        self.update_health_gauges();
        let is_memory_low = self.ctx.warnings.message(WarningKind::LowMemory).is_some();
        let certificate_expiry = self.ctx.transport.certificate_expiry();
        self.ctx.gauges.render(is_memory_low, certificate_expiry) + &process::render()
    }

    /// Exports the health checks as gauges for alerting. This also runs periodically, because an
    /// application with its own recorder never calls `metrics`.
    fn update_health_gauges(&self) {
        let flag = |is_ok: bool| f64::from(u8::from(is_ok));
        self.ctx.gauges.set(&metric::ALIVE, flag(self.alive().is_ok()));
        self.ctx.gauges.set(&metric::READY, flag(self.ready().is_ok()));
        self.ctx.gauges.set(&metric::REPLICA_WAITING, flag(self.ctx.knows_of_waiting_replica()));
        let timer_pause = self.ctx.warnings.message(WarningKind::TimersPaused);
        self.ctx.gauges.set(&metric::TIMERS_PAUSED, flag(timer_pause.is_some()));
        self.ctx.gauges.set(&metric::WAITERS, self.ctx.state.lines.waiter_count() as f64);
        self.ctx.gauges.set(&metric::LOG_SYNC_WAITING, self.ctx.log_stall_time().as_secs_f64());
        let lag = self.ctx.apply_lag();
        self.ctx.gauges.set(&metric::APPLY_LAG, lag.entries as f64);
        self.ctx.gauges.set(&metric::APPLY_DELAY, lag.delay.as_secs_f64());
        let status = self.status();
        self.ctx.gauges.set(&metric::WARNINGS, status.warnings.len() as f64);
        self.ctx.gauges.set(&metric::RELEASE_RUNNING, self.ctx.machine.app_version.into());
        // A cluster has no active version before its first command.
        self.ctx
            .gauges
            .set(&metric::RELEASE_ACTIVE, status.encoding.map_or(-1.0, |_| status.release.into()));
    }

    /// Warns while `apply` is blocked or behind.
    pub(crate) async fn apply_warning_loop(&self) {
        loop {
            R::sleep(SAMPLE_POLL_INTERVAL).await;
            let lag = self.ctx.apply_lag();
            let blocked = (lag.running_for >= APPLY_BLOCKED_AFTER).then(|| {
                format!("a call to `apply` has not returned for {} s", lag.running_for.as_secs())
            });
            let backlog = (lag.delay >= APPLY_BACKLOG_AFTER && blocked.is_none())
                .then(|| format!("`apply` is {} s behind the committed log", lag.delay.as_secs()));
            self.ctx.warnings.set(WarningKind::ApplyBlocked, blocked);
            self.ctx.warnings.set(WarningKind::SlowApply, backlog);
        }
    }

    /// Warns while a loopback address keeps the other members from connecting.
    pub(crate) async fn loopback_loop(&self) {
        let node = self.ctx.identity.node;
        let peers = &self.ctx.cluster_meta.peers;
        loop {
            // Sleep first, so that members that can connect have done so.
            R::sleep(LOOPBACK_INTERVAL).await;

            let membership = self.ctx.membership();
            let mut members: Peers =
                membership.nodes().map(|(id, it)| (*id, it.addr.clone())).collect();
            let callers = if members.is_empty() {
                members.clone_from(peers);
                self.ctx.peer_versions.callers()
            } else {
                // A call to a seed address does not show that the advertised address works.
                self.ctx.transport.member_callers()
            };
            members.extend(self.ctx.changed_address().map(|addr| (node, addr.clone())));

            let check = LoopbackCheck {
                transport: &*self.ctx.transport,
                node,
                members,
                setting: if peers.contains_key(&node) { "peers" } else { "advertise" },
                callers,
            };
            self.ctx.warnings.set(WarningKind::Loopback, check.warning().await);
        }
    }
}
