//! A single-flight cache for diagnostic reports.
//!
//! A diagnosis makes every member contact every other, so concurrent callers share one result.

use std::sync::Arc;

use crate::{
    runtime::{Runtime, sync::Mutex},
    status::report::{Recovery, Report},
    why::Why,
};

/// The latest results. Each lock is held while its result is recomputed.
#[derive(Debug)]
pub(crate) struct ReportCache<R: Runtime> {
    /// This node's report, and when it was built.
    pub(super) report: tokio::sync::Mutex<Option<(R::Instant, Report)>>,
    /// The diagnosis of the whole cluster, and when it was made.
    pub(super) diagnosis: tokio::sync::Mutex<Option<(R::Instant, Why)>>,
    /// Allows one log search for a request trace at a time.
    pub(super) search_lock: Arc<tokio::sync::Mutex<()>>,
    /// The parameters that the quorum-loss warning suggests for a forced recovery, which turns one
    /// survivor into a new cluster.
    recovery: Mutex<Option<Recovery>>,
}

impl<R: Runtime> Default for ReportCache<R> {
    fn default() -> Self {
        Self {
            report: tokio::sync::Mutex::default(),
            diagnosis: tokio::sync::Mutex::default(),
            search_lock: Arc::default(),
            recovery: Mutex::default(),
        }
    }
}

impl<R: Runtime> ReportCache<R> {
    pub(super) fn set_suggested_recovery(&self, recovery: Option<Recovery>) {
        *self.recovery.lock() = recovery;
    }

    pub(super) fn suggested_recovery(&self) -> Option<Recovery> {
        self.recovery.lock().clone()
    }
}
