//! Address changes of one or several hosts.
//!
//! A host never returns to an earlier address. A node is always configured with its own address,
//! and normally has to discover those of its peers. It is given them only if all hosts move at
//! once, because no member is then left at a known address.
//!
//! Clients are not reconfigured. They keep the addresses with which they were created.

use std::{sync::Arc, time::Duration};

use sixbells::{Mode, StateMachine};

use crate::sim::{
    Host,
    cluster::{Cluster, address, replicas::position_of},
    invariants::liveness::eventually,
    nemesis::resolve_target,
    plan::Fault,
    world,
};

/// How long a host is down while it moves.
const MOVE_DOWNTIME: Duration = Duration::from_secs(1);

impl<S: StateMachine> Cluster<S> {
    /// Returns a node's current listen address.
    pub fn address_of(&self, node: Host) -> String {
        match self.address_changes().get(&node) {
            Some(times) => format!("moved-{node}:{times}"),
            None if self.has_replicas() => address(position_of(node)),
            None => address(node),
        }
    }

    /// Like [`change_address`](Self::change_address), but does nothing and returns `None` if a node
    /// has already moved or the cluster started with fewer than three. Clients could otherwise run
    /// out of valid addresses. Nor does a node move before the cluster has formed, because a
    /// bootstrap needs the current addresses in every `peers` list.
    pub(crate) fn try_change_address(&self, node: Host, restart_at: Duration) -> Option<()> {
        if !self.address_changes().is_empty() || self.initial_size() < 3 || !self.has_formed() {
            return None;
        }
        if self.is_last_watched_address(node) {
            return None;
        }
        self.change_address(node, restart_at);
        Some(())
    }

    /// Whether `node` is the only member left at an address with which the run's watcher was
    /// created. A client that loses all its addresses before it learns of others cannot recover.
    pub(crate) fn is_last_watched_address(&self, node: Host) -> bool {
        let in_place = self.active_nodes().into_iter().filter(|node| {
            self.is_initial(*node)
                && self.missing() != Some(*node)
                && !self.address_changes().contains_key(node)
        });
        self.is_watched() && in_place.eq([node])
    }

    /// Whether a running node has applied a log entry. Eventual mode has no bootstrap to wait for.
    pub(crate) fn has_formed(&self) -> bool {
        let mut statuses = self.active_nodes().into_iter().filter_map(|node| self.status(node));
        self.mode() == Mode::Eventual || statuses.any(|status| status.applied.is_some())
    }

    /// Powers a node off and gives its host a new address. The node restarts after `restart_at`.
    pub fn change_address(&self, node: Host, restart_at: Duration) {
        *self.address_changes().entry(node).or_default() += 1;
        self.power_off(node, restart_at);
    }
}

/// Moves all voters, or all but one, at once. Waits until each knows the new addresses.
///
/// # Errors
/// Fails if the members do not rediscover each other in time.
pub(crate) async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    fault: &Fault,
) -> Result<(), String> {
    let members: Vec<Host> = cluster.voters().into_iter().collect();
    let knows_addresses = |node: &Host| {
        let status = cluster.status(*node)?;
        let mut voters = status.voters.iter();
        voters.all(|(node, member)| member.addr == cluster.address_of(*node)).then_some(())
    };
    // If an earlier move is not recorded yet, that member's address is no better than a new one.
    eventually("the members have not recorded an earlier address change", async || {
        members.iter().try_for_each(knows_addresses)
    })
    .await?;

    let unmoved = match *fault {
        Fault::MoveMost(fault_target) => {
            resolve_target(cluster, fault_target).filter(|node| members.contains(node))
        }
        _ => None,
    };
    for node in members.iter().filter(|node| Some(**node) != unmoved) {
        cluster.change_address(*node, world::now() + MOVE_DOWNTIME);
        if unmoved.is_none() {
            cluster.set_peers(*node, Some(members.clone()));
        }
    }

    eventually(
        "members that changed address at the same time have not rediscovered each other",
        async || members.iter().try_for_each(knows_addresses),
    )
    .await?;

    world::reach(fault.kind().coverage_point());
    Ok(())
}
