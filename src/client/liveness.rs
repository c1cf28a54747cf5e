//! Liveness probes, which decide whether to keep waiting for a response.
//!
//! Retrying on a slow but healthy node would only add load. So after half the attempt timeout, the
//! client starts polling the node's status, and keeps waiting while the [`Verdict`] shows that the
//! node can still complete the request. Otherwise the attempt fails and the retry loop takes over.
//!
//! # Invariants
//!
//! - A node has at most one probe in flight, which all requests share. It runs in its own task, so
//!   its verdict reaches the [failure detector](super::detector) even if they are all cancelled.
//! - A node is not silent while bytes are arriving from it, because the probe's response may be
//!   queued behind large responses.
//! - The long polls at a node share one monitor, so a probe does not wake each of them.
//! - An abandoned command has an unknown outcome.

use std::{mem, pin::pin, time::Duration};

use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{Either, Shared, WeakShared, select},
};
use tokio::sync::oneshot;

use super::{
    backend::ClientCore,
    detector::{TRACKED_ADDRS_MAX, Verdict},
    request::{AttemptFailure, TimeoutPolicy, any_node_at},
    retry_loop::TIMEOUT_PREFIX,
};
use crate::{
    error::Error,
    runtime::{Instant, Runtime, spawn},
    status::strong::Status,
    transport::{
        ANY_CLUSTER_ID, Kind, Lane, Message, Peer, RpcError, host_count,
        rpc::{self, Rpc},
    },
    types::ids::RequestId,
};

/// How many of its timeouts a probe may spend queued behind other responses.
const QUEUED_TIMEOUTS_MAX: u32 = 10;

/// A node's latest probe, which may still be in flight.
pub(super) type SharedProbe = Shared<oneshot::Receiver<Probe>>;

/// The task that probes a node for all long polls there. It ends once none of them waits for it.
pub(super) type PollMonitor = WeakShared<oneshot::Receiver<AttemptFailure>>;

/// A finished probe.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    verdict: Verdict,
    is_suspect: bool,
    /// On a lagging follower, the queries that it is running.
    running_queries: Vec<RequestId>,
    finished_at: Duration,
}

/// Whether a probe with this verdict moves on to the name's next host.
fn is_useless(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Silent | Verdict::NoQuorum | Verdict::Empty)
}

/// An attempt that awaits its response.
struct PendingAttempt<'a> {
    to: &'a Peer,
    kind: Kind,
    id: RequestId,
    policy: TimeoutPolicy,
    sent_at: Duration,
}

impl PendingAttempt<'_> {
    /// Returns the failure that ends this attempt after `probe`, or `None` to keep waiting.
    fn failure(&self, probe: &Probe) -> Option<AttemptFailure> {
        let lost = |reason: &str| Some(AttemptFailure::Transport(RpcError::lost(self.to, reason)));
        let leader = match &probe.verdict {
            Verdict::Silent => return lost(&format!("{TIMEOUT_PREFIX}attempt_timeout")),
            Verdict::Serving => return None,
            _ if !self.policy.needs_quorum() => return None,
            // A long poll survives an election, and a lagging node still delivers its events.
            _ if self.policy == TimeoutPolicy::LongPoll && !probe.is_suspect => return None,
            // A follower serves or forwards every other kind of request.
            Verdict::Follower if self.kind != Kind::Propose => return None,
            // The query itself may be the cause of the lag.
            Verdict::Lagging(..) if probe.running_queries.contains(&self.id) => return None,
            Verdict::Lagging(leader_id, addr) => Some((*leader_id, addr.clone())),
            Verdict::Follower | Verdict::NoQuorum | Verdict::Empty => None,
        };

        if self.kind.may_carry_command() {
            return lost("the node is no longer the leader");
        }
        Some(AttemptFailure::Response(Error::NotLeader { leader }))
    }
}

/// When dropped, schedules the probe that a cancelled attempt would have sent, and ends its long poll.
struct CancelGuard<'a, R: Runtime> {
    core: &'a ClientCore<R>,
    attempt: &'a PendingAttempt<'a>,
    /// The body of the request, if it is a long poll.
    poll: Option<&'a Bytes>,
}

impl<R: Runtime> Drop for CancelGuard<'_, R> {
    fn drop(&mut self) {
        let probe_at = self.attempt.sent_at + self.core.probe_delay();
        self.core.selector().detector.schedule_probe(&self.attempt.to.addr, probe_at);
        if let Some(poll) = self.poll {
            self.core.end_dropped_watch(self.attempt.to, self.attempt.id, poll);
        }
    }
}

