//! Membership changes, learners, read replicas and address changes.

pub(super) mod address_change;
pub(crate) mod admin;
mod join;
mod joint;
pub(super) mod learner;
mod precondition;
mod read_replicas;
mod seeds;

use std::sync::Arc;

use self::address_change::AddressTracker;
use super::{
    context::NodeContext,
    leader::LeaderService,
    probe::Prober,
    requests::read_barrier::ReadBarrier,
    shared::proposal_queue::ProposalQueue,
    upgrade::{VersionGate, schemas::SchemaChecker},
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
    addresses: Arc<AddressTracker<R>>,
    /// Held while a node without a log joins, to keep the background attempts out.
    join_lock: tokio::sync::Mutex<()>,
}

impl<R: Runtime> MembershipService<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        schema_checker: &Arc<SchemaChecker<R>>,
        prober: &Arc<Prober<R>>,
        version_gate: &Arc<VersionGate<R>>,
        leadership: &Arc<LeaderService<R>>,
        proposals: &Arc<ProposalQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            schema_checker: schema_checker.clone(),
            prober: prober.clone(),
            version_gate: version_gate.clone(),
            leadership: leadership.clone(),
            proposals: proposals.clone(),
            addresses: AddressTracker::new(ctx, barrier, prober),
            join_lock: tokio::sync::Mutex::default(),
        })
    }
}
