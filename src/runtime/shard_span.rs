//! Names a node's shard in its log lines, because the shards of one process reuse the same node IDs.
//!
//! Each thread of the node stays inside a `shard` span, which thus also covers the lines of openraft
//! and of the state machine. That span is never the parent of an OpenTelemetry span, or all requests
//! would end up in one trace.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

use tracing::{Span, span::EnteredSpan};

/// The span of a node that belongs to a shard. The default, for any other node, does nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardSpan(Option<(Arc<str>, Span)>);

/// Keeps a thread inside its shard's span. The fields are dropped in this order.
struct Entered {
    #[cfg(feature = "otel")]
    _no_trace: opentelemetry::ContextGuard,
    _span: EnteredSpan,
    shard: ShardSpan,
}

thread_local! {
    static ENTERED: RefCell<Option<Entered>> = const { RefCell::new(None) };
}

impl ShardSpan {
    /// Creates the span for the shard with the cluster name `name`.
    pub(crate) fn new(name: &str) -> Self {
        // Every filter that shows a line also enables a span at the highest level.
        Self(Some((name.into(), tracing::error_span!(parent: None, "shard", name = %name))))
    }

    /// Returns the span of the node that owns this thread.
    pub(crate) fn of_thread() -> Self {
        ENTERED
            .with_borrow(|entered| entered.as_ref().map(|it| it.shard.clone()))
            .unwrap_or_default()
    }

    /// Enters the span until this thread calls [`exit_thread`](Self::exit_thread).
    pub(crate) fn enter_thread(&self) {
        let Some((_, span)) = &self.0 else { return };
        ENTERED.set(Some(Entered {
            _span: span.clone().entered(),
            #[cfg(feature = "otel")]
            _no_trace: opentelemetry::Context::new().attach(),
            shard: self.clone(),
        }));
    }

    /// Call this before the thread ends, while the subscriber's thread-local data still exists.
    pub(crate) fn exit_thread() {
        drop(ENTERED.take());
    }

    /// Returns a child of the current span that names the shard, for work on behalf of a caller.
    pub(crate) fn within_current(&self) -> Span {
        let current = Span::current();
        match &self.0 {
            Some((name, span)) if *span != current => tracing::error_span!("shard", name = %name),
            _ => current,
        }
    }

    /// Wraps the work of a new thread, so that it runs inside this span.
    pub(crate) fn wrap<T, F: FnOnce() -> T>(self, work: F) -> impl FnOnce() -> T {
        move || {
            self.enter_thread();
            let result = catch_unwind(AssertUnwindSafe(work));
            Self::exit_thread();
            result.unwrap_or_else(|panic| resume_unwind(panic))
        }
    }

    /// Whether `span` is the one that this thread never leaves.
    #[cfg(feature = "otel")]
    pub(crate) fn is_thread_span(span: &Span) -> bool {
        Self::of_thread().0.is_some_and(|(_, own)| own == *span)
    }
}
