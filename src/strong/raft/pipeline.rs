//! Pipelined log replication to one follower.
//!
//! [`ReplicationPipeline`] turns openraft's stream of `AppendEntries` requests into a stream of
//! results. Many requests can be in flight, so entries do not wait for earlier round trips. Their
//! total size follows the follower's throughput; see [`in_flight_bytes_max`].
//!
//! An empty request only carries the commit index. It is deferred for [`COMMIT_UPDATE_DELAY`], in
//! case a request with entries can carry the index instead. Otherwise every write would cost two
//! messages per follower. A follower's watchers would notice that delay, so such a follower gets one
//! update per delay at once.
//!
//! On a slow link, a request is truncated to the [send
//! window](crate::transport::transfer::send_window), and ends the stream. openraft treats the reply
//! as a partial success, and starts a new stream with the remaining entries. A follower with too
//! many unapplied entries is *paused*: its next request is held back until it has applied them, and
//! also ends the stream. So does a request that waits out the leader's
//! [silence](crate::strong::leader_silence).
//!
//! # Invariants
//!
//! - Requests are sent, and results are returned, in openraft's order. The transport must deliver
//!   them in that order too. Otherwise openraft could see a conflict at an entry that has just been
//!   acknowledged, which it treats as a lost log.
//! - A request is dropped only if it is empty and a later request supersedes it. That makes no
//!   reply look fresher than it is, because openraft credits a reply with the sending time of the
//!   earliest request that ends at the same entry.
//! - A success acknowledges only the last entry of the request as it was sent.
//! - The stream ends with the first reply that is not a full success. openraft then works out what
//!   the follower needs, and starts a new stream.

use std::{
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream::FuturesOrdered};
use openraft::{
    alias::LogIdOf,
    errors::RPCError,
    raft::{AppendEntriesRequest, AppendResult},
};

use super::{
    peer_client::RaftPeerClient,
    types::{TypeConfig, payload_bytes},
    wire::AppendReply,
};
use crate::{
    config::Config,
    runtime::{BoxFuture, Instant, Runtime},
    transport::{Lane, transfer::send_window::WINDOW_BYTES_MIN},
};

/// The pipeline depth. Entries that arrive while the pipeline is full are combined into one
/// request.
const IN_FLIGHT_MAX: usize = 256;

/// The pipeline depth until a follower has replied that its requests share fsyncs. Otherwise, every
/// request in flight adds an fsync to the latency.
const SERIAL_IN_FLIGHT_MAX: usize = 8;

/// The most bytes in flight, as a multiple of `Config::append_bytes_max` and in total.
const IN_FLIGHT_BATCHES_MAX: u64 = 16;
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;

/// How long a commit index update waits for entries to piggyback on.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(1);

/// How often a request that cannot reach the follower is resent. openraft logs a warning for every
/// failure that it sees, and this hides most of them. The log cannot be purged past the request in
/// the meantime.
const RESENDS_MAX: u32 = 4;

/// The time between attempts to replicate to a follower, both here and in openraft.
pub(super) const RESEND_INTERVAL: Duration = Duration::from_millis(200);

type Request<R> = AppendEntriesRequest<TypeConfig<R>>;
type Reply<R> = Result<AppendReply<R>, RPCError<TypeConfig<R>>>;
type AppendOutcome<R> = Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>;

/// A reply, with the log range and size of its request.
struct CompletedAppend<R: Runtime> {
    prev_log_id: Option<LogIdOf<TypeConfig<R>>>,
    last_log_id: Option<LogIdOf<TypeConfig<R>>>,
    bytes: u64,
    /// Set if the request was large enough to reveal the follower's throughput.
    delivery: Option<Delivery>,
    reply: Reply<R>,
}

/// How long a request took, and its size together with the requests that were ahead of it.
#[derive(Clone, Copy)]
struct Delivery {
    bytes: u64,
    elapsed: Duration,
}

/// When a queued request goes out to the follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Departure {
    Now,
    AfterPause,
}

/// An empty request that is sent at its deadline unless a later request supersedes it.
struct DeferredAppend<R: Runtime> {
    request: Request<R>,
    deadline: R::Instant,
}

/// A sleep, and the instant at which it ends.
struct Timer<R: Runtime> {
    deadline: R::Instant,
    sleep: Pin<Box<R::Sleep>>,
}

