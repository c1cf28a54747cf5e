//! Tracks the queued and in-flight requests of one link (an outbound connection to a peer).
//!
//! Callers need to know whether a failed request may have been sent. A request is `queued` until
//! the writer drains it into a batch, and `sent` from then on. Both maps share one lock, so
//! cancellation cannot race with the writer. A [`CallFailure`] reports a request as unsent only if
//! no byte reached a socket.
//!
//! The queue is bounded in count and bytes, and rejects excess requests immediately. Sent requests
//! do not retain their bodies, and cancelled ones are removed. A request for one cluster is never
//! sent to a node of another.
//!
//! [Metered](super::slots) requests have a queue of their own, which the others overtake. One that
//! waits for slots for half of its time fails, because the peer could hardly finish it in time. One
//! that is cancelled after it was sent stays until its reply or deadline, as it does on the peer.
//!
//! Every request ends with a reply, a timeout or a link failure. [`PendingRequests::timeout_loop`]
//! uses a single timer, because per-request timers would almost always be cancelled without firing.

use std::{mem, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use tokio::sync::{Notify, oneshot};

use super::{
    frame_batch::FrameBatch,
    seq_map::SeqMap,
    slots::{METERED_SLOTS, is_metered, slots_needed},
};
use crate::{
    error::{CodedError, ErrorCode},
    runtime::{
        AsyncRuntime, Instant as _, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
    transport::{
        Lane, Message, cluster_ids_compatible,
        wire::{self, Frame},
    },
};

/// Maximum number of requests waiting for a connection or for socket buffer space.
pub(super) const QUEUED_MAX: usize = 4_096;

/// Maximum total size of queued requests.
pub(super) const QUEUED_BYTES_MAX: usize = 2 * wire::FRAME_BYTES_MAX;

/// Minimum time without data before a connection is considered dead.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// How often a retired link checks whether its last requests have ended.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

/// Caps timeouts so that deadlines cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;
type ReplySender = oneshot::Sender<Result<Message, CallFailure>>;

/// The reason that a request received no reply.
#[derive(Clone, Debug)]
pub(super) struct CallFailure {
    /// Whether the request may have left this process.
    pub(super) was_sent: bool,
    /// The `kind` label for the RPC error counter, such as "timeout".
    pub(super) metric_label: &'static str,
    pub(super) reason: CodedError,
}

/// The request queue that callers share with the link's task.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    state: Mutex<PendingRequestsState>,
    /// Wakes the link's task when there is something to send.
    pub(super) request_queued: Notify,
    /// Notified when [`PendingRequests::is_silent`] becomes true.
    pub(super) silence_detected: Notify,
    /// Notified when a new request has the earliest deadline, or the link is retired early.
    deadline_changed: Notify,
    /// Counts the link's long polls, each of which holds a reference.
    pub(super) polls: Arc<()>,
}

#[derive(Debug, Default)]
struct PendingRequestsState {
    /// The next call ID, which matches a reply to its request.
    next_call_id: u64,
    unmetered: Calls,
    metered: Calls,
    /// A lower bound on all deadlines. `None` implies that there are no requests.
    next_deadline: Option<Instant>,
    /// The last connection error, while the link is backing off.
    connect_error: Option<CodedError>,
    /// Whether to connect even though no request is queued.
    is_connection_requested: bool,
    /// The link accepts no more requests; a new one may take its place.
    is_retired: bool,
    /// When the current wait for data began: at the last read, or when a request was sent while no
    /// reply was outstanding. `None` once all replies have arrived.
    silent_since: Option<Instant>,
    /// Whether the connection is presumed dead, because a request timed out without any data.
    is_silent: bool,
    /// The number of successful socket reads.
    read_count: u64,
    /// The cluster ID from the peer's handshake, or 0 if the peer has not reported one.
    cluster_id: u64,
    /// The peer's IP address, while the link is connected.
    peer_addr: Option<SocketAddr>,
}

/// The requests of one class, which are sent in order.
#[derive(Debug, Default)]
struct Calls {
    /// Requests that have not been written yet, by call ID.
    queued: SeqMap<QueuedCall>,
    queued_bytes: usize,
    /// Requests that await a reply, by call ID.
    sent: SeqMap<SentCall>,
    /// The slots that the sent requests take, if they are metered.
    sent_slots: u32,
}

#[derive(Debug)]
struct QueuedCall {
    message: Message,
    /// The required cluster ID, or 0 for any.
    cluster_id: u64,
    /// The slots that the request takes, or 0 if it is not metered.
    slots: u32,
    /// When the request stops waiting for slots.
    hold_until: Instant,
    deadline: Instant,
    reply_tx: ReplySender,
}

#[derive(Debug)]
struct SentCall {
    slots: u32,
    sent_at: Instant,
    deadline: Instant,
    reply_tx: ReplySender,
}

/// Why a request was not queued.
#[derive(Debug)]
pub(super) enum EnqueueError {
    /// The link has ended. The request is returned so that it can be queued on a new link.
    Retired(Message),
    Failed(CallFailure),
}

impl CallFailure {
    /// A local failure before the request was sent.
    pub(super) fn not_sent(metric_label: &'static str, reason: impl Into<String>) -> Self {
        Self { was_sent: false, metric_label, reason: ErrorCode::Unknown.with_message(reason) }
    }

    /// A failure after the request may have been sent, so its outcome is unknown.
    pub(super) fn lost(metric_label: &'static str, reason: impl Into<String>) -> Self {
        Self { was_sent: true, ..Self::not_sent(metric_label, reason) }
    }

    /// The peer has not answered enough earlier requests for this one to be sent.
    fn backlog() -> Self {
        let reason = "the node has too many unanswered requests from this process";
        Self {
            was_sent: false,
            metric_label: "queue_full",
            reason: ErrorCode::BacklogFull.with_message(reason),
        }
    }

    fn unreachable(reason: CodedError) -> Self {
        Self { was_sent: false, metric_label: "unreachable", reason }
    }

    /// The peer's cluster ID does not match the request's.
    fn wrong_cluster() -> Self {
        Self::unreachable(
            ErrorCode::OtherCluster.with_message("it belongs to another cluster of the same name"),
        )
    }
}

impl PendingRequests {
    fn lock(&self) -> MutexGuard<'_, PendingRequestsState> {
        self.state.lock()
    }

    /// Queues a request, or fails immediately.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        message: Message,
        lane: Lane,
        cluster_id: u64,
        timeout: Duration,
    ) -> Result<ReplyHandle, EnqueueError> {
        let mut state = self.lock();
        if state.is_retired {
            return Err(EnqueueError::Retired(message));
        }
        if let Some(reason) = &state.connect_error {
            return Err(EnqueueError::Failed(CallFailure::unreachable(reason.clone())));
        }
        if !cluster_ids_compatible(state.cluster_id, cluster_id) {
            return Err(EnqueueError::Failed(CallFailure::wrong_cluster()));
        }

        let call_id = state.next_call_id;
        state.next_call_id += 1;
        let is_metered = is_metered(lane, &message);
        let calls = if is_metered { &mut state.metered } else { &mut state.unmetered };
        let bytes = calls.queued_bytes + message.body.len();
        if calls.queued.len() >= QUEUED_MAX || bytes > QUEUED_BYTES_MAX {
            return Err(EnqueueError::Failed(if calls.is_out_of_slots() {
                CallFailure::backlog()
            } else {
                CallFailure::not_sent("queue_full", "send queue full")
            }));
        }

        let timeout = timeout.min(TIMEOUT_MAX);
        let now = Instant::now();
        let deadline = now + timeout;
        let (slots, hold_until) =
            if is_metered { (slots_needed(&message), now + timeout / 2) } else { (0, deadline) };
        let (reply_tx, reply) = oneshot::channel();
        calls.queued_bytes = bytes;
        calls.queued.push(
            call_id,
            QueuedCall { message, cluster_id, slots, hold_until, deadline, reply_tx },
        );
        if state.next_deadline.is_none_or(|soonest| hold_until < soonest) {
            state.next_deadline = Some(hold_until);
            self.deadline_changed.notify_one();
        }
        drop(state);

        self.request_queued.notify_one();
        Ok(ReplyHandle {
            pending: Arc::clone(self),
            call_id,
            timeout,
            is_metered,
            reply_rx: reply,
            is_complete: false,
        })
    }

    pub(super) fn queued_count(&self) -> usize {
        self.lock().queued_count()
    }

    /// Makes the link connect, or restarts its idle timeout if it is connected.
    pub(super) fn request_connection(&self) {
        self.lock().is_connection_requested = true;
        self.request_queued.notify_one();
    }

    /// Whether a connection was requested since the last attempt to connect, or the last
    /// disconnection.
    pub(super) fn take_connection_request(&self) -> bool {
        mem::take(&mut self.lock().is_connection_requested)
    }

    /// Whether a request is queued and at least one other is pending. More are then likely to
    /// follow, so batching is worthwhile.
    pub(super) fn is_worth_batching(&self) -> bool {
        let state = self.lock();
        state.queued_count() > 0 && state.queued_count() + state.sent_count() > 1
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lock().is_idle()
    }

    /// Frees the room that a burst of requests has left in the queues.
    pub(super) fn shrink_to_fit(&self) {
        let PendingRequestsState { unmetered, metered, .. } = &mut *self.lock();
        for calls in [unmetered, metered] {
            calls.queued.shrink_to_fit();
            calls.sent.shrink_to_fit();
        }
    }

    /// Encodes queued requests into `batch` until it is full, and marks them as sent.
    pub(super) fn drain(&self, batch: &mut FrameBatch) {
        let mut state = self.lock();
        if !state.unmetered.can_send() && !state.metered.can_send() {
            return;
        }
        let now = Instant::now();
        state.unmetered.drain(batch, now);
        state.metered.drain(batch, now);
        state.silent_since.get_or_insert(now);
    }

    /// Records that data arrived, which shows that the connection is alive.
    pub(super) fn on_bytes_received(&self) {
        let mut state = self.lock();
        state.silent_since = state.silent_since.map(|_| Instant::now());
        state.read_count += 1;
    }

    /// Returns the number of socket reads, which advances even partway through a large reply.
    pub(super) fn read_count(&self) -> u64 {
        self.lock().read_count
    }

    /// Delivers a reply. Returns `false` if the caller has stopped waiting.
    pub(super) fn deliver_reply(&self, call_id: u64, reply: Message) -> bool {
        let mut state = self.lock();
        let sent = self.remove_sent(&mut state, call_id);
        if state.sent_count() == 0 {
            state.silent_since = None;
        }
        drop(state);
        sent.is_some_and(|sent| sent.reply_tx.send(Ok(reply)).is_ok())
    }

    /// Removes a sent request, and wakes the writer if it is waiting for that request's slots.
    fn remove_sent(&self, state: &mut PendingRequestsState, call_id: u64) -> Option<SentCall> {
        let Some(call) = state.metered.sent.remove(call_id) else {
            return state.unmetered.sent.remove(call_id);
        };
        if state.metered.is_out_of_slots() {
            self.request_queued.notify_one();
        }
        state.metered.sent_slots -= call.slots;
        Some(call)
    }

    /// Records a new connection to `cluster_id`, and fails requests queued for a different cluster.
    pub(super) fn on_connected(&self, peer_addr: SocketAddr, cluster_id: u64) {
        let mut state = self.lock();
        state.is_silent = false;
        state.peer_addr = Some(peer_addr);
        state.cluster_id = cluster_id;
        let mismatched =
            state.remove_queued_if(|call| !cluster_ids_compatible(call.cluster_id, cluster_id));
        drop(state);
        for call in mismatched {
            drop(call.reply_tx.send(Err(CallFailure::wrong_cluster())));
        }
    }

    /// Forgets the cluster ID, because the next connection may reach a different node.
    pub(super) fn on_disconnected(&self) {
        let mut state = self.lock();
        state.peer_addr = None;
        state.cluster_id = 0;
        state.is_connection_requested = false;
    }

    /// Returns the connected peer's cluster ID, or 0 if it is unknown.
    pub(super) fn cluster_id(&self) -> u64 {
        self.lock().cluster_id
    }

    pub(super) fn peer_addr(&self) -> Option<SocketAddr> {
        self.lock().peer_addr
    }

    /// Whether a request timed out while the peer sent no data at all.
    ///
    /// Such a connection should be replaced. After a partition heals, TCP's exponential backoff
    /// could stall it for minutes, whereas a new connection works immediately.
    pub(super) fn is_silent(&self) -> bool {
        self.lock().is_silent
    }

    /// Fails all sent requests as lost, after the connection broke.
    pub(super) fn fail_sent(&self, metric_label: &'static str, reason: &str) {
        let mut state = self.lock();
        state.silent_since = None;
        state.metered.sent_slots = 0;
        let sent = [mem::take(&mut state.unmetered.sent), mem::take(&mut state.metered.sent)];
        drop(state);
        for call in sent.into_iter().flat_map(SeqMap::into_values) {
            // Ignore callers that have stopped waiting.
            drop(call.reply_tx.send(Err(CallFailure::lost(metric_label, reason))));
        }
    }

    /// Fails all queued requests, and rejects new ones until [`PendingRequests::mark_up`].
    pub(super) fn mark_down(&self, reason: &CodedError) {
        let mut state = self.lock();
        state.connect_error = Some(reason.clone());
        let queued = state.remove_queued_if(|_| true);
        drop(state);
        for call in queued {
            drop(call.reply_tx.send(Err(CallFailure::unreachable(reason.clone()))));
        }
    }

    /// Accepts requests again, after the reconnection backoff.
    pub(super) fn mark_up(&self) {
        self.lock().connect_error = None;
    }

    /// Ends the link if no request is pending. Returns whether the link has ended.
    pub(super) fn retire_if_idle(&self) -> bool {
        let mut state = self.lock();
        state.is_retired |= state.is_idle();
        state.is_retired
    }

    /// Rejects new requests, and ends the link once the pending ones have ended.
    pub(super) fn retire(&self) {
        self.lock().is_retired = true;
        self.deadline_changed.notify_one();
    }

    /// Ends the link and all its calls.
    pub(super) fn close(&self, reason: &str) {
        let mut state = self.lock();
        state.is_retired = true;
        let queued = state.remove_queued_if(|_| true);
        drop(state);
        for call in queued {
            drop(call.reply_tx.send(Err(CallFailure::not_sent("closed", reason))));
        }
        self.fail_sent("closed", reason);
    }

    /// Fails requests as their deadlines pass. Returns once the link is retired and idle.
    pub(super) async fn timeout_loop(&self) {
        while !self.lock().is_retired {
            let deadline_changed = self.deadline_changed.notified();
            match self.fail_expired() {
                Some(next_deadline) => {
                    drop(TokioRuntime::timeout_at(next_deadline, deadline_changed).await);
                }
                None => deadline_changed.await,
            }
        }

        while let Some(next_deadline) = self.fail_expired() {
            TokioRuntime::sleep_until(next_deadline.min(Instant::now() + DRAIN_INTERVAL)).await;
        }
    }

    /// Fails the expired requests and returns the next deadline.
    fn fail_expired(&self) -> Option<Instant> {
        let mut state = self.lock();
        let now = Instant::now();
        let held_too_long = if state.metered.is_out_of_slots() {
            state.remove_queued_if(|call| call.slots > 0 && call.hold_until <= now)
        } else {
            Vec::new()
        };

        let queued = state.queued().map(|(id, call)| {
            (id, if now < call.hold_until { call.hold_until } else { call.deadline })
        });
        let sent = state.unmetered.sent.iter().chain(state.metered.sent.iter());
        let sent = sent.map(|(id, call)| (id, call.deadline));
        let mut expired = Vec::new();
        let mut next_deadline = None::<Instant>;
        for (id, deadline) in queued.chain(sent) {
            match deadline <= now {
                true => expired.push(id),
                false => next_deadline = next_deadline.into_iter().chain([deadline]).min(),
            }
        }
        state.next_deadline = next_deadline;
        drop(state);

        for call in held_too_long {
            drop(call.reply_tx.send(Err(CallFailure::backlog())));
        }
        for id in expired {
            self.time_out(id);
        }
        next_deadline
    }

    /// Fails a request with a timeout, unless it has already completed.
    fn time_out(&self, call_id: u64) {
        if let Some((reply_tx, was_sent)) = self.abandon(call_id, SILENCE_MIN) {
            let reason = if was_sent { "timed out" } else { "timed out in the send queue" };
            let failure = CallFailure { was_sent, ..CallFailure::not_sent("timeout", reason) };
            drop(reply_tx.send(Err(failure)));
        }
    }

    /// Removes a request that timed out or was cancelled. Returns its reply channel and whether it
    /// was sent, or `None` if it had already completed.
    ///
    /// Marks the connection as dead if no data has arrived since the request was sent, and for at
    /// least `silence_threshold`.
    fn abandon(&self, call_id: u64, silence_threshold: Duration) -> Option<(ReplySender, bool)> {
        let mut state = self.lock();
        let now = Instant::now();
        let (reply_tx, sent, sent_at) = if let Some(queued) = state.remove_queued(call_id) {
            (queued.reply_tx, false, now)
        } else {
            let sent = self.remove_sent(&mut state, call_id)?;
            (sent.reply_tx, true, sent.sent_at)
        };

        let is_silent = state.silent_since.is_some_and(|since| {
            since <= sent_at
                && now.saturating_duration_since(since) >= silence_threshold.max(SILENCE_MIN)
        });
        state.is_silent |= is_silent;
        drop(state);
        if is_silent {
            self.silence_detected.notify_one();
        }
        Some((reply_tx, sent))
    }
}