impl<R: Runtime> ClientCore<R> {
    /// Sends `message`, and waits for the reply while the node is as healthy as `policy` requires.
    pub(super) async fn call_monitored(
        &self,
        to: &Peer,
        cluster_id: u64,
        message: Message,
        policy: TimeoutPolicy,
        now: R::Instant,
        timeout: Duration,
    ) -> Result<Message, AttemptFailure> {
        let sent_at = self.uptime(now);
        let attempt =
            PendingAttempt { to, kind: message.kind, id: message.request, policy, sent_at };
        let poll = (policy == TimeoutPolicy::LongPoll).then(|| message.body.clone());
        let guard = CancelGuard { core: self, attempt: &attempt, poll: poll.as_ref() };
        let mut call = self.transport.call(cluster_id, to, Lane::Client, message, timeout);

        let reply = match R::timeout_at(now + self.probe_delay(), &mut call).await {
            Ok(reply) => reply.map_err(AttemptFailure::Transport),
            Err(_) if policy == TimeoutPolicy::Fixed => {
                call.await.map_err(AttemptFailure::Transport)
            }
            // Probing is rare, so box it to keep every request's future small.
            Err(_) => match select(call, Box::pin(self.wait_for_failure(&attempt))).await {
                Either::Left((reply, _)) => reply.map_err(AttemptFailure::Transport),
                Either::Right((failure, _)) => Err(failure),
            },
        };
        mem::forget(guard);
        reply
    }

    /// Probes `addrs` in the background, except those that have just been probed.
    pub(super) fn spawn_probes(&self, addrs: Vec<String>) {
        for addr in addrs {
            let since = self.uptime(R::Instant::now()).saturating_sub(self.probe_delay());
            drop(self.join_or_spawn_probe(&addr, since, TimeoutPolicy::WhileAlive));
        }
    }

    /// Returns all addresses, suspects last, for a request that visits each node in turn.
    pub(super) fn addrs_by_health(&self) -> Vec<String> {
        let now = self.uptime(R::Instant::now());
        let selector = self.selector();
        let mut addrs = selector.all_addrs();
        addrs.sort_by_key(|addr| selector.detector.is_suspect(addr));
        let mut due = addrs.clone();
        due.retain(|addr| selector.detector.is_probe_due(addr, now));
        drop(selector);

        self.spawn_probes(due);
        addrs
    }

    /// Moves on to a host of the name `addr` that can serve, for a request that is not retried.
    pub(super) async fn skip_useless_hosts(&self, addr: &str) {
        for _ in 1..host_count(&self.transport.known_ips(addr)) {
            let since = self.uptime(R::Instant::now());
            let probe = self.join_or_spawn_probe(addr, since, TimeoutPolicy::Download).await;
            if !probe.is_ok_and(|probe| is_useless(&probe.verdict)) {
                return;
            }
        }
    }

    /// How long an attempt waits before its first probe.
    fn probe_delay(&self) -> Duration {
        self.config.attempt_timeout / 2
    }

    /// The time between probes, and the timeout of each. Requests that are slow by nature probe less.
    fn probe_interval(&self, policy: TimeoutPolicy) -> Duration {
        match policy {
            TimeoutPolicy::LongPoll | TimeoutPolicy::Download => self.config.attempt_timeout,
            _ => self.probe_delay(),
        }
    }

    /// Completes when the attempt should be abandoned.
    async fn wait_for_failure(&self, attempt: &PendingAttempt<'_>) -> AttemptFailure {
        if attempt.policy != TimeoutPolicy::LongPoll {
            return self.probe_until_failure(attempt).await;
        }
        loop {
            // The monitor has no result if the runtime that spawned it has shut down.
            if let Ok(failure) = self.join_or_spawn_poll_monitor(attempt).await {
                return failure;
            }
        }
    }

