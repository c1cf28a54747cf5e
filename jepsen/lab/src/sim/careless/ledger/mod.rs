//! Records which clusters form on which volumes, and checks what they serve.
//!
//! The ledger watches the disks and the clients' results, so it does not depend on how the founders
//! agree.

mod forks;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::storage::LogId;
use sixbells_jepsen::internal::{
    Host, Observation, SimNetwork, cluster::address, exemptions::Exemption, world,
};
use tokio::sync::broadcast;

use super::{
    backups::{Backup, file_of},
    settings::NodeSettings,
    site::FIRST_CLIENT_VALUE,
};

pub(super) type ClusterId = u64;

/// A host, and the number of one of the volumes that it has had.
pub(super) type VolumeId = (Host, usize);

/// A step in the life of a cluster, after which a mistake is most likely to do harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Milestone {
    /// A node has stored a cluster ID.
    Joined,
    /// A node has stored a cluster's first entry or snapshot.
    Founded,
    /// A cluster has acknowledged its first write.
    Written,
}

#[derive(Clone)]
pub(super) struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    pub(super) fn new(network: SimNetwork) -> Self {
        Self(Arc::new(Mutex::new(Ledger {
            network,
            milestones: broadcast::Sender::new(64),
            processes: BTreeMap::new(),
            volumes: BTreeMap::new(),
            clusters: BTreeMap::new(),
            writes: Vec::new(),
            calm_since: None,
            is_restore_owed: false,
            steps: Vec::new(),
            violation: None,
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Ledger {
    network: SimNetwork,
    pub(super) milestones: broadcast::Sender<(Milestone, Host)>,
    /// The latest process of each host.
    processes: BTreeMap<Host, Process>,
    volumes: BTreeMap<VolumeId, Volume>,
    clusters: BTreeMap<ClusterId, Cluster>,
    writes: Vec<AcknowledgedWrite>,
    /// When the faults of the network and the disks ended.
    pub(super) calm_since: Option<Duration>,
    /// Whether the operator is repeating a stalled restore, so that no empty cluster may form.
    pub(super) is_restore_owed: bool,
    pub(super) steps: Vec<String>,
    /// The first violation.
    pub(super) violation: Option<String>,
}

struct Process {
    volume: VolumeId,
    /// Its backup, until a warning names it. That can be just before the peer's data is durable.
    backup: Option<Backup>,
    /// Its value of `SIXBELLS_RECOVER`.
    recovery: Option<String>,
    /// Whether its volume had a snapshot when it started.
    found_snapshot: bool,
    started_at: Duration,
    /// When its startup finished, unless it has stopped since.
    listening_since: Option<Duration>,
}

#[derive(Default)]
struct Volume {
    cluster: ClusterId,
    /// Whether a log entry or a snapshot is stored here, although perhaps not durably.
    has_data: bool,
    /// Whether its node was the survivor of a forced recovery.
    was_recovered: bool,
    /// Where its log ended when a node last started on it.
    last_at_start: Option<LogId>,
    /// A backup that this volume's node had when it got its data from a peer, until a warning names
    /// it.
    unused_backup: Option<Backup>,
}

#[derive(Default)]
struct Cluster {
    /// When a node first stored the cluster's ID.
    began_at: Duration,
    /// When one of its nodes last stopped.
    stopped_at: Option<Duration>,
    /// The volumes that stored the ID before the cluster was founded.
    founders: BTreeSet<VolumeId>,
    /// The number of the backup file that had to win when the last founder joined.
    expected_backup: Option<u64>,
    origin: Option<Origin>,
    /// The value of `SIXBELLS_RECOVER` that created it.
    recovery: Option<String>,
    /// The acknowledged writes of earlier clusters that its survivor had.
    inherited: Vec<u64>,
    /// The entries that any member has stored.
    entries: BTreeSet<LogId>,
    /// The longest history that any member has shown.
    history: Vec<u64>,
}

/// How a cluster's history starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    FirstEntry { hash: u64 },
    Restore { last: LogId },
    ForcedRecovery { original: ClusterId, survivor: Host },
}

struct AcknowledgedWrite {
    cluster: ClusterId,
    value: u64,
    acknowledged_at: Duration,
    /// The cluster's latest entry at that time. By Raft's leader completeness, every log that ends
    /// there or later has the write.
    log_end: Option<LogId>,
}

impl Ledger {
    /// Adds a line to the report of this run.
    pub(super) fn note(&mut self, step: &str) {
        world::trace("careless", 0, || step.to_owned());
        self.steps.push(format!("{:>8.3} s  {step}", world::now().as_secs_f64()));
    }

    pub(super) fn fail(&mut self, violation: String) {
        if self.violation.is_none() {
            self.note("a check fails");
            self.violation = Some(violation);
        }
    }

    /// Records that a process starts on `volume`, which has the ID `cluster`.
    pub(super) fn on_start(
        &mut self,
        volume: VolumeId,
        cluster: ClusterId,
        has_snapshot: bool,
        settings: &NodeSettings,
    ) {
        // A power failure may have undone the last change of the ID.
        self.volumes.entry(volume).or_default().cluster = cluster;
        let process = Process {
            volume,
            backup: settings.backup.clone(),
            recovery: settings.recovery.clone(),
            found_snapshot: has_snapshot,
            started_at: world::now(),
            listening_since: None,
        };
        self.processes.insert(volume.0, process);
    }

    pub(super) fn on_listening(&mut self, host: Host) {
        if let Some(process) = self.processes.get_mut(&host) {
            process.listening_since = Some(world::now());
        }
    }

    pub(super) fn on_stop(&mut self, host: Host) {
        let Some(process) = self.processes.get_mut(&host) else { return };
        if process.listening_since.take().is_some() {
            let id = self.cluster_at(host);
            self.clusters.entry(id).and_modify(|cluster| cluster.stopped_at = Some(world::now()));
        }
    }

    /// Records the cluster ID that `volume` has after a change of its metadata.
    pub(super) fn on_cluster_id(&mut self, volume: VolumeId, id: ClusterId) {
        let previous = std::mem::replace(&mut self.volumes.entry(volume).or_default().cluster, id);
        let (host, _) = volume;
        if id == previous {
            return;
        }
        self.note(&format!("node {host} stores the cluster ID {id:x}"));
        if id == 0 {
            return world::reach("careless: a commitment was released");
        }

        let is_starting = !self.network.is_listening(&address(host));
        let new = Cluster { began_at: world::now(), ..Cluster::default() };
        let cluster = self.clusters.entry(id).or_insert(new);
        if is_starting {
            self.volumes.entry(volume).or_default().was_recovered = true;
            return self.on_recovery(host, previous, id);
        }
        // A late request can reach a founder's next volume, which does not become a founder.
        if cluster.origin.is_some() || cluster.founders.iter().any(|(known, _)| *known == host) {
            return;
        }

        cluster.founders.insert(volume);
        let mut present = self.processes.iter().filter(|(host, process)| {
            cluster.founders.contains(&process.volume)
                && self.network.is_listening(&address(**host))
        });
        cluster.expected_backup = present.find_map(|(_, it)| Some(it.backup.as_ref()?.number));
        let _ = self.milestones.send((Milestone::Joined, host));
    }

    pub(super) fn observe(&mut self, event: &Observation) {
        match event {
            Observation::Started { node, state, .. } => self.on_log_opened(*node, state.last),
            Observation::Appended { node, entries } => {
                for entry in entries {
                    let origin = Origin::FirstEntry { hash: entry.hash };
                    self.on_data(*node, entry.id, (entry.id.index == 0).then_some(origin));
                }
            }
            Observation::Snapshot { node, last, .. } => {
                // A forced recovery stores its snapshot before the node listens. Any other snapshot
                // ends at an entry that a member has stored, unless it comes from a backup.
                let cluster = self.clusters.get(&self.cluster_at(*node));
                if self.network.is_listening(&address(*node)) {
                    let is_new = cluster.is_none_or(|cluster| !cluster.entries.contains(last));
                    self.on_data(*node, *last, is_new.then_some(Origin::Restore { last: *last }));
                }
            }
            _ => {}
        }
    }

    fn on_log_opened(&mut self, host: Host, last: Option<LogId>) {
        let Some(process) = self.processes.get(&host) else { return };
        let volume = self.volumes.entry(process.volume).or_default();

        // A power failure can undo the first data. The node's current backup is then pending again.
        if last.is_none() && !process.found_snapshot {
            volume.has_data = false;
            volume.unused_backup = None;
        }

        // An interrupted recovery has moved the log's end to an entry of the next cluster.
        let entries = self.clusters.get(&volume.cluster).map(|cluster| &cluster.entries);
        if last.is_none_or(|last| entries.is_some_and(|entries| entries.contains(&last))) {
            volume.last_at_start = last;
        }
    }

    /// Records that `host` stores the log up to `entry`. `origin` is set if a history starts there.
    fn on_data(&mut self, host: Host, entry: LogId, origin: Option<Origin>) {
        let id = self.cluster_at(host);
        let Some(process) = self.processes.get(&host) else { return };
        let volume = self.volumes.entry(process.volume).or_default();
        let is_restoring = matches!(origin, Some(Origin::Restore { .. }));
        if !std::mem::replace(&mut volume.has_data, true) && !is_restoring {
            volume.unused_backup = process.backup.clone();
        }

        let cluster = self.clusters.entry(id).or_default();
        cluster.entries.insert(entry);
        let Some(origin) = origin else { return };
        match cluster.origin.replace(origin) {
            None => {
                self.note(&format!("node {host} founds cluster {id:x}: {origin:?}"));
                let _ = self.milestones.send((Milestone::Founded, host));
                if self.is_restore_owed && !is_restoring {
                    self.fail(format!("the remedy for a restore formed the empty cluster {id:x}"));
                }
            }
            Some(known) if known == origin => {}
            Some(known) => self.fail(format!(
                "cluster {id:x} has two histories: it began with {known:?}, but on node {host} it \
                 begins with {origin:?}"
            )),
        }
    }

    /// Returns the volume that `host` last started with.
    fn volume_at(&self, host: Host) -> Option<&Volume> {
        self.volumes.get(&self.processes.get(&host)?.volume)
    }

    /// Returns the cluster ID on the volume that `host` last started with.
    pub(super) fn cluster_at(&self, host: Host) -> ClusterId {
        self.volume_at(host).map_or(0, |volume| volume.cluster)
    }

    /// Returns the latest entry that any member has stored in the cluster of `host`.
    pub(super) fn log_end_at(&self, host: Host) -> Option<LogId> {
        self.clusters.get(&self.cluster_at(host))?.entries.last().copied()
    }

    /// Returns the number of the backup file that the cluster of `host` is to be restored from.
    pub(super) fn backup_expected_at(&self, host: Host) -> Option<u64> {
        self.clusters.get(&self.cluster_at(host))?.expected_backup
    }

    /// Whether the volume of `host` has a cluster ID, but none of that cluster's data.
    pub(super) fn is_bound_without_data(&self, host: Host) -> bool {
        self.volume_at(host).is_some_and(|volume| volume.cluster != 0 && !volume.has_data)
    }

    pub(super) fn on_warning(&mut self, host: Host, text: &str) {
        let Some(process) = self.processes.get_mut(&host) else { return };
        let is_named = |backup: &mut Backup| text.contains(&*backup.path().to_string_lossy());
        if text.contains("was not restored") {
            process.backup.take_if(is_named);
        }
        let volume = self.volumes.entry(process.volume).or_default();
        if volume.unused_backup.take_if(is_named).is_some() {
            world::reach("careless: a warning named an unused backup");
        }
    }

    /// Whether `host` has a backup that was not restored, and that no warning has named.
    pub(super) fn has_unused_backup(&self, host: Host) -> bool {
        self.volume_at(host).is_some_and(|volume| volume.unused_backup.is_some())
    }

    /// Records a write that `host` has acknowledged.
    pub(super) fn on_write(&mut self, host: Host, value: u64) {
        let cluster = self.cluster_at(host);
        if self.writes.iter().all(|write| write.cluster != cluster) {
            self.note(&format!("cluster {cluster:x} acknowledges its first write, at node {host}"));
            let _ = self.milestones.send((Milestone::Written, host));
        }
        let log_end = self.log_end_at(host);
        self.writes.push(AcknowledgedWrite {
            cluster,
            value,
            acknowledged_at: world::now(),
            log_end,
        });
    }

    /// Checks the `history` that a linearizable request has returned at `host`.
    pub(super) fn check_result(&mut self, host: Host, invoked_at: Duration, history: &[u64]) {
        let id = self.cluster_at(host);
        let cluster = self.clusters.entry(id).or_default();
        if !history.starts_with(&cluster.history) && !cluster.history.starts_with(history) {
            let known = cluster.history.clone();
            return self.fail(format!(
                "cluster {id:x} has two histories: {known:?}, and {history:?} on node {host}"
            ));
        }
        if history.len() > cluster.history.len() {
            cluster.history = history.to_vec();
        }

        let restored = history.first().copied().filter(|it| *it < FIRST_CLIENT_VALUE).map(file_of);
        let expected = cluster.expected_backup;
        if restored != expected {
            return self.fail(format!(
                "cluster {id:x} has restored the wrong backup: {restored:?} instead of {expected:?}"
            ));
        }

        if let Some(value) = cluster.inherited.iter().find(|it| !history.contains(it)).copied() {
            return self.fail(format!(
                "a forced recovery has lost {value}, which its survivor had: node {host} of \
                 cluster {id:x} returned {history:?}"
            ));
        }

        let lost = self.writes.iter().find(|write| {
            write.acknowledged_at < invoked_at
                && !history.contains(&write.value)
                && !self.may_lack(id, write)
        });
        if let Some(AcknowledgedWrite { cluster, value, .. }) = lost {
            self.fail(format!(
                "an acknowledged write is lost: cluster {cluster:x} acknowledged {value}, but \
                 node {host} of cluster {id:x} then returned {history:?}"
            ));
        }
    }

    /// Whether cluster `id` may lack `write`.
    fn may_lack(&self, id: ClusterId, write: &AcknowledgedWrite) -> bool {
        let clusters = [&self.clusters[&id], &self.clusters[&write.cluster]];
        if id == write.cluster || !clusters[0].founders.is_disjoint(&clusters[1].founders) {
            return false;
        }

        // A cluster that began with a forced recovery has no founders, but has `inherited` writes.
        if clusters.iter().any(|it| matches!(it.origin, Some(Origin::ForcedRecovery { .. }))) {
            Exemption::RecoveryLoss.record_once();
        } else {
            Exemption::UnrelatedCluster.record_once();
        }
        true
    }

    /// Returns the clusters that have acknowledged a write after `since`.
    pub(super) fn writers_since(&self, since: Duration) -> BTreeSet<ClusterId> {
        let recent = self.writes.iter().filter(|write| write.acknowledged_at > since);
        recent.map(|write| write.cluster).collect()
    }
}
