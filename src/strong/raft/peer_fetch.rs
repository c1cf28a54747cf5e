//! Fetches a snapshot from a peer to get past a log entry that this node cannot decode.
//!
//! This happens when a new application version has dropped a command that is still in the log, or
//! that an old client sends. Ignoring the entry would make the state diverge, so the node installs
//! the state of a member that has applied it. If no peer supplies one in time, the node stops and
//! reports why.
//!
//! # Invariants
//!
//! - The snapshot covers the entry, and only committed entries, because the peer has applied them.
//! - No leader is needed, since two upgraded members of three may both depend on the third.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::join_all;
use openraft::Membership;

use super::types::to_peer;
use crate::{
    config::Config,
    error::Error,
    runtime::{Instant, Runtime},
    schema::{DELETED_METHOD_ADVICE, MISSING_FIELD_ADVICE},
    status::strong::Member,
    storage::{SnapshotFile, SnapshotStore},
    transport::{
        ANY_CLUSTER_ID, Lane, Peer, Transport,
        rpc::{self, BackupChunk, Rpc},
    },
    types::ids::{ClusterId, LogId, NodeId, random_request_id},
};

/// How long to keep trying the peers, which may still be starting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The timeout for the first chunk, for which the peer may have to write a large snapshot.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_mins(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Downloads snapshots from peers.
pub(crate) struct SnapshotFetcher {
    pub(crate) node_id: NodeId,
    /// This node's application version.
    pub(crate) app_version: u32,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Arc<Config>,
}

/// A guess at which application version wrote an undecodable entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriterVersion {
    /// Peer `node` runs application version `release`, which is newer than this node's `local`.
    Newer { node: NodeId, release: u32, local: u32 },
    /// This node runs a newer version than the cluster did at that entry.
    Older,
    /// The version numbers are inconclusive.
    Unknown,
}

impl WriterVersion {
    /// Compares this node's version with the cluster's at the entry, and with those of the peers
    /// that responded.
    fn infer(
        local: u32,
        cluster_app_version: u32,
        peers: impl Iterator<Item = (NodeId, u32)>,
    ) -> Self {
        match peers.max_by_key(|(_, release)| *release) {
            Some((node, release)) if release > local => Self::Newer { node, release, local },
            _ if local > cluster_app_version => Self::Older,
            _ => Self::Unknown,
        }
    }

    /// What the operator can do if the node stops.
    pub(crate) fn advice(self) -> String {
        let recovery = match self {
            Self::Newer { .. } => return "upgrade this node".into(),
            Self::Older => {
                "start a member that can still decode the entry. Alternatively, restart this \
                 node with an application version that supports the entry"
            }
            Self::Unknown => {
                "restart this node with an application version that can decode the entry, such \
                 as the version on the leader or the one that this node ran before"
            }
        };
        format!("{recovery}. {DELETED_METHOD_ADVICE}. {MISSING_FIELD_ADVICE}")
    }
}

impl fmt::Display for WriterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newer { node, release, local } => {
                write!(
                    f,
                    "A newer application version may have written the entry: node {node} runs \
                     version {release}, but this node runs version {local}"
                )
            }
            Self::Older => f.write_str("An older application version wrote the entry"),
            Self::Unknown => f.write_str(
                "A different application version wrote the entry (possibly a newer version with \
                 the same `RELEASE`)",
            ),
        }
    }
}

impl SnapshotFetcher {
    /// Polls the peers' application versions to guess which version wrote an entry.
    pub(crate) async fn infer_writer_version(
        &self,
        members: &Membership<u64, Member>,
        cluster_app_version: u32,
    ) -> WriterVersion {
        let peers = members.nodes().filter(|(node, _)| **node != self.node_id);
        let probes = peers.map(async |(node, member)| {
            let to = to_peer(*node, member);
            let timeout = self.config.election_timeout.start;
            let reply = rpc::Probe(None).call(&*self.transport, &to, Lane::Control, timeout).await;
            Some((*node, reply.ok()?.ok()?.app_version?))
        });
        WriterVersion::infer(
            self.app_version,
            cluster_app_version,
            join_all(probes).await.into_iter().flatten(),
        )
    }

