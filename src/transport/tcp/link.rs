//! A link: the outbound connection to one peer on one lane, with automatic reconnection.
//!
//! A [`Lane`](crate::transport::Lane) is a traffic class, such as heartbeats or snapshots, with its
//! own connection.
//!
//! The link's task connects on demand, writes the requests in [`PendingRequests`] and delivers the
//! replies. It never resends a request, and exits after [`LinkTarget::idle_timeout`].
//!
//! After a failure, requests fail fast during a jittered exponential backoff of up to
//! [`BACKOFF_MAX`]. Only a reply resets the backoff. Otherwise, a peer that accepts and then hangs
//! up would be dialed in a tight loop.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    dial::{Connection, dial},
    frame_batch::FrameBatch,
    link_target::LinkTarget,
    pending::PendingRequests,
    stream::{FrameReader, StreamError},
};
use crate::{
    error::ErrorCode,
    runtime::{AsyncRuntime, Runtime, TokioRuntime},
    telemetry::metric,
};

/// Upper bound of the first backoff.
const BACKOFF_BASE: Duration = Duration::from_millis(25);

/// Upper bound of any backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The state owned by a link's task.
pub(super) struct Link<F: Fn() -> bool> {
    pub(super) target: LinkTarget,
    pub(super) pending: Arc<PendingRequests>,
    /// Unregisters the link if it has no pending requests, and returns whether it did.
    pub(super) try_retire: F,
}

impl<F: Fn() -> bool> Drop for Link<F> {
    /// Fails all pending requests, so that no caller hangs even if the runtime shuts down.
    fn drop(&mut self) {
        self.pending.close("the connection's task ended");
        (self.try_retire)();
    }
}

impl<F: Fn() -> bool + Send + Sync> Link<F> {
    /// Runs the link until it is idle and has been unregistered.
    pub(super) async fn run(self) {
        tokio::select! {
            biased;
            // Poll timeouts first, so that heavy traffic cannot starve them.
            () = self.pending.timeout_loop() => {}
            () = reconnect_loop(&self.target, &self.pending, &self.try_retire) => {}
        }
    }
}

/// Connects and reconnects on demand, until the link is idle and `try_retire` succeeds.
async fn reconnect_loop(
    target: &LinkTarget,
    pending: &PendingRequests,
    try_retire: impl Fn() -> bool + Sync + Send,
) {
    let mut failures = 0;
    // Log each error code once per outage. Behind a proxy, the text varies between attempts.
    let mut logged_codes = BTreeSet::new();
    loop {
        if !pending.take_connection_request() && pending.queued_count() == 0 {
            let wake =
                TokioRuntime::timeout(target.idle_timeout, pending.request_queued.notified()).await;
            if wake.is_err() && try_retire() {
                return;
            }
            continue;
        }

        let reason = match Box::pin(dial(target)).await {
            Ok(Connection { mut reader, mut writer, revoked, addr, responder }) => {
                tracing::debug!(%target, "connected");
                pending.on_connected(addr, responder.cluster_id);
                let mut has_replied = false;
                let error = tokio::select! {
                    biased;
                    error = run_connection(target, pending, &mut reader, &mut writer, &mut has_replied) => error,
                    () = revoked => Some(StreamError::Other(
                        "the other side is no longer trusted, because its certificate expired, or \
                         its CA or secret was removed",
                    )),
                };
                pending.on_disconnected();
                if has_replied {
                    failures = 0;
                    logged_codes.clear();
                }

                // Without an error, the connection was closed because it was idle.
                let Some(reason) = error.map(|error| error.to_string()) else { continue };
                target.resolver.demote(&target.dial_addr, addr);
                pending.fail_sent("broken", &reason);
                if has_replied {
                    // The peer was healthy a moment ago, so reconnect without a backoff.
                    tracing::debug!(%target, reason, "connection lost");
                    continue;
                }
                ErrorCode::Unknown.with_message(reason)
            }
            Err(reason) => reason,
        };

        if logged_codes.insert(reason.code) {
            if is_routine(target, reason.code) {
                tracing::info!(%target, reason = reason.text, "failed to connect");
            } else {
                tracing::warn!(%target, reason = reason.text, "failed to connect");
            }
        }

        pending.mark_down(&reason);
        failures += 1;
        TokioRuntime::sleep(backoff(failures)).await;
        pending.mark_up();
    }
}

