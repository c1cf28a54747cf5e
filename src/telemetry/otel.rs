//! Propagates OpenTelemetry trace context between nodes.
//!
//! A request uses its caller's trace ID as its request ID, and the frame header carries the
//! sampling decision. Each node can thus attach its spans to the caller's trace, and records them
//! only if the caller does. Requests outside a trace are left to the node's own sampler.
//!
//! The application exports the spans by installing a `tracing-opentelemetry` layer.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use opentelemetry::{
    Context,
    trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState},
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::{runtime::shard_span::ShardSpan, types::ids::RequestId};

/// Frame header flag: the request belongs to a trace.
const TRACED: u8 = 1;
/// Frame header flag: the trace is sampled.
const SAMPLED: u8 = 2;

/// A direct-mapped cache of traced requests. A slot holds the low 64 bits of the request ID, with
/// the last bit replaced by the sampled flag. A collision evicts the older request and loses a
/// span.
static TRACES: [AtomicU64; 1 << 16] = [const { AtomicU64::new(0) }; 1 << 16];

/// Returns a request's slot, and the tag that identifies the request in that slot.
#[expect(clippy::cast_possible_truncation, reason = "part of the ID is enough for a cache tag")]
fn cache_slot(request: RequestId) -> (&'static AtomicU64, u64) {
    let upper = (request >> 64) as u64;
    let lower = request as u64;
    (&TRACES[((upper ^ lower >> 1) as usize) % TRACES.len()], lower & !1)
}

/// Remembers that a request belongs to a trace.
pub(crate) fn register_trace(request: RequestId, is_sampled: bool) {
    let (slot, tag) = cache_slot(request);
    slot.store(tag | u64::from(is_sampled), Relaxed);
}

/// Whether the request's trace is sampled, or `None` if it has no trace.
fn is_sampled(request: RequestId) -> Option<bool> {
    let (slot, tag) = cache_slot(request);
    let found = slot.load(Relaxed);
    (found != 0 && found & !1 == tag).then_some(found & 1 == 1)
}

/// Returns the trace flags for an outgoing frame.
pub(crate) fn flags(request: RequestId) -> u8 {
    match is_sampled(request) {
        None => 0,
        Some(false) => TRACED,
        Some(true) => TRACED | SAMPLED,
    }
}

/// Records the trace flags of an incoming frame.
pub(crate) fn on_frame_received(request: RequestId, flags: u8) {
    if flags & TRACED != 0 {
        register_trace(request, flags & SAMPLED != 0);
    }
}

/// Returns the trace ID of the current span as a request ID, and registers it as traced.
pub(crate) fn current_trace_id() -> Option<RequestId> {
    let current = Span::current();
    if ShardSpan::is_thread_span(&current) {
        return None;
    }
    let context = current.context();
    let span = context.span();
    let span_context = span.span_context();
    // Check only the trace ID, because an unsampled context may have no span ID.
    let request = RequestId::from_be_bytes(span_context.trace_id().to_bytes());
    (request != 0).then(|| {
        register_trace(request, span_context.is_sampled());
        request
    })
}

/// Attaches `span` to the request's trace, if it has one.
pub(crate) fn attach_to_trace(span: &Span, request: RequestId) {
    let Some(is_sampled) = is_sampled(request) else { return };
    // The caller's span ID is not transmitted, so derive a nonzero one from the request ID.
    let [.., a, b, c, d, e, f, g, h] = request.to_be_bytes();
    let parent = SpanContext::new(
        TraceId::from_bytes(request.to_be_bytes()),
        SpanId::from_bytes([a, b, c, d, e, f, g, h | 1]),
        TraceFlags::default().with_sampled(is_sampled),
        // The parent span is remote.
        true,
        TraceState::default(),
    );
    // This fails for a span that is not recorded, which needs no parent.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent));
}
