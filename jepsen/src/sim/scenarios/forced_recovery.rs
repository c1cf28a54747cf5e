//! Scenario: forced recovery after the permanent loss of a majority.
//!
//! It checks the guarantees in `docs/recovery.md`. The cluster has converged beforehand, so the
//! surviving node has every write and must keep all of them, including those that are only in its
//! log and not in a snapshot.
//!
//! Forced recovery deliberately breaks Raft's rules, so this scenario disables the oracles and must
//! come last in a run.

use std::{cell::Cell, rc::Rc, sync::Arc};

use sixbells::StateMachine;

use crate::{
    generator::Suite,
    sim::{
        Host, Observation, Replica,
        client::Clients,
        cluster::{Cluster, replicas::position_of},
        invariants::{
            convergence::strong_members,
            liveness::{eventually, wait_for_write},
            membership::wait_for_full_tolerance,
        },
        plan::Kind,
        world,
    },
};

/// Stops all members, forces a recovery on one of them, and grows the cluster again.
///
/// # Errors
/// Describes the guarantee that was violated, or the step that timed out.
pub(crate) async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &Clients<S>,
    before: &[Replica],
) -> Result<(), String> {
    let members: Vec<Host> = before.iter().map(|replica| replica.node).collect();
    let [survivor, lost @ ..] = &members[..] else { return Ok(()) };
    let Some(first_lost) = lost.first().copied() else { return Ok(()) };
    let survivor = *survivor;

    let has_ticked = replace_oracles_with_tick_detector(&before[0]);
    cluster.active_nodes().into_iter().for_each(|node| cluster.retire(node));
    cluster.set_forced_recovery(survivor, lost);
    cluster.start(survivor).await;
    eventually("the surviving node has not become leader", async || {
        (cluster.leader() == Some(survivor)).then_some(())
    })
    .await?;

    let after =
        eventually("the surviving node does not respond", async || strong_members(cluster).await)
            .await?;
    // A timer that has fired in the meantime changes the state, but not the applied commands.
    let is_preserved = if has_ticked.get() { same_commands } else { same_state };
    if !is_preserved(&before[0], &after[0]) {
        return Err(format!(
            "forced recovery changed the state from {:?} to {:?}",
            before[0], after[0]
        ));
    }
    wait_for_write(cluster, suite, &mut clients.unrecorded()).await?;

    // Restart a member that was declared lost. It must learn of its removal and stop.
    cluster.reinstate(first_lost);
    eventually("a lost member that returned has not learned of its removal", async || {
        (!cluster.active_nodes().contains(&first_lost)).then_some(())
    })
    .await?;

    if cluster.has_replicas() {
        for &host in lost {
            // The platform may already have emptied the volume that returned.
            if cluster.active_nodes().iter().all(|it| position_of(*it) != position_of(host)) {
                cluster.reinstate(host);
                cluster.mount_empty(position_of(host));
            }
        }
        wait_for_full_tolerance(cluster).await?;
    } else {
        eventually("no node could join the surviving node", async || cluster.add().await?.ok())
            .await?;
    }
    eventually("a new member has not converged with the surviving node", async || {
        // More than one node may have joined, if a lost response caused a retry.
        let after = strong_members(cluster).await?;
        (after.len() > 1 && after.iter().all(|other| same_state(&after[0], other))).then_some(())
    })
    .await?;

    world::reach("a forced recovery completed");
    world::reach(Kind::Recover.coverage_point());
    Ok(())
}

/// Returns a flag that is set once the node of `sample` applies a timer tick that `sample` lacks.
fn replace_oracles_with_tick_detector(sample: &Replica) -> Rc<Cell<bool>> {
    let (sampled_node, sampled_index) = (sample.node, sample.applied.map(|id| id.index));
    let has_ticked = Rc::new(Cell::new(false));
    let flag = has_ticked.clone();
    world::set_observer(Box::new(move |_, event: &Observation| {
        if let Observation::Ticked { node, at, .. } = event
            && *node == sampled_node
            && at.index() > sampled_index
        {
            flag.set(true);
        }
        false
    }));
    has_ticked
}

fn same_commands(a: &Replica, b: &Replica) -> bool {
    (a.position, a.chain) == (b.position, b.chain)
}

fn same_state(a: &Replica, b: &Replica) -> bool {
    same_commands(a, b) && a.state == b.state
}