    fn join_or_spawn_poll_monitor(
        &self,
        attempt: &PendingAttempt<'_>,
    ) -> Shared<oneshot::Receiver<AttemptFailure>> {
        let mut monitors = self.poll_monitors.lock();
        let latest = monitors.get(&attempt.to.addr).and_then(WeakShared::upgrade);
        if let Some(monitor) = latest
            && monitor.peek().is_none()
        {
            return monitor;
        }

        let (mut sender, receiver) = oneshot::channel();
        let monitor = receiver.shared();
        monitors.retain(|_, monitor| monitor.upgrade().is_some());
        monitors.extend(monitor.downgrade().map(|weak| (attempt.to.addr.clone(), weak)));
        drop(monitors);

        let core = self.weak_self.upgrade().expect("invariant: a request keeps its client alive");
        let to = attempt.to.clone();
        let PendingAttempt { kind, id, policy, sent_at, .. } = *attempt;
        spawn::<R>(async move {
            let attempt = PendingAttempt { to: &to, kind, id, policy, sent_at };
            let failure = pin!(core.probe_until_failure(&attempt));
            let failure = match select(pin!(sender.closed()), failure).await {
                Either::Left(_) => return,
                Either::Right((failure, _)) => failure,
            };
            drop(sender.send(failure));
        });
        monitor
    }

    /// Probes a node periodically, and completes when the attempt should be abandoned.
    async fn probe_until_failure(&self, attempt: &PendingAttempt<'_>) -> AttemptFailure {
        let mut since = attempt.sent_at;
        loop {
            // The probe has no result if the runtime that spawned it has shut down.
            let probe = self.join_or_spawn_probe(&attempt.to.addr, since, attempt.policy).await;
            if let Ok(probe) = &probe
                && probe.finished_at >= attempt.sent_at
                && let Some(failure) = attempt.failure(probe)
            {
                return failure;
            }

            let now = self.uptime(R::Instant::now());
            since = probe.map_or(now, |probe| probe.finished_at);
            R::sleep((since + self.probe_interval(attempt.policy)).saturating_sub(now)).await;
        }
    }

    /// Returns a probe of `addr` that finishes after `since`, starting one if necessary.
    fn join_or_spawn_probe(
        &self,
        addr: &str,
        since: Duration,
        policy: TimeoutPolicy,
    ) -> SharedProbe {
        let mut probes = self.probes.lock();
        if let Some(latest) = probes.get(addr) {
            match latest.clone().now_or_never() {
                None => return latest.clone(),
                Some(Ok(probe)) if probe.finished_at > since => return latest.clone(),
                Some(_) => {}
            }
        }

        if probes.len() == TRACKED_ADDRS_MAX {
            probes.clear();
        }
        let (sender, receiver) = oneshot::channel();
        let probe = receiver.shared();
        probes.insert(addr.to_owned(), probe.clone());
        drop(probes);

        let core = self.weak_self.upgrade().expect("invariant: a request keeps its client alive");
        let addr = addr.to_owned();
        spawn::<R>(async move { drop(sender.send(core.run_probe(&addr, policy).await)) });
        probe
    }

    /// Probes a node, and reports the verdict to the failure detector.
    async fn run_probe(&self, addr: &str, policy: TimeoutPolicy) -> Probe {
        let timeout = self.probe_interval(policy);
        let verdict = match self.probe_status(addr, timeout).await {
            Ok(status) if policy == TimeoutPolicy::WhileLeader => {
                self.check_lag(addr, &status, timeout).await
            }
            Ok(status) => Verdict::from_status(&status),
            Err(verdict) => verdict,
        };

        if is_useless(&verdict) {
            self.try_next_ip(addr);
        }

        let mut running_queries = Vec::new();
        if let Verdict::Lagging(..) = verdict
            && let Ok(reply) = self.send_probe(addr, rpc::RunningQueries.message(), timeout).await
        {
            running_queries = rpc::RunningQueries::read_reply(&reply).unwrap_or_default();
        }

        let finished_at = self.uptime(R::Instant::now());
        self.selector().detector.on_verdict(addr, &verdict, finished_at);
        let is_suspect = self.selector().detector.is_suspect(addr);
        if is_suspect {
            // Find out which of the other members can take over.
            let untested = self.selector().untested_addrs();
            self.spawn_probes(untested);
        }
        Probe { verdict, is_suspect, running_queries, finished_at }
    }