    /// Fetches a snapshot from any peer that has applied `must_cover`.
    ///
    /// # Errors
    /// The last peer's error, after the timeout.
    pub(crate) async fn fetch_from_any<R: Runtime>(
        &self,
        snapshots: &SnapshotStore,
        members: &Membership<u64, Member>,
        must_cover: LogId,
    ) -> Result<SnapshotFile, String> {
        if members.nodes().all(|(node, _)| *node == self.node_id) {
            return Err("there is no other member".to_owned());
        }
        let deadline = R::Instant::now() + RETRY_TIMEOUT;
        loop {
            let mut reason = String::new();
            for (node, member) in members.nodes().filter(|(node, _)| **node != self.node_id) {
                match self
                    .fetch::<R>(snapshots, ANY_CLUSTER_ID, &to_peer(*node, member), must_cover)
                    .await
                {
                    Ok(file) => return Ok(file),
                    Err(error) => {
                        reason = format!("node {node}: {}", error.message_without_outcome());
                    }
                }
            }
            if R::Instant::now() >= deadline {
                return Err(reason);
            }
            R::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Fetches a snapshot from one peer, which must belong to `cluster_id` unless that is 0.
    pub(crate) async fn fetch<R: Runtime>(
        &self,
        snapshots: &SnapshotStore,
        cluster_id: ClusterId,
        peer: &Peer,
        must_cover: LogId,
    ) -> Result<SnapshotFile, Error> {
        let write_error = |e: std::io::Error| {
            Error::unavailable(format!("cannot write the received snapshot: {e}"))
        };
        let download_id = random_request_id::<R>();
        let mut receiver = None;

        loop {
            let offset =
                receiver.as_ref().map_or(0, crate::storage::PartialSnapshot::received_bytes);
            let timeout =
                if offset == 0 { FIRST_CHUNK_TIMEOUT } else { self.config.request_timeout };
            let request = rpc::FetchSnapshot { id: download_id, offset, entry: must_cover };
            let call =
                request.call_within(&*self.transport, cluster_id, peer, Lane::Client, timeout);
            let BackupChunk { meta: info, bytes } =
                call.await.map_err(|e| Error::Unavailable(e.to_coded_error()))??;

            let snapshots = snapshots.clone();
            let node_id = self.node_id;
            let step = R::blocking(move || {
                let mut receiver = receiver.map_or_else(|| snapshots.receive(node_id), Ok)?;
                receiver.append(&bytes)?;
                Ok(receiver)
            });
            let received = step.await.and_then(|step| step).map_err(write_error)?;

            if received.received_bytes() >= info.bytes {
                let file = R::blocking(move || received.finish()).await.and_then(|file| file);
                return file.map_err(write_error);
            }
            receiver = Some(received);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        assert_matches,
        collections::{BTreeMap, BTreeSet},
    };

    use super::*;
    use crate::{runtime::TokioRuntime, storage::MemoryDisk, transport::memory::MemoryNetwork};

    #[tokio::test(start_paused = true)]
    async fn single_node_does_not_wait_for_peers() {
        let transport = MemoryNetwork::default().client::<TokioRuntime>("n1", "test");
        let peers =
            SnapshotFetcher { node_id: 1, app_version: 0, transport, config: Arc::default() };
        let (snapshots, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
        let nodes = BTreeMap::from([(1, Member { addr: "n1".into(), disk: 1 })]);
        let members = Membership::new(vec![BTreeSet::from([1])], nodes).unwrap();

        let fetch =
            peers.fetch_from_any::<TokioRuntime>(&snapshots, &members, LogId { term: 1, index: 5 });
        assert_matches!(futures_util::FutureExt::now_or_never(fetch), Some(Err(_)));
    }

    /// An old node that cannot decode an upgraded leader's command must not blame an older version.
    #[test]
    fn writer_is_inferred_from_versions() {
        let writer = |local, cluster_app_version, peers: &[(u64, u32)]| {
            WriterVersion::infer(local, cluster_app_version, peers.iter().copied())
        };
        assert_eq!(
            writer(1, 1, &[(2, 1), (3, 2)]),
            WriterVersion::Newer { node: 3, release: 2, local: 1 }
        );
        assert_eq!(writer(2, 1, &[(2, 1), (3, 2)]), WriterVersion::Older);
        assert_eq!(writer(2, 1, &[]), WriterVersion::Older);
        assert_eq!(writer(1, 1, &[(2, 1), (3, 1)]), WriterVersion::Unknown);
    }
}
