//! Spans of one request in one trace, on all nodes.
//!
//! Owns what OpenTelemetry needs beyond `tracing`. The library's spans reach a collector through the layer of
//! `tracing-opentelemetry`, which the program installs. A request is named after the trace of its caller, and that name travels with
//! it, with whether the trace is recorded. So a node can put its own span into the same trace.
//!
//! Invariant: nodes record what the caller records, and no more. Requests outside any trace are for the node's own sampler.
//!
//! Does not: export anything, or choose a collector.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use opentelemetry::{
    Context,
    trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState},
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::ids::RequestId;

/// In the header of a frame: the request belongs to a trace, and that is recorded.
const TRACED: u8 = 1;
const RECORDED: u8 = 2;

/// Requests in a trace, each at the place that follows from its name: the lower half of that, with whether it is recorded in place
/// of the last bit. A later one may take the place, and then a span is missing.
static TRACES: [AtomicU64; 1 << 16] = [const { AtomicU64::new(0) }; 1 << 16];

#[expect(clippy::cast_possible_truncation, reason = "a part of the name will do")]
fn place(request: RequestId) -> (&'static AtomicU64, u64) {
    let (upper, lower) = ((request >> 64) as u64, request as u64);
    (&TRACES[((upper ^ lower >> 1) as usize) % TRACES.len()], lower & !1)
}

/// Remembers that a request belongs to a trace.
pub(crate) fn note(request: RequestId, is_recorded: bool) {
    let (place, name) = place(request);
    place.store(name | u64::from(is_recorded), Relaxed);
}

/// Whether the trace of a request is recorded. `None` if it belongs to none.
fn is_recorded(request: RequestId) -> Option<bool> {
    let (place, name) = place(request);
    let found = place.load(Relaxed);
    (found != 0 && found & !1 == name).then_some(found & 1 == 1)
}

/// What the header of a frame says of its request.
pub(crate) fn flags(request: RequestId) -> u8 {
    match is_recorded(request) {
        None => 0,
        Some(false) => TRACED,
        Some(true) => TRACED | RECORDED,
    }
}

/// Takes up what the header of a frame says.
pub(crate) fn arrives(request: RequestId, flags: u8) {
    if flags & TRACED != 0 {
        note(request, flags & RECORDED != 0);
    }
}

/// The trace id of the caller's current span, as a request id.
pub(crate) fn current() -> Option<RequestId> {
    let context = Span::current().context();
    let span = context.span();
    let known = span.span_context();
    // One that is not recorded may have no span of its own.
    let request = RequestId::from_be_bytes(known.trace_id().to_bytes());
    (request != 0).then(|| {
        note(request, known.is_sampled());
        request
    })
}

/// Puts a span into the trace of its request, if that belongs to one.
pub(crate) fn join(span: &Span, request: RequestId) {
    let Some(is_recorded) = is_recorded(request) else { return };
    // Which span of the caller it was does not travel with it.
    let [.., a, b, c, d, e, f, g, h] = request.to_be_bytes();
    let parent = SpanContext::new(
        TraceId::from_bytes(request.to_be_bytes()),
        SpanId::from_bytes([a, b, c, d, e, f, g, h | 1]),
        TraceFlags::default().with_sampled(is_recorded),
        true,
        TraceState::default(),
    );
    // This fails for a span that is not recorded, which needs no parent.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent));
}
