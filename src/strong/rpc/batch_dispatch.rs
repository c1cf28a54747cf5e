//! Handles client requests that the transport delivers as a batch.
//!
//! The proposals in a batch are submitted together and share one timer. The reads share one read
//! barrier. Batching is only an optimization and does not change which requests are served.
//!
//! # Invariants
//!
//! - Each request is admitted, rejected or timed out individually.
//! - The shared read barrier starts after the last read has arrived, so every read is linearizable.
//! - A query is not started after its deadline. While user code is slow, queries run in separate
//!   tasks so that they do not wait for each other.

use crate::{
    command::proposal::Proposal,
    runtime::{Instant, Runtime, spawn},
    strong::Strong,
    transport::{Kind, Request},
};

impl<R: Runtime> Strong<R> {
    /// Handles a batch that contains either only proposals or only reads.
    pub(super) async fn dispatch_batch(&self, requests: Vec<Request>) {
        match requests.first().map(|first| first.message.kind) {
            Some(Kind::Propose) => {
                self.proposer.handle_propose_batch(self.spawn_unbatchable(requests)).await;
            }
            _ => self.reads.handle_read_batch(requests).await,
        }
    }

    /// Spawns a task for each proposal that cannot be batched, and returns the rest.
    ///
    /// A proposal needs individual handling during a rolling upgrade, if it retries one that is
    /// still in flight, or if it must be rejected when another command has already used its
    /// idempotency key.
    fn spawn_unbatchable(&self, requests: Vec<Request>) -> Vec<Request> {
        let mixed_versions = self.schema_checker.has_mixed_versions();
        let is_unbatchable = |Request { message, .. }: &mut Request| {
            mixed_versions
                || self.proposer.is_retry_of_inflight(&message.body)
                || Proposal::has_reject_reuse_flag(&message.body)
        };
        let mut requests = requests;
        for Request { message, remaining, answer: respond } in
            requests.extract_if(.., is_unbatchable)
        {
            let Some(node) = self.weak_self.upgrade() else { continue };
            let deadline = R::Instant::now() + remaining;
            spawn::<R>(async move { respond(node.dispatch(message, deadline).await) });
        }
        requests
    }
}

#[cfg(test)]
mod tests;
