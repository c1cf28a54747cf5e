//! The read barrier: Raft's `ReadIndex` protocol.
//!
//! The leader notes its commit index, and confirms with a majority that it is still the leader.
//! This node then waits until it has applied that index. Linearizable reads, backups and membership
//! changes all start with a barrier. Concurrent barriers share a read index ([`ReadBatcher`]), and
//! then each waits for `apply` until its own deadline.
//!
//! The barrier fails if the leader's split-brain fence covers reads, which it does if this cluster
//! was bootstrapped by accident while the real one exists.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::future::{Either, select};
use openraft::{
    Precondition, ReadPolicy,
    alias::CommittedLeaderIdOf,
    async_runtime::watch::WatchReceiver,
    errors::{LinearizableReadError, RaftError},
};

use super::{
    batcher::ReadBatcher,
    commit_index,
    confirmation::Confirmation,
    hedge::hedged,
    rounds::{DISTANT_ROUND_TRIP, ReadRounds},
};
use crate::{
    encoding::codec,
    error::{Error, ErrorCode},
    runtime::{
        Instant, Runtime,
        test_hooks::{
            buggify::{self, BuggifyPoint, buggify},
            injected_bugs::{Bug, bug_injected},
        },
    },
    status::strong::Member,
    strong::{
        context::{NodeContext, cluster_view::Leader},
        raft::{
            errors::{self, not_leader},
            types::{self, TypeConfig},
        },
        split_brain::fence::SplitBrainFence,
    },
    transport::{Kind, Message},
    types::ids::{LogId, RequestId},
};

/// Waits until the local state includes every acknowledged write.
pub(crate) struct ReadBarrier<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    fence: Arc<SplitBrainFence>,
    batcher: ReadBatcher<R>,
    rounds: ReadRounds,
}

