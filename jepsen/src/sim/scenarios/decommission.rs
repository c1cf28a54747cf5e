//! Eventual-mode scenario in which a partitioned node leaves the cluster.
//!
//! Starting from a converged cluster, one node is isolated while both sides accept writes. The node
//! is decommissioned when the partition heals, and a new node then takes its place.
//!
//! [`RevocationNotices`] collects the revocation notices. The checks at the end of the run decide
//! which responses needed a notice, and verify that no write was lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use sixbells::{StateMachine, runtime::AsyncRuntime};

use super::{
    conflicting_removals::{add_new_node, pick_target_and_peer, request_removal},
    disk_swap::{isolate, wait_for_convergence},
};
use crate::{
    generator::Suite,
    sim::{
        Host, SimRuntime,
        client::{Clients, RevocationNotices},
        cluster::Cluster,
        invariants::liveness::{eventually, wait_for_write_via},
        plan::FaultTarget,
        world,
    },
};

/// The number of writes on each side of the partition.
const WRITES_PER_SIDE: usize = 6;

impl RevocationNotices {
    /// Consumes all pending revocation notices on `nodes`, as an application would.
    pub(crate) async fn collect<S: StateMachine>(&mut self, cluster: &Cluster<S>, nodes: &[Host]) {
        for node in nodes {
            let request =
                cluster.ask_any(*node, |running| async move { running.drain_revocations().await });
            let notices = request.await.into_iter().flatten();
            self.0.extend(notices.map(|(number, command)| ((*node, number), command)));
        }
        // Let the peers learn that the notices were consumed. If a node died before that, its last
        // notices would be delivered twice.
        SimRuntime::sleep(Duration::from_secs(1)).await;
    }

    /// Collects notices until each of the `revoked` operations has one, or the liveness timeout
    /// expires. A lost message can delay a takeover by several seconds.
    pub(crate) async fn wait_for<S: StateMachine>(
        &mut self,
        cluster: &Cluster<S>,
        revoked: &[u64],
    ) {
        let all_delivered = async || {
            let notified: BTreeSet<u64> = self.0.values().copied().collect();
            if revoked.iter().all(|operation| notified.contains(operation)) {
                return Some(());
            }
            self.collect(cluster, &cluster.active_nodes()).await;
            None
        };
        // After a timeout, the checks at the end of the run describe the operation.
        let _ = eventually("a revocation notice is missing", all_delivered).await;
    }

    /// Returns the operations that have a revocation notice.
    ///
    /// # Errors
    /// Fails if an operation has more than one notice.
    pub(crate) fn check_unique(&self) -> Result<BTreeSet<u64>, String> {
        let mut first_node = BTreeMap::new();
        for ((node, _), command) in &self.0 {
            if let Some(other) = first_node.insert(*command, node) {
                return Err(format!(
                    "operation {command} produced two revocation notices, on nodes {other} and \
                     {node}"
                ));
            }
        }
        Ok(first_node.into_keys().collect())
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
pub(crate) async fn decommission<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    fault_target: FaultTarget,
    notices: &mut RevocationNotices,
) -> Result<(), String> {
    let Some((node, other)) = pick_target_and_peer(cluster, fault_target) else { return Ok(()) };

    let cut = isolate(cluster, node);
    write_on_both_sides(suite, clients, node, other).await?;
    // The target doubles as a coin flip: in half of the runs, the node leaves without having
    // consumed any of its revocation notices.
    if fault_target != FaultTarget::Leader {
        notices.collect(cluster, &[node]).await;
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
    world::reach("fault: close");
    Ok(())
}
