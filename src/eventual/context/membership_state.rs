//! The membership that a running node uses, and the handles of its replication tasks.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use tokio::sync::Notify;

use crate::{
    error::{CodedError, Error, ErrorCode},
    eventual::types::EventualMembership,
    runtime::sync::Mutex,
    transport::Peer,
    types::ids::NodeId,
};

/// A handle to the task that replicates to one peer.
#[derive(Debug)]
pub(crate) struct Replicator {
    pub(crate) node_id: NodeId,
    pub(crate) peer: Peer,
    /// Wakes the task when there is something to send.
    pub(crate) wake: Notify,
    /// Makes the next exchange start with a handshake. Set when a relay is no longer used, and when
    /// the membership changes, because a change of address does not show in a digest.
    pub(crate) needs_handshake: AtomicBool,
    /// Notified when an exchange fails, to start the search for a relay.
    pub(crate) exchange_failed: Notify,
    /// The error of the last exchange, if it failed.
    pub(crate) last_error: Mutex<Option<Error>>,
}

impl Replicator {
    /// Returns the last error if it means that this node or the peer denies the other access.
    pub(crate) fn access_denied_error(&self) -> Option<CodedError> {
        let last_error = self.last_error.lock();
        last_error.as_ref().map(Error::to_coded).filter(|reason| reason.code == ErrorCode::ShutOut)
    }

    pub(crate) fn set_last_error(&self, error: Option<Error>) {
        *self.last_error.lock() = error;
    }
}

/// The current membership and its replication tasks.
#[derive(Debug)]
pub(crate) struct EventualMembershipState {
    pub(crate) members: EventualMembership,
    pub(crate) replicators: BTreeMap<NodeId, Arc<Replicator>>,
}

impl EventualMembershipState {
    /// Creates the state without starting any replication tasks.
    pub(crate) fn new(members: EventualMembership) -> Self {
        Self { members, replicators: BTreeMap::new() }
    }

    pub(crate) fn replicators(&self) -> impl Iterator<Item = Arc<Replicator>> + '_ {
        self.replicators.values().cloned()
    }
}