/// The replication pipeline to one follower.
pub(super) struct ReplicationPipeline<'a, R: Runtime, S> {
    client: &'a RaftPeerClient<R>,
    /// The requests from openraft. `None` once they end, or the stream is to end early.
    input: Option<S>,
    deferred: Option<DeferredAppend<R>>,
    commit_update_delay: Duration,
    /// When a commit index update was last sent without a delay.
    prompt_update_at: Option<R::Instant>,
    /// The timer for deferred requests. Most are superseded before their deadline, so the timer is
    /// reused rather than reset for each batch. It may therefore fire early.
    timer: Option<Timer<R>>,
    in_flight: FuturesOrdered<BoxFuture<'a, CompletedAppend<R>>>,
    bytes_in_flight: u64,
    bytes_max: u64,
}

impl<'a, R: Runtime, S> ReplicationPipeline<'a, R, S> {
    pub(crate) fn new(client: &'a RaftPeerClient<R>, input: S) -> Self {
        Self {
            client,
            input: Some(input),
            deferred: None,
            commit_update_delay: COMMIT_UPDATE_DELAY,
            prompt_update_at: None,
            timer: None,
            in_flight: FuturesOrdered::new(),
            bytes_in_flight: 0,
            bytes_max: client.shared.config.append_bytes_max,
        }
    }

    /// Whether the limits on in-flight requests and bytes allow another request.
    fn has_capacity(&self) -> bool {
        // Until it sees a success, openraft backs off before each request. A second request would
        // start a delay that holds up the stream even after the first has succeeded.
        if self.client.is_failing.load(Relaxed) {
            return self.in_flight.is_empty();
        }
        let requests_max =
            if self.client.group_commits() { IN_FLIGHT_MAX } else { SERIAL_IN_FLIGHT_MAX };
        self.in_flight.len() < requests_max && self.bytes_in_flight < self.bytes_max
    }

    /// Sends a request with entries immediately, and defers an empty one.
    fn send_or_defer(&mut self, request: Request<R>) {
        let superseded = self.deferred.take();
        if !request.entries.is_empty() {
            let is_paused = self.client.is_paused();
            if is_paused && let Some(deferred) = superseded {
                // The follower needs the commit index to apply its backlog.
                self.send(deferred.request, Departure::Now);
            }
            let departure = if is_paused { Departure::AfterPause } else { Departure::Now };
            return self.send(request, departure);
        }

        if self.client.has_watchers.load(Relaxed)
            && self.prompt_update_at.is_none_or(|at| at.elapsed() >= self.commit_update_delay)
        {
            self.prompt_update_at = Some(R::Instant::now());
            return self.send(request, Departure::Now);
        }

        // Keep the earlier deadline, so that a series of empty requests cannot delay the update
        // forever.
        let deadline = superseded.map(|deferred| deferred.deadline);
        let deadline = deadline.unwrap_or_else(|| R::Instant::now() + self.commit_update_delay);
        self.deferred = Some(DeferredAppend { request, deadline });
    }

    /// Queues a request.
    fn send(&mut self, mut request: Request<R>, departure: Departure) {
        let wait_out_pause = departure == Departure::AfterPause;
        let client = self.client;
        let mut bytes: u64 = request.entries.iter().map(payload_bytes::<R>).sum();
        let is_large = bytes > 0 && self.bytes_in_flight + bytes > WINDOW_BYTES_MIN;
        // Only large or held-back requests are subject to the send window.
        let window = (is_large || wait_out_pause).then(|| *client.window.lock());
        if let Some(window) = window
            && (self.bytes_in_flight + bytes > window.bytes()
                || window.has_timed_out()
                || wait_out_pause)
        {
            bytes = truncate(&mut request, window.bytes().saturating_sub(self.bytes_in_flight));
            // A later request would leave a gap in the log, or overtake this one.
            self.input = None;
        }

        let silence = &client.shared.store.shared.leader_silence;
        let term = request.vote.leader_id.term;
        let is_silent = silence.is_silent(term);
        if is_silent {
            // When the silence ends, a later request could leave before this one has been woken.
            self.input = None;
        }

        self.bytes_in_flight += bytes;
        let queued_bytes = self.bytes_in_flight;
        let prev_log_id = request.prev_log_id;
        let last = request.last_log_id();

        // Only a request that is alone in flight can be resent without being overtaken.
        let may_resend = client.append_lane == Lane::Log && client.is_failing.load(Relaxed);
        self.in_flight.push_back(Box::pin(async move {
            let mut resends = 0;
            loop {
                // Wait instead of failing, which would count against the link.
                if is_silent || resends > 0 {
                    silence.wait_for_end(term).await;
                }

                let sent_at = is_large.then(R::Instant::now);
                let reply = match window {
                    None => client.append(&request, client.shared.config.append_timeout).await,
                    // Boxed to keep the common case small.
                    Some(window) => {
                        Box::pin(async {
                            if wait_out_pause {
                                client.wait_while_paused(&request).await?;
                            }
                            client.append_large(&request, window, queued_bytes).await
                        })
                        .await
                    }
                };

                if may_resend
                    && resends < RESENDS_MAX
                    && matches!(reply, Err(RPCError::Unreachable(_)))
                {
                    resends += 1;
                    R::sleep(RESEND_INTERVAL).await;
                    continue;
                }

                let delivery =
                    sent_at.map(|at| Delivery { bytes: queued_bytes, elapsed: at.elapsed() });
                return CompletedAppend { prev_log_id, last_log_id: last, bytes, delivery, reply };
            }
        }));
    }

