//! Repairs a corrupt log or snapshot from peers at startup.
//!
//! When startup detects corruption, [`Repair`] runs instead of the node. It fetches the lost log
//! entries or a replacement snapshot from other members, and meanwhile serves its own intact
//! entries to members that are also repairing. [`CorruptRange`] verifies that the fetched entries
//! are the lost ones. Only the write-ahead log (WAL) engine and snapshots can be repaired: a log
//! stored in sled, the tables and the metadata files cannot.
//!
//! # Invariants
//!
//! - Raft does not run during the repair, so the node neither votes nor leads. It rejects client
//!   requests and Raft RPCs, and gives the reason.
//! - Repair needs no leader and no majority, because every member's log may be corrupt in a
//!   different place.
//! - Data is accepted only from the node's own cluster. The new snapshot and the log together cover
//!   at least what the corrupt snapshot covered.
//! - A peer's snapshot is preferred to a replay of the whole log, which must pass a [`RebuildCheck`].

use std::{
    collections::BTreeSet,
    future::ready,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use openraft::Membership;

use super::{
    context::NodeContext,
    raft::{
        peer_fetch::SnapshotFetcher,
        state::ReplicatedState,
        types::{decode_membership, membership_in_payload, to_entry},
    },
};
use crate::{
    command::applier::Applier,
    error::{CodedError, Corruption, Error, ErrorCode, StartError},
    machine::table::{Checkpointer, TABLES_FILE},
    runtime::{BoxFuture, Instant, Runtime, sync::Mutex},
    state_checks::replay_check::RebuildCheck,
    status::strong::Member,
    storage::{
        ClusterMeta, CorruptRange, Disk, InspectedSnapshot, Record, RepairError, SnapshotFile,
        SnapshotStore, WalRepair,
    },
    transport::{
        Caller, HandshakeInfo, Kind, Lane, Message, Peer, RequiredAccess, Service,
        rpc::{self, ProbeRequest, Rpc, StatusRequest, decode_request},
    },
    types::ids::{ClusterId, LogId, NodeId},
};

/// The maximum size of the entries in one response. It exceeds the largest entry and fits in a
/// frame.
const ENTRIES_BYTES_MAX: u64 = 24 << 20;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long to keep trying the peers, in multiples of `Config::request_timeout`. They may still be
/// starting.
const TIMEOUT_FACTOR: u32 = 3;

const REPLACE_ADVICE: &str = "Replace this node, and move its data directory aside instead of \
     deleting it. If a majority cannot start, see docs/recovery.md";
const RESTART_ADVICE: &str = "Restart this node while the other members are running or starting. \
     Make sure that `peers` has their current addresses. Alternatively, move its data directory \
     aside and replace this node. If a majority cannot start, see docs/recovery.md";

/// Log entries as sent between peers: each log ID with its encoded payload.
type RawEntries = Vec<(LogId, Bytes)>;

/// A repair of this node's data directory.
pub(crate) struct Repair {
    pub(crate) corruption: Corruption,
    pub(crate) cluster_meta: ClusterMeta,
    pub(crate) fetcher: SnapshotFetcher,
    pub(crate) disk: Arc<dyn Disk>,
    /// The data directory, if it uses the WAL engine.
    pub(crate) wal_dir: Option<PathBuf>,
    pub(crate) rebuild_check: RebuildCheck,
    pub(crate) is_replica: bool,
}

/// The result of inspecting the data directory.
struct DirInspection {
    /// The log, opened for patching. `None` unless it uses the WAL engine.
    log: Option<Arc<Mutex<WalRepair>>>,
    snapshots: SnapshotStore,
    newest_snapshot: Option<InspectedSnapshot>,
    /// The last entry in the table checkpoint, if there is one. `Err` if it is unreadable.
    checkpoint: Result<Option<LogId>, ()>,
    /// Every address that a member has had or has announced during the repair.
    member_addrs: KnownAddresses,
}

/// Pairs of node ID and address. A member may appear with several addresses.
type KnownAddresses = Arc<Mutex<BTreeSet<(NodeId, String)>>>;

/// Why a peer could not supply the missing data.
enum PeerRepairError {
    /// The request failed. The peer may not be up yet.
    Unavailable(String),
    /// The peer's data cannot replace what was lost.
    Unusable(RepairError),
}

/// How to repair the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SnapshotRepair {
    /// Nothing is missing, or the table checkpoint is unreadable, which cannot be repaired.
    NotNeeded,
    /// Delete the corrupt snapshot, because the table checkpoint covers it.
    Discard,
    /// Fetch a snapshot that covers this entry, or else rebuild the state from the whole log.
    FetchOrReplay(LogId),
    /// Fetch a snapshot that covers this entry.
    Fetch(LogId),
}

