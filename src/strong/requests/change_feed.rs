//! The change feed, which streams applied commands to consumers in log order.
//!
//! Changes come from the local in-memory buffer. If they have been evicted, the node asks its
//! peers. [`missing_changes`](super::missing_changes) decides when they count as lost.
//!
//! The buffer is empty after a restart or a snapshot install, so the node backfills it from its
//! peers. This lets recent changes survive a rolling restart.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::select, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver;

use super::{
    missing_changes::{MissingChanges, Outages, gap},
    watch::WatchService,
};
use crate::{
    command::batch::PROPOSALS_MAX,
    error::{Error, ErrorCode, Note},
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{AppliedCommand, ChangeBackfill, PAGE_BYTES, PAGE_BYTES_MAX},
    strong::{
        context::NodeContext,
        waiting::change_buffer::{ChangeBuffer, Evicted, end_position},
    },
    transport::{
        reply_budget,
        rpc::{self, Rpc},
        wire::{FRAME_BYTES_MAX, HEADER_BYTES},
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
    outages: Mutex<Outages>,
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
            outages: Mutex::default(),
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
            self.wait_for_commands(from).await?;
            let evicted = match self.change_buffer.page_after(from, PAGE_BYTES) {
                Ok(page) => return Ok(page),
                Err(evicted) => evicted,
            };

            let retry_until = *retry_deadline.get_or_insert_with(new_deadline);
            match self.fetch_from_peers(request_id, from, evicted, new_deadline()).await {
                Ok(Some(page)) => return Ok(page),
                // A peer covers this position, but had no new changes before its poll ended.
                Ok(None) => retry_deadline = None,
                Err(error) if error.is_retryable() && self.ctx.back_off(retry_until).await => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Handles a long poll for up to `page_bytes` of changes. Returns `None` if there are none before
    /// the poll ends.
    ///
    /// # Errors
    /// `NotYet` if this node has evicted the changes. The client then tries the other members.
    pub(crate) async fn handle_changes(
        &self,
        request_id: RequestId,
        from: u64,
        page_bytes: usize,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        let _permit = self.ctx.state.watches.acquire_permit()?;
        if self.change_buffer.is_caught_up(from) {
            // A follower that lags must send its consumers elsewhere, even if it still applies entries.
            let poll_time = deadline.saturating_duration_since(R::Instant::now());
            let fresh = Box::pin(self.watch_service.confirm_fresh(request_id, poll_time)).await;
            fresh.map_err(rpc::stopped_as_not_leader)?;
        }
        let commands = self.wait_for_commands(from);
        let poll = self.watch_service.long_poll(request_id, from, commands, deadline).await;
        if poll.map_err(rpc::stopped_as_not_leader)?.is_none() {
            return Ok(None);
        }

        let page_bytes = page_bytes.min(reply_budget::room_bytes());
        match self.change_buffer.page_after(from, page_bytes.clamp(PAGE_BYTES, PAGE_BYTES_MAX)) {
            Ok(page) => ensure_sendable(&page).map(|()| Some(page)),
            Err(Evicted { oldest }) => Err(Error::NotYet(gap(from, oldest))),
        }
    }

    /// Looks for changes on all members, on behalf of a client that cannot reach them.
    pub(crate) async fn handle_changes_from_peers(
        &self,
        request_id: RequestId,
        from: u64,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        // Behind a load balancer, the client may not have asked this node yet.
        let Err(evicted) = self.change_buffer.page_after(from, 0) else {
            return self.handle_changes(request_id, from, PAGE_BYTES, deadline).await;
        };

        let _permit = self.ctx.state.watches.acquire_permit()?;
        let _charge = reply_budget::reserve::<R>(deadline).await?;
        // Use half of the time, so that the client gets a response even if a peer hangs.
        let now = R::Instant::now();
        let deadline = now + deadline.saturating_duration_since(now) / 2;
        self.fetch_from_peers(request_id, from, evicted, deadline).await
    }

    /// Waits until this node has applied a command after position `from`.
    async fn wait_for_commands(&self, from: u64) -> Result<(), Error> {
        loop {
            let changed = self.change_buffer.changed.notified();
            let may_have_stopped = self.ctx.state.watches.may_be_stale.notified();
            self.ctx.ensure_running()?;
            if !self.change_buffer.is_caught_up(from) {
                return Ok(());
            }
            select(pin!(changed), pin!(may_have_stopped)).await;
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
        let page = self.change_buffer.page_before(last_position)?;
        (applied >= Some(last_position) && ensure_sendable(&page.commands).is_ok()).then_some(page)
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

    /// Polls all peers for the changes that this node has evicted, and returns the first successful
    /// response.
    async fn fetch_from_peers(
        &self,
        request_id: RequestId,
        from: u64,
        Evicted { oldest }: Evicted,
        deadline: R::Instant,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        // Use the applied membership: right after startup, openraft's metrics may still be empty.
        let members = self.ctx.state.with_cached_summary(|state| state.membership().clone())?;
        // Injected bug `ChangesSkipped`: skip one entry's changes.
        let skipped = if !bug_injected(Bug::ChangesSkipped) { 0 } else { PROPOSALS_MAX as u64 };
        let request = rpc::Changes { from: from + skipped }.with_header(request_id);
        // Injected bug `ChangesGoneEarly`: ask no peer.
        let peers = members.nodes().filter(|(node, _)| {
            **node != self.ctx.identity.node && !bug_injected(Bug::ChangesGoneEarly)
        });
        let mut responses: FuturesUnordered<_> = peers
            .map(async |(node, member)| {
                let reply = self.ctx.send_to_member(*node, member, request.clone(), deadline).await;
                (*node, reply.and_then(|reply| rpc::Changes::read_reply(&reply)))
            })
            .collect();

        let member_count = members.nodes().count();
        let mut missing = MissingChanges { from, oldest, unreachable: Vec::new(), member_count };
        while let Some((node, changes)) = responses.next().await {
            if !matches!(changes, Ok(_) | Err(Error::NotYet(_) | Error::Refused(_))) {
                missing.unreachable.push(node);
                continue;
            }
            self.outages.lock().on_response(node);
            let Err(gap) = changes else { return changes };
            missing.oldest = missing.oldest.min(gap.resume_from().unwrap_or(u64::MAX));
        }
        let now = Duration::from_micros(self.ctx.uptime.now_us());
        Err(self.outages.lock().on_failure(&missing, now))
    }
}

/// Fails if `page` is a single change that does not fit in a message.
fn ensure_sendable(page: &[AppliedCommand]) -> Result<(), Error> {
    match page {
        [change] if change.size_bytes() + HEADER_BYTES > FRAME_BYTES_MAX => {
            let text = format!(
                "the next change is larger than the {} MiB message limit, so it cannot be sent. \
                 Read the current state again, or skip that change",
                FRAME_BYTES_MAX >> 20
            );
            let reason = ErrorCode::NoLongerKept.with_message(text);
            Err(Error::Refused(reason.with_note(Note::ResumeFrom(change.position))))
        }
        _ => Ok(()),
    }
}
