//! What a [replica](crate::Node::replica) knows in addition to any other node.

use std::collections::BTreeMap;

use super::NodeContext;
use crate::{
    config::{address, replicas::ReplicaSettings},
    runtime::{Runtime, sync::Mutex},
    status::healing::Occupant,
    storage::{Peers, markers::heal_marker::HealMarker},
    types::ids::NodeId,
    why::warnings::WarningKind,
};

/// How long a claim counts as current. A running replica repeats it sooner.
const CLAIM_TTL_US: u64 = 20_000_000;

pub(crate) struct ReplicaState {
    pub(crate) settings: ReplicaSettings,
    pub(crate) heal_marker: Mutex<Option<HealMarker>>,
    /// The voters that the other replicas last reported. Empty if none of them is in a cluster.
    pub(crate) reported_voters: Mutex<Peers>,
    /// By voter, each with the uptime in microseconds at which it was last seen.
    occupants: Mutex<BTreeMap<NodeId, (Occupant, u64)>>,
}

impl ReplicaState {
    pub(crate) fn new(settings: ReplicaSettings, heal_marker: Option<HealMarker>) -> Self {
        Self {
            settings,
            heal_marker: Mutex::new(heal_marker),
            reported_voters: Mutex::default(),
            occupants: Mutex::default(),
        }
    }
}

impl<R: Runtime> NodeContext<R> {
    /// The voters of the cluster that this replica has found at the listed addresses, if any.
    pub(crate) fn reported_voters(&self) -> Option<Peers> {
        let voters = self.replica.as_ref()?.reported_voters.lock();
        (!voters.is_empty()).then(|| voters.clone())
    }

    /// The nodes that this node expects to be the voters, while it has no membership of its own.
    pub(crate) fn expected_voters(&self) -> Peers {
        self.reported_voters().unwrap_or_else(|| self.cluster_meta.peers.clone())
    }

    pub(crate) fn voter_at(&self, addr: &str) -> Option<NodeId> {
        let membership = self.membership();
        membership.voter_ids().find(|voter| {
            membership.get_node(voter).is_some_and(|it| address::are_equivalent(&it.addr, addr))
        })
    }

    /// Whether this replica cannot take its predecessor's place, or has told another one to wait.
    pub(crate) fn knows_of_waiting_replica(&self) -> bool {
        let Some(replica) = &self.replica else { return false };
        let voters = self.reported_voters().unwrap_or_default();
        let has_predecessor =
            voters.values().any(|addr| address::are_equivalent(addr, &replica.settings.addr));
        (has_predecessor && self.warnings.message(WarningKind::Joining).is_some())
            || self.occupants().values().any(|it| matches!(it, Occupant::Waiting { .. }))
    }

    pub(crate) fn record_occupant(&self, voter: NodeId, occupant: Occupant) {
        if let Some(replica) = &self.replica {
            replica.occupants.lock().insert(voter, (occupant, self.uptime.now_us()));
        }
    }

    /// Records that `voter` has responded from its own data directory.
    pub(crate) fn forget_occupant(&self, voter: NodeId) {
        if let Some(replica) = &self.replica {
            replica.occupants.lock().remove(&voter);
        }
    }

    /// The voters whose address another data directory has taken. An old volume does not expire,
    /// because its process exits, and a supervisor may restart it only every few minutes.
    pub(crate) fn occupants(&self) -> BTreeMap<NodeId, Occupant> {
        let Some(replica) = &self.replica else { return BTreeMap::new() };
        let now_us = self.uptime.now_us();
        let mut occupants = replica.occupants.lock();
        occupants.retain(|voter, (occupant, seen_us)| {
            let is_current = matches!(occupant, Occupant::OldVolume { .. })
                || now_us.saturating_sub(*seen_us) < CLAIM_TTL_US;
            is_current && self.is_voter(*voter)
        });
        occupants.iter().map(|(voter, (occupant, _))| (*voter, occupant.clone())).collect()
    }
}
