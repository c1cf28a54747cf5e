//! The spans of requests that this node serves, in the traces of their callers. Only with the feature `otel`.

use tracing::Span;

use crate::{
    base::otel,
    transport::{Kind, Message, Request},
};

/// Puts a span into the trace of its request, if the request is a user's.
pub(crate) fn join(span: &Span, request: &Message) {
    if matches!(request.kind, Kind::Propose | Kind::Read | Kind::ReadLocal) {
        otel::join(span, request.request);
    }
}

/// Gives each request that is served with others a span of its own, until it is answered.
pub(crate) fn apart(node: u64, request: Request) -> Request {
    let span = tracing::debug_span!("serve", node, kind = ?request.message.kind);
    join(&span, &request.message);
    let answer = request.answer;
    let answer = Box::new(move |reply| {
        drop(span);
        answer(reply);
    });
    Request { answer, ..request }
}