impl SnapshotRepair {
    /// Chooses the repair.
    ///
    /// - `corrupt`: if the newest snapshot is corrupt, its last entry and whether the log has it.
    /// - `intact`: the last entry of the newest intact snapshot or checkpoint.
    /// - `purged`: the last entry that was purged from the log.
    fn choose(
        corrupt: Option<(LogId, bool)>,
        intact: Option<LogId>,
        purged: Option<LogId>,
    ) -> Self {
        match (corrupt, purged) {
            // The log lacks the corrupt snapshot's last entry, so replay would lose entries.
            (Some((last, false)), _) => Self::Fetch(last),
            // Replay cannot bridge the gap between the intact state and the start of the log.
            (_, Some(purged)) if Some(purged) > intact => Self::Fetch(purged),
            (Some((last, _)), _) if Some(last) <= intact => Self::Discard,
            (Some(_), Some(purged)) => Self::Fetch(purged),
            (Some((last, _)), None) => Self::FetchOrReplay(last),
            (None, _) => Self::NotNeeded,
        }
    }
}

impl DirInspection {
    /// Decides how to repair the snapshot. An unreadable checkpoint cannot be repaired, and is left
    /// for the next startup attempt to report.
    fn snapshot_repair(&self) -> SnapshotRepair {
        let Ok(checkpoint) = self.checkpoint else { return SnapshotRepair::NotNeeded };
        let log = self.log.as_deref().map(Mutex::lock);
        let in_log = |last| log.as_ref().is_some_and(|log| log.is_intact_and_contains(last));
        let (corrupt, intact) = match &self.newest_snapshot {
            Some(newest) if newest.is_corrupt => {
                (Some((newest.last_log_id, in_log(newest.last_log_id))), None)
            }
            newest => (None, newest.as_ref().map(|newest| newest.last_log_id)),
        };
        SnapshotRepair::choose(
            corrupt,
            intact.max(checkpoint),
            log.as_ref().and_then(|log| log.purged()),
        )
    }
}

impl Repair {
    /// Repairs as much as possible. Any remaining corruption is found when startup is retried.
    ///
    /// # Errors
    /// The original corruption, with the reason why the repair failed.
    pub(crate) async fn run<R: Runtime>(self) -> Result<(), StartError> {
        let disk = self.disk.clone();
        let wal_dir = self.wal_dir.clone();
        let inspection = R::blocking(move || inspect_dir::<R>(&disk, wal_dir)).await;
        let inspection =
            inspection.map_err(|e| StartError::io("inspect the corrupt data", e))??;
        let result = self.repair_from_peers::<R>(&inspection).await;
        self.fetcher.transport.close();
        self.fetcher.transport.closed().await;
        // A peer's request may still hold the log, and with it the directory lock.
        while inspection.log.as_ref().is_some_and(|log| Arc::strong_count(log) > 1) {
            R::sleep(Duration::from_millis(1)).await;
        }
        result.map_err(|failure| {
            let reason = format!(
                "{}. An automatic repair failed, because {failure}",
                self.corruption.reason
            );
            Corruption { reason, ..self.corruption }.into()
        })
    }

