//! A node's persistent cluster ID, boot counter and bootstrap commitment.
//!
//! They are stored in the file "belonging", separately from the node's immutable identity.
//!
//! - The [cluster ID](crate::transport) tells a cluster from the new one after a forced recovery
//!   from quorum loss.
//! - The *incarnation* identifies one run of the node. It is the boot counter, followed by 16
//!   random bits. The node presents it and the cluster ID in every handshake (see `HandshakeInfo`).
//! - The *bootstrap commitment* is the node's promise to form a new cluster with certain peers.
//!   `strong::bootstrap` decides when it is made and released.
//!
//! Three further files exist only on nodes that need them. "attempt" names the coordinator of the
//! commitment, "former" describes the cluster from before a forced recovery, and "fenced" keeps a
//! sole founder's split-brain fence up across restarts.
//!
//! # Invariants
//!
//! - The incarnation is durable before a peer sees it, and increases with every boot from this
//!   disk. Peers can thus tell a data directory from an older copy of it.
//! - If the disk is full, the boot is not counted and the incarnation is 0 (unknown).
//! - A commitment is durable before it is acknowledged. "attempt" is written first, and counts only
//!   while "belonging" has the same cluster ID.
//! - Builds that predate cluster IDs did not write the file, so a directory without it has
//!   cluster ID 0.

use std::{collections::BTreeMap, io, sync::Arc};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Disk, atomic_file, markers::move_marker};
use crate::{
    error::{Error, StartError, is_disk_full},
    runtime::{
        Runtime,
        sync::{Mutex, MutexGuard},
    },
    status::strong::Member,
    types::{
        affiliation::{Affiliation, Attempt},
        ids::{ClusterId, NodeId},
    },
};

const CLUSTER_META_FILE: &str = "belonging";
/// The file that holds the `Attempt` to which this node last committed. It is separate, so that
/// older builds can still read `CLUSTER_META_FILE`.
const ATTEMPT_FILE: &str = "attempt";
/// The file that holds the `PreviousCluster`.
const PREVIOUS_CLUSTER_FILE: &str = "former";
/// The file that holds the ID of the node whose contact fenced this one.
const FENCED_FILE: &str = "fenced";

/// The addresses of the founders.
pub(crate) type Peers = BTreeMap<NodeId, String>;

/// The contents of `CLUSTER_META_FILE`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredClusterMeta {
    pub(super) cluster_id: ClusterId,
    pub(super) boot_count: u32,
    /// The peers with which this node agreed to bootstrap. `None` if it joined an existing cluster.
    pub(super) bootstrap_peers: Option<Peers>,
}

/// The cluster that this one was force-recovered from. It is stored in a separate file, because few
/// nodes have one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreviousCluster {
    /// That cluster's ID.
    pub(crate) cluster: u64,
    pub(crate) members: BTreeMap<NodeId, Member>,
}

/// Tracks which cluster this node belongs to, and persists every change.
#[derive(Debug)]
pub(crate) struct ClusterMeta {
    /// The configured peers with which to bootstrap a cluster if none exists yet.
    pub(crate) peers: Peers,
    /// This node's advertised address, if known.
    pub(crate) addr: Option<String>,
    stored: Mutex<StoredClusterMeta>,
    /// The contents of `ATTEMPT_FILE`, if it exists.
    attempt: Mutex<Option<Attempt>>,
    previous: Mutex<Option<PreviousCluster>>,
    /// The contents of `FENCED_FILE`, if it exists.
    fenced_by: Mutex<Option<u64>>,
    /// The lock serializes file updates. `None` once the node has stopped.
    disk: tokio::sync::Mutex<Option<Arc<dyn Disk>>>,
    /// The incarnation of this process, or 0 if this boot could not be persisted.
    incarnation: u64,
}

impl ClusterMeta {
    /// Loads the metadata, and increments the boot counter.
    pub(crate) async fn open<R: Runtime>(
        disk: Arc<dyn Disk>,
        peers: Peers,
        addr: Option<String>,
    ) -> Result<Self, StartError> {
        let nonce = R::random_below(1 << 16);
        let opened = R::blocking(move || Self::open_blocking(disk, peers, addr, nonce));
        opened.await.map_err(|e| StartError::io("update the startup counter", e))?
    }

