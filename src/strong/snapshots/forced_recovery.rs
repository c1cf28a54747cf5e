//! Forced recovery from a single survivor after quorum loss.
//!
//! [`force_new_cluster`] runs before Raft starts, and makes the survivor the only member of a new
//! cluster. It applies every entry in the log, including uncommitted ones, because the survivor
//! cannot know which were committed. The operator chooses the survivor by comparing last log IDs.
//!
//! # Invariants
//!
//! - Recovery is rejected if a member that was declared lost responds, even by rejecting the
//!   connection. It is also rejected if the node at that member's address belongs to another
//!   cluster, or to this one and has applied entries that the survivor lacks. If a majority later
//!   turns out to be alive, split-brain detection takes over.
//! - Recovery is rejected if another survivor responds that has already been recovered. Survivors
//!   often share their settings, and their logs often end at the same entry.
//! - An interrupted recovery counts as finished only if the snapshot marks the other members as
//!   removed. Otherwise the survivor stays in its cluster.
//! - Recovery is idempotent: afterwards, the lost nodes are not members and there is nothing to do.
//! - The new cluster has a new ID and marks all other members as removed, so an old disk that
//!   reappears is rejected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::{join, join_all};
use openraft::{EntryPayload, Membership, alias::StoredMembershipOf};

use super::index_bump::first_log_id_after_restore;
use crate::{
    error::{Error, StartError},
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::strong::Member,
    storage::{ClusterMeta, Identity, LogStore, PreviousCluster, SnapshotFile, SnapshotStore},
    strong::{
        clock::wall_clock_ms,
        raft::{
            log::wait_durable,
            state::{ReplicatedState, SharedState},
            types::{TypeConfig, log_id_to_raft, to_entry},
        },
        split_brain::{
            identify::{probe_lost_member, probe_member},
            rules::{RecoveryObstacle, has_forked, recovery_obstacle},
        },
    },
    transport::Transport,
    types::{
        ids::{INDEX_BUMP, LogId, NodeId},
        quorum::is_quorum,
        text::format_list,
    },
};

/// How much of the log to read at a time.
const LOG_READ_BYTES: u64 = 1 << 20;

/// The parts of the surviving node that a recovery uses.
pub(crate) struct Survivor<'a, R: Runtime> {
    pub(crate) identity: &'a Identity,
    pub(crate) cluster_meta: &'a ClusterMeta,
    pub(crate) state: &'a SharedState<R>,
    pub(crate) snapshots: &'a SnapshotStore,
    pub(crate) log: &'a Arc<dyn LogStore>,
    pub(crate) transport: &'a dyn Transport,
}

