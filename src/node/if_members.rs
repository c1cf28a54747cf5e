//! Conditional membership changes. The leader evaluates the precondition.

use std::{collections::BTreeSet, fmt};

use super::strong::RunningStrong;
use crate::{error::Error, transport::rpc::AdminRequest, types::ids::NodeId};

/// Membership changes that are conditional on the current membership. Created by
/// [`Node::if_members`](crate::Node::if_members).
///
/// Every method fails with [`Refusal::OtherMembers`](crate::Refusal::OtherMembers) if the
/// membership does not match.
pub struct IfMembers<'a> {
    pub(super) running: &'a RunningStrong,
    pub(super) members: BTreeSet<NodeId>,
}

impl fmt::Debug for IfMembers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("IfMembers").field(&self.members).finish()
    }
}

impl IfMembers<'_> {
    async fn execute(&self, op: AdminRequest) -> Result<(), Error> {
        self.running
            .execute_admin(AdminRequest::IfMembers {
                members: self.members.clone(),
                op: Box::new(op),
            })
            .await
    }

    /// Adds a voter if the membership matches.
    ///
    /// # Errors
    /// See [`Node::add`](crate::Node::add).
    pub async fn add(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.execute(AdminRequest::Add { node: id, addr: addr.into() }).await
    }

    /// Adds a learner (non-voting reader) if the membership matches.
    ///
    /// # Errors
    /// See [`Node::add_reader`](crate::Node::add_reader).
    pub async fn add_reader(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.execute(AdminRequest::AddLearner { node: id, addr: addr.into() }).await
    }

    /// Removes a member if the membership matches.
    ///
    /// # Errors
    /// Fails like [`Node::remove`](crate::Node::remove), or with `Refused` if `id` has never been a
    /// member.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.execute(AdminRequest::Remove { node: id }).await
    }

    /// Replaces a member if the membership matches.
    ///
    /// # Errors
    /// See [`Node::replace`](crate::Node::replace).
    pub async fn replace(&self, lost: u64, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.execute(AdminRequest::Replace { lost, node: id, addr: addr.into() }).await
    }
}
