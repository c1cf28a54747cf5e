//! Eventual-mode scenario: one node takes commands that are large for the configured limits.
//!
//! The node first takes more than it may retain. It then keeps writing while it can respond to its
//! peers but cannot call them, and must soon reject writes. Finally, its disk is rolled back to a
//! copy that was made while it ran. The [storage invariants](sixbells_jepsen::internal::invariants) watch all of
//! this, and the checks at the end of the run verify that no write was lost.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{Config, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, Link, SimRuntime,
    client::Clients,
    cluster::Cluster,
    plan::Plan,
    scenarios::{Run, Scenario, Steps},
    world,
};

use super::{
    disk_swap::{ROLLBACK_DOWNTIME, wait_for_convergence},
    slow_member::{Writer, padded_noop},
};
use crate::machine::Workbench;

const COMMAND_KIB: usize = 4;

/// The limit on tentative operations, and the size that triggers a snapshot.
const LIMIT_KIB: usize = 16;

/// Enough writes to exceed what a member of a three-node cluster may retain.
const WRITES: usize = 100;

/// The parameters of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LargeValues {
    /// The node that takes the writes.
    node: Host,
}

impl Scenario<Workbench> for LargeValues {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        can_run(plan).then(|| Self { node: rng.random_range(1..=plan.nodes) })
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            // Shrinking may have changed the plan.
            if !can_run(&run.plan) {
                return Ok(());
            }
            let result = run_scenario(&run.cluster, &mut run.clients, *self).await;
            result.map_err(|error| format!("with large values: {error}"))
        })
    }
}

/// Larger clusters would need more writes, and the previous application version rejects them.
fn can_run(plan: &Plan) -> bool {
    (2..=3).contains(&plan.nodes) && !plan.needs_old_version()
}

/// Runs the scenario, and leaves the cluster converged. An error describes the check that failed.
async fn run_scenario(
    cluster: &Arc<Cluster<Workbench>>,
    clients: &mut Clients<Workbench>,
    scenario: LargeValues,
) -> Result<(), String> {
    // Shrinking may have removed nodes from the plan.
    let node = scenario.node.clamp(1, cluster.initial_size());
    let planned_config = cluster.config();
    restart_with_config(cluster, with_small_limits(planned_config.clone())).await;

    let mut writer = Writer::new(clients, &[node]);
    let command = padded_noop(COMMAND_KIB);
    for _ in 0..WRITES {
        writer.write_until_ok(&command).await?;
    }
    wait_for_convergence(cluster).await?;

    let copy = cluster.disk(node).ok_or("the node has no disk")?.copy();
    check_backlog_is_limited(cluster, &mut writer, node).await?;
    wait_for_convergence(cluster).await?;

    cluster.kill(node, world::now() + ROLLBACK_DOWNTIME);
    cluster.swap_disk(node, copy);
    wait_for_convergence(cluster).await?;

    restart_with_config(cluster, planned_config).await;
    world::reach("scenario: large-values");
    wait_for_convergence(cluster).await
}

/// Sets limits that only the size of the scenario's commands can reach, and not their number.
fn with_small_limits(config: Config) -> Config {
    Config {
        command_bytes_max: (COMMAND_KIB + 1) << 10,
        tentative_operations_max: LIMIT_KIB,
        log_keep_bytes: (LIMIT_KIB << 10) as u64,
        snapshot_bytes: (LIMIT_KIB << 10) as u64,
        snapshot_entries: Config::default().snapshot_entries,
        ..config
    }
}

async fn restart_with_config(cluster: &Arc<Cluster<Workbench>>, config: Config) {
    cluster.configure(|current| *current = config);
    for node in cluster.active_nodes() {
        cluster.shut_down(node, world::now()).await;
        cluster.start(node).await;
    }
    // Let the nodes contact each other.
    SimRuntime::sleep(Duration::from_secs(1)).await;
}

/// Checks that `node` accepts no more than its limit while it cannot call its peers.
async fn check_backlog_is_limited(
    cluster: &Cluster<Workbench>,
    writer: &mut Writer,
    node: Host,
) -> Result<(), String> {
    let peers = cluster.active_nodes().into_iter().filter(|peer| *peer != node);
    let outbound: Vec<_> = peers.map(|to| Link { from: node, to }).collect();
    cluster.network.refuse(outbound.iter().copied());

    let mut accepted_kib = 0;
    while writer.write(padded_noop(COMMAND_KIB)).await {
        accepted_kib += COMMAND_KIB;
        if accepted_kib > LIMIT_KIB + COMMAND_KIB {
            return Err(format!(
                "node {node} accepted {accepted_kib} KiB that it cannot replicate, but its limit \
                 is {LIMIT_KIB} KiB"
            ));
        }
    }

    cluster.network.accept(&outbound);
    Ok(())
}