/// Creates a single-node cluster and returns its first snapshot, or `None` if none of the `lost`
/// nodes is a member.
///
/// `reassigned` lists the lost members whose addresses, according to the operator, now belong to
/// other nodes.
pub(crate) async fn force_new_cluster<R: Runtime>(
    survivor: Survivor<'_, R>,
    lost: &BTreeSet<NodeId>,
    reassigned: &BTreeSet<NodeId>,
) -> Result<Option<SnapshotFile>, StartError> {
    let Survivor { identity, cluster_meta, state, snapshots, log, .. } = survivor;
    let io_error = |e| StartError::io("recover without the lost members", e);

    // Replay the log on a deep copy, because the node runs on `state` if the recovery is skipped,
    // and a clone may share mutable data with it. Use a clone only if no deep copy can be made.
    let captured = match state.capture().map_err(io_error)?.deep_copy() {
        Some(copy) => copy,
        None => state.capture().map_err(io_error)?,
    };
    let log_reader = log.clone();
    let replayed = R::blocking(move || apply_remaining_log::<R>(captured, &*log_reader))
        .await
        .map_err(io_error)?
        .map_err(io_error)?;

    let members: BTreeMap<NodeId, Member> =
        replayed.membership().nodes().map(|(node, member)| (*node, member.clone())).collect();
    let lost_members: Vec<_> = members.iter().filter(|(node, _)| lost.contains(node)).collect();
    if lost_members.is_empty() {
        tracing::info!(?lost, "skipping forced recovery: the nodes listed as lost are not members");
        return Ok(None);
    }

    let remaining = replayed.membership().voter_ids().filter(|node| !lost.contains(node)).collect();
    if is_quorum(replayed.membership().get_joint_config(), &remaining) {
        return Err(StartError::Config(format!(
            "recover: the remaining nodes ({}) are a majority of the voters, so forced recovery \
             is not needed. Start those nodes normally, and replace the lost members with \
             `Node::replace`",
            format_list(remaining)
        )));
    }

    if lost.contains(&identity.node) {
        return Err(StartError::Config(format!(
            "recover: node {} is this node; list only the lost members",
            identity.node
        )));
    }

    // The old cluster's log ends at `ended`, as far as this node knows.
    let ended = replayed.applied().unwrap_or_default();
    let (recovered_member, obstacle) = join(
        find_recovered_member(&survivor, &members, lost),
        find_obstacle(&survivor, &lost_members, reassigned, ended),
    )
    .await;
    if let Some(obstacle) = recovered_member.or(obstacle) {
        return Err(StartError::Config(format!("recover: {obstacle}")));
    }

    // A survivor that has applied its own removal is no longer among the members.
    let recorded_addr = members.get(&identity.node).map(|member| member.addr.clone());
    let addr = recorded_addr.or_else(|| cluster_meta.addr.clone()).unwrap_or_default();
    let local = Member { addr, disk: identity.disk };
    // The new cluster's log continues from `last`, which is far enough ahead that no index is reused.
    let last = first_log_id_after_restore(ended, replayed.cluster_time(), wall_clock_ms::<R>());
    let membership = vec![BTreeSet::from([identity.node])];
    let membership = Membership::new(membership, BTreeMap::from([(identity.node, local)]));
    let membership = membership.map_err(|_openraft_error| {
        StartError::Config("recover: failed to make this node the only voter".into())
    })?;
    let membership =
        StoredMembershipOf::<TypeConfig<R>>::new(Some(log_id_to_raft::<R>(last)), membership);

    let original = PreviousCluster { cluster: cluster_meta.cluster_id(), members: members.clone() };
    let others = members.into_keys().filter(|node| *node != identity.node);
    let recovered = replayed.into_recovered(last, membership, others);
    let store = snapshots.clone();
    // Remember the original cluster, so that split-brain detection can poll its members.
    cluster_meta
        .set_previous_cluster::<R>(original)
        .await
        .map_err(|e| StartError::Config(e.message_without_outcome()))?;

    let written =
        R::blocking(move || store.publish(store.build_unpublished(recovered.meta(), recovered)?));
    let file = written.await.map_err(io_error)?.map_err(io_error)?;
    wait_durable(|done| log.purge(last, done)).await.map_err(io_error)?;

    tracing::warn!(%ended, ?lost, "forced recovery complete. This node is the only member of a \
         new cluster. Add other nodes with empty data directories");
    Ok(Some(file))
}

/// Explains why a member that is not `lost` rules out the recovery, if one has been recovered.
async fn find_recovered_member<R: Runtime>(
    survivor: &Survivor<'_, R>,
    members: &BTreeMap<NodeId, Member>,
    lost: &BTreeSet<NodeId>,
) -> Option<String> {
    let Survivor { identity, cluster_meta, transport, .. } = *survivor;
    let others = members.iter().filter(|(node, _)| **node != identity.node && !lost.contains(node));
    let probes = others.map(async |(node, member)| {
        for addr in known_addresses(cluster_meta, *node, member) {
            let probe = probe_member::<R>(transport, *node, addr).await;
            if probe.is_ok_and(|info| has_forked(cluster_meta.cluster_id(), member, &info)) {
                return Some(format!(
                    "node {node} at {addr} has already been recovered, and a second recovery would \
                     cause a split brain. Move this node's data directory aside, and join node \
                     {node} with an empty data directory: as a replica, or else under a new ID. To \
                     discard the writes of that cluster and recover from this node instead, stop \
                     that cluster permanently first"
                ));
            }
        }
        None
    });
    join_all(probes).await.into_iter().flatten().next()
}

