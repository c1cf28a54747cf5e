//! Implements openraft's outgoing network on top of [`Transport`].
//!
//! This module chooses the lane and timeout for each RPC. Votes and heartbeats use their own lane,
//! so they never queue behind entries or snapshots. Replication uses our timeout rather than
//! openraft's, which is one heartbeat interval: a slow fsync would exceed it and cause endless
//! resends.

use std::{
    future::Future,
    iter, mem,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{Stream, StreamExt, stream};
use openraft::{
    AnyError, OptionalSend,
    alias::{SnapshotOf, VoteOf, WatchSenderOf},
    async_runtime::{
        Select2,
        watch::{Watch, WatchReceiver},
    },
    base::BoxStream,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use super::{
    match_index::MatchIndexGuard,
    peer_client::{RaftNetworkContext, RaftPeerClient},
    pipeline::{RESEND_INTERVAL, ReplicationPipeline},
    pre_vote::PreVoteGuard,
    slow_vote::SlowDiskElection,
    state_machine::StateMachineStore,
    types::{TypeConfig, to_peer},
    wire::WireVoteRequest,
};
use crate::{
    config::Config,
    encoding::codec,
    error::{Error, ErrorCode, overloaded},
    runtime::{BoxFuture, Runtime, sync::Mutex, watch_channel::WatchChannel},
    status::strong::Member,
    storage::{ClusterMeta, SnapshotFile},
    transport::{
        Kind, Lane, Transport,
        transfer::snapshot_sender::{self, SnapshotSendError, SnapshotTransfer},
    },
};

/// How long openraft gets to plan the next replication stream.
const PLANNING_DELAY: Duration = Duration::from_millis(1);

type StreamOutcome<R> = Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>;

/// Creates the [`RaftPeerClient`] for each peer.
pub(crate) struct RaftClientFactory<R: Runtime> {
    shared: Arc<RaftNetworkContext<R>>,
    /// openraft drops the factory when it stops, which closes this channel. The lock only makes the
    /// sender `Sync`.
    _raft_running: Mutex<WatchSenderOf<TypeConfig<R>, ()>>,
}

impl<R: Runtime> RaftClientFactory<R> {
    pub(crate) fn new(
        node_id: u64,
        transport: Arc<dyn Transport>,
        config: Arc<Config>,
        cluster_meta: Arc<ClusterMeta>,
        pre_vote_guard: Arc<PreVoteGuard<R>>,
        store: &StateMachineStore<R>,
    ) -> Self {
        let match_guard = MatchIndexGuard::new(store.shared.warnings.clone());
        let (sender, raft_running) = WatchChannel::channel(());
        let shared = Arc::new(RaftNetworkContext {
            node_id,
            transport,
            config,
            cluster_meta,
            match_guard,
            raft_running,
            compaction: store.shared.compaction.clone(),
            pre_vote_guard,
            uptime: store.shared.uptime,
            stats: store.shared.stats.clone(),
            store: store.clone(),
        });
        Self { shared, _raft_running: Mutex::new(sender) }
    }

    pub(super) fn slow_disk_election(&self) -> Arc<SlowDiskElection<R>> {
        Arc::new(SlowDiskElection::new(self.shared.clone()))
    }

    fn client(&self, target: u64, member: &Member, append_lane: Lane) -> RaftPeerClient<R> {
        RaftPeerClient::new(target, to_peer(target, member), append_lane, self.shared.clone())
    }
}

impl<R: Runtime> RaftNetworkFactory<TypeConfig<R>> for RaftClientFactory<R> {
    type Network = RaftPeerClient<R>;

    async fn new_client(&mut self, target: u64, member: &Member) -> RaftPeerClient<R> {
        self.client(target, member, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> RaftPeerClient<R> {
        self.client(target, member, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, member: &Member) -> RaftPeerClient<R> {
        self.client(target, member, Lane::Snapshot)
    }
}

impl<R: Runtime> RaftNetworkV2<TypeConfig<R>> for RaftPeerClient<R> {
    type SnapshotData = SnapshotFile;

    /// Retries replication at a constant interval, so that a returning follower catches up at once.
    /// A snapshot is costly to send, so it keeps openraft's backoff, which grows to a second.
    fn backoff(&self) -> Option<Backoff> {
        (self.append_lane != Lane::Snapshot).then(|| Backoff::new(iter::repeat(RESEND_INTERVAL)))
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig<R>>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let reply = self.append(&request, self.shared.config.append_timeout).await?;
        Ok(reply.into_raft(request.prev_log_id, request.last_log_id()))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, StreamOutcome<R>>, RPCError<TypeConfig<R>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // Between the steps of its search for the match index, openraft sends an empty request
            // if it has not planned the next step yet, which wastes a round trip. After a stream
            // that takes no request, it looks for a plan again.
            if mem::take(&mut self.has_just_streamed) && !self.is_failing.load(Relaxed) {
                R::sleep(PLANNING_DELAY).await;
                return Ok(stream::empty().boxed());
            }
            self.has_just_streamed = self.append_lane == Lane::Log;

            // openraft reads each stream to its end, even after a shutdown, which would keep the
            // storage open.
            let mut raft_running = self.shared.raft_running.clone();
            let stopped = async move { raft_running.changed().await.is_err() };
            let outcomes = ReplicationPipeline::new(self, input).take_until(stopped);
            Ok(match self.append_lane {
                Lane::Log => outcomes.boxed(),
                // The next heartbeat waits for this one, so give up early on one that is lost.
                _ => outcomes.take_until(R::sleep(option.hard_ttl())).boxed(),
            })
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let request = WireVoteRequest::from_raft(&request);
        let timeout = option.hard_ttl();
        let mut call = pin!(self.call(Lane::Control, Kind::Vote, &request, 2 * timeout));
        if let Ok(response) = R::timeout(timeout, &mut call).await {
            return response;
        }
        // Tell `SlowDiskElection`. A late vote still counts, unless a new election has started.
        self.shared.pre_vote_guard.record_vote_timeout();
        call.await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        if self.shared.pre_vote_guard.is_suppressed() || self.shared.pre_vote_guard.is_deferring() {
            let suppressed = AnyError::error(
                "not starting an election, because another election may be in progress",
            );
            return Err(RPCError::Network(NetworkError::new(&suppressed)));
        }
        let timeout = option.hard_ttl();
        self.shared.pre_vote_guard.start_campaign(&request, timeout);
        let request = WireVoteRequest::from_raft(&request);
        let mut response: VoteResponse<_> =
            self.call(Lane::Control, Kind::PreVote, &request, timeout).await?;
        // Discard the pre-vote if this node has meanwhile withdrawn in favour of a better
        // candidate.
        response.vote_granted &= self.shared.pre_vote_guard.is_campaigning();
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig<R>>,
        snapshot: SnapshotOf<TypeConfig<R>, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
        let shared = &self.shared;
        // A follower with too many unapplied entries is paused, and gets no snapshot for now.
        if self.is_paused() {
            let resumed = async {
                while self.is_paused() {
                    R::sleep(shared.config.heartbeat).await;
                }
            };
            if let Select2::First(closed) = R::select2(cancel, resumed).await {
                return Err(StreamingError::Closed(closed));
            }
            // Make openraft retry with the latest snapshot.
            let outdated = AnyError::error(
                "the snapshot transfer was paused while the follower applied its backlog of log \
                 entries; retrying with the latest snapshot",
            );
            return Err(StreamingError::Network(NetworkError::new(&outdated)));
        }

        let sender_info = snapshot_sender::SnapshotSenderInfo {
            node_id: shared.node_id,
            vote: codec::encode(&vote).into(),
            cluster_id: shared.cluster_meta.cluster_id(),
        };
        let transport = &*shared.transport;
        let file = snapshot.snapshot;
        let index = |file: &SnapshotFile| file.meta.last.map_or(0, |last| last.index);
        // Pin the log, so that the entries after the snapshot are not purged during the transfer.
        // Dropping this future releases the pin, even if openraft cancels the transfer.
        let log_pin =
            shared.compaction.retention.start_transfer(self.target_id, shared.uptime.now_us());

        let sent = async {
            let transfer =
                SnapshotTransfer::<R>::start(transport, &self.peer, &shared.config).await?;
            // A peer whose disk was full will probably reject the first chunk again, so do not
            // verify the whole file before sending it.
            let transfer =
                transfer.skip_verification_if(shared.stats.peer_disk_was_full(self.target_id));

            log_pin.pin_after(index(&file));
            // If the snapshot is only a checkpoint of on-disk tables, write it out as a file.
            let file = shared.store.materialize_snapshot(file).await;
            let file = file.map_err(|cause| {
                let error = overloaded("disk", format!("cannot write a snapshot: {cause}"));
                match ErrorCode::from_io(&cause) {
                    code @ ErrorCode::Unserializable => error.or_code(code),
                    // The code of a disk error would be blamed on the receiver.
                    _ => error,
                }
            })?;

            let total_bytes = file.bytes;
            let sent = transfer
                .send(sender_info, file, |bytes| log_pin.record_progress(bytes, total_bytes));
            sent.await.map_err(|failure| match failure {
                SnapshotSendError::Failed(error) => error,
                SnapshotSendError::Corrupt(corruption) => {
                    shared.store.spawn_snapshot_rebuild(&corruption);
                    Error::Unavailable(corruption)
                }
            })
        };

        let sent = R::select2(cancel, sent).await;
        match &sent {
            Select2::First(_) => {}
            Select2::Second(Ok(_)) => {
                log_pin.mark_delivered();
                shared.stats.record_snapshot_sent(self.target_id);
            }
            Select2::Second(Err(error)) => {
                // Record the failure for diagnostics, unless the follower never responded or is
                // repairing its data, or our own file is corrupt, which has its own warning.
                // Corruption found by the receiver arrives as `Refused`, not as `Unavailable`.
                let is_local_corruption =
                    matches!((error, error.code()), (Error::Unavailable(_), ErrorCode::Damaged));
                if log_pin.has_started()
                    && !is_local_corruption
                    && error.code() != ErrorCode::Repairing
                {
                    shared.stats.record_snapshot_failure(
                        self.target_id,
                        error.code().with_message(error.message_without_outcome()),
                    );
                }
            }
        }

        match sent {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(Ok(peer_vote)) => {
                // If the follower accepted this leader, it now has every entry that the snapshot
                // covers.
                if let Some(last) = snapshot.meta.last_log_id
                    && peer_vote == vote
                {
                    shared.match_guard.record_ack(self.target_id, &vote, last);
                }
                Ok(SnapshotResponse::new(peer_vote))
            }
            Select2::Second(Err(error @ Error::NotLeader { .. })) => {
                Err(StreamingError::Unreachable(Unreachable::new(&error)))
            }
            Select2::Second(Err(error)) => {
                let reason = AnyError::error(format!(
                    "cannot send a snapshot to {}: {}",
                    self.peer,
                    error.message_without_outcome()
                ));
                Err(StreamingError::Network(NetworkError::new(&reason)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        self.call(Lane::Control, Kind::Transfer, &request, option.hard_ttl()).await
    }
}
