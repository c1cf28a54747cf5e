//! Sends individual Raft RPCs to one peer, and maps transport errors to openraft's.
//!
//! A request that could not be sent becomes `Unreachable`, which makes openraft back off. A request
//! that was lost becomes a network error, which makes it resend.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use openraft::{
    AnyError, EntryPayload,
    alias::WatchReceiverOf,
    errors::{NetworkError, RPCError, Unreachable},
    raft::AppendEntriesRequest,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    match_index::MatchIndexGuard, pre_vote::PreVoteGuard, state_machine::StateMachineStore,
    types::TypeConfig, wire::AppendReply,
};
use crate::{
    config::Config,
    encoding::codec,
    error::Error,
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::{
            buggify::{self, BuggifyPoint},
            injected_bugs::{Bug, bug_injected},
        },
    },
    storage::ClusterMeta,
    strong::{
        backpressure::compaction::Compaction,
        stats::{NodeStats, flight_recorder::EntryStep, uptime::Uptime},
    },
    transport::{
        ANY_CLUSTER_ID, Kind, Lane, Message, Peer, RaftHeader, Transport, rpc,
        transfer::send_window::SendWindow,
    },
    types::ids::LogId,
};

/// The state shared by the Raft clients of all peers.
pub(super) struct RaftNetworkContext<R: Runtime> {
    pub(super) node_id: u64,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) config: Arc<Config>,
    pub(super) cluster_meta: Arc<ClusterMeta>,
    pub(super) match_guard: MatchIndexGuard<R>,
    /// Closes when openraft has stopped.
    pub(super) raft_running: WatchReceiverOf<TypeConfig<R>, ()>,
    pub(super) compaction: Arc<Compaction>,
    pub(super) pre_vote_guard: Arc<PreVoteGuard<R>>,
    pub(super) uptime: Uptime<R::Instant>,
    pub(super) stats: Arc<NodeStats<R>>,
    pub(super) store: StateMachineStore<R>,
}

/// A Raft RPC client for one peer. Replication, heartbeats and snapshots use separate clients.
pub(crate) struct RaftPeerClient<R: Runtime> {
    pub(super) target_id: u64,
    pub(super) peer: Peer,
    /// `Lane::Log` for replication, `Lane::Control` for heartbeats, or `Lane::Snapshot`.
    pub(super) append_lane: Lane,
    pub(super) window: Mutex<SendWindow>,
    group_commits: AtomicBool,
    /// Whether the follower's last reply said that it has watchers.
    pub(super) has_watchers: AtomicBool,
    /// Whether the last replication request got no reply.
    pub(super) is_failing: AtomicBool,
    /// Whether the previous replication stream sent requests.
    pub(super) has_just_streamed: bool,
    pub(super) shared: Arc<RaftNetworkContext<R>>,
}

impl<R: Runtime> RaftPeerClient<R> {
    pub(super) fn new(
        target_id: u64,
        peer: Peer,
        append_lane: Lane,
        shared: Arc<RaftNetworkContext<R>>,
    ) -> Self {
        let window = Mutex::new(SendWindow::new(&shared.config));
        Self {
            target_id,
            peer,
            append_lane,
            window,
            group_commits: AtomicBool::new(false),
            has_watchers: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            has_just_streamed: false,
            shared,
        }
    }

    /// Whether the follower's last reply said that consecutive requests share an fsync.
    pub(super) fn group_commits(&self) -> bool {
        self.group_commits.load(Relaxed)
    }

    /// Whether the follower is *paused*: it has too many unapplied entries, and gets no more
    /// entries or snapshots until it has applied them.
    pub(super) fn is_paused(&self) -> bool {
        self.shared.compaction.backpressure.is_paused(self.target_id)
    }