/// Explains why one of `lost_members` cannot be treated as lost by a survivor whose log ends at
/// `ended`, if that is the case.
async fn find_obstacle<R: Runtime>(
    survivor: &Survivor<'_, R>,
    lost_members: &[(&NodeId, &Member)],
    reassigned: &BTreeSet<NodeId>,
    ended: LogId,
) -> Option<String> {
    let Survivor { cluster_meta, transport, .. } = *survivor;
    let probes = lost_members.iter().map(async |&(node, member)| {
        for addr in known_addresses(cluster_meta, *node, member) {
            let probe = probe_lost_member::<R>(transport, *node, addr).await;
            let is_reassigned = reassigned.contains(node);
            if let Some(obstacle) =
                recovery_obstacle(cluster_meta.cluster_id(), ended, member, &probe, is_reassigned)
            {
                return Some(describe_obstacle(obstacle, *node, addr));
            }
        }
        None
    });
    join_all(probes).await.into_iter().flatten().next()
}

/// Returns the recorded address of a member, and the one in `peers`, which may be newer.
fn known_addresses<'a>(
    cluster_meta: &'a ClusterMeta,
    node: NodeId,
    member: &'a Member,
) -> Vec<&'a String> {
    let configured = cluster_meta.peers.get(&node).filter(|addr| **addr != member.addr);
    [&member.addr].into_iter().chain(configured).collect()
}

/// Assigns the recovered cluster its new ID once its first snapshot is durable. Until then, the
/// node can still return to the original cluster. If a crash interrupts the recovery, the next
/// startup completes or aborts it here.
pub(crate) async fn finish_forced_recovery<R: Runtime>(
    identity: &Identity,
    cluster_meta: &ClusterMeta,
    state: &SharedState<R>,
) -> Result<(), StartError> {
    let Some(original) = cluster_meta.pending_recovery() else { return Ok(()) };
    let write_error = |e: Error| StartError::Config(e.message_without_outcome());

    // One voter alone proves nothing, because the snapshot may be from before the cluster grew.
    let has_new_snapshot = state.with_cached_summary(|state| {
        state.membership().voter_ids().eq([identity.node])
            && original.members.keys().all(|node| *node == identity.node || state.is_removed(*node))
    });
    if !has_new_snapshot.map_err(write_error)? {
        // The recovery was interrupted before its snapshot was durable, so stay in the original
        // cluster.
        return cluster_meta.clear_previous_cluster::<R>().await.map_err(write_error);
    }
    // ID 0 is reserved for a node without a cluster ID.
    let cluster_id = 1 + R::random_below(u64::MAX - 1);
    cluster_meta.join::<R>(cluster_id).await.map_err(write_error)
}

