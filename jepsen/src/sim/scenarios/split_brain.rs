//! Split-brain scenarios: one node forms its own cluster while its peers are still alive.
//!
//! Starting from a converged cluster, they check the guarantees in `docs/recovery.md` and
//! `docs/runbook.md`:
//!
//! - Forced recovery fails while peers reject the node's connections, which shows that they are
//!   alive.
//! - Once the two sides can reach each other, at most one acknowledges writes (see
//!   `invariants::split_brain_fence`).
//! - When the operator stops one side, the other becomes available.
//!
//! Raft's invariants do not hold across two clusters, so these scenarios disable the oracles and
//! must come last in a run. `forced_recovery` covers the real loss of a
//! majority.

use std::{sync::Arc, time::Duration};

use rand::RngExt;
use sixbells::{StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::Suite,
    sim::{
        Host, SimRuntime,
        client::Clients,
        cluster::Cluster,
        invariants::{
            convergence::strong_members,
            liveness::{eventually, wait_for_write, wait_for_write_via},
            split_brain_fence::SplitBrainCheck,
        },
        nemesis::{links_between, resolve_target},
        plan::{FaultTarget, Kind, fault::Split},
        world::{self, Stream},
    },
};

/// How long to keep retrying a forced recovery that must be rejected.
const RECOVERY_RETRY_PERIOD: Duration = Duration::from_secs(5);

/// Forces a recovery on a node whose peers are alive, and then resolves any resulting split brain.
///
/// # Errors
/// Describes the guarantee that was violated, or the step that timed out.
pub(crate) async fn run_mistaken_recovery<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &Clients<S>,
    fault_target: FaultTarget,
    split: Split,
) -> Result<(), String> {
    let Some((node, others)) = pick_sides(cluster, fault_target) else { return Ok(()) };
    world::disable_observer();
    let mut clients = clients.unrecorded();

    if split == Split::Refused {
        check_recovery_rejected(cluster, node, &others).await?;
        wait_until_healthy(cluster, suite, &mut clients).await?;
    } else {
        isolate_and_recover(cluster, node, &others).await?;
        wait_for_write_via(suite, &mut clients, &[node]).await?;
        let mut recovered_side = vec![node];
        if split == Split::Grown {
            recovered_side.push(grow_recovered_side(cluster, node, &others).await?);
        }

        // Restart one original member, so that it asks its peers whether it has been removed. The
        // recovered node will claim that it has, and the member must not obey.
        others.iter().take(1).for_each(|other| cluster.kill(*other, Duration::ZERO));
        wait_for_write_via(suite, &mut clients, &others).await?;

        cluster.network.heal();
        SplitBrainCheck::start(suite, &mut clients, [&recovered_side, &others]).finish().await?;

        let keep_recovered_side =
            split == Split::Grown && world::draw(Stream::Nemesis, |rng| rng.random());
        if keep_recovered_side {
            others.iter().for_each(|other| cluster.retire(*other));
            wait_for_write_via(suite, &mut clients, &recovered_side).await?;
        } else {
            recovered_side.iter().for_each(|node| cluster.retire(*node));
            replace(cluster, node).await?;
            wait_until_healthy(cluster, suite, &mut clients).await?;
        }
    }

    world::reach(match split {
        Split::Refused => "live peers prevented a forced recovery",
        Split::CutOff => "a recovered node reached its old cluster",
        Split::Grown => "both sides of a split brain reconnected",
    });
    world::reach(Kind::SplitBrain.coverage_point());
    Ok(())
}

/// Makes a node lose its disk and bootstrap a new cluster, and then resolves the split brain.
///
/// # Errors
/// See [`run_mistaken_recovery`].
pub(crate) async fn run_mistaken_bootstrap<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &Clients<S>,
    fault_target: FaultTarget,
) -> Result<(), String> {
    let Some((node, others)) = pick_sides(cluster, fault_target) else { return Ok(()) };
    world::disable_observer();
    let mut clients = clients.unrecorded();
    wipe_and_bootstrap(cluster, node).await;
    SplitBrainCheck::start(suite, &mut clients, [&[node], &others]).finish().await?;
    replace(cluster, node).await?;
    wait_until_healthy(cluster, suite, &mut clients).await?;
    world::reach(Kind::FreshStart.coverage_point());
    Ok(())
}

