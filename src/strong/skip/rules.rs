//! Decides from the members' stances whether a command may be skipped. There is no I/O here.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    error::CodedError,
    status::skip::{Evidence, Stance},
    types::ids::NodeId,
};

/// Each polled member's stance, or why it is unknown. Includes this node.
pub(super) type Stances = BTreeMap<NodeId, Result<Stance, CodedError>>;

/// What a member does next. The strings give the reason and the remedy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait(String),
    /// Fail to start, but keep any pledge, because the skip may still be decided.
    FailToStart(String),
    /// Fail to start, and withdraw any pledge, because the skip can never be decided.
    Abort(String),
    Pledge,
    Decide,
}

const DEPLOY_A_FIX: &str = "Unset SIXBELLS_SKIP, and deploy a version that can apply the command";

/// Returns the next step for the member `local`.
pub(super) fn next_step(local: u64, stances: &Stances) -> Step {
    let find = |wanted: Stance| stances.iter().find(|(_, stance)| stance.as_ref() == Ok(&wanted));
    if find(Stance::Skipped).is_some() {
        return Step::Decide;
    }
    if let Some((node, _)) = find(Stance::Applied) {
        return Step::Abort(format!(
            "node {node} may have applied it, so the write may have been acknowledged. \
             {DEPLOY_A_FIX}"
        ));
    }
    let evidence = match complete_evidence(local, stances) {
        Ok(evidence) => evidence,
        Err(step) => return step,
    };
    if evidence.get(&local).is_none_or(|local| !local.is_pledged) {
        return objection(&evidence).map_or(Step::Pledge, Step::FailToStart);
    }
    match evidence.iter().find(|(_, evidence)| !evidence.is_pledged) {
        Some((node, _)) => Step::Wait(format!(
            "node {node} has not agreed yet. Check that node's log for the reason"
        )),
        None => Step::Decide,
    }
}

/// Returns the evidence of every member whose pledge is required, or the step if some is missing.
fn complete_evidence(local: u64, stances: &Stances) -> Result<BTreeMap<u64, &Evidence>, Step> {
    let mut required = BTreeSet::new();
    for stance in stances.values() {
        if let Ok(Stance::Undecided(evidence)) = stance {
            required.extend(evidence.members.keys().copied());
        }
    }
    if required.is_empty() {
        // Only a log that contains the entry shows who the members are.
        return Err(Step::Wait(
            "no responding member has the command in its log. Check that SIXBELLS_SKIP is \
             correct, and start all members with the same value"
                .into(),
        ));
    }

    required.insert(local);
    let evidence = required.into_iter().map(|node| match stances.get(&node) {
        Some(Ok(Stance::Undecided(evidence))) => Ok((node, evidence)),
        Some(Err(error)) => Err(Step::Wait(format!(
            "node {node} has not responded ({error}). Start that node with the same SIXBELLS_SKIP \
             value"
        ))),
        Some(Ok(_)) => Err(Step::Wait(format!(
            "node {node} was not asked to skip the command. Restart that node with the same \
             SIXBELLS_SKIP value"
        ))),
        None => Err(Step::Wait(format!("node {node} has not been polled yet"))),
    });
    evidence.collect()
}

/// Returns why the command must not be skipped, given the evidence of all members.
fn objection(evidence: &BTreeMap<NodeId, &Evidence>) -> Option<String> {
    if !evidence.values().any(|evidence| evidence.saw_panic) {
        return Some(
            "no member has recorded a panic for the command, so SIXBELLS_SKIP may be wrong or out \
             of date. Copy the SIXBELLS_SKIP value from the latest error of a stopped node"
                .into(),
        );
    }
    if let Some((node, _)) = evidence.iter().find(|(_, evidence)| evidence.replays_without_panic) {
        return Some(format!(
            "the command does not panic on node {node}, so that node may have applied it. \
             {DEPLOY_A_FIX}"
        ));
    }
    // Look for a term whose leader has not shown that it acknowledged none of these commands.
    let mut terms = evidence.values().flat_map(|evidence| &evidence.command_terms);
    let term = terms.find(|term| !evidence.values().any(|other| other.led_terms.contains(term)))?;
    Some(format!(
        "the leader of term {term} recorded no panic in that term, so it may have applied the \
         command, and the write may have been acknowledged. {DEPLOY_A_FIX}"
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::error::ErrorCode;

    fn follower() -> Evidence {
        let members = [1, 2].map(|node| (node, Default::default())).into();
        Evidence { members, command_terms: [5].into(), ..Evidence::default() }
    }

    /// Returns the step of node 1, which panicked as the leader, given the stance of node 2.
    fn step(is_pledged: bool, other: Result<Stance, CodedError>) -> Step {
        let leader = Evidence { led_terms: [5].into(), saw_panic: true, is_pledged, ..follower() };
        next_step(1, &[(1, Ok(Stance::Undecided(leader))), (2, other)].into())
    }

    #[test]
    fn a_decision_needs_every_pledge() {
        let other = |is_pledged| Ok(Stance::Undecided(Evidence { is_pledged, ..follower() }));
        assert_eq!(step(false, other(false)), Step::Pledge);
        assert_eq!(step(false, other(true)), Step::Pledge);
        assert_matches!(step(true, other(false)), Step::Wait(_));
        assert_matches!(step(true, Ok(Stance::NotRequested)), Step::Wait(_));
        assert_matches!(step(true, Err(ErrorCode::Deadline.with_message(""))), Step::Wait(_));
        assert_eq!(step(true, other(true)), Step::Decide);
        assert_eq!(step(true, Ok(Stance::Skipped)), Step::Decide);
    }

    #[test]
    fn only_an_applied_command_releases_a_pledge() {
        assert_matches!(step(true, Ok(Stance::Applied)), Step::Abort(_));
        assert_matches!(step(true, Err(ErrorCode::Refused.with_message(""))), Step::Wait(_));
    }

    #[test]
    fn a_later_leader_may_have_acknowledged_a_retry() {
        let retried = Evidence { command_terms: [5, 6].into(), ..follower() };
        let panicked = Evidence { led_terms: [6].into(), ..retried.clone() };
        assert_matches!(step(false, Ok(Stance::Undecided(retried))), Step::FailToStart(_));
        assert_eq!(step(false, Ok(Stance::Undecided(panicked))), Step::Pledge);
    }

    #[test]
    fn a_member_that_only_one_log_names_is_required() {
        let mut other = follower();
        other.members.insert(3, Default::default());
        assert_matches!(step(false, Ok(Stance::Undecided(other))), Step::Wait(_));
    }

    #[test]
    fn a_member_without_the_entry_never_decides_alone() {
        let alone = Stance::Undecided(Evidence { is_pledged: true, ..Evidence::default() });
        assert_matches!(next_step(1, &[(1, Ok(alone))].into()), Step::Wait(_));
    }
}