/// Explains why `node`, whose address is `addr`, cannot be treated as lost.
fn describe_obstacle(obstacle: RecoveryObstacle, node: NodeId, addr: &str) -> String {
    let stop_it = "Stop that node permanently first, or omit it from the list of lost nodes";
    let or_override = format!(
        "If you are sure that an unrelated node now uses that address, append `!` to the lost \
         node's ID, as in `{node}!`"
    );
    match obstacle {
        RecoveryObstacle::Responds => {
            format!("node {node} is not lost: it responds. Its address is {addr}. {stop_it}")
        }
        RecoveryObstacle::Rejects => format!(
            "node {node} is not lost: it rejects this node's connections (check that both have the \
             same secret and cluster name, and valid certificates). Its address is {addr}. \
             {stop_it}. {or_override}"
        ),
        RecoveryObstacle::HangsUp => format!(
            "node {node} may not be lost: connections to {addr} are accepted and then closed. A \
             proxy or sidecar does that for a dead node, but so does an overloaded node. If you \
             are sure that the node is permanently lost, append `!` to its ID, as in `{node}!`"
        ),
        RecoveryObstacle::Replacement => format!(
            "another member of this cluster runs at {addr}, the address of node {node}, and has \
             applied entries that this node lacks. This data directory is out of date. Run \
             `sixbells why` against that member. To discard those entries and recover from this \
             node anyway, stop that member permanently first"
        ),
        RecoveryObstacle::OtherCluster => format!(
            "a member of another cluster with the same name runs at {addr}, the address of node \
             {node}. After a recovery, both clusters would accept writes. If that cluster has \
             replaced this one, as after a restore, leave this node stopped. To continue from this \
             node's data instead, stop that cluster first, and disable its services. {or_override}"
        ),
    }
}

/// Whether a recovery has already run on a log that used to end at `old_last` and now ends at
/// `last`. Each recovery advances the index by at least [`INDEX_BUMP`].
pub(crate) fn is_already_recovered(old_last: Option<LogId>, last: Option<LogId>) -> bool {
    old_last
        .is_some_and(|old_last| last.is_some_and(|last| last.index >= old_last.index + INDEX_BUMP))
}

/// Applies the rest of the log, committed or not.
fn apply_remaining_log<R: Runtime>(
    state: ReplicatedState<R>,
    log: &dyn LogStore,
) -> std::io::Result<ReplicatedState<R>> {
    // Injected bug `RecoveryDropsLog`: discard the unapplied part of the log.
    if bug_injected(Bug::RecoveryDropsLog) {
        return Ok(state);
    }
    apply_log(state, log, u64::MAX)
}

/// Recomputes the state hash at `index` on a copy of `state`. Returns `None` if the state is
/// already past that index, if the log ends before it, or if no deep copy can be made.
pub(crate) fn replay_state_hash<R: Runtime>(
    state: &SharedState<R>,
    log: &dyn LogStore,
    index: u64,
) -> std::io::Result<Option<u64>> {
    let Some(copy) = state.capture()?.deep_copy() else { return Ok(None) };
    let replayed = apply_log(copy, log, index + 1)?;
    let is_at_index = replayed.applied().is_some_and(|last| last.index == index);
    is_at_index.then(|| replayed.state_hash()).transpose()
}

/// Returns the latest membership in `state` or `log`.
pub(crate) fn stored_membership<R: Runtime>(
    state: &SharedState<R>,
    log: &dyn LogStore,
) -> std::io::Result<Membership<NodeId, Member>> {
    let (mut last, mut membership) = state
        .with_cached_summary(|summary| (summary.applied(), summary.membership().clone()))
        .map_err(std::io::Error::other)?;
    loop {
        let records = log.read(last.map_or(0, |id| id.index + 1)..u64::MAX, LOG_READ_BYTES)?;
        let Some(record) = records.last() else { break };
        last = Some(record.id);
        for record in records {
            if let EntryPayload::Membership(later) = to_entry::<R>(record)?.payload {
                membership = later;
            }
        }
    }
    Ok(membership)
}

/// Applies the unapplied log entries before index `end`.
pub(crate) fn apply_log<R: Runtime>(
    mut state: ReplicatedState<R>,
    log: &dyn LogStore,
    end: u64,
) -> std::io::Result<ReplicatedState<R>> {
    let next_index = |state: &ReplicatedState<R>| state.applied().map_or(0, |last| last.index + 1);
    while next_index(&state) < end {
        let entries = log.read(next_index(&state)..end, LOG_READ_BYTES)?;
        if entries.is_empty() {
            break;
        }
        for record in entries {
            let id = record.id;
            state.apply(id, to_entry::<R>(record)?.payload, &Default::default())?;
        }
    }
    Ok(state)
}
