//! Eventual-mode scenario: wall-clock skew on a partitioned node.
//!
//! Starting from a converged cluster, it checks two guarantees from `src/eventual_mode.rs`:
//!
//! - A clock that is behind does not order a later write before an earlier one.
//! - After a node has started with its clock far ahead, commands get correct timestamps again.
//!
//! The scenario is skipped if the plan makes monotonic clocks drift or jump, because the members
//! then have no way to know the correct time.

use std::{sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host, SimRuntime,
        client::Clients,
        cluster::Cluster,
        invariants::liveness::wait_for_write_via,
        plan::{FaultTarget, Plan, one_of},
        scenarios::{Run, Scenario, Steps},
        world,
        world::runtime::EPOCH,
    },
};

use super::{
    conflicting_removals::pick_target_and_peer,
    disk_swap::{isolate, wait_for_convergence},
};
use crate::{
    machine::Workbench,
    sim::scenarios::{eventual::notices, registry::ScenarioKind},
};

/// The tolerated timestamp error. Nodes do not correct timestamps that are less than 10 s ahead.
const TIMESTAMP_ERROR_MAX: Duration = Duration::from_secs(12);

/// The node with the wrong clock, and how far ahead that is at its restart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WrongStart(FaultTarget, Duration);

impl Scenario<Workbench> for WrongStart {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        let seconds = one_of(rng, [60, 86_400, 300 * 86_400, 80 * 365 * 86_400]);
        let target = FaultTarget::draw(rng, plan.nodes);
        (plan.nodes >= 3 && plan.has_steady_clocks())
            .then_some(Self(target, Duration::from_secs(seconds)))
    }

    fn configure(&self, cluster: &Cluster<Workbench>) {
        cluster.expect_wrong_wall_clocks();
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            notices::collect_all(run).await;
            run_scenario(&run.cluster, &run.suite, &mut run.clients, self.0, self.1).await
        })
    }
}

/// Isolates a node whose wall clock is an hour behind, and then restarts it with a clock that is
/// fast by `ahead`.
///
/// # Errors
/// Describes the guarantee that was violated, or the step that timed out.
async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    fault_target: FaultTarget,
    ahead: Duration,
) -> Result<(), String> {
    let nodes = pick_target_and_peer(cluster, fault_target).filter(|_| cluster.has_steady_clocks());
    let Some((node, other)) = nodes else { return Ok(()) };
    world::set_wall_clock_behind(node, Duration::from_hours(1));
    SimRuntime::sleep(TIMESTAMP_ERROR_MAX).await;
    let cut = isolate(cluster, node);
    SimRuntime::sleep(Duration::from_secs(2)).await;
    let earlier = write(cluster, suite, clients, other).await?;
    SimRuntime::sleep(Duration::from_secs(3)).await;
    let later = write(cluster, suite, clients, node).await?;
    world::set_wall_clock_behind(node, Duration::ZERO);

    for skew in [ahead, Duration::ZERO] {
        cluster.kill(node, world::now() + Duration::from_secs(1));
        world::set_wall_clock_skew(node, skew);
        cluster.start(node).await;
        wait_for_write_via(suite, clients, &[node]).await?;
    }
    cluster.network.mend(&cut);
    wait_for_convergence(cluster).await?;
    let order = cluster.order(other).await.unwrap_or_default();
    let position_of = |number| order.iter().position(|it| *it == number);
    if position_of(later) < position_of(earlier) {
        return Err(format!(
            "the clock of node {node} is behind, and its write was ordered before an earlier write"
        ));
    }
    // A member waits before it proposes another correction of the clock offset.
    SimRuntime::sleep(Duration::from_secs(5)).await;
    write(cluster, suite, clients, other).await?;
    let now = EPOCH + world::wall_clock_offset(world::HARNESS) + world::now();
    let timestamp_error = now.abs_diff(world::last_applied_time(other));
    if timestamp_error > TIMESTAMP_ERROR_MAX {
        return Err(format!(
            "all clocks have been corrected, but a command's timestamp is still off by {timestamp_error:?}"
        ));
    }
    world::reach(ScenarioKind::WrongStart.coverage_point());
    wait_for_convergence(cluster).await
}

/// Writes through `node`, and returns the number of the last operation in that node's order.
async fn write<S: StateMachine>(
    cluster: &Cluster<S>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    node: Host,
) -> Result<u64, String> {
    wait_for_write_via(suite, clients, &[node]).await?;
    let order = cluster.order(node).await.unwrap_or_default();
    order.last().copied().ok_or_else(|| format!("node {node} did not report any applied commands"))
}