    /// Does the blocking work of [`Self::open`]. The incarnation includes the random bits `nonce`,
    /// because copies of a directory have the same boot counter.
    fn open_blocking(
        disk: Arc<dyn Disk>,
        peers: Peers,
        addr: Option<String>,
        nonce: u64,
    ) -> Result<Self, StartError> {
        let mut stored: StoredClusterMeta =
            atomic_file::read(&*disk, CLUSTER_META_FILE)?.unwrap_or_default();
        let previous = Mutex::new(atomic_file::read(&*disk, PREVIOUS_CLUSTER_FILE)?);
        // The next contact raises the fence again, and the attempt matters only until the node has a
        // log, so neither file is worth a failed start.
        let fenced_by = Mutex::new(read_optional(&*disk, FENCED_FILE));
        let attempt = Mutex::new(read_optional(&*disk, ATTEMPT_FILE));

        if let Some(addr) = &addr {
            move_marker::forget(&*disk, addr);
        }

        stored.boot_count = stored.boot_count.saturating_add(1);
        let incarnation = match atomic_file::write(&*disk, CLUSTER_META_FILE, &stored) {
            Ok(()) => u64::from(stored.boot_count) << 16 | nonce,
            // A node must be able to start on a full disk, because running it may free up space.
            Err(error) if is_disk_full(&error) => 0,
            Err(error) => return Err(atomic_file::write_error(&*disk, CLUSTER_META_FILE, error)),
        };
        let disk = tokio::sync::Mutex::new(Some(disk));
        let stored = Mutex::new(stored);
        Ok(Self { peers, addr, stored, attempt, previous, fenced_by, disk, incarnation })
    }

    /// Reads the cluster ID and the boot counter, without counting a boot.
    pub(crate) fn read_id_and_boot_count(disk: &dyn Disk) -> Result<(ClusterId, u32), StartError> {
        let stored: StoredClusterMeta =
            atomic_file::read(disk, CLUSTER_META_FILE)?.unwrap_or_default();
        Ok((stored.cluster_id, stored.boot_count))
    }

    /// Returns whether this node agreed to bootstrap its cluster, as opposed to joining it later.
    pub(crate) fn is_founding_member(&self) -> bool {
        self.lock_stored().bootstrap_peers.is_some()
    }

    /// Returns whether this node bootstrapped its cluster alone, whatever its `peers` are now.
    pub(crate) fn is_sole_founder(&self) -> bool {
        let stored = self.lock_stored();
        match &stored.bootstrap_peers {
            Some(peers) => peers.len() == 1,
            // Builds that predate cluster IDs did not store the founders.
            None => stored.cluster_id == 0 && self.peers.len() == 1,
        }
    }

