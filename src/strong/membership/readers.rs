//! Readers: learners that are never meant to vote.
//!
//! A marker entry in the log distinguishes a reader from a learner that is awaiting
//! promotion. Readers serve reads like any follower.
//!
//! The marker is committed before the node is added, so no member mistakes a reader for an
//! interrupted membership change.

use super::MembershipService;
use crate::{
    command::proposal::{Proposal, ProposalKind},
    error::Error,
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    types::ids::random_request_id,
};

impl<R: Runtime> MembershipService<R> {
    /// Commits the entry that marks `node_id` as a reader.
    pub(super) async fn mark_reader(
        &self,
        node_id: u64,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let deadline = self.ctx.request_deadline(deadline);
        // The log's first proposal must set the cluster version (the agreed command encoding and
        // application version), so commit that first if necessary. This also fails if writes are
        // fenced because of a split brain.
        self.version_gate.check_fence_and_ensure_version(deadline).await?;

        let replica_ids = self.ctx.state.with_cached_summary(|summary| summary.readers.clone())?;
        // Injected bug `ReaderUnnoted`: do not log that the member is a reader.
        if replica_ids.contains(&node_id) || bug_injected(Bug::ReaderUnnoted) {
            return Ok(());
        }

        let marker =
            Proposal::new(random_request_id::<R>(), ProposalKind::MarkLearner { node_id }, &[]);
        match R::timeout_at(deadline, self.proposals.submit(vec![marker], self.ctx.uptime.now_us()))
            .await
        {
            Ok(result) => self.ctx.result_or_stopped(result).map(drop),
            // `Unavailable` promises that the request had no effect. That holds even if the marker
            // commits later, because the marker alone does not change the membership.
            Err(_elapsed) => Err(self.ctx.no_leader_error()),
        }
    }
}
