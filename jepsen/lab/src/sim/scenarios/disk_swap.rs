//! Eventual-mode scenarios in which an operator mishandles a data directory.
//!
//! Starting from a converged cluster, the operator rolls a disk back to an older copy, starts a
//! clone on another host, or starts a member on an empty disk. Each scenario checks that
//! the nodes react as `docs/eventual-internals.md` describes.
//!
//! No scenario loses writes: whatever an isolated node accepts on such a disk eventually reaches
//! its peers. The checks at the end of the run verify that.

use std::{sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, StartError, StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, Link, SimRuntime,
    cluster::{
        Cluster, address,
        process::{NodeExit, StartOptions, environment, starter},
    },
    invariants::{
        convergence,
        liveness::{eventually, wait_for_write_via},
    },
    nemesis::resolve_target,
    plan::{FaultTarget, Plan},
    scenarios::{Run, Scenario, Steps},
    world,
    world::disk::SimDisk,
};
use tokio::sync::oneshot;

use crate::{
    machine::Workbench,
    sim::scenarios::{eventual::notices, registry::ScenarioKind},
};

/// How long a node is down while its disk is rolled back.
pub(super) const ROLLBACK_DOWNTIME: Duration = Duration::from_secs(3);

/// The host that runs a cloned disk. No node or client uses this ID.
pub(crate) const SPARE_HOST: Host = 900;

/// Rolls a node's disk back to an older copy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OlderDisk(FaultTarget);

impl Scenario<Workbench> for OlderDisk {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        (plan.nodes >= 2).then(|| Self(FaultTarget::draw(rng, plan.nodes)))
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            let Some((node, disk)) = prepare(run, self.0).await else { return Ok(()) };
            let Run { cluster, suite, clients, final_state, .. } = run;
            let earlier_operations = clients.operation_numbers();
            let copy = disk.copy();
            restart_with_disk(cluster, node, disk).await;

            // Accept a write that no peer has yet, so that the shutdown has to hand it over.
            let cut = isolate(cluster, node);
            let write_result = wait_for_write_via(suite, clients, &[node]).await;
            cluster.network.mend(&cut);
            write_result?;

            cluster.shut_down(node, world::now() + ROLLBACK_DOWNTIME).await;
            SimRuntime::sleep(ROLLBACK_DOWNTIME).await;
            // With clock skew, an isolated node cannot know how far its peers have advanced.
            let cut =
                if cluster.has_accurate_clocks() { isolate(cluster, node) } else { Vec::new() };
            restart_with_disk(cluster, node, copy).await;
            wait_for_write_via(suite, clients, &[node]).await?;
            cluster.network.mend(&cut);

            // The copy was made of a converged disk, and only its node has accepted writes since.
            final_state.rolled_back.extend(&clients.operation_numbers() - &earlier_operations);
            finish(cluster, ScenarioKind::OlderDisk).await
        })
    }
}

/// Starts a clone of a node's disk on another host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CopiedDisk(FaultTarget);

impl Scenario<Workbench> for CopiedDisk {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        (plan.nodes >= 2).then(|| Self(FaultTarget::draw(rng, plan.nodes)))
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            let Some((node, disk)) = prepare(run, self.0).await else { return Ok(()) };
            check_clone_stops(&run.cluster, node, disk.copy()).await?;
            finish(&run.cluster, ScenarioKind::CopiedDisk).await
        })
    }
}

/// Restarts a node on an empty disk, which must be refused, and then gives it its own disk back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReturningDisk(FaultTarget);

impl Scenario<Workbench> for ReturningDisk {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        (plan.nodes >= 2).then(|| Self(FaultTarget::draw(rng, plan.nodes)))
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            let Some((node, _)) = prepare(run, self.0).await else { return Ok(()) };
            check_empty_disk_is_refused(&run.cluster, node).await?;
            wait_for_write_via(&run.suite, &mut run.clients, &[node]).await?;
            finish(&run.cluster, ScenarioKind::ReturningDisk).await
        })
    }
}

/// Collects the notices that a replaced disk would lose, and returns the target with its disk.
/// Returns `None` for a cluster of one node.
async fn prepare(run: &mut Run<Workbench>, target: FaultTarget) -> Option<(Host, SimDisk)> {
    notices::collect_all(run).await;
    let target = if target == FaultTarget::Leader { FaultTarget::Follower(0) } else { target };
    let node = resolve_target(&run.cluster, target).filter(|_| run.plan.nodes >= 2)?;
    Some((node, run.cluster.disk(node)?))
}

