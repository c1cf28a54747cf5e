//! Handlers for the Raft RPCs: `AppendEntries`, votes, leadership transfer and snapshots.
//!
//! Requests are passed to openraft, with these adjustments:
//!
//! - A node has further rules for denying a pre-vote. See
//!   [`PreVoteGuard`](crate::strong::raft::pre_vote::PreVoteGuard).
//! - openraft acknowledges a heartbeat without waiting for the fsync of later entries. If the disk
//!   has stalled, the heartbeat does wait, so that the leader stops counting this member.
//! - An append ends its [`Turn`] once openraft has queued it, so that the following appends can
//!   share an fsync. Each is still acknowledged only when it is durable.
//! - A node whose data directory has been deleted accepts neither new commands nor a snapshot. It
//!   still accepts heartbeats, votes and a new leader's first entries, because a backup needs a
//!   leader, and the nodes' memory may hold the last copy of the state.
//! - The node stops if an append shows that it has lost an entry that it had acknowledged.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::{
    EntryPayload,
    async_runtime::watch::WatchReceiver,
    errors::{Fatal, RaftError},
    raft::{AppendEntriesRequest, AppendResult, TransferLeaderRequest, VoteResponse},
};

use crate::{
    encoding::shared_bytes,
    error::{CodedError, Error, ErrorCode},
    runtime::Runtime,
    status::health::DISK_STALL_TIMEOUT,
    strong::{
        context::NodeContext,
        health::fail_stop::Lifecycle,
        raft::{
            errors::SHUT_DOWN,
            log::wait_durable,
            match_index::LogRegression,
            pre_vote::PreVoteGuard,
            types::{TypeConfig, log_id_from_raft},
            wire::{AppendReply, WireVoteRequest},
        },
        snapshots::SnapshotService,
    },
    transport::{
        FollowerFlags, Kind, Message, RaftHeader, Turn,
        rpc::{self, decode_request},
    },
};

/// Validates Raft RPCs from peers and passes them to openraft.
pub(crate) struct RaftRpcHandler<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    snapshots: Arc<SnapshotService<R>>,
    pre_vote_guard: Arc<PreVoteGuard<R>>,
}

impl<R: Runtime> RaftRpcHandler<R> {
    pub(crate) fn new(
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
                let log_end = match result {
                    Ok(AppendReply::Conflict { log_end }) => log_end,
                    _ => None,
                };
                let has_watchers = !self.ctx.state.watches.is_idle();
                let flags =
                    FollowerFlags { has_apply_backlog, group_commits, has_watchers, log_end };
                rpc::reply(0, &result).with_follower_flags(flags)
            }
            Kind::Vote | Kind::PreVote => {
                rpc::reply(0, &Box::pin(self.handle_vote(kind, body)).await)
            }
            Kind::Transfer => {
                let result = async {
                    let request: TransferLeaderRequest<TypeConfig<R>> = decode_request(body)?;
                    self.ctx.stats.record_leader_transfer(request.from_leader().leader_id.term);
                    let result = self.ctx.raft.handle_transfer_leader(request).await;
                    result.map_err(|e| self.lifecycle.raft_stopped(e.into()))
                };
                rpc::reply(0, &Box::pin(result).await)
            }
            // The only remaining Raft RPC is a snapshot chunk.
            _ => {
                let result = async {
                    self.ctx.compaction.disk_quota.check_dir_exists()?;
                    self.snapshots.handle_snapshot_chunk(decode_request(body)?).await
                };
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
        let local_vote = self.ctx.raft.metrics().borrow_watched().vote;
        let request = decode_request::<WireVoteRequest<R>>(body)?.into_raft(local_vote);
        if kind == Kind::Vote {
            return self.ctx.raft.vote(request).await.map_err(|e| self.lifecycle.raft_stopped(e));
        }
        if self.pre_vote_guard.is_suppressed() {
            return Ok(VoteResponse::new(local_vote, None, false));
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
    ) -> Result<AppendReply<R>, Error> {
        let request: AppendEntriesRequest<TypeConfig<R>> =
            shared_bytes::with_input(body, || decode_request(body))?;
        if let Err(error) = self.ctx.compaction.disk_quota.check_dir_exists()
            && has_new_command::<R>(&request)
        {
            return Err(error);
        }

        let prev_log_id = request.prev_log_id.as_ref().map(log_id_from_raft::<R>);
        let last_log_id = request.entries.last().map(|entry| log_id_from_raft::<R>(&entry.log_id));
        let commit_index = request.leader_commit.as_ref().map_or(0, |id| id.index);

        // Appends can finish out of order, so count their bytes in the order of arrival.
        let unapplied = &self.ctx.compaction.unapplied;
        let arrival = last_log_id.map(|last| unapplied.on_arrival(last.index, body.len() as u64));

        let result =
            self.append(request, turn).await.map_err(|e| self.lifecycle.raft_stopped(e))?;
        if result.is_ok() && last_log_id.is_none() {
            self.wait_out_disk_stall().await?;
        }
        let reply = AppendReply::from_raft(result);

        if !matches!(reply, AppendReply::HigherVote(_)) {
            self.ctx.stats.lag.on_append(commit_index);
        }
        let acked_prev_log_id = if prev_acked { prev_log_id } else { None };
        match (&reply, acked_prev_log_id) {
            (AppendReply::Success, _) => {
                // Count the new entries as unapplied. If the backlog has grown noticeably, check
                // now whether it is over the limit.
                if let Some(end) = arrival
                    && unapplied.on_append(end, || self.ctx.uptime.now_us())
                {
                    self.ctx.update_unapplied_log();
                }
            }
            (AppendReply::Conflict { .. }, Some(entry)) => {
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
    ) -> Result<AppendResult<TypeConfig<R>>, RaftError<TypeConfig<R>>> {
        let Some(turn) = turn else { return self.ctx.raft.append_entries(request).await };

        // `append_entries` does not reveal when it has queued a request. `stream_append` does: it
        // drops its input only afterwards, and the turn with it.
        let input = stream::iter([request]).inspect(move |_| {
            let _held = &turn;
        });
        let result = pin!(self.ctx.raft.stream_append(input)).next().await;
        Ok(result.unwrap_or(Err(Fatal::Stopped))?)
    }

    /// If the disk has stalled, waits until the pending writes to the log are durable.
    async fn wait_out_disk_stall(&self) -> Result<(), Error> {
        if self.ctx.log_stall_time() < DISK_STALL_TIMEOUT {
            return Ok(());
        }
        let log = self.ctx.log.upgrade().ok_or_else(|| Error::Stopped(SHUT_DOWN.into()))?;
        let flushed = wait_durable(move |done| log.append(Vec::new(), done)).await;
        flushed.map_err(|error| Error::stopped(CodedError::from_io(&error)))
    }
}

/// Whether `request` has a command from its leader's own term. Only such a command can be
/// acknowledged to its caller.
fn has_new_command<R: Runtime>(request: &AppendEntriesRequest<TypeConfig<R>>) -> bool {
    request.entries.iter().any(|entry| {
        let EntryPayload::Normal(batch) = &entry.payload else { return false };
        log_id_from_raft::<R>(&entry.log_id).term == request.vote.leader_id.term
            && batch.proposals().any(|proposal| !proposal.command().is_empty())
    })
}
