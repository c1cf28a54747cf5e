//! Records why a diverged node stops, and keeps it stopped until the divergence is resolved.
//!
//! Members compare their state hashes in both strong and eventual mode. A node whose hash is
//! outvoted writes a [`DivergenceMarker`] before it stops. It starts again only if replaying its
//! log up to the marker's index yields the state of a member that outvoted it, or of a majority.
//! A match with just any member is not enough, because a wrong member would readmit its twin.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;

use crate::{
    encoding::payload::field_hashes::{differing_field, in_field},
    error::{CodedError, Error, ErrorCode, StartError},
    runtime::Runtime,
    status::state_hash::StateHash,
    storage::{Disk, markers::divergence_marker::DivergenceMarker},
    transport::{
        Lane, Peer, Transport,
        rpc::{self, Rpc},
    },
    types::{ids::NodeId, quorum::is_joint_majority},
};

/// The likely causes of a divergence. The caller continues the sentence after "a HashMap".
pub(crate) const DIVERGED: &str = "`apply` is not deterministic, or equal states are serialized \
    differently: look for a clock, a random number, IO, a static variable, or a HashMap";

/// How long to wait for a peer or the disk. It is short because a diverged node keeps serving
/// requests until the wait ends.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A comparison of state hashes in which this node was outvoted.
pub(crate) struct Divergence<'a> {
    /// The log index, or in eventual mode the number of final operations.
    pub(crate) index: u64,
    /// The index in words, such as "entry 500".
    pub(crate) position: String,
    pub(crate) local: &'a StateHash,
    /// The ID and hash of a member that outvoted this node.
    pub(crate) winner: (u64, u64),
    /// The addresses of all members that disagree with this node.
    pub(crate) peers: BTreeMap<NodeId, String>,
}

impl Divergence<'_> {
    /// Finds the differing field and writes the marker. Returns the error to stop the node with.
    pub(crate) async fn record<R: Runtime>(
        self,
        transport: &dyn Transport,
        disk: &Weak<dyn Disk>,
    ) -> CodedError {
        let Self { index, position, local, winner: (winner, expected_hash), peers } = self;
        let hashes = fetch_peer_hashes(transport, &peers, index).await;
        let hashes: BTreeMap<_, _> =
            hashes.into_iter().filter_map(|(node, hash)| Some((node, hash?))).collect();

        // Compare with the winner, or else with any peer that responded. If every member has a
        // different state, the winner may have stopped as well.
        let (node, field) = match hashes.get_key_value(&winner).or(hashes.first_key_value()) {
            Some((node, hash)) => (*node, differing_field(&local.fields, &hash.fields)),
            None => (winner, String::new()),
        };
        let reason = format!(
            "after {position}, this node's state differs from that of node {node}{}; {DIVERGED} \
             that `apply` iterates over. A `Slab` or `SlotMap` hands out other keys after a \
             restart. Another cause is an upgrade that changed what `apply` or \
             `tick` does, such as filling a new field, without a new `RELEASE` and a check of \
             `at.release()`",
            in_field(&field)
        );

        let marker = DivergenceMarker { index, expected_hash, peers, reason: reason.clone() };
        let disk = disk.clone();
        let write = R::blocking(move || disk.upgrade().map_or(Ok(()), |disk| marker.write(&*disk)));
        let written = R::timeout(TIMEOUT, write)
            .await
            .unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()));
        if let Err(error) = written.flatten() {
            tracing::error!(
                %error,
                "failed to record the divergence on disk. Do not restart this node, because it \
                 would not remember that its state has diverged; replace it, and move its data \
                 directory aside"
            );
        }
        ErrorCode::Diverged.with_message(reason)
    }
}

/// Asks a peer for its state hash at `index`.
pub(crate) async fn fetch_state_hash(
    transport: &dyn Transport,
    node: NodeId,
    addr: &str,
    index: u64,
) -> Result<Option<StateHash>, Error> {
    let peer = Peer { addr: addr.to_owned(), node: Some(node), disk: None };
    let reply = rpc::StateHash { index }.call(transport, &peer, Lane::Client, TIMEOUT).await;
    reply.map_err(|error| Error::unavailable(error.to_string()))?
}

