//! Eventual-mode scenario: conflicting removals on both sides of a partition.
//!
//! Starting from a converged cluster, one node is isolated. It tries to remove a peer, and the
//! majority removes it. As `docs/eventual.md` guarantees, the minority's removal must fail, and the
//! node must stop when it learns of its own removal. A new node then takes its place.
//!
//! The node receives no writes while it is isolated, so none can be lost.

use std::{sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{Error, StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, SimRuntime,
    cluster::{Cluster, process::RunningNode},
    invariants::liveness::eventually,
    nemesis::resolve_target,
    plan::{FaultTarget, Plan},
    scenarios::{Run, Scenario, Steps},
    world,
};

use super::disk_swap::{isolate, wait_for_convergence};
use crate::{
    machine::Workbench,
    sim::scenarios::{eventual::notices, registry::ScenarioKind},
};

/// The delay before a removal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Isolates a node. Each side then tries to remove a member of the other side.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RemoveBoth(FaultTarget);

impl Scenario<Workbench> for RemoveBoth {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        (plan.nodes >= 3).then(|| Self(FaultTarget::draw(rng, plan.nodes)))
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            notices::collect_all(run).await;
            run_scenario(&run.cluster, self.0).await
        })
    }
}

/// Runs the scenario. Does nothing with fewer than three nodes.
///
/// # Errors
/// Describes the guarantee that was violated, or the step that timed out.
async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    fault_target: FaultTarget,
) -> Result<(), String> {
    let Some((node, other)) = pick_target_and_peer(cluster, fault_target) else { return Ok(()) };
    let cut = isolate(cluster, node);

    // The minority must not be able to change the membership.
    match request_removal(cluster, node, other).await? {
        Err(Error::Unavailable(_)) => {}
        removal => {
            return Err(format!(
                "removing node {other} through isolated node {node} should fail as unavailable, but \
             returned {removal:?}"
            ));
        }
    }

    // Retry, because the network may drop a vote.
    let removal = async || request_removal(cluster, other, node).await.ok()?.ok();
    eventually(&format!("the majority could not remove node {node}"), removal).await?;

    // The node is expected to stop itself.
    cluster.lose(node);
    cluster.expect_exit(node);
    cluster.network.mend(&cut);
    let stopped = async || (!cluster.is_up(node)).then_some(());
    eventually("a removed node is still running", stopped).await?;

    cluster.retire(node);
    add_new_node(cluster, other).await?;
    world::reach(ScenarioKind::RemoveBoth.coverage_point());
    wait_for_convergence(cluster).await
}

/// Adds a node with an unused ID through `other`, and starts it.
pub(crate) async fn add_new_node<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    other: Host,
) -> Result<(), String> {
    let node = cluster.provision_next();
    cluster.set_peers(node, Some(cluster.active_nodes()));
    let address = cluster.address_of(node);
    eventually("a new node has not been added", async || {
        let address = address.clone();
        let added = cluster.ask_any(other, move |running| async move {
            match running {
                RunningNode::Eventual(running) => running.add(node, address).await.is_ok(),
                RunningNode::Strong(_) => false,
            }
        });
        added.await.filter(|added| *added)
    })
    .await?;
    cluster.start(node).await;
    *cluster.lost_node() = None;
    Ok(())
}

/// Returns the fault's target and one of its peers, or `None` with fewer than three nodes.
pub(crate) fn pick_target_and_peer<S: StateMachine>(
    cluster: &Cluster<S>,
    fault_target: FaultTarget,
) -> Option<(Host, Host)> {
    let fault_target =
        if fault_target == FaultTarget::Leader { FaultTarget::Follower(0) } else { fault_target };
    let nodes = cluster.active_nodes();
    let node = resolve_target(cluster, fault_target).filter(|_| nodes.len() >= 3)?;
    Some((node, nodes.into_iter().find(|other| *other != node)?))
}

/// Asks node `via` to remove `member`, and returns the result. Rejections are retried, because a
/// removal is rejected until the member is detected as unreachable.
pub(crate) async fn request_removal<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    via: Host,
    member: Host,
) -> Result<Result<(), Error>, String> {
    eventually("a removal has neither completed nor been rejected", async || {
        let request = cluster.ask_any(via, move |running| async move {
            match running {
                RunningNode::Eventual(running) => running.remove(member).await,
                RunningNode::Strong(_) => Ok(()),
            }
        });
        let response = request.await.filter(|response| !matches!(response, Err(Error::Refused(_))));
        if response.is_none() {
            SimRuntime::sleep(RETRY_DELAY).await;
        }
        response
    })
    .await
}
