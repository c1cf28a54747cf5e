//! Liveness probes, which decide whether to keep waiting for a slow command or query.
//!
//! Retrying on a slow but healthy node would only add load. So after half the attempt timeout, the
//! client starts polling the node's status, and keeps waiting while the result, a [`ProbeResult`],
//! shows that the node can still complete the request. Otherwise the attempt fails and the retry
//! loop takes over. A query that has started is awaited even if its node lags, because the query
//! itself may be the cause.
//!
//! All requests that wait for the same node share one probe, whether or not it succeeds. A node
//! does not count as unresponsive while bytes are arriving from it, because the probe's response
//! may be queued behind large responses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    backend::{ClientCore, STATUS_REQUEST},
    causal::EVENTUAL_STATUS_REQUEST,
    request::{AttemptFailure, ClientRequest, RouteTarget, TimeoutPolicy, any_node_at},
    retry_loop::TIMEOUT_PREFIX,
};
use crate::{
    config::mode::Mode,
    encoding::codec,
    error::Error,
    runtime::{BoxFuture, Instant, Runtime, sync::Mutex},
    status::strong::{QUORUM_ACK_TIMEOUT, Role, Status},
    transport::{
        ANY_CLUSTER_ID, Kind, Message, Peer, RpcError,
        rpc::{self, StatusRequest},
    },
    types::ids::RequestId,
};

/// The result of probing a slow node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The probe failed or timed out.
    Unresponsive,
    /// The node is the leader and is in contact with a majority.
    Leader,
    /// The node is a follower that has caught up with its leader.
    CaughtUp,
    /// The node is not known to have caught up. Holds its leader's ID and address, if it knows one.
    Lagging(Option<(u64, String)>),
    /// The node responds, but is a leader without a majority or runs in eventual mode.
    Alive,
}

impl ProbeResult {
    fn from_status(status: &Status) -> Self {
        let with_addr = |leader| Some((leader, status.voters.get(&leader)?.addr.clone()));
        match status.role {
            _ if status.leads_a_quorum(QUORUM_ACK_TIMEOUT) => Self::Leader,
            Role::Leader => Self::Alive,
            _ => Self::Lagging(status.leader.and_then(with_addr)),
        }
    }

    /// Returns the failure that ends the pending attempt, or `None` to keep waiting. `kind` and
    /// `policy` are those of the pending request.
    fn to_failure(&self, to: &Peer, kind: Kind, policy: TimeoutPolicy) -> Option<AttemptFailure> {
        let lost = |reason: String| Some(AttemptFailure::Transport(RpcError::lost(to, reason)));
        match self {
            Self::Unresponsive => lost(format!("{TIMEOUT_PREFIX}attempt_timeout")),
            Self::Leader => None,
            // A follower serves queries and forwards `write_many` batches to the leader, but
            // rejects a single command (`Kind::Propose`).
            Self::CaughtUp if kind != Kind::Propose => None,
            _ if policy == TimeoutPolicy::WhileAlive => None,
            // A query has no effect, so redirect it to the leader.
            Self::Lagging(leader) if !kind.may_carry_command() => {
                Some(AttemptFailure::Response(Error::NotLeader { leader: leader.clone() }))
            }
            _ => lost("the node is no longer the leader".into()),
        }
    }
}

/// The latest probe of a node, with its start and end times. `I` is the runtime's instant type.
#[derive(Debug)]
struct CachedProbe<I> {
    started_at: I,
    finished_at: I,
    result: ProbeResult,
    /// On a follower that lags behind its leader, the queries that it is running.
    running_queries: Vec<RequestId>,
}

/// A node's latest probe. Locked while a probe is in flight.
type ProbeSlot<I> = tokio::sync::Mutex<Option<CachedProbe<I>>>;

/// Above this number of cached nodes, entries that no request is using are evicted.
const CACHED_PROBES_MAX: usize = 16;

