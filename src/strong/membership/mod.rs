//! Membership changes, learners and read replicas.

pub(crate) mod admin;
mod claim;
pub(super) mod join;
mod join_loop;
mod joint;
pub(super) mod learner;
mod precondition;
mod read_replicas;

use std::sync::Arc;

use super::{
    addresses::tracker::AddressTracker, context::NodeContext, leader::LeaderService, probe::Prober,
    read_index::barrier::ReadBarrier, schemas::SchemaChecker,
    shared::proposal_queue::ProposalQueue, snapshots::SnapshotService, upgrade::VersionGate,
};
use crate::runtime::Runtime;

/// Executes admin operations on the leader, or forwards them to it.
pub(crate) struct MembershipService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    schema_checker: Arc<SchemaChecker<R>>,
    prober: Arc<Prober<R>>,
    version_gate: Arc<VersionGate<R>>,
    leadership: Arc<LeaderService<R>>,
    proposals: Arc<ProposalQueue>,
    snapshots: Arc<SnapshotService<R>>,
    addresses: Arc<AddressTracker<R>>,
    /// Held while a node without a log joins, to keep the background attempts out.
    join_lock: tokio::sync::Mutex<()>,
    /// Held while the leader serves a claim, so that the next claim knows of that healing.
    claim_lock: tokio::sync::Mutex<()>,
}

impl<R: Runtime> MembershipService<R> {
    #[expect(clippy::too_many_arguments, reason = "a component receives each of its dependencies")]
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        schema_checker: &Arc<SchemaChecker<R>>,
        prober: &Arc<Prober<R>>,
        version_gate: &Arc<VersionGate<R>>,
        leadership: &Arc<LeaderService<R>>,
        proposals: &Arc<ProposalQueue>,
        snapshots: &Arc<SnapshotService<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            schema_checker: schema_checker.clone(),
            prober: prober.clone(),
            version_gate: version_gate.clone(),
            leadership: leadership.clone(),
            proposals: proposals.clone(),
            snapshots: snapshots.clone(),
            addresses: AddressTracker::new(ctx, barrier, prober),
            join_lock: tokio::sync::Mutex::default(),
            claim_lock: tokio::sync::Mutex::default(),
        })
    }
}
