//! Tracks which client queries are running.
//!
//! A slow query delays `apply`, so its node appears to lag. A client asks whether its own query is
//! running before it gives up on such a node, or it would run the query a second time elsewhere.

use crate::{runtime::sync::Mutex, types::ids::RequestId};

/// The request IDs of the running queries. Each occupies a thread, so there are few.
#[derive(Debug, Default)]
pub(super) struct RunningQueries(Mutex<Vec<RequestId>>);

impl RunningQueries {
    /// Lists a query as running until the guard is dropped.
    pub(super) fn begin(&self, id: RequestId) -> RunningQuery<'_> {
        self.0.lock().push(id);
        RunningQuery { queries: self, id }
    }

    pub(super) fn ids(&self) -> Vec<RequestId> {
        self.0.lock().clone()
    }
}

pub(super) struct RunningQuery<'a> {
    queries: &'a RunningQueries,
    id: RequestId,
}

impl Drop for RunningQuery<'_> {
    fn drop(&mut self) {
        let mut ids = self.queries.0.lock();
        if let Some(position) = ids.iter().position(|id| *id == self.id) {
            ids.swap_remove(position);
        }
    }
}