impl<R: Runtime> ReadBarrier<R> {
    pub(crate) fn new(ctx: &Arc<NodeContext<R>>, fence: &Arc<SplitBrainFence>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            fence: fence.clone(),
            batcher: ReadBatcher::new(),
            rounds: ReadRounds::default(),
        })
    }

    /// Waits until this node has applied everything that was committed when the call started.
    pub(crate) async fn read_barrier(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        self.ctx.ensure_running()?;
        let fetch_alone = || self.fetch_read_index(request_id, deadline);
        let read_index = self.batcher.read_index(request_id, deadline, fetch_alone).await?;

        // Injected bug `ReadPointSkipped`: do not wait for the read index to be applied.
        if bug_injected(Bug::ReadPointSkipped) {
            return Ok(());
        }
        // In simulation, delay the read to expose races.
        if buggify(BuggifyPoint::ReadWaits) {
            buggify::random_delay::<R>().await;
        }

        if self.has_applied(read_index)? {
            return Ok(());
        }
        let mut applied = self.ctx.watch_applied();
        while !self.has_applied(read_index)? {
            match R::timeout_at(deadline, applied.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_closed)) => {
                    return Err(Error::Stopped(errors::SHUT_DOWN.into()));
                }
                Err(_elapsed) => {
                    let reason = format!(
                        "this node has not applied entry {read_index} yet, which the read \
                         must wait for"
                    );
                    return Err(Error::unavailable(reason).or_code(ErrorCode::Deadline));
                }
            }
        }
        Ok(())
    }

    fn has_applied(&self, log_id: LogId) -> Result<bool, Error> {
        self.ctx.state.with_cached_summary(|state| state.applied() >= Some(log_id))
    }

    /// Fetches the read indexes that concurrent barriers share.
    pub(crate) async fn shared_read_index_loop(self: Arc<Self>) {
        let fetch = |request_id, deadline| {
            let barrier = self.clone();
            async move { barrier.fetch_read_index(request_id, deadline).await }
        };
        self.batcher.fetch_loop(fetch).await;
    }

    /// Gets a read index from the leader, which may be this node.
    async fn fetch_read_index(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
    ) -> Result<LogId, Error> {
        match self.ctx.leader() {
            Leader::Local => self.read_index(deadline).await,
            Leader::Remote(leader_id, member) => {
                self.request_read_index(leader_id, &member, request_id, deadline).await
            }
            Leader::Unknown => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Handles a follower's request for the read index. `body` holds its [`Confirmation`].
    pub(crate) async fn handle_read_index(
        &self,
        body: &[u8],
        deadline: R::Instant,
    ) -> Result<LogId, Error> {
        self.fence.check_read()?;
        if let Ok(confirmation) = codec::decode::<Confirmation>(body)
            && let Ok(Some(read_index)) =
                R::timeout_at(deadline, confirmation.read_index(&self.ctx)).await
        {
            return Ok(read_index);
        }
        self.read_index(deadline).await
    }

    /// Confirms with a majority that this node is the leader, and returns the read index.
    pub(crate) async fn read_index(&self, deadline: R::Instant) -> Result<LogId, Error> {
        self.fence.check_read()?;
        let from_raft = pin!(self.raft_read_index(deadline));
        if self.ctx.liveness.heartbeat_round_trip() < DISTANT_ROUND_TRIP {
            return from_raft.await;
        }

        match select(from_raft, self.rounds.read_index(&self.ctx)).await {
            Either::Left((result, _)) => result,
            Either::Right((Ok(Some(read_index)), _)) => Ok(read_index),
            Either::Right((_, from_raft)) => from_raft.await,
        }
    }

    /// Lets openraft confirm the leadership.
    async fn raft_read_index(&self, deadline: R::Instant) -> Result<LogId, Error> {
        // Injected bug `LeaseRead`: trust the lease instead of confirming leadership.
        let policy = if !bug_injected(Bug::LeaseRead) {
            ReadPolicy::ReadIndex
        } else {
            ReadPolicy::LeaseRead
        };
        match R::timeout_at(deadline, self.ctx.raft.get_read_log_id(policy)).await {
            Ok(Ok((read_index, _applied))) => Ok(types::log_id_from_raft::<R>(read_index.log_id())),
            Ok(Err(error)) => Err(read_error(&self.ctx, error)),
            Err(_elapsed) => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Requests the read index from the leader. The RPC has no side effects, so it is hedged.
    async fn request_read_index(
        &self,
        leader_id: u64,
        member: &Member,
        request_id: RequestId,
        deadline: R::Instant,
    ) -> Result<LogId, Error> {
        let confirmation = match R::timeout_at(deadline, Confirmation::from_raft(&self.ctx)).await {
            Ok(confirmation) => confirmation?,
            Err(_elapsed) => return Err(Error::NotLeader { leader: None }),
        };
        let body = Bytes::from(codec::encode(&confirmation));
        let send = |attempt_deadline| {
            let message =
                Message { kind: Kind::ReadIndex, request: request_id, body: body.clone() };
            self.ctx.call_leader(leader_id, member, message, attempt_deadline)
        };
        let hedge_delay = self.ctx.config.election_timeout.end;
        let read_index = hedged::<R, _, _>(hedge_delay, deadline, send).await?;

        // Do not wait for longer, because the leader's next heartbeat carries the commit index too.
        let next_heartbeat = deadline.min(R::Instant::now() + self.ctx.config.heartbeat);
        drop(R::timeout_at(next_heartbeat, commit_index::advance_to(&self.ctx, read_index)).await);
        Ok(read_index)
    }

    /// Waits until this leader has committed an entry in its own term. openraft rejects a
    /// membership change before that.
    ///
    /// The caller must hold the membership change lock, and must attach the returned precondition
    /// to its change. That keeps both steps of the change in this term.
    pub(crate) async fn wait_for_commit_in_term(
        &self,
        deadline: R::Instant,
    ) -> Result<Precondition<TypeConfig<R>>, Error> {
        let leader_term = || {
            let term = self.ctx.raft.metrics().borrow_watched().current_term;
            matches!(self.ctx.leader(), Leader::Local).then_some(term)
        };
        let term_before = leader_term();
        // A leader's barrier completes only once an entry of its term has committed. No client
        // request is involved, so the request ID is 0.
        self.read_barrier(0, deadline).await?;
        if let Some(term) = term_before
            && term_before == leader_term()
        {
            let committed_leader_id = CommittedLeaderIdOf::<TypeConfig<R>>::new(term);
            Ok(Precondition::CommittedLeaderId { committed_leader_id })
        } else {
            Err(Error::NotLeader { leader: None })
        }
    }
}

fn read_error<R: Runtime>(
    ctx: &NodeContext<R>,
    error: RaftError<TypeConfig<R>, LinearizableReadError<TypeConfig<R>>>,
) -> Error {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => not_leader(forward),
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
            Error::NotLeader { leader: None }
        }
        RaftError::Fatal(fatal) => ctx.raft_stopped(&fatal),
    }
}
