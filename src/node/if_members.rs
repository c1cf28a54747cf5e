//! Orders that name the members that they expect.
//!
//! Owns [`IfMembers`]. Does not: compare; the leader does.

use std::{collections::BTreeSet, fmt};

use super::strong::RunningStrong;
use crate::{base::error::Error, transport::rpc::Admin};

/// Gives orders that are refused unless the members are as expected. [`Node::if_members`](crate::Node::if_members) makes one.
pub struct IfMembers<'a> {
    pub(super) running: &'a RunningStrong,
    pub(super) members: BTreeSet<u64>,
}

impl fmt::Debug for IfMembers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("IfMembers").field(&self.members).finish()
    }
}

impl IfMembers<'_> {
    async fn order(&self, order: Admin) -> Result<(), Error> {
        self.running
            .order(Admin::IfMembers { members: self.members.clone(), order: Box::new(order) })
            .await
    }

    /// See [`Node::add`](crate::Node::add).
    ///
    /// # Errors
    /// As there. Here and below, also [`Refusal::OtherMembers`](crate::Refusal::OtherMembers).
    pub async fn add(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.order(Admin::Add { node: id, addr: addr.into() }).await
    }

    /// See [`Node::add_reader`](crate::Node::add_reader).
    ///
    /// # Errors
    /// As there.
    pub async fn add_reader(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.order(Admin::AddReader { node: id, addr: addr.into() }).await
    }

    /// See [`Node::remove`](crate::Node::remove).
    ///
    /// # Errors
    /// As there. Also `Refused` for an id that never was a member.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.order(Admin::Remove { node: id }).await
    }

    /// See [`Node::replace`](crate::Node::replace).
    ///
    /// # Errors
    /// As there.
    pub async fn replace(&self, lost: u64, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.order(Admin::Replace { lost, node: id, addr: addr.into() }).await
    }
}
