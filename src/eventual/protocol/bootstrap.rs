//! Decides whether an empty node may help to form an empty cluster.
//!
//! Founders that have all lost their volumes look like founders on their first start. An empty node
//! therefore *awaits init* until it may bootstrap, a member shows that the cluster exists, or
//! `sixbells init` has given it a permit.
//!
//! # Invariants
//!
//! - A node that awaits init serves nothing, and logs no ceiling, membership or disk. It is as
//!   empty after a restart, and no other founder can join without it.
//! - A permit holds only while every member runs on the disk that it names. It is never stored.
//! - What a member has shown of the cluster is forgotten when that member returns on another disk.

use super::{ProtocolState, peer::PeerState};
use crate::{error::Error, eventual::types::HlcTimestamp, transport::rpc::FounderDisks};

const AWAITS_INIT: &str = "this node is empty, and has found no member with data. If the cluster \
    ever had data, check the data path and mount the volumes, or restore a backup into new \
    directories. Only for a first start, run `sixbells init`";

/// The empty disks on which a node helps to form a cluster.
#[derive(Debug)]
pub(crate) enum BootstrapPermit {
    AnyDisks,
    NoDisks,
    Only(FounderDisks),
}

impl ProtocolState {
    pub(crate) fn set_bootstrap_permit(&mut self, permit: BootstrapPermit) {
        self.bootstrap_permit = permit;
    }

    /// Whether this node or a peer has an operation, or has joined the cluster.
    pub(crate) fn knows_of_cluster(&self) -> bool {
        let is_in_cluster = |peer: &PeerState| {
            !peer.version_vector.is_empty() || peer.highest_closed() > HlcTimestamp(0)
        };
        !self.is_new() || self.peers.by_id.values().any(is_in_cluster)
    }

    pub(crate) fn awaits_init(&self) -> bool {
        !self.knows_of_cluster() && !self.may_bootstrap()
    }

    fn may_bootstrap(&self) -> bool {
        match &self.bootstrap_permit {
            BootstrapPermit::AnyDisks => true,
            BootstrapPermit::NoDisks => false,
            BootstrapPermit::Only(disks) => {
                self.peers.by_id.iter().all(|(node, peer)| disks.get(node) == Some(&peer.disk_id))
            }
        }
    }

    /// Returns a retryable error while this node awaits init.
    pub(crate) fn init_error(&self) -> Option<Error> {
        if !self.awaits_init() {
            return None;
        }
        let unheard = self.ensure_members_confirmed().err();
        Some(unheard.unwrap_or_else(|| Error::unavailable(AWAITS_INIT)))
    }

    /// Fails while this node may be on the wrong disk, and so may have forgotten a vote. Members that
    /// are all empty cannot tell it.
    pub(crate) fn ensure_may_vote(&self) -> Result<(), Error> {
        self.init_error().map_or_else(|| self.ensure_members_confirmed(), Err)
    }

    /// Returns the operator's instructions, once all members have turned out to be empty.
    pub(crate) fn init_warning(&self) -> Option<&'static str> {
        (self.awaits_init() && self.unheard_member().is_none()).then_some(AWAITS_INIT)
    }
}