/// Returns the target voter and the remaining voters, or `None` if fewer than two would remain,
/// which is not a majority.
fn pick_sides<S: StateMachine>(
    cluster: &Cluster<S>,
    fault_target: FaultTarget,
) -> Option<(Host, Vec<Host>)> {
    let mut others = cluster.voters();
    let node = resolve_target(cluster, fault_target).filter(|node| others.remove(node))?;
    (others.len() >= 2).then(|| (node, others.into_iter().collect()))
}

/// Checks that forced recovery fails while the peers reject the node's connections. Then heals the
/// network and lets the node start normally.
async fn check_recovery_rejected<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    others: &[Host],
) -> Result<(), String> {
    cluster.network.refuse(links_between(&[node], others));
    cluster.set_forced_recovery(node, others);
    cluster.kill(node, Duration::ZERO);
    let deadline = world::now() + RECOVERY_RETRY_PERIOD;
    while world::now() < deadline {
        cluster.start(node).await;
        if cluster.is_up(node) {
            return Err(format!(
                "node {node} completed a forced recovery, although its peers are alive and \
                 rejecting its connections"
            ));
        }
        SimRuntime::sleep(Duration::from_millis(100)).await;
    }
    cluster.set_forced_recovery(node, &[]);
    cluster.network.heal();
    Ok(())
}

/// Partitions `node` from `others` and forces a recovery on it.
pub async fn isolate_and_recover<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    others: &[Host],
) -> Result<(), String> {
    cluster.network.partition(links_between(&[node], others));
    cluster.set_forced_recovery(node, others);
    cluster.kill(node, Duration::ZERO);
    cluster.start(node).await;
    wait_for_voters(cluster, node, 1, "an isolated node has not completed forced recovery").await
}

/// Adds a new voter to the recovered `node`. The new voter is also partitioned from `others`.
pub async fn grow_recovered_side<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    node: Host,
    others: &[Host],
) -> Result<Host, String> {
    let new_node = cluster.provision_next();
    cluster.network.partition(links_between(&[new_node], others));
    cluster.start(new_node).await;
    eventually("no node could join the force-recovered node", async || {
        let address = cluster.address_of(new_node);
        cluster.ask(node, move |node| async move { node.add(new_node, address).await }).await?.ok()
    })
    .await?;
    wait_for_voters(
        cluster,
        new_node,
        2,
        "the node that joined the force-recovered node has not seen the new membership",
    )
    .await?;
    Ok(new_node)
}

async fn wait_for_voters<S: StateMachine>(
    cluster: &Cluster<S>,
    node: Host,
    voters: usize,
    timeout_message: &str,
) -> Result<(), String> {
    eventually(timeout_message, async || {
        let status = cluster.status(node)?;
        (status.leader.is_some() && status.voters.len() == voters).then_some(())
    })
    .await
}

/// Restarts a node with an empty disk and itself as its only peer.
pub async fn wipe_and_bootstrap<S: StateMachine>(cluster: &Arc<Cluster<S>>, node: Host) {
    cluster.kill(node, Duration::ZERO);
    cluster.swap_disk(node, cluster.new_disk(node));
    cluster.set_peers(node, Some(vec![node]));
    cluster.start(node).await;
}

/// Retires `node` and replaces it with a new one.
pub async fn replace<S: StateMachine>(cluster: &Arc<Cluster<S>>, node: Host) -> Result<(), String> {
    cluster.retire(node);
    cluster.lose(node);
    let replaced = async || cluster.replace().await.then_some(());
    eventually("a stopped node has not been replaced", replaced).await
}

/// Checks that the remaining cluster accepts a write and converges.
async fn wait_until_healthy<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<(), String> {
    wait_for_write(cluster, suite, clients).await?;
    eventually("the replicas have not converged", async || strong_members(cluster).await)
        .await
        .map(drop)
}
