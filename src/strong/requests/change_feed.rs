//! The change feed, which streams applied commands to consumers in log order.
//!
//! Changes come from the local in-memory buffer. If they have been evicted, the node asks its
//! peers, and reports them as lost only if a majority no longer has them. A partitioned node
//! therefore never reports a loss.
//!
//! The buffer is empty after a restart or a snapshot install, so the node backfills it from its
//! peers. This lets recent changes survive a rolling restart.

use std::sync::Arc;

use futures_util::{StreamExt, stream::FuturesUnordered};
use openraft::{Membership, async_runtime::watch::WatchReceiver};

use super::watch::WatchService;
use crate::{
    command::batch::PROPOSALS_MAX,
    error::{Error, ErrorCode},
    handle::watch::missing_changes_error,
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::{
        strong::Member,
        watch::{AppliedCommand, ChangeBackfill},
    },
    strong::{
        context::NodeContext,
        raft::errors,
        shared::change_buffer::{ChangeBuffer, end_position},
    },
    transport::{
        reply_budget,
        rpc::{self, Rpc},
    },
    types::ids::RequestId,
};

/// How many times to attempt a backfill while some peer is not responding.
const BACKFILL_ATTEMPTS: u32 = 5;

/// Serves the change feed from the local buffer, or from peers if the buffer has a gap.
pub(crate) struct ChangeFeedService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    watch_service: Arc<WatchService<R>>,
    change_buffer: Arc<ChangeBuffer>,
}