    /// Formats `advice` to follow a sentence. A replica's startup gives its own advice instead.
    fn advise(&self, advice: &str) -> String {
        if self.is_replica { String::new() } else { format!(". {advice}") }
    }

    /// Patches each corrupt range of the log, then replaces the snapshot if necessary.
    async fn repair_from_peers<R: Runtime>(
        &self,
        inspection: &DirInspection,
    ) -> Result<(), String> {
        inspection.member_addrs.lock().extend(self.cluster_meta.peers.clone());

        let mut is_listening = false;
        // Start serving peers only when this node first needs their data.
        let mut listen = async || {
            if self.peers(inspection).is_empty() {
                return Err("there is no other member".to_owned());
            }
            if !std::mem::replace(&mut is_listening, true) {
                tracing::warn!(
                    "{}. This node is attempting repair from the other members",
                    self.corruption
                );
                let service = RepairService::<R>::new(self, inspection);
                self.fetcher
                    .transport
                    .listen(Arc::new(service))
                    .await
                    .map_err(|e| e.to_string())?;
            }
            Ok(())
        };

        let unrepairable = || {
            format!(
                "the log cannot be repaired, because the corruption is not limited to log entries, \
                 and entries are the only part of the log that other members can supply{}",
                self.advise(REPLACE_ADVICE)
            )
        };

        while let Some(log) = &inspection.log {
            if log.lock().is_beyond_repair() {
                return Err(unrepairable());
            }
            let Some(corrupt_range) = log.lock().first_corrupt_range().cloned() else { break };
            let bytes = match (corrupt_range.repair_locally(), corrupt_range.indexes_to_fetch()) {
                (Some(bytes), _) => bytes,
                (None, None) => return Err(unrepairable()),
                (None, Some(range)) => {
                    listen().await?;
                    let fetch_patch = async |peer: &Peer| {
                        self.fetch_patch(peer, &corrupt_range, range.clone()).await
                    };
                    self.try_peers::<R, _>(inspection, fetch_patch).await?
                }
            };

            let log = log.clone();
            let patched = R::blocking(move || log.lock().patch(&bytes)).await;
            patched.and_then(|patched| patched).map_err(|e| e.to_string())?;
        }

        if inspection.checkpoint.is_err() && self.corruption.file == self.disk.path(TABLES_FILE) {
            let advice = self.advise(REPLACE_ADVICE);
            return Err(format!("a corrupt table file cannot be repaired{advice}"));
        }

        let corrupt = inspection.newest_snapshot.clone().filter(|snapshot| snapshot.is_corrupt);
        let mut fetch = async |must_cover: LogId| {
            listen().await?;
            let preferred = corrupt.as_ref().map_or(must_cover, |corrupt| corrupt.last_log_id);
            let from_peer = async |peer: &Peer| {
                // An older snapshot leaves entries to replay that this build was not checked against.
                if preferred > must_cover
                    && let Ok(file) = self.fetch_snapshot::<R>(inspection, peer, preferred).await
                {
                    return Ok(file);
                }
                self.fetch_snapshot::<R>(inspection, peer, must_cover).await
            };
            self.try_peers::<R, _>(inspection, from_peer).await
        };
        let file = match inspection.snapshot_repair() {
            SnapshotRepair::NotNeeded => return Ok(()),
            SnapshotRepair::Discard => None,
            SnapshotRepair::Fetch(last) => Some(fetch(last).await?),
            SnapshotRepair::FetchOrReplay(last) => match fetch(last).await {
                Ok(file) => Some(file),
                Err(no_peer) => {
                    let verified = self.verify_replay::<R>(inspection, last).await;
                    verified.map_err(|reason| format!("{no_peer}. {reason}"))?;
                    None
                }
            },
        };

        let snapshots = inspection.snapshots.clone();
        let replaced = R::blocking(move || snapshots.replace_corrupt(corrupt.as_ref(), file)).await;
        replaced.and_then(|replaced| replaced).map_err(|e| e.to_string())?;
        tracing::warn!("replaced a corrupt or missing snapshot; check this disk");
        Ok(())
    }