    /// Sends the deferred request, if any.
    fn send_deferred(&mut self) {
        if let Some(DeferredAppend { request, .. }) = self.deferred.take() {
            self.send(request, Departure::Now);
        }
    }

    /// Waits for the deadline, re-arming the timer if it was set for an earlier one.
    fn poll_deadline(&mut self, deadline: R::Instant, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let timer = self.timer.get_or_insert_with(|| Timer {
                deadline,
                sleep: Box::pin(R::sleep_until(deadline)),
            });
            ready!(timer.sleep.poll_unpin(cx));
            let reached = timer.deadline >= deadline;
            self.timer = None;
            if reached {
                return Poll::Ready(());
            }
        }
    }

    /// Ends the stream, and abandons the requests that are deferred or in flight.
    fn close(&mut self) {
        self.input = None;
        self.deferred = None;
        self.in_flight.clear();
    }

    /// Converts a reply to a result for openraft.
    fn on_reply(&mut self, completed: CompletedAppend<R>) -> AppendOutcome<R> {
        let CompletedAppend { prev_log_id, last_log_id: last, bytes, delivery, reply } = completed;
        self.client.is_failing.store(reply.is_err(), Relaxed);
        self.bytes_in_flight -= bytes;
        if let Some(delivery) = delivery {
            self.bytes_max = in_flight_bytes_max(&self.client.shared.config, delivery);
        }

        let result = reply.map(|reply| reply.into_raft(prev_log_id, last));
        // The stream continues only if the follower accepted the whole request.
        if !matches!(&result, Ok(Ok(matching)) if *matching == last) {
            self.close();
        }
        result
    }
}

/// Returns how many bytes may be in flight after `delivery`.
///
/// A follower receives at most this much per round trip and fsync, so a small limit would keep it
/// from catching up. A large one would make requests time out on a slow link. The limit is
/// therefore what the follower can take in a quarter of the timeout, at the rate of `delivery`.
fn in_flight_bytes_max(config: &Config, Delivery { bytes, elapsed }: Delivery) -> u64 {
    let in_time =
        u128::from(bytes) * (config.append_timeout / 4).as_micros() / elapsed.as_micros().max(1);
    // Limit the growth, because a rate limiter may let a short burst through at full speed.
    let measured = u64::try_from(in_time).unwrap_or(u64::MAX).min(4 * bytes);
    let ceiling = IN_FLIGHT_BYTES_MAX.min(IN_FLIGHT_BATCHES_MAX * config.append_bytes_max);
    measured.min(ceiling).max(config.append_bytes_max)
}

/// Drops the entries after the one that takes the request's size past `bytes_max`, so at least one
/// entry remains. Returns the new size.
fn truncate<R: Runtime>(request: &mut Request<R>, bytes_max: u64) -> u64 {
    let mut bytes = 0;
    request.entries.retain(|entry| {
        let is_kept = bytes <= bytes_max;
        if is_kept {
            bytes += payload_bytes::<R>(entry);
        }
        is_kept
    });
    bytes
}

impl<R, S> futures_util::Stream for ReplicationPipeline<'_, R, S>
where
    R: Runtime,
    S: futures_util::Stream<Item = Request<R>> + Unpin,
{
    type Item = AppendOutcome<R>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<AppendOutcome<R>>> {
        let this = &mut *self;
        loop {
            // Polling also starts the requests that were just queued.
            if let Poll::Ready(Some(completed)) = this.in_flight.poll_next_unpin(cx) {
                return Poll::Ready(Some(this.on_reply(completed)));
            }

            if this.has_capacity()
                && let Some(input) = &mut this.input
                && let Poll::Ready(request) = input.poll_next_unpin(cx)
            {
                match request {
                    Some(request) => this.send_or_defer(request),
                    None => {
                        this.input = None;
                        this.send_deferred();
                    }
                }
                continue;
            }

            match this.deferred {
                Some(DeferredAppend { deadline, .. }) => ready!(this.poll_deadline(deadline, cx)),
                None if this.input.is_none() && this.in_flight.is_empty() => {
                    return Poll::Ready(None);
                }
                None => return Poll::Pending,
            }
            this.send_deferred();
        }
    }
}

#[cfg(test)]
mod tests;
