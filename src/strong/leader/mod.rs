//! Leader liveness, and the work that only the leader does: heartbeats, cluster time, timers and
//! the application's leader tasks.

pub(super) mod clock_sync;
mod fast_failover;
mod handover;
pub(super) mod heartbeat;
pub(super) mod leader_task;
pub(crate) mod preference;
mod stalled_apply;
mod task_gate;
mod tick;
pub(super) mod timers;
pub(super) mod transfer;
mod two_way_links;

use std::sync::{Arc, OnceLock};

use self::{clock_sync::ClockSync, task_gate::LeaderTaskGate};
use super::{
    addresses::tracker::AddressTracker, backpressure::proposal_queue::ProposalQueue,
    context::NodeContext, probe::Prober, read_index::barrier::ReadBarrier, trial::StuckTrials,
    upgrade::VersionGate,
};
use crate::runtime::Runtime;

/// Runs heartbeats, leader tasks, leadership transfers and the leader's periodic maintenance.
pub(crate) struct LeaderService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    prober: Arc<Prober<R>>,
    clock_sync: Arc<ClockSync<R>>,
    version_gate: Arc<VersionGate<R>>,
    addresses: Arc<AddressTracker<R>>,
    proposals: Arc<ProposalQueue>,
    stuck_trials: Arc<StuckTrials>,
    task_gate: LeaderTaskGate,
    /// Admin operations hold this for reading. A transfer to the preferred leader takes it for
    /// writing, so that it never interrupts one.
    admin_op_lock: tokio::sync::RwLock<()>,
    /// The configured preferred leader, if any.
    preferred_leader: OnceLock<u64>,
}

impl<R: Runtime> LeaderService<R> {
    #[expect(clippy::too_many_arguments, reason = "a component receives each of its dependencies")]
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        prober: &Arc<Prober<R>>,
        clock_sync: &Arc<ClockSync<R>>,
        version_gate: &Arc<VersionGate<R>>,
        addresses: &Arc<AddressTracker<R>>,
        proposals: &Arc<ProposalQueue>,
        stuck_trials: &Arc<StuckTrials>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            prober: prober.clone(),
            clock_sync: clock_sync.clone(),
            version_gate: version_gate.clone(),
            addresses: addresses.clone(),
            proposals: proposals.clone(),
            stuck_trials: stuck_trials.clone(),
            task_gate: LeaderTaskGate::default(),
            admin_op_lock: tokio::sync::RwLock::default(),
            preferred_leader: OnceLock::default(),
        })
    }
}
