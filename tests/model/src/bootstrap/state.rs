//! The founders, their volumes, and the record of attempts that the properties examine.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    rules::{Coordination, Founder, Poll},
    types::{
        affiliation::{Affiliation, Attempt},
        ids::{ClusterId, DiskId, NodeId},
    },
};

pub(super) const NODES: [NodeId; 3] = [1, 2, 3];

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) processes: BTreeMap<NodeId, Process>,
    /// The volumes that have stored anything.
    pub(super) volumes: BTreeMap<DiskId, Volume>,
    /// The disks that were started with a backup, and so have the `restoring` marker.
    pub(super) restoring: BTreeSet<DiskId>,
    pub(super) attempts: Vec<AttemptRecord>,
    pub(super) restarts: u8,
}

/// A running node. A node that is down is one that takes no step and whose messages are lost.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Process {
    pub(super) settings: Settings,
    pub(super) phase: Phase,
    pub(super) coordination: Option<Coordination>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Settings {
    pub(super) disk_id: DiskId,
    pub(super) peers: BTreeSet<NodeId>,
    pub(super) has_backup: bool,
}

/// Where a process is in its round. Anything can happen between two phases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// It has these reports so far.
    Polling(Poll),
    Beginning(BTreeMap<NodeId, DiskId>),
    /// These founders have yet to commit in this round.
    Collecting(BTreeSet<NodeId>),
    /// It is about to store the first entry, or is restoring its backup.
    Founding,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Volume {
    pub(super) cluster_id: ClusterId,
    pub(super) affiliation: Affiliation,
    pub(super) has_log: bool,
    pub(super) is_recovered: bool,
}

const EMPTY: Volume =
    Volume { cluster_id: 0, affiliation: Affiliation::None, has_log: false, is_recovered: false };

/// What has become of an attempt. No node can see this.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct AttemptRecord {
    pub(super) attempt: Attempt,
    /// The disks that the coordinator has polled.
    pub(super) disks: BTreeMap<NodeId, DiskId>,
    /// The founder whose backup had to win when the latest commitment was made.
    pub(super) expected_restorer: Option<NodeId>,
    pub(super) cluster: Option<Cluster>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Cluster {
    pub(super) restorer: Option<NodeId>,
}

impl AttemptRecord {
    pub(super) fn founders(&self) -> BTreeSet<NodeId> {
        self.disks.keys().copied().collect()
    }
}

impl Process {
    pub(super) fn new(settings: Settings) -> Self {
        Self { settings, phase: Phase::Polling(Poll::new()), coordination: None }
    }
}

impl State {
    pub(super) fn settings(&self, node: NodeId) -> &Settings {
        &self.processes[&node].settings
    }

    /// Starts a process of `node`, in place of any earlier one.
    pub(super) fn start(&mut self, node: NodeId, settings: Settings) {
        if settings.has_backup && !self.disk(settings.disk_id).has_log {
            self.restoring.insert(settings.disk_id);
        }
        self.processes.insert(node, Process::new(settings));
    }

    pub(super) fn process_mut(&mut self, node: NodeId) -> &mut Process {
        self.processes.get_mut(&node).expect("every node has a process")
    }

    pub(super) fn volume(&self, node: NodeId) -> &Volume {
        self.disk(self.settings(node).disk_id)
    }

    pub(super) fn disk(&self, disk_id: DiskId) -> &Volume {
        self.volumes.get(&disk_id).unwrap_or(&EMPTY)
    }

    pub(super) fn store(&mut self, node: NodeId, volume: Volume) {
        let disk_id = self.settings(node).disk_id;
        if volume == EMPTY {
            self.volumes.remove(&disk_id);
        } else {
            self.volumes.insert(disk_id, volume);
        }
    }

    pub(super) fn store_cluster_id(&mut self, node: NodeId, id: ClusterId, how: Affiliation) {
        self.store(node, Volume { cluster_id: id, affiliation: how, ..self.volume(node).clone() });
    }

    pub(super) fn store_log(&mut self, node: NodeId) {
        self.store(node, Volume { has_log: true, ..self.volume(node).clone() });
        let settings = Settings { has_backup: false, ..self.settings(node).clone() };
        self.restoring.remove(&settings.disk_id);
        self.start(node, settings);
    }

    /// Returns what `node` reports to `caller`.
    pub(super) fn report(&self, node: NodeId, caller: NodeId) -> Founder {
        let volume = self.volume(node);
        Founder {
            disk_id: self.settings(node).disk_id,
            cluster_id: volume.cluster_id,
            has_log: volume.has_log,
            has_backup: self.settings(node).has_backup && !volume.has_log,
            has_same_peers: self.settings(node).peers == self.settings(caller).peers,
            is_recovered: volume.is_recovered,
        }
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = (&AttemptRecord, &Cluster)> {
        self.attempts.iter().filter_map(|record| Some((record, record.cluster.as_ref()?)))
    }
}
