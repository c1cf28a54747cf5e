//! Compare-and-set preconditions for membership changes.
//!
//! An admin operation can specify the members that it expects, counting both voters and learners.
//! The precondition also accepts the memberships that the operation itself produces, so a retry
//! succeeds even if the operation is partly or fully done. The caller must make the check atomic
//! with the change.

use std::collections::BTreeSet;

use crate::{
    error::{Error, ErrorCode},
    transport::rpc::AdminRequest,
    types::{ids::NodeId, text::format_list},
};

/// The accepted member sets: before the operation, after adding its new node, and after completion.
/// `None` accepts any membership.
#[derive(Debug, Default)]
pub(super) struct MembershipPrecondition(Option<[BTreeSet<NodeId>; 3]>);

impl MembershipPrecondition {
    /// Splits an admin operation into its precondition and the operation proper.
    pub(super) fn split(op: AdminRequest) -> (Self, AdminRequest) {
        let AdminRequest::IfMembers { members, op } = op else { return (Self::default(), op) };
        let (added, removed) = match *op {
            AdminRequest::Add { node, .. } | AdminRequest::AddLearner { node, .. } => {
                (Some(node), None)
            }
            AdminRequest::Remove { node } => (None, Some(node)),
            AdminRequest::Replace { lost, node, .. } => (Some(node), Some(lost)),
            _ => (None, None),
        };
        let after_add: BTreeSet<NodeId> = members.iter().copied().chain(added).collect();
        let after = after_add.iter().copied().filter(|node| Some(*node) != removed).collect();
        (Self(Some([members, after_add, after])), *op)
    }

    pub(super) fn is_unconditional(&self) -> bool {
        self.0.is_none()
    }

    /// Rejects the operation unless the `current` member IDs are one of the accepted sets.
    pub(super) fn check(&self, current: impl Iterator<Item = u64>) -> Result<(), Error> {
        let Some(accepted @ [before, ..]) = &self.0 else { return Ok(()) };
        let current = current.collect();
        if accepted.contains(&current) {
            return Ok(());
        }
        Err(Error::refused(
            ErrorCode::OtherMembers,
            format!(
                "the members are {}, but the request expected {}. Review the current membership \
                 before retrying",
                format_list(current),
                format_list(before)
            ),
        ))
    }

    /// Makes an error indefinite when a conditional operation has added `node` as a learner but
    /// failed to promote it. A definite error would wrongly claim that nothing changed.
    /// `is_voter` is whether the node was promoted anyway, for example by a concurrent operation.
    pub(super) fn promotion_error(&self, error: Error, node: NodeId, is_voter: bool) -> Error {
        if !error.is_definite() || self.is_unconditional() {
            return error;
        }
        if is_voter {
            Error::unknown(format!(
                "node {node} is now a voter, but this membership change did not complete: {}",
                error.to_coded()
            ))
        } else {
            Error::unknown(format!(
                "node {node} has caught up, but has not been promoted to voter: {}",
                error.to_coded()
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(op: AdminRequest, current: &[u64]) -> bool {
        let op = AdminRequest::IfMembers { members: [1, 2, 3].into(), op: Box::new(op) };
        MembershipPrecondition::split(op).0.check(current.iter().copied()).is_ok()
    }

    #[test]
    fn accepts_own_intermediate_memberships() {
        let replace = || AdminRequest::Replace { lost: 3, node: 5, addr: String::new() };
        for current in [&[1, 2, 3][..], &[1, 2, 3, 5], &[1, 2, 5]] {
            assert!(allows(replace(), current), "{current:?}");
        }
        assert!(allows(AdminRequest::Remove { node: 3 }, &[1, 2]));
    }

    #[test]
    fn loser_of_a_race_is_told_that_the_node_is_a_voter() {
        let precondition = MembershipPrecondition(Some(Default::default()));
        let error = precondition.check([1, 2, 4].into_iter()).unwrap_err();
        let text = |is_voter| precondition.promotion_error(error.clone(), 4, is_voter).to_string();
        assert!(text(true).contains("is now a voter") && text(false).contains("not been promoted"));
    }

    #[test]
    fn rejects_concurrent_membership_changes() {
        let replace = || AdminRequest::Replace { lost: 3, node: 5, addr: String::new() };
        for current in [&[1, 2][..], &[1, 2, 3, 6], &[1, 2, 6], &[1, 2, 3, 5, 6]] {
            assert!(!allows(replace(), current), "{current:?}");
        }
        assert!(!allows(AdminRequest::Remove { node: 3 }, &[1, 3]));
    }
}
