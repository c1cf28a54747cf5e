//! Handlers for the Raft RPCs: `AppendEntries`, votes, leadership transfer and snapshots.
//!
//! Requests are passed to openraft, with these adjustments:
//!
//! - A node grants no vote while a lease from before its restart may still be live, except in a
//!   leadership transfer. It has further rules for denying a pre-vote. See
//!   [`PreVoteGuard`](crate::strong::raft::pre_vote::PreVoteGuard).
//! - A heartbeat is acknowledged without waiting for a slow fsync. See
//!   [`heartbeat_fast_path`](crate::strong::raft::heartbeat_fast_path). If the disk has stalled,
//!   the heartbeat does wait, so that the leader stops counting this member.
//! - An append ends its [`Turn`] once openraft has queued it, so that the following appends can
//!   share an fsync. Each is still acknowledged only when it is durable.
//! - The node stops if an append shows that it has lost an entry that it had acknowledged.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::{Either, select},
    stream,
};
use openraft::{
    alias::VoteOf,
    async_runtime::{Instant, watch::WatchReceiver},
    errors::{Fatal, RaftError},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};

use super::dispatch::decode;
use crate::{
    encoding::shared_bytes,
    error::Error,
    error_code::ErrorCode,
    runtime::Runtime,
    status::health::DISK_STALL_TIMEOUT,
    strong::{
        context::NodeContext,
        health::fail_stop::Lifecycle,
        raft::{
            heartbeat_fast_path::HeartbeatFastPath,
            match_index::LogRegression,
            pre_vote::PreVoteGuard,
            types::{TypeConfig, log_id_from_raft, vote_from_raft},
        },
        snapshots::SnapshotService,
    },
    transport::{FollowerFlags, Kind, Message, RaftHeader, Turn, rpc},
};

/// Validates Raft RPCs from peers and passes them to openraft.
pub(in crate::strong) struct RaftRpcHandler<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    snapshots: Arc<SnapshotService<R>>,
    pre_vote_guard: Arc<PreVoteGuard<R>>,
    heartbeat_fast_path: HeartbeatFastPath,
}

