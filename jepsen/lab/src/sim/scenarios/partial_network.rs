//! Eventual-mode scenario: the members form a connected graph, but some links are missing.
//!
//! It checks that every write becomes final on every member while the links stay down, including
//! after a crash, after a member was isolated, and after its empty disk was refused. It
//! also checks that each status names exactly the members that the node cannot reach.
//!
//! The links stay down during the safety phase, unless one of its faults mends them.

use std::{fmt, sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host, Link,
        client::Clients,
        cluster::Cluster,
        invariants::liveness::{eventually, wait_for_write_via},
        plan::Plan,
        scenarios::{Run, Scenario, Steps},
        world,
    },
};

use super::disk_swap::{check_empty_disk_is_refused, isolate, wait_for_convergence};
use crate::machine::Workbench;

/// How many writes an isolated member accepts, which it must later send to its neighbour.
const BACKLOG_WRITES: usize = 8;

/// Which links work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Topology {
    /// The second node is linked to all others.
    HubAndSpoke,
    /// Each node is linked to the next one.
    Chain,
}

/// A topology, and the place of each node in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartialNetwork {
    topology: Topology,
    /// How far to rotate the list of nodes.
    rotation: usize,
    /// The position in that list of the node that crashes, and later starts on an empty disk.
    victim: usize,
}

impl Scenario<Workbench> for PartialNetwork {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        let nodes = usize::try_from(plan.nodes).ok()?;
        // The previous application version rejects the commands of some workloads.
        (nodes >= 3 && !plan.needs_old_version()).then(|| Self {
            topology: if rng.random_bool(0.5) { Topology::HubAndSpoke } else { Topology::Chain },
            rotation: rng.random_range(0..nodes),
            victim: rng.random_range(0..nodes),
        })
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            let result = run_scenario(&run.cluster, &run.suite, &mut run.clients, *self).await;
            result.map_err(|error| format!("with {self}: {error}"))
        })
    }
}

impl PartialNetwork {
    /// Returns the links that are down between `nodes`, in both directions.
    fn missing_links(self, nodes: &[Host]) -> Vec<Link> {
        let is_linked = |one: usize, other: usize| match self.topology {
            Topology::HubAndSpoke => one == other || one == 1 || other == 1,
            Topology::Chain => one.abs_diff(other) <= 1,
        };
        let positions = 0..nodes.len();
        let pairs = positions.clone().flat_map(|one| positions.clone().map(move |it| (one, it)));
        pairs
            .filter(|(one, other)| !is_linked(*one, *other))
            .map(|(one, other)| Link { from: nodes[one], to: nodes[other] })
            .collect()
    }
}

impl fmt::Display for PartialNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.topology {
            Topology::HubAndSpoke => "a hub-and-spoke network",
            Topology::Chain => "the members linked in a chain",
        })
    }
}

/// Cuts the links that `network` lacks, and checks that finality advances without them.
///
/// # Errors
/// Describes the step that timed out.
async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    network: PartialNetwork,
) -> Result<(), String> {
    let mut nodes = cluster.active_nodes();
    // Shrinking may have removed nodes from the plan.
    let count = nodes.len();
    if count < 3 {
        return Ok(());
    }
    nodes.rotate_left(network.rotation % count);
    let victim = nodes[network.victim % count];
    let missing = network.missing_links(&nodes);
    cluster.network.partition(missing.iter().copied());
    check_finality(cluster, suite, clients, "after the links failed").await?;
    check_statuses(cluster, &missing).await?;

    // The first node's closed timestamp now runs ahead of a backlog that no other member has.
    let mut cut = isolate(cluster, nodes[0]);
    cut.retain(|link| !missing.contains(link));
    for _ in 0..BACKLOG_WRITES {
        wait_for_write_via(suite, clients, &nodes[..1]).await?;
    }
    wait_for_write_via(suite, clients, &nodes[count - 1..]).await?;
    cluster.network.mend(&cut);
    check_finality(cluster, suite, clients, "after a partition").await?;

    cluster.kill(victim, world::now() + Duration::from_secs(1));
    cluster.start(victim).await;
    check_finality(cluster, suite, clients, "after a crash").await?;

    check_empty_disk_is_refused(cluster, victim).await?;
    check_finality(cluster, suite, clients, "after a member started on an empty disk").await?;
    world::reach("scenario: partial-network");
    Ok(())
}

/// Writes through every node, and waits until all writes are final everywhere.
async fn check_finality<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    when: &str,
) -> Result<(), String> {
    for node in cluster.active_nodes() {
        let written = wait_for_write_via(suite, clients, &[node]).await;
        written.map_err(|error| format!("{error} on node {node} {when}"))?;
    }
    wait_for_convergence(cluster).await.map_err(|error| format!("{error} {when}"))
}

/// Waits until the nodes report exactly the `missing` links as relayed.
async fn check_statuses<S: StateMachine>(
    cluster: &Cluster<S>,
    missing: &[Link],
) -> Result<(), String> {
    let is_accurate = |from: Host| {
        cluster.eventual_status(from).is_some_and(|status| {
            let is_reported =
                |to: Host| status.relayed.contains_key(&to) == missing.contains(&Link { from, to });
            cluster.active_nodes().into_iter().all(is_reported)
        })
    };
    eventually("a status does not list the relayed members", async || {
        cluster.active_nodes().into_iter().all(is_accurate).then_some(())
    })
    .await
}
