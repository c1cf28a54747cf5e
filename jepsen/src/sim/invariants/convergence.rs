//! Detects whether the members have converged after writes have stopped.
//!
//! A node's status is trusted for its progress, but the resulting state is read from its state
//! machine. Each function samples the cluster once, so callers poll until it succeeds.

use sixbells::{StateMachine, Status};

use crate::{
    machine::digest::digest,
    sim::{Replica, cluster::Cluster},
};

/// Eventual mode: returns the final command order and each member's state, provided that all
/// members have joined, and have the same operations, of which none is tentative.
pub async fn eventual_members<S: StateMachine>(
    cluster: &Cluster<S>,
) -> Option<(Vec<u64>, Vec<Replica>)> {
    let statuses = || {
        let nodes = cluster.active_nodes().into_iter();
        let statuses: Option<Vec<_>> = nodes.map(|node| cluster.eventual_status(node)).collect();
        let statuses = statuses?;
        // A new node catches up before it joins, and would accept no write if it were isolated now.
        if statuses.iter().any(|status| status.waits_for.is_some()) {
            return None;
        }

        let progress: Vec<_> = statuses.into_iter().map(|s| (s.tentative, s.have)).collect();
        let (_, first) = progress.first()?.clone();
        progress.iter().all(|(tentative, have)| *tentative == 0 && *have == first).then_some(first)
    };
    let before = statuses()?;
    let mut members = Vec::new();
    let mut order = Vec::new();
    for node in cluster.active_nodes() {
        let (position, chain, machine) = cluster.summary(node).await?;
        let state = digest(&machine);
        members.push(Replica { node, position, chain, state, applied: None });
        order = cluster.order(node).await?;
    }
    // A request that a client abandoned may have arrived while the states were being read.
    (statuses()? == before).then_some((order, members))
}

/// Strong mode: returns each voter's state, provided that all voters have applied their entire log
/// and are at the same entry.
pub async fn strong_members<S: StateMachine>(cluster: &Cluster<S>) -> Option<Vec<Replica>> {
    let mut members = Vec::new();
    for node in cluster.voters() {
        let Status { applied, last_log_index, .. } = cluster.status(node)?;
        // A removed member may still be the leader, and may have acknowledged entries that no voter
        // has applied yet.
        if applied.map(|applied| applied.index) < last_log_index {
            return None;
        }
        let (position, chain, machine) = cluster.summary(node).await?;
        // A request that a client abandoned may have arrived while the state was being read.
        if cluster.status(node)?.applied != applied {
            return None;
        }
        let state = digest(machine);
        members.push(Replica { node, position, chain, state, applied });
    }
    let first = members.first()?.applied;
    members.iter().all(|member| member.applied == first).then_some(members)
}

/// Checks that quiescent members have identical states.
///
/// # Errors
/// Fails if two members differ, or if there are none.
pub fn check_identical(members: &[Replica]) -> Result<(), String> {
    let Some(first) = members.first() else { return Err("there are no replicas".to_owned()) };
    let fingerprint = |member: &Replica| (member.position, member.chain, member.state);
    match members.iter().find(|other| fingerprint(other) != fingerprint(first)) {
        None => Ok(()),
        Some(other) => Err(format!(
            "nodes {} and {} have the same final operations, but diverged: after {} and {} \
             commands, their state hashes are {:016x} and {:016x}",
            first.node, other.node, first.position, other.position, first.state, other.state
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_member_difference_is_detected() {
        let member =
            |node, position, chain, state| Replica { node, position, chain, state, applied: None };
        assert!(check_identical(&[member(1, 5, 6, 7), member(2, 5, 6, 7)]).is_ok());
        for other in [member(2, 4, 6, 7), member(2, 5, 0, 7), member(2, 5, 6, 0)] {
            assert!(
                check_identical(&[member(1, 5, 6, 7), other])
                    .unwrap_err()
                    .contains("nodes 1 and 2")
            );
        }
        assert!(check_identical(&[]).is_err());
    }
}