/// Returns each peer that responds, with its hash at `index` if it has one.
pub(crate) async fn fetch_peer_hashes(
    transport: &dyn Transport,
    peers: &BTreeMap<NodeId, String>,
    index: u64,
) -> BTreeMap<NodeId, Option<StateHash>> {
    let mut fetches = Vec::new();
    for (node, addr) in peers {
        fetches.push(fetch_state_hash(transport, *node, addr, index));
    }
    let replies = join_all(fetches).await;
    peers.keys().zip(replies).filter_map(|(node, reply)| Some((*node, reply.ok()?))).collect()
}

/// The voters according to a node's stored membership. In eventual mode, all members count.
pub(crate) struct Voters {
    pub(crate) local_id: NodeId,
    /// The voters' addresses by node ID. There are two sets during joint consensus.
    pub(crate) sets: Vec<BTreeMap<NodeId, String>>,
    /// The members whose ID and address another node has taken. Its hashes prove nothing.
    pub(crate) impostors: BTreeSet<NodeId>,
}

impl Voters {
    fn is_majority(&self, includes: impl Fn(&u64) -> bool) -> bool {
        is_joint_majority(self.sets.iter().map(BTreeMap::keys), includes)
    }
}

/// Removes the marker if the states now agree, and fails otherwise. `replay` recomputes the local
/// hash at an index, or returns `None` if the snapshot and log cannot reproduce that state.
pub(crate) async fn ensure_resolved<R: Runtime>(
    marker: DivergenceMarker,
    voters: Voters,
    replay: impl FnOnce(u64) -> io::Result<Option<u64>> + Send + 'static,
    transport: &dyn Transport,
    disk: Arc<dyn Disk>,
) -> Result<(), StartError> {
    let index = marker.index;
    let replayed = R::blocking(move || replay(index)).await.flatten();
    let hash = replayed.map_err(|error| StartError::io("replay the log", error))?;

    // `expected_hash` may be wrong too, or a fix to `apply` may have changed the peers' hashes.
    if hash != Some(marker.expected_hash) {
        let mut peers = marker.peers.clone();
        peers.extend(voters.sets.iter().flat_map(Clone::clone));
        peers.retain(|node, _| *node != voters.local_id && !voters.impostors.contains(node));
        let responses = fetch_peer_hashes(transport, &peers, index).await;
        check_agreement(&marker, &voters, hash, &responses).map_err(|error| {
            StartError::io("restart a node whose state has diverged", io::Error::other(error))
        })?;
    }

    tracing::info!(index, "this node's state agrees with the other members' again");
    let removed = R::blocking(move || DivergenceMarker::remove(&*disk)).await.flatten();
    removed.map_err(|error| StartError::io("remove the divergence marker", error))
}

/// Checks that a member that outvoted this node, or a majority, now shares the `replayed` hash.
fn check_agreement(
    marker: &DivergenceMarker,
    voters: &Voters,
    replayed: Option<u64>,
    responses: &BTreeMap<NodeId, Option<StateHash>>,
) -> Result<(), CodedError> {
    let id = voters.local_id;
    let agrees = |node: &NodeId| match responses.get(node) {
        Some(Some(hash)) => Some(hash.value) == replayed,
        _ => false,
    };
    let has_majority =
        responses.keys().any(agrees) && voters.is_majority(|node| *node == id || agrees(node));
    if has_majority || marker.peers.keys().any(agrees) {
        return Ok(());
    }

    let finding = match replayed {
        Some(_) if !responses.is_empty() && responses.values().all(Option::is_none) => {
            "Replaying the log still produces a different state than the other members had then, \
             and they no longer have a hash of that state to compare again"
        }
        Some(_) => "Replaying the log still produces a different state",
        None => "The node can no longer recompute that state from its log",
    };
    let advice = if !voters.is_majority(|node| responses.contains_key(node)) {
        format!(
            "Keep the data directory of node {id}, because no majority is running without it. Fix \
             the cause, and start the other members"
        )
    } else if voters.sets.iter().any(|set| set.contains_key(&id)) {
        format!(
            "Fix the cause, then replace node {id}, and move its data directory aside. A replica \
             replaces itself when it restarts empty"
        )
    } else {
        format!("Fix the cause, then remove node {id}, and add a learner with a new ID")
    };
    Err(ErrorCode::Diverged.with_message(format!(
        "{}. {finding}. {advice}; see docs/runbook.md#state-differs",
        marker.reason
    )))
}
