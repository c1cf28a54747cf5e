//! Prometheus metrics and distributed trace context.

pub(crate) mod cgroup;
pub(crate) mod metric;
#[cfg(feature = "otel")]
pub(crate) mod otel;
pub(crate) mod process;
pub(crate) mod trace_context;
pub(crate) mod warn_once;
