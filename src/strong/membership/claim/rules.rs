//! The leader's decisions about a claim, without any I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use openraft::Membership;

use crate::{
    config::{
        address::are_equivalent,
        replicas::{ID_STEP, position_in, position_of},
    },
    error::{Error, ErrorCode},
    status::{
        healing::{Assignment, HealingStatus, PositionClaim},
        strong::Member,
    },
    types::ids::NodeId,
};

/// The members' responses to a poll. Unreachable members are left out.
pub(super) type Statuses = BTreeMap<NodeId, Result<HealingStatus, Error>>;

/// The error for a claim that the replica should repeat.
pub(super) fn not_now(reason: impl Into<String>) -> Error {
    Error::refused(ErrorCode::NotNow, reason.into())
}

/// Returns the claimed position, provided that one of the two lists extends the other. Otherwise,
/// the replica may have reached an unrelated cluster through a reused address.
pub(super) fn claimed_position(claim: &PositionClaim, own_list: &[String]) -> Result<u64, Error> {
    let lists_agree = claim.list.iter().zip(own_list).all(|(a, b)| are_equivalent(a, b));
    match position_in(&claim.list, &claim.addr) {
        Some(position @ ..ID_STEP) if lists_agree => Ok(position),
        _ => Err(Error::refused(
            ErrorCode::Misconfigured,
            format!(
                "the leader's replicas are {}, but this replica lists {}. Check that the addresses \
                 lead to the right cluster. If this replica has a new address, see \
                 docs/members.md#change-a-nodes-address",
                own_list.join(","),
                claim.list.join(",")
            ),
        )),
    }
}

/// The members other than the claimant that have its address.
#[derive(Debug, Default)]
pub(super) struct Incumbents {
    pub(super) voter: Option<NodeId>,
    /// What earlier claims have left behind.
    pub(super) learners: Vec<NodeId>,
    pub(super) reader: Option<NodeId>,
}

impl Incumbents {
    pub(super) fn find(
        claim: &PositionClaim,
        membership: &Membership<NodeId, Member>,
        readers: &BTreeSet<NodeId>,
    ) -> Self {
        let mut found = Self::default();
        for (&node, member) in membership.nodes() {
            let is_claimant = node == claim.node && member.disk == claim.disk;
            if is_claimant || !are_equivalent(&member.addr, &claim.addr) {
                continue;
            }
            if membership.voter_ids().any(|voter| voter == node) {
                found.voter = Some(node);
            } else if readers.contains(&node) {
                found.reader = Some(node);
            } else {
                found.learners.push(node);
            }
        }
        found
    }

    /// Returns another ID for a claimant that is no member, unless it can join as `node`.
    ///
    /// A healing replica never keeps its first ID, even if that is unused, so that its ID shows
    /// the healing.
    pub(super) fn assign_id(
        &self,
        node: NodeId,
        position: u64,
        is_used: impl Fn(NodeId) -> bool,
    ) -> Option<Assignment> {
        let is_healing = self.voter.is_some();
        let mut lowest = if is_healing { position + ID_STEP } else { position };
        if node >= lowest && position_of(node) == position && !is_used(node) {
            return None;
        }
        while is_used(lowest) {
            lowest += ID_STEP;
        }
        Some(Assignment { node: lowest, is_healing })
    }

    /// Checks that none of these members has responded, as over an old connection.
    pub(super) fn check_gone(&self, statuses: &Statuses) -> Result<(), Error> {
        match self.voter.iter().chain(&self.learners).find(|node| statuses.contains_key(node)) {
            Some(node) => Err(not_now(format!(
                "node {node} has the same address, and still responds. Stop one of the two"
            ))),
            None => Ok(()),
        }
    }
}

/// Checks that the cluster can take the claimant as a voter now.
pub(super) fn check_admission(
    claim: &PositionClaim,
    incumbents: &Incumbents,
    voters: &BTreeSet<NodeId>,
    statuses: &Statuses,
    heal_interval: Duration,
) -> Result<(), Error> {
    let PositionClaim { node, addr, list, .. } = claim;
    if let Some(learner) = incumbents.reader {
        return Err(not_now(format!(
            "node {learner} at {addr} is a learner (`reader`), which is never replaced \
             automatically. Remove it first"
        )));
    }
    if incumbents.voter.is_none() && voters.len() >= list.len() {
        return Err(not_now(format!(
            "no voter has the address {addr}, and the cluster already has a voter for each replica. \
             To replace one, run `sixbells members replace LOST_ID {node} {addr}`"
        )));
    }

    let mut healthy_voters = 0;
    for (member, status) in statuses {
        let status = match status {
            Ok(status) if voters.contains(member) => status,
            _ => continue,
        };
        if status.state_differs {
            return Err(not_now(format!(
                "the state of node {member} differs from another member's; see \
                 docs/runbook.md#state-differs"
            )));
        }
        // A member reports an age of zero for as long as its disk is recent.
        if let (Some(lost), Some(age)) = (incumbents.voter, status.healed_ago)
            && age < heal_interval
        {
            return Err(not_now(format!(
                "node {member} is on a new disk too, so a rollout may have a wrong data path. Check \
                 the data path and the volumes of both. If the disk of node {lost} is really lost, \
                 run `sixbells members replace {lost} {node} {addr}`; see \
                 docs/runbook.md#replica-waiting"
            )));
        }
        healthy_voters += 1;
    }

    if healthy_voters * 2 <= voters.len() {
        return Err(not_now("the other voters are no healthy majority"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_waits_for_a_healthy_majority() {
        let list = ["a", "b", "c"].map(String::from).into();
        let claim = PositionClaim { node: 103, disk: 1, addr: "c".into(), list };
        let check = |incumbents: &Incumbents, second| {
            let statuses = [(1, Ok(HealingStatus::default())), (2, second)].into();
            check_admission(&claim, incumbents, &[1, 2, 3].into(), &statuses, Duration::MAX)
                .map_err(|error| error.to_string())
        };
        let lost = Incumbents { voter: Some(3), ..Incumbents::default() };
        let learner = Incumbents { reader: Some(9), ..Incumbents::default() };

        assert_eq!(check(&lost, Ok(HealingStatus::default())), Ok(()));
        for (incumbents, second, expected) in [
            (&lost, Err(Error::shut_down()), "no healthy majority"),
            (&learner, Ok(HealingStatus::default()), "never replaced"),
            (&Incumbents::default(), Ok(HealingStatus::default()), "a voter for each replica"),
        ] {
            let error = check(incumbents, second).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
