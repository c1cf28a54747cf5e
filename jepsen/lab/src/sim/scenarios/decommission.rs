//! Eventual-mode scenario in which a partitioned node leaves the cluster.
//!
//! Starting from a converged cluster, one node is isolated while both sides accept writes. The node
//! is decommissioned when the partition heals, and a new node then takes its place.
//!
//! The checks at the end of the run decide which responses needed a revocation notice, and verify
//! that no write was lost.

use std::time::Duration;

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host,
        client::Clients,
        invariants::liveness::{eventually, wait_for_write_via},
        plan::{FaultTarget, Plan},
        scenarios::{Run, Scenario, Steps},
        world,
    },
};

use super::{
    conflicting_removals::{add_new_node, pick_target_and_peer, request_removal},
    disk_swap::{isolate, wait_for_convergence},
};
use crate::{
    machine::Workbench,
    sim::scenarios::{eventual::notices, registry::ScenarioKind},
};

/// The number of writes on each side of the partition.
const WRITES_PER_SIDE: usize = 6;

/// The node that leaves.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Decommission(FaultTarget);

impl Scenario<Workbench> for Decommission {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        (plan.nodes >= 3).then(|| Self(FaultTarget::draw(rng, plan.nodes)))
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(decommission(run, self.0))
    }
}

/// Writes through `other` on the majority side, and then through the isolated `node`.
async fn write_on_both_sides<S: StateMachine>(
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    node: Host,
    other: Host,
) -> Result<(), String> {
    for via in [other, node] {
        for _ in 0..WRITES_PER_SIDE {
            wait_for_write_via(suite, clients, &[via]).await?;
        }
    }
    Ok(())
}

/// Decommissions a partitioned node as soon as its partition heals.
async fn decommission(run: &mut Run<Workbench>, fault_target: FaultTarget) -> Result<(), String> {
    let cluster = &run.cluster.clone();
    let Some((node, other)) = pick_target_and_peer(cluster, fault_target) else { return Ok(()) };

    let cut = isolate(cluster, node);
    write_on_both_sides(&run.suite, &mut run.clients, node, other).await?;
    // The target doubles as a coin flip: in half of the runs, the node leaves without having
    // consumed any of its revocation notices.
    if fault_target != FaultTarget::Leader {
        notices::collect(run, &[node]).await;
    }

    cluster.network.mend(&cut);
    eventually("a departing node has not handed its writes over to its peers", async || {
        let request = cluster.ask_any(node, |running| async move {
            Some(running.eventual()?.hand_over(Duration::from_secs(5)).await)
        });
        request.await.flatten().filter(|is_done| *is_done)
    })
    .await?;

    cluster.shut_down(node, Duration::ZERO).await;
    cluster.retire(node);
    let try_remove = async || request_removal(cluster, other, node).await.ok()?.ok();
    eventually("a decommissioned node has not been removed", try_remove).await?;

    wait_for_convergence(cluster).await?;
    add_new_node(cluster, other).await?;
    wait_for_convergence(cluster).await?;
    world::reach(ScenarioKind::Decommission.coverage_point());
    Ok(())
}
