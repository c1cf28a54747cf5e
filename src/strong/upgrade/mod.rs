//! Rolling upgrades: negotiation of the cluster version.
//!
//! The *cluster version* is the command encoding and application version that the members have
//! agreed on through the log.

mod cluster_version;
mod releases;

use std::sync::Arc;

use super::{
    backpressure::proposal_queue::ProposalQueue, context::NodeContext, probe::Prober,
    read_index::barrier::ReadBarrier, schemas::SchemaChecker, split_brain::fence::SplitBrainFence,
};
use crate::runtime::Runtime;

/// Negotiates and advances the cluster version, and holds back proposals until it is known.
/// `check_fence_and_ensure_version` is also where the leader checks the split-brain fence for
/// writes.
pub(crate) struct VersionGate<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    schema_checker: Arc<SchemaChecker<R>>,
    prober: Arc<Prober<R>>,
    fence: Arc<SplitBrainFence>,
    proposals: Arc<ProposalQueue>,
    /// Held while negotiating the initial cluster version, so that it is proposed only once.
    version_lock: tokio::sync::Mutex<()>,
}

impl<R: Runtime> VersionGate<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        schema_checker: &Arc<SchemaChecker<R>>,
        prober: &Arc<Prober<R>>,
        fence: &Arc<SplitBrainFence>,
        proposals: &Arc<ProposalQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            schema_checker: schema_checker.clone(),
            prober: prober.clone(),
            fence: fence.clone(),
            proposals: proposals.clone(),
            version_lock: tokio::sync::Mutex::default(),
        })
    }
}
