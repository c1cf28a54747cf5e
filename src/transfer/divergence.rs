//! Fetches peers' state hashes to explain a divergence, and to decide whether it is resolved.
//!
//! Members compare their state hashes in both strong and eventual mode. A node whose hash is
//! outvoted writes a [`DivergenceMarker`] before it stops. It starts again only if replaying its
//! log up to the marker's index yields the other members' state.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;

use crate::{
    command::state_hash::StateHash,
    compat::legacy_messages::DIVERGED,
    encoding::{
        codec,
        payload::field_hashes::{differing_field, in_field},
    },
    error::{Error, StartError},
    error_code::{CodedError, ErrorCode},
    runtime::Runtime,
    storage::{Disk, divergence_marker::DivergenceMarker},
    transport::{
        Kind, Lane, Message, Peer, Transport,
        rpc::{self, StatusRequest},
    },
};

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
    /// The addresses of all members that disagree with this node, by node ID.
    pub(crate) peers: BTreeMap<u64, String>,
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
        // Compare with the winner, or else with any peer that responded. If every member has a
        // different state, the winner may have stopped as well.
        let (node, field) = match hashes.get_key_value(&winner).or(hashes.first_key_value()) {
            Some((node, hash)) => (*node, differing_field(&local.fields, &hash.fields)),
            None => (winner, String::new()),
        };
        // `DIVERGED` lists the likely causes, and ends in "or a HashMap".
        let reason = format!(
            "after {position}, this node's state differs from that of node {node}{}; {DIVERGED} \
             that `apply` iterates over",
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
                 would not remember that its state has diverged; replace it"
            );
        }
        ErrorCode::Diverged.with_message(reason)
    }
}

/// Asks a peer for its state hash at `index`. An older build responds with `Refused`.
pub(crate) async fn fetch_state_hash(
    transport: &dyn Transport,
    node: u64,
    addr: &str,
    index: u64,
) -> Result<Option<StateHash>, Error> {
    let peer = Peer { addr: addr.to_owned(), node: Some(node), disk: None };
    let body = codec::encode(&StatusRequest::StateHash { index }).into();
    let request = Message { kind: Kind::Status, request: 0, body };
    let reply = transport.call(&peer, Lane::Client, request, TIMEOUT).await;
    rpc::read_reply(&reply.map_err(|error| Error::Unavailable(error.to_string()))?)
}

/// Returns the hashes at `index` of those peers that provide one, by node ID.
async fn fetch_peer_hashes(
    transport: &dyn Transport,
    peers: &BTreeMap<u64, String>,
    index: u64,
) -> BTreeMap<u64, StateHash> {
    let mut fetches = Vec::new();
    for (node, addr) in peers {
        fetches.push(fetch_state_hash(transport, *node, addr, index));
    }
    let replies = join_all(fetches).await;
    peers.keys().zip(replies).filter_map(|(node, reply)| Some((*node, reply.ok()??))).collect()
}

/// Removes the marker if the states now agree, and fails otherwise. `replay` recomputes the local
/// hash at an index, or returns `None` if the snapshot and log cannot reproduce that state.
pub(crate) async fn ensure_resolved<R: Runtime>(
    marker: DivergenceMarker,
    replay: impl FnOnce(u64) -> io::Result<Option<u64>> + Send + 'static,
    transport: &dyn Transport,
    disk: Arc<dyn Disk>,
) -> Result<(), StartError> {
    let DivergenceMarker { index, expected_hash, peers, reason } = marker;
    let still_diverged = |finding: &str| {
        let error = ErrorCode::Diverged.with_message(format!(
            "{reason}. {finding}. Fix the cause, then replace this node; see \
             docs/runbook.md#state-differs"
        ));
        StartError::io("restart a node whose state has diverged", io::Error::other(error))
    };
    let replayed = R::blocking(move || replay(index)).await.flatten();
    let Some(hash) = replayed.map_err(|error| StartError::io("replay the log", error))? else {
        return Err(still_diverged("The node can no longer recompute that state from its log"));
    };
    // A fix to `apply` may have changed the peers' hashes too, which makes `expected_hash` out of
    // date. It is then enough to match one peer's current hash.
    if hash != expected_hash {
        let current = fetch_peer_hashes(transport, &peers, index).await;
        if current.values().all(|peer| peer.value != hash) {
            return Err(still_diverged("Replaying the log still produces a different state"));
        }
    }
    tracing::info!(index, "this node's state agrees with the other members' again");
    let removed = R::blocking(move || DivergenceMarker::remove(&*disk)).await.flatten();
    removed.map_err(|error| StartError::io("remove the divergence marker", error))
}