    /// Returns the incarnation of this process, or 0 if it is unknown.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the cluster ID, or 0 if there is none.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.lock_stored().cluster_id
    }

    /// Returns how this node got its cluster ID.
    pub(crate) fn affiliation(&self) -> Affiliation {
        let stored = self.lock_stored();
        match (&stored.bootstrap_peers, *self.attempt.lock()) {
            _ if stored.cluster_id == 0 => Affiliation::None,
            (None, _) => Affiliation::Joined,
            (Some(_), Some(attempt)) if attempt.cluster_id == stored.cluster_id => {
                Affiliation::Committed(attempt)
            }
            (Some(peers), _) => {
                Affiliation::CommittedToUnknown { founders: peers.keys().copied().collect() }
            }
        }
    }

    /// Returns the peers with which this node agreed to bootstrap, if it did.
    pub(crate) fn founders(&self) -> Option<Peers> {
        self.lock_stored().bootstrap_peers.clone()
    }

    /// Durably commits to `attempt`, whose founders are `peers`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub(crate) async fn commit_to_bootstrap<R: Runtime>(
        &self,
        attempt: Attempt,
        peers: Peers,
    ) -> Result<(), Error> {
        let disk = self.disk.lock().await;
        write_file::<R, _>(disk.clone(), ATTEMPT_FILE, attempt).await?;
        *self.attempt.lock() = Some(attempt);

        let boot_count = self.lock_stored().boot_count;
        let cluster_id = attempt.cluster_id;
        let stored = StoredClusterMeta { cluster_id, boot_count, bootstrap_peers: Some(peers) };
        self.persist::<R>(&disk, stored).await
    }

    /// Durably adopts the ID of the cluster that this node has joined, or has formed by a forced
    /// recovery, or 0 for none. This discards any bootstrap commitment.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) async fn join<R: Runtime>(&self, cluster_id: ClusterId) -> Result<(), Error> {
        let disk = self.disk.lock().await;
        let stored = self.lock_stored().clone();
        self.persist::<R>(&disk, StoredClusterMeta { cluster_id, bootstrap_peers: None, ..stored })
            .await
    }

    /// Returns the cluster that this one was force-recovered from, if any.
    pub(crate) fn previous_cluster(&self) -> Option<PreviousCluster> {
        // A stored cluster with our own ID is an unfinished recovery; see `pending_recovery`.
        self.lock_previous().clone().filter(|previous| previous.cluster != self.cluster_id())
    }

    /// Returns the original cluster if a forced recovery has started, but has not yet stored the new
    /// cluster ID.
    pub(crate) fn pending_recovery(&self) -> Option<PreviousCluster> {
        self.lock_previous().clone().filter(|previous| previous.cluster == self.cluster_id())
    }

    /// Durably records the cluster that this one was, or is about to be, force-recovered from.
    pub(crate) async fn set_previous_cluster<R: Runtime>(
        &self,
        previous: PreviousCluster,
    ) -> Result<(), Error> {
        let next = previous.clone();
        self.update_previous_cluster::<R>(Some(previous), move |disk| {
            atomic_file::write(disk, PREVIOUS_CLUSTER_FILE, &next)
        })
        .await
    }

    /// Abandons an unfinished forced recovery, so that the node stays in its cluster. Removes the
    /// file, and fsyncs the directory.
    pub(crate) async fn clear_previous_cluster<R: Runtime>(&self) -> Result<(), Error> {
        let remove = |disk: &dyn Disk| atomic_file::remove(disk, PREVIOUS_CLUSTER_FILE);
        self.update_previous_cluster::<R>(None, remove).await
    }

    /// Runs `change` to update the file, and then stores `previous` in memory. Does nothing if the
    /// value is unchanged.
    async fn update_previous_cluster<R: Runtime>(
        &self,
        previous: Option<PreviousCluster>,
        change: impl FnOnce(&dyn Disk) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        // Hold the lock across the write, because several members may report the change at once.
        let disk = self.disk.lock().await;
        if *self.lock_previous() == previous {
            return Ok(());
        }
        let open_disk = disk.clone().ok_or_else(Error::shut_down)?;
        let written = R::blocking(move || change(&*open_disk)).await.and_then(|written| written);
        written.map_err(|e| {
            Error::unavailable(format!(
                "failed to write the metadata file `{PREVIOUS_CLUSTER_FILE}`: {e}"
            ))
        })?;
        *self.lock_previous() = previous;
        Ok(())
    }

    fn lock_previous(&self) -> MutexGuard<'_, Option<PreviousCluster>> {
        self.previous.lock()
    }

    /// Returns the node of another cluster whose contact has fenced this sole founder, if any.
    pub(crate) fn fenced_by(&self) -> Option<u64> {
        *self.fenced_by.lock()
    }

    /// Durably records that the fence was raised by a contact from node `fenced_by`, or that it has
    /// lifted. Does nothing once the node has stopped.
    pub(crate) async fn set_fenced_by<R: Runtime>(&self, fenced_by: Option<u64>) -> io::Result<()> {
        let guard = self.disk.lock().await;
        let Some(disk) = guard.clone() else { return Ok(()) };
        let update = move || match fenced_by {
            Some(node) => atomic_file::write(&*disk, FENCED_FILE, &node),
            None => atomic_file::remove(&*disk, FENCED_FILE),
        };
        R::blocking(update).await??;
        *self.fenced_by.lock() = fenced_by;
        Ok(())
    }

    /// Releases the disk. Later updates fail.
    pub(crate) async fn close(&self) {
        *self.disk.lock().await = None;
    }

    /// Writes the file, and then updates the copy in memory.
    async fn persist<R: Runtime>(
        &self,
        disk: &Option<Arc<dyn Disk>>,
        stored: StoredClusterMeta,
    ) -> Result<(), Error> {
        write_file::<R, _>(disk.clone(), CLUSTER_META_FILE, stored.clone()).await?;
        *self.lock_stored() = stored;
        Ok(())
    }

    fn lock_stored(&self) -> MutexGuard<'_, StoredClusterMeta> {
        self.stored.lock()
    }
}