async fn finish(cluster: &Arc<Cluster<Workbench>>, kind: ScenarioKind) -> Result<(), String> {
    wait_for_convergence(cluster).await?;
    world::reach(kind.coverage_point());
    Ok(())
}

/// Restarts `node` on an empty disk, checks that it stops, and gives it its own disk back.
pub(crate) async fn check_empty_disk_is_refused<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
) -> Result<(), String> {
    let Some(disk) = cluster.disk(node) else { return Ok(()) };
    // The node is expected to stop itself.
    cluster.lose(node);
    restart_with_disk(cluster, node, cluster.new_disk(node)).await;
    let stopped = async || (!cluster.is_up(node)).then_some(());
    let stopped =
        eventually("a member that was restarted on an empty disk is still running", stopped).await;

    restart_with_disk(cluster, node, disk).await;
    *cluster.lost_node() = None;
    stopped
}

/// Waits until all replicas have the same operations and all of them are final.
pub(crate) async fn wait_for_convergence<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
) -> Result<(), String> {
    let converged = async || convergence::eventual_members(cluster).await;
    eventually("the replicas have not converged", converged).await.map(drop)
}

/// Shuts a node down gracefully and restarts it on `disk`.
pub(crate) async fn restart_with_disk<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    disk: SimDisk,
) {
    cluster.shut_down(node, world::now() + Duration::from_millis(100)).await;
    cluster.swap_disk(node, disk);
    cluster.start(node).await;
}

/// Partitions a node from its peers, but not from clients. Returns the links that were cut.
pub(crate) fn isolate<S: StateMachine>(cluster: &Cluster<S>, node: Host) -> Vec<Link> {
    let others = cluster.active_nodes().into_iter().filter(|other| *other != node);
    let cut: Vec<Link> = others
        .flat_map(|other| [Link { from: node, to: other }, Link { from: other, to: node }])
        .collect();
    cluster.network.partition(cut.iter().copied());
    cut
}

/// Starts a clone of `node` that cannot reach the original at first. Checks that the clone detects
/// that it is a duplicate and stops.
async fn check_clone_stops<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    copy: SimDisk,
) -> Result<(), String> {
    let cut = [Link { from: SPARE_HOST, to: node }, Link { from: node, to: SPARE_HOST }];
    cluster.network.partition(cut);
    let mut stopped = start_clone(cluster, node, copy);
    SimRuntime::sleep(Duration::from_secs(2)).await;
    let exited_during_partition = !stopped.is_empty();

    cluster.network.mend(&cut);
    let exit = eventually("a duplicate node on a cloned disk is still running", async || {
        stopped.try_recv().ok()
    })
    .await;
    stop_clone(cluster);

    match exit? {
        NodeExit::Stopped { code: Some(ErrorCode::Replaced), .. } => Ok(()),
        // A clone that reaches the original during startup refuses to start. An invalid setting
        // would have been rejected before the partition healed.
        NodeExit::StartFailed(StartError::Config(_)) if !exited_during_partition => Ok(()),
        exit => {
            Err(format!("the duplicate of node {node} stopped for an unexpected reason: {exit}"))
        }
    }
}

/// Starts a node from a cloned disk on the spare host. The receiver yields its exit reason.
pub(crate) fn start_clone<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    copy: SimDisk,
) -> oneshot::Receiver<NodeExit> {
    world::boot(SPARE_HOST);
    let (sender, stopped) = oneshot::channel();
    let shared_cluster = cluster.clone();
    let network = cluster.network.clone();
    world::spawn_on(SPARE_HOST, async move {
        let clone_addr = format!("copy-of-{}", address(node));
        let options =
            StartOptions { listen: clone_addr.clone(), ..shared_cluster.start_options(node) };
        let reason = match environment(SPARE_HOST, clone_addr, copy, network, None) {
            Err(error) => NodeExit::StartFailed(error),
            Ok(environment) => {
                match starter::<S, S>(shared_cluster.mode())(options, environment).await {
                    Err(error) => NodeExit::StartFailed(error),
                    Ok(running) => running.wait_for_exit().await,
                }
            }
        };
        drop(sender.send(reason));
    });
    stopped
}

/// Kills the clone on the spare host.
pub(crate) fn stop_clone<S: StateMachine>(cluster: &Cluster<S>) {
    world::kill(SPARE_HOST);
    cluster.network.unplug(SPARE_HOST);
}