    async fn fetch_snapshot<R: Runtime>(
        &self,
        inspection: &DirInspection,
        peer: &Peer,
        must_cover: LogId,
    ) -> Result<SnapshotFile, PeerRepairError> {
        let cluster_id = self.cluster_meta.cluster_id();
        let file =
            self.fetcher.fetch::<R>(&inspection.snapshots, cluster_id, peer, must_cover).await;
        let file = file.map_err(|error| PeerRepairError::Unavailable(error.to_coded().text))?;
        if file.meta.last < Some(must_cover) {
            return Err(PeerRepairError::Unusable(RepairError::Missing));
        }
        Ok(file)
    }

    /// Checks that the log can replace a snapshot that ended at `last`. This must precede the
    /// snapshot's removal, after which any build would replay the log.
    async fn verify_replay<R: Runtime>(
        &self,
        inspection: &DirInspection,
        last: LogId,
    ) -> Result<(), String> {
        let check = self.rebuild_check.clone();
        let disk = self.disk.clone();
        let log = inspection.log.clone();
        let replay = move |initial, position| replay_log::<R>(log.as_deref()?, initial, position);
        R::blocking(move || check.verify(&*disk, last, &replay)).await.map_err(|e| e.to_string())?
    }

    /// The other members, once for each known address.
    fn peers(&self, inspection: &DirInspection) -> Vec<Peer> {
        let members = inspection.member_addrs.lock();
        let others = members.iter().filter(|(node, _)| *node != self.fetcher.node_id);
        // Omit the peer's disk ID. A handshake that names it claims that the caller is a running
        // member of the peer's cluster, and the peer would then check this node for removal and
        // record its restart.
        others
            .map(|(node, addr)| Peer { addr: addr.clone(), node: Some(*node), disk: None })
            .collect()
    }