    /// Returns the verdict for `status`, and checks whether a follower lags. It cannot tell that
    /// itself, so this fetches the leader's applied index, and then the follower's.
    async fn check_lag(&self, addr: &str, status: &Status, timeout: Duration) -> Verdict {
        let verdict = Verdict::from_status(status);
        let leader = status.leader.and_then(|leader_id| status.voters.get_key_value(&leader_id));
        let (Verdict::Follower, Some((&leader_id, leader))) = (&verdict, leader) else {
            return verdict;
        };

        let keeps_requests = match self.probe_status(&leader.addr, timeout).await {
            Ok(leader) if Verdict::from_status(&leader) == Verdict::Serving => {
                let follower = self.probe_status(addr, timeout).await;
                follower.is_ok_and(|follower| follower.applied >= leader.applied)
            }
            Ok(_) => false,
            // A client that cannot reach the leader depends on this follower.
            Err(_) => self.selector().is_leader_unreachable(leader_id, &leader.addr),
        };
        if keeps_requests { verdict } else { Verdict::Lagging(leader_id, leader.addr.clone()) }
    }

    /// Fetches a node's status, or returns the verdict on a node that provides none.
    async fn probe_status(&self, addr: &str, timeout: Duration) -> Result<Status, Verdict> {
        let reply = self.send_probe(addr, rpc::BareStatus.message(), timeout).await?;
        self.selector().on_response(addr, self.uptime(R::Instant::now()));

        // A node in eventual mode rejects this request, which also shows that it is alive.
        let status = rpc::BareStatus::read_reply(&reply).or(Err(Verdict::Serving))?;
        self.record_node_id(addr, status.id);
        // Only a success triggers a refresh. If this is the last node that the client can reach,
        // the probe is its only way to learn of the members that can serve.
        if Verdict::from_status(&status) == Verdict::NoQuorum {
            let cluster_id = self.transport.cluster_of(&any_node_at(addr));
            self.selector().add_members(cluster_id, &status);
        }
        Ok(status)
    }

    /// Sends a probe. If it fails while other bytes are arriving, sends it again and waits for as
    /// long as they keep arriving.
    async fn send_probe(
        &self,
        addr: &str,
        request: Message,
        timeout: Duration,
    ) -> Result<Message, Verdict> {
        let to = any_node_at(addr);
        let send = |timeout| {
            self.transport.call(ANY_CLUSTER_ID, &to, Lane::Client, request.clone(), timeout)
        };
        let mut reads = self.transport.recv_progress(&to);
        if let Ok(reply) = send(timeout).await {
            return Ok(reply);
        }

        let mut retry = None;
        for _ in 0..QUEUED_TIMEOUTS_MAX {
            let reads_before = mem::replace(&mut reads, self.transport.recv_progress(&to));
            if reads <= reads_before {
                return Err(Verdict::Silent);
            }
            let retry = retry.get_or_insert_with(|| send(2 * QUEUED_TIMEOUTS_MAX * timeout));
            if let Ok(reply) = R::timeout(timeout, retry).await {
                return reply.or(Err(Verdict::Silent));
            }
        }
        Err(Verdict::Serving)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error that each verdict causes, from the best verdict to the worst.
    fn errors(kind: Kind, policy: TimeoutPolicy) -> [Option<Error>; 5] {
        let attempt =
            PendingAttempt { to: &any_node_at("a"), kind, id: 1, policy, sent_at: Duration::ZERO };
        let lagging = Verdict::Lagging(2, "b".into());
        let verdicts =
            [Verdict::Serving, Verdict::Follower, lagging, Verdict::NoQuorum, Verdict::Silent];
        verdicts.map(|verdict| {
            let finished_at = Duration::ZERO;
            let probe =
                Probe { verdict, is_suspect: false, running_queries: Vec::new(), finished_at };
            attempt.failure(&probe).map(Error::from)
        })
    }

    #[test]
    fn request_waits_only_for_node_that_can_serve_it() {
        let waits = |policy| errors(Kind::Read, policy).map(|error| error.is_none());
        assert_eq!(waits(TimeoutPolicy::WhileLeader), [true, true, false, false, false]);
        for policy in [TimeoutPolicy::WhileAlive, TimeoutPolicy::LongPoll, TimeoutPolicy::Download]
        {
            assert_eq!(waits(policy), [true, true, true, true, false]);
        }
    }

    /// A deposed leader may have appended the command. Batches travel as `Kind::Admin`.
    #[test]
    fn lost_leadership_is_definite_only_for_queries() {
        for kind in [Kind::Read, Kind::Propose, Kind::Admin] {
            let [.., lagging, no_quorum, _] = errors(kind, TimeoutPolicy::WhileLeader);
            for error in [lagging, no_quorum] {
                assert_eq!(error.unwrap().is_definite(), kind == Kind::Read);
            }
        }
    }
}
