//! Records which clusters form on which volumes, and checks what they serve.
//!
//! The ledger watches the disks and the clients' results, so it does not depend on how the founders
//! agree.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::storage::LogId;
use tokio::sync::broadcast;

use super::site::{Backup, FIRST_CLIENT_VALUE};
use crate::sim::{Host, Observation, SimNetwork, cluster::address, world};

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
    pub(super) steps: Vec<String>,
    /// The first violation.
    pub(super) violation: Option<String>,
}

struct Process {
    volume: VolumeId,
    /// Its backup, until a warning names it. That can be just before the peer's data is durable.
    backup: Option<Backup>,
}

#[derive(Default)]
struct Volume {
    cluster: ClusterId,
    /// Whether a log entry or a snapshot was ever stored here.
    has_data: bool,
    /// A backup that this volume's node had when it got its data from a peer, until a warning names
    /// it.
    unused_backup: Option<Backup>,
}

#[derive(Default)]
struct Cluster {
    /// When a node first stored the cluster's ID.
    began_at: Duration,
    /// The volumes that stored the ID before the cluster was founded.
    founders: BTreeSet<VolumeId>,
    /// The value in the backup that had to win when the last founder joined.
    expected_backup: Option<u64>,
    origin: Option<Origin>,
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
    ForcedRecovery { original: ClusterId },
}

struct AcknowledgedWrite {
    cluster: ClusterId,
    value: u64,
    acknowledged_at: Duration,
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
        backup: Option<Backup>,
    ) {
        // A power failure may have undone the last change of the ID.
        self.volumes.entry(volume).or_default().cluster = cluster;
        self.processes.insert(volume.0, Process { volume, backup });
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
            world::reach("careless: a recovery was forced");
            cluster.origin = Some(Origin::ForcedRecovery { original: previous });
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
        cluster.expected_backup = present.find_map(|(_, it)| Some(it.backup.as_ref()?.value));
        let _ = self.milestones.send((Milestone::Joined, host));
    }

    pub(super) fn observe(&mut self, event: &Observation) {
        match event {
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
            }
            Some(known) if known == origin => {}
            Some(known) => self.fail(format!(
                "cluster {id:x} has two histories: it began with {known:?}, but on node {host} it \
                 begins with {origin:?}"
            )),
        }
    }

    /// Returns the cluster ID on the volume that `host` last started with.
    pub(super) fn cluster_at(&self, host: Host) -> ClusterId {
        let volume = self.processes.get(&host).and_then(|it| self.volumes.get(&it.volume));
        volume.map_or(0, |volume| volume.cluster)
    }

    /// Whether the volume of `host` has a cluster ID, but none of that cluster's data.
    pub(super) fn is_bound_without_data(&self, host: Host) -> bool {
        let volume = self.processes.get(&host).and_then(|it| self.volumes.get(&it.volume));
        volume.is_some_and(|volume| volume.cluster != 0 && !volume.has_data)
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
        let volume = self.processes.get(&host).and_then(|it| self.volumes.get(&it.volume));
        volume.is_some_and(|volume| volume.unused_backup.is_some())
    }

    /// Records a write that `host` has acknowledged.
    pub(super) fn on_write(&mut self, host: Host, value: u64) {
        let cluster = self.cluster_at(host);
        if self.writes.iter().all(|write| write.cluster != cluster) {
            self.note(&format!("cluster {cluster:x} acknowledges its first write, at node {host}"));
            let _ = self.milestones.send((Milestone::Written, host));
        }
        self.writes.push(AcknowledgedWrite { cluster, value, acknowledged_at: world::now() });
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

        let restored = history.first().copied().filter(|value| *value < FIRST_CLIENT_VALUE);
        let expected = cluster.expected_backup;
        if restored != expected && !matches!(cluster.origin, Some(Origin::ForcedRecovery { .. })) {
            return self.fail(format!(
                "cluster {id:x} has restored the wrong backup: {restored:?} instead of {expected:?}"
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

    /// Whether cluster `id` may lack `write`. The module's header lists the exemptions.
    fn may_lack(&self, id: ClusterId, write: &AcknowledgedWrite) -> bool {
        let cluster = &self.clusters[&id];
        // A cluster that began with a forced recovery has no founders.
        id != write.cluster
            && (cluster.began_at > write.acknowledged_at
                || cluster.founders.is_disjoint(&self.clusters[&write.cluster].founders))
    }

    /// Returns the clusters that have acknowledged a write after `since`.
    pub(super) fn writers_since(&self, since: Duration) -> BTreeSet<ClusterId> {
        let recent = self.writes.iter().filter(|write| write.acknowledged_at > since);
        recent.map(|write| write.cluster).collect()
    }

    /// Returns each cluster that began with a forced recovery, and its original.
    pub(super) fn forks(&self) -> Vec<(ClusterId, ClusterId)> {
        let forks = self.clusters.iter().filter_map(|(id, cluster)| match cluster.origin {
            Some(Origin::ForcedRecovery { original }) => Some((*id, original)),
            _ => None,
        });
        forks.collect()
    }
}