    /// Tries the peers in turn until one succeeds. On timeout, returns each peer's last error.
    async fn try_peers<R: Runtime, T>(
        &self,
        inspection: &DirInspection,
        fetch: impl AsyncFn(&Peer) -> Result<T, PeerRepairError>,
    ) -> Result<T, String> {
        let timeout = self.fetcher.config.request_timeout * TIMEOUT_FACTOR;
        let deadline = R::Instant::now() + timeout;
        loop {
            let mut reasons = Vec::new();
            let mut advice = REPLACE_ADVICE;
            for peer in self.peers(inspection) {
                match fetch(&peer).await {
                    Ok(data) => return Ok(data),
                    Err(PeerRepairError::Unusable(error)) => {
                        reasons.push(format!("{peer}: {error}"));
                    }
                    Err(PeerRepairError::Unavailable(reason)) => {
                        reasons.push(format!("{peer}: {reason}"));
                        advice = RESTART_ADVICE;
                    }
                }
            }

            if R::Instant::now() >= deadline {
                let reasons = reasons.join("; ");
                let advice = self.advise(advice);
                return Err(format!(
                    "no member provided the data within {timeout:.0?}{advice}. Members tried: \
                     {reasons}"
                ));
            }
            R::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Fetches the entries in `range` from `peer`, and returns the bytes that patch the log.
    async fn fetch_patch(
        &self,
        peer: &Peer,
        corrupt_range: &CorruptRange,
        range: Range<u64>,
    ) -> Result<Vec<u8>, PeerRepairError> {
        let SnapshotFetcher { transport, config, .. } = &self.fetcher;
        let cluster = self.cluster_meta.cluster_id();
        let request = rpc::Entries { cluster, range };
        let entries = request
            .call_within(&**transport, cluster, peer, Lane::Client, config.request_timeout)
            .await
            .map_err(|error| PeerRepairError::Unavailable(error.reason().text))?
            .map_err(|error| PeerRepairError::Unavailable(error.to_coded().text))?;
        let records: Vec<_> =
            entries.into_iter().map(|(id, payload)| Record { id, payload }).collect();
        corrupt_range.repair_from_peer(&records).map_err(PeerRepairError::Unusable)
    }
}

/// Applies the log to `initial`, from its first entry up to `position`. This blocks.
fn replay_log<R: Runtime>(
    log: &Mutex<WalRepair>,
    initial: Applier,
    position: LogId,
) -> Option<Applier> {
    let mut state = ReplicatedState::<R>::new(initial);
    let mut next_index = 0;
    while state.applied() != Some(position) {
        let records = log.lock().entries(next_index..position.index + 1, ENTRIES_BYTES_MAX).ok()?;
        next_index = records.last()?.id.index + 1;
        for record in records {
            state
                .apply(record.id, to_entry::<R>(record).ok()?.payload, &Default::default())
                .ok()?;
        }
    }
    Some(state.into_applier())
}

/// Opens the log, snapshots and checkpoint despite corruption, and collects the members' addresses
/// from every readable membership. This blocks.
fn inspect_dir<R: Runtime>(
    disk: &Arc<dyn Disk>,
    wal_dir: Option<PathBuf>,
) -> Result<DirInspection, StartError> {
    let mut members = BTreeSet::new();
    let mut add_members = |membership: &Membership<u64, Member>| {
        members.extend(membership.nodes().map(|(node, member)| (*node, member.addr.clone())));
    };
    let mut on_entry =
        |_, payload: &[u8]| membership_in_payload(payload).iter().for_each(&mut add_members);
    let log = wal_dir.map(|dir| WalRepair::open(&dir, &mut on_entry)).transpose()?;
    let inspected = SnapshotStore::inspect(disk.clone());
    let (snapshots, newest) = inspected.map_err(|e| StartError::io("open the snapshots", e))?;
    let checkpoint = Checkpointer::from_disk(disk)
        .map(|(_, checkpoint)| checkpoint.map(|checkpoint| checkpoint.header.meta))
        .map_err(drop);
    let checkpoint_membership = checkpoint.iter().flatten().map(|meta| &meta.membership);
    for stored in newest.iter().flat_map(|newest| &newest.membership).chain(checkpoint_membership) {
        decode_membership::<R>(stored).iter().for_each(|stored| add_members(stored.membership()));
    }
    Ok(DirInspection {
        log: log.map(|log| Arc::new(Mutex::new(log))),
        snapshots,
        newest_snapshot: newest,
        checkpoint: checkpoint.map(|meta| meta.and_then(|meta| meta.last)),
        member_addrs: Arc::new(Mutex::new(members)),
    })
}

/// Reads log entries for a peer, provided that it belongs to this cluster.
async fn read_entries_for_peer<R: Runtime>(
    local_cluster: ClusterId,
    peer_cluster: ClusterId,
    read: impl FnOnce() -> io::Result<Vec<Record>> + Send + 'static,
) -> Result<RawEntries, Error> {
    if local_cluster != peer_cluster {
        return Err(Error::refused(
            ErrorCode::OtherCluster,
            "the responding node belongs to another cluster",
        ));
    }
    let records = R::blocking(read).await.and_then(|read| read);
    let records = records.map_err(|e| Error::Unavailable(CodedError::from_io(&e)))?;
    Ok(records.into_iter().map(|record| (record.id, record.payload)).collect())
}

/// Serves log entries to a member that is repairing its log.
pub(super) async fn handle_fetch_entries<R: Runtime>(
    ctx: &NodeContext<R>,
    cluster_id: ClusterId,
    range: Range<u64>,
) -> Result<RawEntries, Error> {
    let log = ctx.log.clone();
    let read =
        move || log.upgrade().map_or(Ok(Vec::new()), |log| log.read(range, ENTRIES_BYTES_MAX));
    read_entries_for_peer::<R>(ctx.cluster_meta.cluster_id(), cluster_id, read).await
}

/// The RPC service that listens at the node's address during a repair.
struct RepairService<R> {
    handshake: HandshakeInfo,
    log: Weak<Mutex<WalRepair>>,
    member_addrs: KnownAddresses,
    /// The error for every request other than a fetch of log entries.
    reason: CodedError,
    runtime: std::marker::PhantomData<fn() -> R>,
}

impl<R: Runtime> RepairService<R> {
    fn new(repair: &Repair, inspection: &DirInspection) -> Self {
        let text =
            format!("waiting to repair corrupt data from the other members: {}", repair.corruption);
        Self {
            handshake: HandshakeInfo::from_cluster_meta(&repair.cluster_meta),
            log: inspection.log.as_ref().map(Arc::downgrade).unwrap_or_default(),
            member_addrs: inspection.member_addrs.clone(),
            reason: ErrorCode::Repairing.with_message(text),
            runtime: std::marker::PhantomData,
        }
    }
}

impl<R: Runtime> Service for RepairService<R> {
    fn required_access(&self, _request: &Message) -> RequiredAccess {
        RequiredAccess::Member
    }

    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        let Message { kind, request: id, body } = request;
        if let (Kind::Status, Ok(StatusRequest::Entries { cluster, range })) =
            (kind, decode_request(&body))
        {
            let log = self.log.clone();
            let local_cluster = self.handshake.cluster;
            let read = move || {
                log.upgrade()
                    .map_or(Ok(Vec::new()), |log| log.lock().entries(range, ENTRIES_BYTES_MAX))
            };
            return Box::pin(async move {
                let entries = read_entries_for_peer::<R>(local_cluster, cluster, read).await;
                rpc::Entries::reply(id, &entries)
            });
        }
        // A member is announcing its address. The address need not be verified, because all data
        // that is fetched from it is.
        if let (Kind::Probe, Ok(ProbeRequest { node_id: node, addr: Some(addr), .. })) =
            (kind, decode_request(&body))
        {
            self.member_addrs.lock().insert((node, addr));
        }
        let stopped = Error::Stopped(self.reason.clone());
        Box::pin(ready(match kind {
            Kind::Status | Kind::Probe => rpc::Status::reply(id, &Err(stopped)),
            _ => rpc::reply::<()>(id, &Err(stopped)),
        }))
    }

    fn handshake_info(&self) -> HandshakeInfo {
        self.handshake
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        // Accept a node of this cluster. Reject clients, which have no node ID.
        Box::pin(ready(match caller.node {
            Some(_) => self.handshake.check_same_cluster(caller.handshake_info),
            None => Err(self.reason.clone()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peers may have applied less than the corrupt snapshot covered, and be unable to advance
    /// without this node. An older snapshot must be enough if the log has the rest.
    #[test]
    fn replacement_snapshot_need_not_cover_logged_entries() {
        let at = |index| LogId { term: 2, index };
        assert_eq!(
            SnapshotRepair::choose(Some((at(9), true)), None, Some(at(4))),
            SnapshotRepair::Fetch(at(4))
        );
        assert_eq!(
            SnapshotRepair::choose(Some((at(9), true)), None, None),
            SnapshotRepair::FetchOrReplay(at(9))
        );
        assert_eq!(
            SnapshotRepair::choose(Some((at(9), true)), Some(at(9)), Some(at(4))),
            SnapshotRepair::Discard
        );
        assert_eq!(
            SnapshotRepair::choose(Some((at(9), false)), None, Some(at(4))),
            SnapshotRepair::Fetch(at(9))
        );
        assert_eq!(
            SnapshotRepair::choose(None, None, Some(at(4))),
            SnapshotRepair::Fetch(at(4)),
            "no snapshot"
        );
        assert_eq!(
            SnapshotRepair::choose(None, Some(at(9)), Some(at(4))),
            SnapshotRepair::NotNeeded
        );
    }
}