impl<R: Runtime> ChangeFeedService<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        watch_service: &Arc<WatchService<R>>,
        change_buffer: &Arc<ChangeBuffer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            watch_service: watch_service.clone(),
            change_buffer: change_buffer.clone(),
        })
    }

    /// Waits for the next changes after position `from`, for a consumer in this process.
    pub(crate) async fn wait_for_changes(
        &self,
        request_id: RequestId,
        from: u64,
    ) -> Result<Vec<AppliedCommand>, Error> {
        let new_deadline = || R::Instant::now() + self.ctx.config.request_timeout;
        // The retry deadline, set when the changes are first found missing locally.
        let mut retry_deadline = None;
        loop {
            self.watch_service.check_position_with_retry(request_id, from).await?;
            let changes = self.wait_for_buffered_changes(from).await;
            // `NotYet` means that the local buffer lacks these changes, although a peer may have
            // them.
            let Err(Error::NotYet(gap)) = changes else { return changes };

            let retry_until = *retry_deadline.get_or_insert_with(new_deadline);
            // Use the applied membership: right after startup, openraft's metrics may still be
            // empty.
            let members = self.ctx.state.with_cached_summary(|state| state.membership().clone())?;
            match self.fetch_changes_from_peers(&members, request_id, from, new_deadline()).await {
                Ok(Some(changes)) => return Ok(changes),
                // A peer covers this position, but had no new changes before its poll ended.
                Ok(None) => retry_deadline = None,
                // Every peer responded, and none has the changes.
                Err(unreachable) if unreachable.is_empty() => {
                    return Err(Error::refused(ErrorCode::NoLongerKept, gap.text));
                }
                // An unreachable peer may have them, so retry until the deadline.
                Err(_) if self.ctx.back_off(retry_until).await => {}
                Err(unreachable) => {
                    return Err(missing_changes_error(
                        &gap.text,
                        &unreachable,
                        members.nodes().count(),
                    ));
                }
            }
        }
    }

    /// Handles a long poll for changes. Returns `None` if there are none before the poll ends.
    ///
    /// # Errors
    /// `NotYet` if this node has evicted the changes. The client then tries the other members.
    pub(crate) async fn handle_changes(
        &self,
        request_id: RequestId,
        from: u64,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        let _permit = self.ctx.state.watches.acquire_permit()?;
        let changes = self
            .watch_service
            .long_poll(request_id, from, self.wait_for_buffered_changes(from), deadline)
            .await;
        changes.map_err(rpc::stopped_as_not_leader)
    }

    /// Fetches changes from the peers on behalf of a client that cannot reach them.
    pub(crate) async fn handle_changes_from_peers(
        &self,
        request_id: RequestId,
        from: u64,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        let _permit = self.ctx.state.watches.acquire_permit()?;
        let _charge = reply_budget::reserve::<R>(deadline).await?;
        let now = R::Instant::now();
        let members = self.ctx.state.with_cached_summary(|state| state.membership().clone())?;
        // Use half of the time, so that the client gets a response even if a peer hangs.
        let deadline = now + deadline.saturating_duration_since(now) / 2;
        let changes = self.fetch_changes_from_peers(&members, request_id, from, deadline).await;
        let message = format!(
            "changes from position {from} are no longer kept. To continue, read the current \
             state again"
        );
        changes.map_err(|unreachable| {
            missing_changes_error(&message, &unreachable, members.nodes().count())
        })
    }

    /// Waits until the local buffer has changes after position `from`. Fails with `NotYet` if they
    /// have been evicted.
    async fn wait_for_buffered_changes(&self, from: u64) -> Result<Vec<AppliedCommand>, Error> {
        let mut applied = self.ctx.watch_applied();
        loop {
            self.ctx.ensure_running()?;
            match self.change_buffer.page_after(from) {
                Ok(next) if next.is_empty() => {
                    applied
                        .changed()
                        .await
                        .map_err(|_closed| Error::Stopped(errors::SHUT_DOWN.into()))?;
                }
                Ok(next) => return Ok(next),
                Err(oldest) => {
                    return Err(Error::NotYet(
                        format!(
                            "changes from position {from} are no longer kept (the oldest available \
                         position is {oldest}). To continue, read the current state again"
                        )
                        .into(),
                    ));
                }
            }
        }
    }

    /// Returns the latest buffered changes up to position `last_position`, for a peer's backfill.
    pub(crate) fn handle_backfill(&self, last_position: u64) -> Option<ChangeBackfill> {
        // Respond only if this node has applied `last_position`, or the page could have a gap. Use
        // openraft's applied index, which only advances once the entry is in the buffer.
        let applied = self
            .ctx
            .raft
            .metrics()
            .borrow_watched()
            .last_applied
            .as_ref()
            .map(|id| end_position(id.index));
        self.change_buffer.page_before(last_position).filter(|_| applied >= Some(last_position))
    }

    /// Backfills the change buffer from the peers each time it is reset.
    pub(crate) async fn backfill_loop(&self) {
        // Injected bug `ChangesForgotten`: never backfill.
        while !bug_injected(Bug::ChangesForgotten) {
            self.change_buffer.needs_backfill.notified().await;
            for attempt in 1..=BACKFILL_ATTEMPTS {
                if self.backfill_changes().await {
                    break;
                }
                R::sleep(attempt * self.ctx.config.heartbeat).await;
            }
        }
    }

    /// Fetches as many earlier changes as possible from each peer. Returns `false` if a peer did
    /// not respond, so that another attempt may fetch more.
    async fn backfill_changes(&self) -> bool {
        let Ok(members) = self.ctx.state.with_cached_summary(|state| state.membership().clone())
        else {
            return true;
        };

        let mut all_responded = true;
        for (node, member) in members.nodes().filter(|(node, _)| **node != self.ctx.identity.node) {
            while let Some(last_position) = self.change_buffer.backfill_position() {
                let request = rpc::ChangeBackfill { upto: last_position };
                let deadline = R::Instant::now() + self.ctx.config.append_timeout;

                match self.ctx.call_member(*node, member, request, deadline).await {
                    Ok(Some(backfill)) if backfill.after < last_position => {
                        self.change_buffer.prepend(last_position, backfill);
                    }
                    Ok(_) => break,
                    Err(_) => {
                        all_responded = false;
                        break;
                    }
                }
            }
        }
        all_responded
    }

    /// Polls all peers for changes and returns the first successful response. If there is none, the
    /// error lists the peers that did not respond.
    async fn fetch_changes_from_peers(
        &self,
        members: &Membership<u64, Member>,
        request_id: RequestId,
        from: u64,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Vec<u64>> {
        // Injected bug `ChangesSkipped`: skip one entry's changes.
        let skipped = if !bug_injected(Bug::ChangesSkipped) { 0 } else { PROPOSALS_MAX as u64 };
        let request = rpc::Changes { from: from + skipped }.with_header(request_id);
        let peers = members.nodes().filter(|(node, _)| **node != self.ctx.identity.node);
        let mut responses: FuturesUnordered<_> = peers
            .map(async |(node, member)| {
                let reply = self.ctx.send_to_member(*node, member, request.clone(), deadline).await;
                (*node, reply.and_then(|reply| rpc::Changes::read_reply(&reply)))
            })
            .collect();
        let mut unreachable = Vec::new();
        while let Some((node, changes)) = responses.next().await {
            match changes {
                Ok(changes) => return Ok(changes),
                Err(Error::NotYet(_) | Error::Refused(_)) => {}
                Err(_) => unreachable.push(node),
            }
        }
        Err(unreachable)
    }
}