    /// Holds back a request while the follower is paused. openraft cannot purge the entries that it
    /// is still replicating, so once the follower is too far behind, this returns an error. That
    /// ends the replication stream, and the follower gets a snapshot instead.
    ///
    /// openraft never cancels a request, so this also fails once the node has seen a later term.
    pub(super) async fn wait_while_paused(
        &self,
        request: &AppendEntriesRequest<TypeConfig<R>>,
    ) -> Result<(), RPCError<TypeConfig<R>>> {
        let prev_index = request.prev_log_id.map_or(0, |id| id.index);
        while self.is_paused() {
            R::sleep(self.shared.config.heartbeat).await;
            if self.shared.compaction.retention.record_pause(self.target_id, prev_index) {
                return Err(needs_snapshot());
            }
            let term = self.shared.store.log.state().vote.map(|vote| vote.term);
            if term > Some(request.vote.leader_id.term) {
                return Err(unreachable(&Error::NotLeader { leader: None }));
            }
        }
        Ok(())
    }

    /// Like [`append`](Self::append), but takes its timeout from the send window, which tracks how
    /// many bytes the link can carry in time, and updates that window. `queued_bytes` covers this
    /// request and the unacknowledged ones ahead of it.
    pub(super) async fn append_large(
        &self,
        request: &AppendEntriesRequest<TypeConfig<R>>,
        window: SendWindow,
        queued_bytes: u64,
    ) -> Result<AppendReply<R>, RPCError<TypeConfig<R>>> {
        if window.has_timed_out() {
            // The last large request timed out. Send an empty one first: its reply shows that the
            // follower is reachable, and that the timed-out requests no longer occupy the link.
            let empty = AppendEntriesRequest { entries: Vec::new(), ..*request };
            let reply = self.append(&empty, self.shared.config.append_timeout).await?;
            if !matches!(reply, AppendReply::Success) {
                return Ok(reply);
            }
        }
        let sent_at = R::Instant::now();
        let reply = self.append(request, window.timeout(queued_bytes)).await;
        self.window.lock().record(queued_bytes, sent_at.elapsed(), reply.is_ok());
        reply
    }

    /// Sends `AppendEntries` and records the follower's progress. Also fails if the follower has
    /// lost acknowledged entries or needs a snapshot.
    pub(crate) async fn append(
        &self,
        request: &AppendEntriesRequest<TypeConfig<R>>,
        timeout: Duration,
    ) -> Result<AppendReply<R>, RPCError<TypeConfig<R>>> {
        let RaftNetworkContext { match_guard, uptime, stats, .. } = &*self.shared;
        let acked_prev = match_guard.acked_prev(self.target_id, request);
        // The index range and send time of the entries, if there are any, for request tracing.
        let first = request.entries.first();
        let last = request.entries.last();
        let sent = first
            .zip(last)
            .map(|(first, last)| (first.log_id.index..=last.log_id.index, uptime.now_us()));

        let header = RaftHeader {
            cluster_id: self.shared.cluster_meta.cluster_id(),
            prev_acked: acked_prev.is_some(),
        };
        let reply = self.send(header, self.append_lane, Kind::Append, request, timeout).await;
        match reply.and_then(|reply| self.read_append_reply(&reply)) {
            // Injected bug `StaleHeartbeatConfirms`: let an old reply confirm a newer request.
            Ok(AppendReply::HigherVote(_))
                if sent.is_none()
                    && acked_prev.is_some()
                    && bug_injected(Bug::StaleHeartbeatConfirms) =>
            {
                Ok(AppendReply::Success)
            }
            Ok(reply) => match match_guard.on_reply(self.target_id, request, acked_prev, &reply) {
                // The follower is so far behind that the log is no longer retained for it.
                Ok(Some(last)) if self.record_progress(last) => Err(needs_snapshot()),
                Ok(_) => {
                    if let Some((entries, start_us)) = sent {
                        let end_us = uptime.now_us();
                        stats.record_span(
                            EntryStep::Replicated(self.target_id),
                            entries,
                            start_us,
                            end_us,
                        );
                    }
                    Ok(reply)
                }
                Err(regression) => Err(unreachable(&regression)),
            },
            // Injected bug `AckBeforeQuorum`: count a failed append as acknowledged.
            Err(_) if bug_injected(Bug::AckBeforeQuorum) => Ok(AppendReply::Success),
            // Injected bug `OneSidedQuorum`: count a failed append of a joint configuration as
            // acknowledged.
            Err(_) if bug_injected(Bug::OneSidedQuorum) && has_joint_config(request) => {
                Ok(AppendReply::Success)
            }
            Err(error) => Err(error),
        }
    }