/// Reads a file that the node can do without.
fn read_optional<T: DeserializeOwned>(disk: &dyn Disk, name: &str) -> Option<T> {
    atomic_file::read(disk, name).unwrap_or_else(|error| {
        tracing::warn!(%error, "ignoring the file `{name}`, which can be deleted");
        None
    })
}

/// Replaces a file durably. `disk` is `None` once the node has stopped.
async fn write_file<R: Runtime, T: Serialize + Send + 'static>(
    disk: Option<Arc<dyn Disk>>,
    name: &'static str,
    value: T,
) -> Result<(), Error> {
    let disk = disk.ok_or_else(Error::shut_down)?;
    let written = R::blocking(move || atomic_file::write(&*disk, name, &value)).await.flatten();
    written
        .map_err(|e| Error::unavailable(format!("failed to write the metadata file `{name}`: {e}")))
}

/// Formats `peers` for a message.
pub(crate) fn format_peers(peers: &Peers) -> String {
    let peers: Vec<String> =
        peers.iter().map(|(node, addr)| format!("node {node} at {addr}")).collect();
    format!("[{}]", peers.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{runtime::TokioRuntime, storage::MemoryDisk};

    fn peers(addrs: &[&str]) -> Peers {
        (1..).zip(addrs.iter().map(ToString::to_string)).collect()
    }

    async fn boot(disk: &MemoryDisk) -> ClusterMeta {
        let disk = Arc::new(disk.clone());
        ClusterMeta::open::<TokioRuntime>(disk, Peers::new(), None).await.unwrap()
    }

    const ATTEMPT: Attempt = Attempt { cluster_id: 7, coordinator: 1, coordinator_disk: 11 };

    #[tokio::test]
    async fn boot_count_and_commitment_survive_restart() {
        let disk = MemoryDisk::default();
        let first = boot(&disk).await;
        assert_eq!((first.incarnation() >> 16, first.affiliation()), (1, Affiliation::None));
        first.commit_to_bootstrap::<TokioRuntime>(ATTEMPT, peers(&["a", "x"])).await.unwrap();

        let second = boot(&disk).await;
        assert_eq!((second.incarnation() >> 16, second.cluster_id()), (2, 7));
        assert_eq!(second.affiliation(), Affiliation::Committed(ATTEMPT));

        second.join::<TokioRuntime>(0).await.unwrap();
        assert_eq!(boot(&disk).await.affiliation(), Affiliation::None);
    }

    /// An older build changes the cluster ID without rewriting the attempt.
    #[tokio::test]
    async fn attempt_of_another_cluster_id_is_ignored() {
        let disk = MemoryDisk::default();
        let meta = boot(&disk).await;
        meta.commit_to_bootstrap::<TokioRuntime>(ATTEMPT, peers(&["a", "x"])).await.unwrap();
        let moved = StoredClusterMeta { cluster_id: 8, ..meta.lock_stored().clone() };
        atomic_file::write(&disk, CLUSTER_META_FILE, &moved).unwrap();

        let expected = Affiliation::CommittedToUnknown { founders: [1, 2].into() };
        assert_eq!(boot(&disk).await.affiliation(), expected);
    }
}