impl<R: Runtime> RaftRpcHandler<R> {
    pub(in crate::strong) fn new(
        ctx: &Arc<NodeContext<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        snapshots: &Arc<SnapshotService<R>>,
        pre_vote_guard: &Arc<PreVoteGuard<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            lifecycle: lifecycle.clone(),
            snapshots: snapshots.clone(),
            pre_vote_guard: pre_vote_guard.clone(),
            heartbeat_fast_path: HeartbeatFastPath::default(),
        })
    }

    /// Dispatches a Raft RPC. The rare kinds are boxed to keep this future small for appends. Raft
    /// RPCs have no request ID, so replies put 0 in that field. An append's reply reuses the field
    /// for its [`FollowerFlags`].
    pub(super) async fn handle_raft_rpc(&self, request: &Message, turn: Option<Turn>) -> Message {
        let Message { kind, ref body, .. } = *request;
        let RaftHeader { cluster_id: cluster, prev_acked } = request.raft_header();
        if let Err(error) =
            self.lifecycle.ensure_not_failed().and_then(|()| self.check_cluster_id(cluster))
        {
            return rpc::reply::<()>(0, &Err(error));
        }

        match kind {
            Kind::Append => {
                let group_commits = turn.is_some();
                let result = self.handle_append_entries(body, prev_acked, turn).await;
                let has_apply_backlog = self.ctx.compaction.unapplied.is_full();
                rpc::reply(0, &result)
                    .with_follower_flags(FollowerFlags { has_apply_backlog, group_commits })
            }
            Kind::Vote | Kind::PreVote => {
                rpc::reply(0, &Box::pin(self.handle_vote(kind, body)).await)
            }
            Kind::Transfer => {
                let result = async {
                    let request: TransferLeaderRequest<TypeConfig<R>> = decode(body)?;
                    self.ctx.stats.record_leader_transfer(request.from_leader().leader_id.term);
                    let result = self.ctx.raft.handle_transfer_leader(request).await;
                    result.map_err(|e| self.lifecycle.raft_stopped(e.into()))
                };
                rpc::reply(0, &Box::pin(result).await)
            }
            // The only remaining Raft RPC is a snapshot chunk.
            _ => {
                let result = async { self.snapshots.handle_snapshot_chunk(decode(body)?).await };
                rpc::reply(0, &Box::pin(result).await)
            }
        }
    }

    /// Rejects a message from another cluster. The handshake is not enough, because the connection
    /// may predate this node's joining its cluster.
    fn check_cluster_id(&self, cluster_id: u64) -> Result<(), Error> {
        match self.ctx.cluster_meta.cluster_id() {
            // ID 0 means that a node has no cluster ID, so there is nothing to compare.
            local if local == cluster_id || local == 0 || cluster_id == 0 => Ok(()),
            _ => {
                Err(Error::refused(ErrorCode::OtherCluster, "this node belongs to another cluster"))
            }
        }
    }

    /// Handles a vote or pre-vote request, depending on `kind`.
    async fn handle_vote(
        &self,
        kind: Kind,
        body: &[u8],
    ) -> Result<VoteResponse<TypeConfig<R>>, Error> {
        let request: VoteRequest<TypeConfig<R>> = decode(body)?;
        let reject = match kind {
            Kind::Vote => self.pre_vote_guard.in_startup_lease() && !request.leadership_transfer,
            _ => self.pre_vote_guard.is_suppressed(),
        };
        if reject {
            let local_vote = self.ctx.raft.metrics().borrow_watched().vote;
            return Ok(VoteResponse::new(local_vote, None, false));
        }

        if kind == Kind::Vote {
            return self.ctx.raft.vote(request).await.map_err(|e| self.lifecycle.raft_stopped(e));
        }

        let mut response = self
            .ctx
            .raft
            .pre_vote(request.clone())
            .await
            .map_err(|e| self.lifecycle.raft_stopped(e))?;
        // Check again, because a slow vote fsync during the call may have suppressed pre-votes. If
        // this node is campaigning too, it grants the pre-vote only to a better candidate.
        response.vote_granted = response.vote_granted
            && !self.pre_vote_guard.is_suppressed()
            && self.pre_vote_guard.try_yield_to(&request);
        Ok(response)
    }

    /// Handles `AppendEntries`. `prev_acked` is true if the leader has a record of this node
    /// acknowledging `prev_log_id`.
    async fn handle_append_entries(
        &self,
        body: &Bytes,
        prev_acked: bool,
        turn: Option<Turn>,
    ) -> Result<AppendEntriesResponse<TypeConfig<R>>, Error> {
        let request: AppendEntriesRequest<TypeConfig<R>> =
            shared_bytes::with_input(body, || decode(body))?;
        let prev_log_id = request.prev_log_id.as_ref().map(log_id_from_raft::<R>);
        let last_log_id = request.entries.last().map(|entry| log_id_from_raft::<R>(&entry.log_id));
        let commit_index = request.leader_commit.as_ref().map_or(0, |id| id.index);
        // The leader's vote, in openraft's type and in ours.
        let vote = request.vote;
        let leader_vote = vote_from_raft::<R>(&request.vote);

        // Appends can finish out of order, so count their bytes in the order of arrival.
        let unapplied = &self.ctx.compaction.unapplied;
        let arrival = last_log_id.map(|last| unapplied.on_arrival(last.index, body.len() as u64));

        let can_ack_early =
            self.heartbeat_fast_path.on_append(leader_vote, prev_log_id, last_log_id)
                && self.ctx.log_stall_time() < DISK_STALL_TIMEOUT;
        let appended = pin!(self.append(request, turn));
        let reply = if can_ack_early {
            // Acknowledge as soon as openraft has renewed the leader's lease, ahead of the fsync.
            match select(appended, pin!(self.lease_renewed_since(vote, R::Instant::now()))).await {
                Either::Left((reply, _)) => reply,
                Either::Right((true, _)) => Ok(AppendEntriesResponse::Success),
                Either::Right((false, appended)) => appended.await,
            }
        } else {
            appended.await
        };
        let reply = reply.map_err(|e| self.lifecycle.raft_stopped(e))?;

        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
            self.ctx.stats.lag.on_append(commit_index);
        }
        let acked_prev_log_id = if prev_acked { prev_log_id } else { None };
        match (&reply, acked_prev_log_id) {
            (AppendEntriesResponse::Success, _) => {
                self.heartbeat_fast_path.record_ack(leader_vote, last_log_id.or(prev_log_id));
                // Count the new entries as unapplied. If the backlog has grown noticeably, check
                // now whether it is over the limit.
                if let Some(end) = arrival
                    && unapplied.on_append(end, || self.ctx.stats.now_us())
                {
                    self.ctx.update_unapplied_log();
                }
            }
            (AppendEntriesResponse::Conflict, Some(entry)) => {
                // This node has lost an entry that it acknowledged, so it must not count towards a
                // quorum again.
                let regression = LogRegression { member: self.ctx.identity.node, entry };
                self.lifecycle
                    .fail_stop(ErrorCode::EntriesLost.with_message(regression.to_string()));
            }
            _ => {}
        }
        Ok(reply)
    }

    /// Passes `request` to openraft, ends `turn`, and waits until the entries are durable.
    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig<R>>,
        turn: Option<Turn>,
    ) -> Result<AppendEntriesResponse<TypeConfig<R>>, RaftError<TypeConfig<R>>> {
        let Some(turn) = turn else { return self.ctx.raft.append_entries(request).await };

        // `append_entries` does not reveal when it has queued a request. `stream_append` does: it
        // drops its input only afterwards, and the turn with it.
        let input = stream::iter([request]).inspect(move |_| {
            let _held = &turn;
        });
        let result = pin!(self.ctx.raft.stream_append(input)).next().await;
        let Some(result) = result else {
            // openraft has stopped. Any other call reports the reason.
            self.ctx.raft.with_raft_state(|_| ()).await?;
            return Err(Fatal::Stopped.into());
        };
        Ok(result?.into())
    }

    /// Whether this node still follows the leader of `vote`, and renewed its lease at or after
    /// `since`.
    async fn lease_renewed_since(&self, vote: VoteOf<TypeConfig<R>>, since: R::Instant) -> bool {
        let renewed = self.ctx.raft.with_raft_state(move |state| {
            *state.vote_ref() == vote && state.vote_last_modified() >= Some(since)
        });
        renewed.await.unwrap_or(false)
    }
}