    /// Records the follower's progress, and returns whether replication must switch to a snapshot.
    /// Always `false` for heartbeats, which must continue.
    fn record_progress(&self, last: LogId) -> bool {
        self.append_lane == Lane::Log
            && self.shared.compaction.retention.record_match_index(self.target_id, last.index)
    }

    /// Sends a Raft RPC and decodes its response.
    pub(crate) async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        lane: Lane,
        kind: Kind,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig<R>>> {
        let header =
            RaftHeader { cluster_id: self.shared.cluster_meta.cluster_id(), prev_acked: false };
        self.read_reply(&self.send(header, lane, kind, request, timeout).await?)
    }

    /// Decodes the reply to `AppendEntries`, and records what the follower reports in its header.
    fn read_append_reply(
        &self,
        message: &Message,
    ) -> Result<AppendReply<R>, RPCError<TypeConfig<R>>> {
        let flags = message.follower_flags();
        self.shared.compaction.backpressure.set_full(self.target_id, flags.has_apply_backlog);
        self.group_commits.store(flags.group_commits, Relaxed);
        self.has_watchers.store(flags.has_watchers, Relaxed);

        let mut reply = self.read_reply(message)?;
        if let AppendReply::Conflict { log_end } = &mut reply {
            *log_end = flags.log_end;
        }
        Ok(reply)
    }

    fn read_reply<A: DeserializeOwned>(
        &self,
        message: &Message,
    ) -> Result<A, RPCError<TypeConfig<R>>> {
        rpc::read_reply(message).map_err(|error| {
            if matches!(error, Error::Stopped(_)) {
                self.shared.stats.record_peer_stopped(self.target_id, error.to_coded());
            }
            unreachable(&error)
        })
    }

    /// Sends a Raft RPC, and returns its undecoded reply.
    async fn send<Q: Serialize>(
        &self,
        header: RaftHeader,
        lane: Lane,
        kind: Kind,
        request: &Q,
        timeout: Duration,
    ) -> Result<Message, RPCError<TypeConfig<R>>> {
        // A Raft RPC has no request ID, so the `request` field carries the header instead.
        let request = Message { kind, request: header.into(), body: codec::encode(request).into() };
        // In simulation, sometimes time out early.
        let timeout = buggify::maybe_shorten::<R>(BuggifyPoint::MemberGivesUp, timeout);

        match self.shared.transport.call(ANY_CLUSTER_ID, &self.peer, lane, request, timeout).await {
            Ok(reply) => Ok(reply),
            Err(e) if e.was_sent() => Err(RPCError::Network(NetworkError::new(&e))),
            Err(e) => Err(unreachable(&e)),
        }
    }
}

/// The error that ends a replication stream, so that openraft can purge the log and send a
/// snapshot.
fn needs_snapshot<R: Runtime>() -> RPCError<TypeConfig<R>> {
    let compacted = AnyError::error(
        "the follower needs a snapshot: the entries it is missing are being compacted",
    );
    RPCError::Network(NetworkError::new(&compacted))
}

/// Whether the request contains a joint configuration.
fn has_joint_config<R: Runtime>(request: &AppendEntriesRequest<TypeConfig<R>>) -> bool {
    request.entries.iter().any(|entry| match &entry.payload {
        EntryPayload::Membership(members) => members.get_joint_config().len() > 1,
        EntryPayload::Blank | EntryPayload::Normal(_) => false,
    })
}

pub(super) fn unreachable<R: Runtime>(
    error: &(impl std::error::Error + 'static),
) -> RPCError<TypeConfig<R>> {
    RPCError::Unreachable(Unreachable::new(error))
}