impl PendingRequestsState {
    fn queued_count(&self) -> usize {
        self.unmetered.queued.len() + self.metered.queued.len()
    }

    fn sent_count(&self) -> usize {
        self.unmetered.sent.len() + self.metered.sent.len()
    }

    fn is_idle(&self) -> bool {
        self.queued_count() + self.sent_count() == 0
    }

    fn queued(&self) -> impl Iterator<Item = (u64, &QueuedCall)> {
        self.unmetered.queued.iter().chain(self.metered.queued.iter())
    }

    fn remove_queued(&mut self, call_id: u64) -> Option<QueuedCall> {
        self.unmetered.remove_queued(call_id).or_else(|| self.metered.remove_queued(call_id))
    }

    fn remove_queued_if(&mut self, condition: impl Fn(&QueuedCall) -> bool) -> Vec<QueuedCall> {
        let ids: Vec<u64> =
            self.queued().filter(|(_, call)| condition(call)).map(|(id, _)| id).collect();
        ids.into_iter().filter_map(|id| self.remove_queued(id)).collect()
    }
}

impl Calls {
    fn is_out_of_slots(&self) -> bool {
        self.sent_slots >= METERED_SLOTS
    }

    fn can_send(&self) -> bool {
        !self.queued.is_empty() && !self.is_out_of_slots()
    }