/// The latest probe of each slow node. Each entry has its own lock, so that an unresponsive node
/// does not delay probes of other nodes.
#[derive(Debug)]
pub(super) struct ProbeCache<I>(Mutex<BTreeMap<String, Arc<ProbeSlot<I>>>>);

impl<I> Default for ProbeCache<I> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<I> ProbeCache<I> {
    /// Returns the entry for `addr`, creating it if necessary.
    fn slot(&self, addr: &str) -> Arc<ProbeSlot<I>> {
        let mut slots = self.0.lock();
        if slots.len() > CACHED_PROBES_MAX {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry(addr.to_owned()).or_default().clone()
    }
}

impl<R: Runtime> ClientCore<R> {
    /// Probes a node periodically, and completes when the attempt should be abandoned. Boxed
    /// because it is rarely needed.
    pub(super) fn probe_until_failure<'a>(
        &'a self,
        to: &'a Peer,
        kind: Kind,
        id: RequestId,
        policy: TimeoutPolicy,
    ) -> BoxFuture<'a, AttemptFailure> {
        Box::pin(async move {
            let interval = self.config.attempt_timeout / 2;
            let slot = self.probes.slot(&to.addr);
            loop {
                let round_started = R::Instant::now();
                let mut cached = slot.lock().await;

                // Reuse a probe that finished while we waited for the lock, or that started
                // recently.
                let is_fresh = |cached: &&CachedProbe<_>| {
                    cached.finished_at >= round_started
                        || cached.started_at + interval > round_started
                };
                let result = match cached.as_ref().filter(is_fresh) {
                    Some(cached) => cached.result.clone(),
                    None => {
                        let started_at = R::Instant::now();
                        let result = self.probe_node(to, interval).await;
                        let running_queries = match result {
                            ProbeResult::Lagging(Some(_)) => {
                                self.running_queries(to, interval).await
                            }
                            _ => Vec::new(),
                        };
                        let finished_at = R::Instant::now();
                        cached
                            .insert(CachedProbe {
                                started_at,
                                finished_at,
                                result,
                                running_queries,
                            })
                            .result
                            .clone()
                    }
                };
                let is_running =
                    cached.as_ref().is_some_and(|probe| probe.running_queries.contains(&id));
                drop(cached);

                if !is_running && let Some(failure) = result.to_failure(to, kind, policy) {
                    return failure;
                }
                R::sleep_until(round_started + interval).await;
            }
        })
    }

    /// Returns the request IDs of the queries that a node reports as running.
    async fn running_queries(&self, to: &Peer, timeout: Duration) -> Vec<RequestId> {
        let body = &|| codec::encode(&StatusRequest::RunningQueries).into();
        let id = STATUS_REQUEST.id;
        let request =
            ClientRequest::new(Kind::Status, id, RouteTarget::Nearest, body, &rpc::read_reply);
        self.probe(to, &request, timeout).await.unwrap_or_default()
    }

    /// Sends a status request to a node that has other requests pending. The response may be queued
    /// behind theirs, so if it times out while other bytes were arriving, this retries once and
    /// waits for as long as data keeps arriving.
    pub(super) async fn probe<T>(
        &self,
        to: &Peer,
        request: &ClientRequest<'_, T>,
        timeout: Duration,
    ) -> Result<T, AttemptFailure> {
        // `reads_from` counts socket reads, so it advances whenever bytes arrive. A probe is
        // harmless in any cluster.
        let started = R::Instant::now();
        let reads_before = self.transport.reads_from(to);
        let failure =
            match self.attempt(to, ANY_CLUSTER_ID, request, started, started + timeout).await {
                Err(failure @ AttemptFailure::Transport(_)) => failure,
                result => return result,
            };

        let now = R::Instant::now();
        if now < started + timeout || self.transport.reads_from(to) <= reads_before {
            return Err(failure);
        }
        let request = ClientRequest { timeout_policy: TimeoutPolicy::WhileReceiving, ..*request };
        self.attempt(to, ANY_CLUSTER_ID, &request, now, now + self.config.deadline).await
    }

    /// Waits for `call`, and fails if no bytes arrive from the node for half the attempt timeout.
    pub(super) async fn wait_while_receiving(
        &self,
        to: &Peer,
        mut call: BoxFuture<'_, Result<Message, RpcError>>,
    ) -> Result<Message, RpcError> {
        loop {
            let reads_before = self.transport.reads_from(to);
            if let Ok(reply) = R::timeout(self.config.attempt_timeout / 2, &mut call).await {
                return reply;
            }
            if self.transport.reads_from(to) <= reads_before {
                return Err(RpcError::lost(to, format!("{TIMEOUT_PREFIX}attempt_timeout")));
            }
        }
    }

    async fn probe_status(&self, addr: &str, timeout: Duration) -> Option<Status> {
        let status = self.probe(&any_node_at(addr), &STATUS_REQUEST, timeout).await.ok()?;
        self.selector().record_node_id(addr, status.id);
        Some(status)
    }

    /// Determines whether a slow node is alive, and whether it is the leader or has caught up.
    async fn probe_node(&self, to: &Peer, timeout: Duration) -> ProbeResult {
        if self.config.mode == Mode::Eventual {
            let status = self.probe(to, &EVENTUAL_STATUS_REQUEST, timeout).await;
            return status.map_or(ProbeResult::Unresponsive, |_| ProbeResult::Alive);
        }
        let status = self.probe_status(&to.addr, timeout).await;
        let result =
            status.map_or(ProbeResult::Unresponsive, |status| ProbeResult::from_status(&status));
        match &result {
            ProbeResult::Lagging(Some((_, leader)))
                if self.is_caught_up(&to.addr, leader, timeout).await =>
            {
                ProbeResult::CaughtUp
            }
            _ => result,
        }
    }

    /// Returns whether `follower` has caught up. A lagging follower cannot tell how far behind it
    /// is, so this fetches the leader's applied index first, and then checks that the follower has
    /// reached it.
    async fn is_caught_up(&self, follower: &str, leader: &str, timeout: Duration) -> bool {
        match self.probe_status(leader, timeout).await {
            Some(leader) if leader.leads_a_quorum(QUORUM_ACK_TIMEOUT) => {
                let follower = self.probe_status(follower, timeout).await;
                follower.is_some_and(|follower| follower.applied >= leader.applied)
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_waits_only_for_node_that_can_serve_it() {
        let lagging = ProbeResult::Lagging(Some((2, "b".into())));
        let waits = |result: &ProbeResult, waits| {
            result.to_failure(&any_node_at("a"), Kind::Read, waits).is_none()
        };
        let results = [
            ProbeResult::Leader,
            ProbeResult::CaughtUp,
            lagging,
            ProbeResult::Alive,
            ProbeResult::Unresponsive,
        ];
        assert_eq!(
            results.each_ref().map(|result| waits(result, TimeoutPolicy::WhileLeader)),
            [true, true, false, false, false]
        );
        assert_eq!(
            results.each_ref().map(|result| waits(result, TimeoutPolicy::WhileAlive)),
            [true, true, true, true, false]
        );
    }

    /// The node may have executed the command before it lost leadership.
    #[test]
    fn lost_leadership_is_definite_only_for_queries() {
        let is_definite = |kind| {
            let failure = ProbeResult::Lagging(None).to_failure(
                &any_node_at("a"),
                kind,
                TimeoutPolicy::WhileLeader,
            );
            Error::from(failure.unwrap()).is_definite()
        };
        assert_eq!([Kind::Read, Kind::Propose].map(is_definite), [true, false]);
    }

    /// `write_many` sends its batch as `Kind::Admin`. A deposed leader may have appended it.
    #[test]
    fn lost_leadership_leaves_the_outcome_of_a_batch_unknown() {
        for leader in [None, Some((2, "b".into()))] {
            let probe = ProbeResult::Lagging(leader);
            let failure =
                probe.to_failure(&any_node_at("a"), Kind::Admin, TimeoutPolicy::WhileLeader);
            assert!(!Error::from(failure.unwrap()).is_definite());
        }
    }
}