/// Whether a first start, a restart or a healing of the peer causes this error. If the peer stays
/// away, the leader warns of it, or the requests fail.
fn is_routine(target: &LinkTarget, code: ErrorCode) -> bool {
    use ErrorCode::{HungUp, NameNotFound, NotListening, OtherDisk, OtherNode, Unknown};
    match code {
        NotListening | NameNotFound | OtherDisk | OtherNode => true,
        HungUp | Unknown => target.from.is_some(),
        _ => false,
    }
}

/// Exponential backoff with full jitter, to avoid a thundering herd when a node restarts.
fn backoff(failures: u32) -> Duration {
    // Cap the exponent so that the shift cannot overflow.
    let doubled = BACKOFF_BASE.saturating_mul(1 << (failures - 1).min(16));
    let bound = u64::try_from(doubled.min(BACKOFF_MAX).as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(TokioRuntime::random_below(bound + 1))
}

/// Exchanges requests and replies until the connection ends. Returns `None` on idle timeout.
async fn run_connection<R, W>(
    target: &LinkTarget,
    pending: &PendingRequests,
    reader: &mut FrameReader<R>,
    writer: &mut W,
    has_replied: &mut bool,
) -> Option<StreamError>
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    tokio::select! {
        biased;
        error = read_replies(pending, reader, has_replied) => Some(error),
        error = write_requests(target, pending, writer) => error,
        error = wait_until_silent(pending) => Some(error),
    }
}

/// Delivers replies to their callers until the connection fails, and records whether any arrived.
async fn read_replies<R>(
    pending: &PendingRequests,
    reader: &mut FrameReader<R>,
    has_replied: &mut bool,
) -> StreamError
where
    R: AsyncRead + Unpin + Send,
{
    loop {
        match reader.next_buffered() {
            Ok(Some(frame)) => {
                *has_replied = true;
                if !pending.deliver_reply(frame.call_id, frame.message) {
                    metric::REPLIES_LATE.add(1);
                }
            }
            Ok(None) => {
                if let Err(error) = reader.fill().await {
                    return error;
                }
                pending.on_bytes_received();
            }
            Err(error) => {
                metric::FRAMES_REFUSED.add(1);
                return error;
            }
        }
    }
}

/// Writes queued requests. Returns `None` on idle timeout.
async fn write_requests<W>(
    target: &LinkTarget,
    pending: &PendingRequests,
    writer: &mut W,
) -> Option<StreamError>
where
    W: AsyncWrite + Unpin + Send,
{
    let mut batch = FrameBatch::default();
    loop {
        if pending.is_worth_batching() {
            // Let concurrent callers enqueue their requests, so that one write covers them all.
            TokioRuntime::yield_now().await;
        }
        pending.drain(&mut batch);
        if !batch.is_empty() {
            if let Err(error) = batch.write_to(writer).await {
                return Some(error);
            }
            continue;
        }

        let wake = TokioRuntime::timeout(target.idle_timeout, pending.request_queued.notified());
        match batch.wait_or_shrink(wake).await {
            None => pending.shrink_to_fit(),
            Some(Err(_elapsed)) if pending.is_idle() => return None,
            Some(_) => {}
        }
    }
}

/// Completes when a request has timed out without any data from the peer.
async fn wait_until_silent(pending: &PendingRequests) -> StreamError {
    loop {
        pending.silence_detected.notified().await;
        if pending.is_silent() {
            return StreamError::Other("the peer stopped responding");
        }
    }
}