    fn remove_queued(&mut self, call_id: u64) -> Option<QueuedCall> {
        let call = self.queued.remove(call_id)?;
        self.queued_bytes -= call.message.body.len();
        Some(call)
    }

    fn drain(&mut self, batch: &mut FrameBatch, now: Instant) {
        while !batch.is_full()
            && !self.is_out_of_slots()
            && let Some((call_id, call)) = self.queued.pop_first()
        {
            let QueuedCall { message, slots, deadline, reply_tx, .. } = call;
            self.queued_bytes -= message.body.len();
            self.sent_slots += slots;
            let remaining = deadline.saturating_duration_since(now);
            batch.push(Frame { call_id, remaining, message });
            self.sent.push(call_id, SentCall { slots, sent_at: now, deadline, reply_tx });
        }
    }
}

/// A handle for awaiting a reply. Dropping it cancels the request.
#[derive(Debug)]
pub(super) struct ReplyHandle {
    pending: Arc<PendingRequests>,
    call_id: u64,
    /// The request's timeout. A cancelled request marks the connection as dead only if the peer has
    /// been silent for at least this long.
    timeout: Duration,
    is_metered: bool,
    reply_rx: oneshot::Receiver<Result<Message, CallFailure>>,
    /// Whether the request has ended, so that dropping the handle has nothing to cancel.
    is_complete: bool,
}

impl ReplyHandle {
    /// Like [`reply`](Self::reply), but also enforces the timeout on the caller's runtime.
    pub(super) async fn reply_with_own_timer(self) -> Result<Message, CallFailure> {
        let Self { call_id, timeout, .. } = self;
        let pending = Arc::clone(&self.pending);
        let mut reply = pin!(self.reply());
        if let Ok(reply) = TokioRuntime::timeout(timeout, &mut reply).await {
            return reply;
        }

        // Whichever timer removes the request reports whether it was sent.
        pending.time_out(call_id);
        reply.await
    }

    pub(super) async fn reply(mut self) -> Result<Message, CallFailure> {
        let reply = (&mut self.reply_rx).await;
        self.is_complete = true;
        reply
            .unwrap_or_else(|_gone| Err(CallFailure::lost("closed", "the connection's task ended")))
    }
}

impl Drop for ReplyHandle {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        if self.is_metered {
            // If the request was sent, it still holds its slots on the peer.
            drop(self.pending.lock().remove_queued(self.call_id));
        } else {
            drop(self.pending.abandon(self.call_id, self.timeout));
        }
    }
}
