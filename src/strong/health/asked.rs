//! What this member has answered lately to questions about the cluster.
//!
//! Owns [`Asked`]. Reports make all members talk to each other, so callers that come together share one answer.

use std::sync::{Arc, PoisonError};

use tokio::sync::Mutex;

use crate::{
    base::runtime::Runtime,
    facts::report::{Recovery, Report},
    why::Why,
};

/// What was answered last, and who may ask now.
#[derive(Debug)]
pub(in crate::strong) struct Asked<R: Runtime> {
    pub(super) report: Mutex<Option<(R::Instant, Report)>>,
    pub(super) why: Mutex<Option<(R::Instant, Why)>>,
    pub(super) search: Arc<Mutex<()>>,
    /// What the warning of a missing majority offers.
    recovery: std::sync::Mutex<Option<Recovery>>,
}

impl<R: Runtime> Default for Asked<R> {
    fn default() -> Self {
        Self {
            report: Mutex::default(),
            why: Mutex::default(),
            search: Arc::default(),
            recovery: std::sync::Mutex::default(),
        }
    }
}

impl<R: Runtime> Asked<R> {
    pub(super) fn offer(&self, recovery: Option<Recovery>) {
        *self.recovery.lock().unwrap_or_else(PoisonError::into_inner) = recovery;
    }

    pub(super) fn offered(&self) -> Option<Recovery> {
        self.recovery.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
