//! Monitoring and fail-stop: status, health checks, metrics, diagnostic reports and consistency
//! checks.
//!
//! These modules collect the data. The `why` module turns it into a diagnosis.

mod checks;
pub(super) mod connectivity;
pub(super) mod consistency_check;
mod copy_check;
mod disk_space;
pub(super) mod fail_stop;
mod hash_vote;
mod log_growth;
pub(crate) mod metrics;
// Announces the log replay at startup to the peers. openraft performs the replay itself.
pub(super) mod replay;
pub(super) mod replication;
pub(crate) mod report;
pub(super) mod report_cache;
pub(super) mod split_brain_detector;
mod status;
mod trace;

use std::sync::Arc;

use self::{fail_stop::Lifecycle, log_growth::LogGrowth, report_cache::ReportCache};
use super::{
    bootstrap::Bootstrap, context::NodeContext, leader::LeaderService,
    split_brain::fence::SplitBrainFence,
};
use crate::{
    admission::Admission,
    runtime::{Runtime, sync::Mutex},
    state_checks::state_hash::StateHashes,
};

/// Reports the node's status, health and diagnostics.
pub(crate) struct HealthMonitor<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    bootstrap: Arc<Bootstrap<R>>,
    leadership: Arc<LeaderService<R>>,
    admission: Arc<Admission>,
    state_hashes: Arc<StateHashes>,
    fence: Arc<SplitBrainFence>,
    report_cache: ReportCache<R>,
    log_growth: Mutex<LogGrowth>,
}

impl<R: Runtime> HealthMonitor<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        bootstrap: &Arc<Bootstrap<R>>,
        leadership: &Arc<LeaderService<R>>,
        admission: &Arc<Admission>,
        state_hashes: &Arc<StateHashes>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            lifecycle: lifecycle.clone(),
            bootstrap: bootstrap.clone(),
            leadership: leadership.clone(),
            admission: admission.clone(),
            state_hashes: state_hashes.clone(),
            fence: fence.clone(),
            report_cache: ReportCache::default(),
            log_growth: Mutex::default(),
        })
    }
}
