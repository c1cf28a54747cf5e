//! Stops a node whose final state has diverged from its peers'.
//!
//! A node stops only if its state hash is outvoted, so one faulty member cannot stop the others. It
//! first checks the disagreeing peers' application versions and schemas, and ignores peers where
//! those differ, because their state may legitimately hash differently. Diverged state is not
//! repaired.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use crate::{
    encoding::payload::observed_schema::{SchemaSummary, first_conflict},
    error::{Error, StartError},
    eventual::{context::EventualContext, store::ProtocolStore, types::hash_vote::outvoted_by},
    runtime::{Runtime, low_priority},
    state_checks::{
        divergence::{Divergence, Voters, ensure_resolved, fetch_peer_hashes},
        timed_hashes::{COMPARISON_TICK, ComparisonSchedule, TimedHashes},
    },
    status::state_hash::StateHash,
    storage::{Disk, markers::divergence_marker::DivergenceMarker},
    transport::{Peer, cluster_ids_compatible, rpc},
    types::ids::NodeId,
    why::warnings::{WarningKind, Warnings},
};

/// Timeout for fetching a peer's schema or status.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// How a peer's software compares with ours, as far as it affects state hashes.
enum PeerVersion {
    Same,
    Different,
}

/// Compares this node's state hash with those of its peers.
pub(crate) struct DivergenceDetector<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    /// Weak, so that handles do not keep the data directory open after shutdown.
    disk: Weak<dyn Disk>,
    /// The divergence that stopped this node before its restart, if any.
    marker: Option<DivergenceMarker>,
}

impl<R: Runtime> DivergenceDetector<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        disk: Weak<dyn Disk>,
        marker: Option<DivergenceMarker>,
    ) -> Self {
        Self { ctx, store, disk, marker }
    }

    /// Fails if this node had diverged before its restart, and its state still differs.
    pub(crate) async fn check_marker(&self) -> Result<(), StartError> {
        let (Some(marker), Some(disk)) = (self.marker.clone(), self.disk.upgrade()) else {
            return Ok(());
        };
        let store = self.store.clone();
        let replay = move |count| {
            let protocol = store.protocol();
            let state = protocol.replay_from(store.load_snapshot(&protocol)?, count);
            state.map_err(io::Error::other)?.map(|state| state.applier.hash()).transpose()
        };
        let members = self.ctx.membership().members.nodes.clone();
        let mut impostors = BTreeSet::new();
        for &node in members.keys().filter(|node| **node != self.ctx.identity.node) {
            if self.is_in_this_cluster(node).await == Some(false) {
                impostors.insert(node);
            }
        }
        let voters = Voters { local_id: self.ctx.identity.node, sets: vec![members], impostors };
        ensure_resolved::<R>(marker, voters, replay, &self.ctx.transport, disk).await
    }

    /// Returns the local hash after `count` final operations, if it is still retained.
    pub(crate) fn state_hash(&self, count: u64) -> Result<Option<StateHash>, Error> {
        self.store.inspect(|protocol| protocol.tentative().hashes().at(count))
    }

    /// Stops this node if peers with the same application version and schema outvote its state
    /// hash.
    pub(crate) async fn stop_if_diverged(&self) -> Result<(), Error> {
        let Some((disagreeing, count)) =
            self.store.with_protocol(|protocol| Ok(protocol.find_divergence()))?
        else {
            return Ok(());
        };
        let Some(local) = self.state_hash(count)? else { return Ok(()) };
        let peer_hashes = self.store.protocol().peer_state_hashes(count);

        for node in &disagreeing {
            match self.compare_app(*node).await {
                Some(PeerVersion::Same) => {}
                Some(PeerVersion::Different) => {
                    tracing::info!(
                        node,
                        count,
                        "state hash differs from that of a peer running a different application \
                         version"
                    );
                    // The next check recounts the votes without this peer.
                    return self.store.with_protocol(|protocol| {
                        protocol.ignore_state_hashes_of(*node);
                        Ok(())
                    });
                }
                // The next check retries.
                None => return Ok(()),
            }
        }

        let wins_ties = false;
        let Some(winner) = outvoted_by(local.value, &peer_hashes, wins_ties) else { return Ok(()) };
        Err(self.stop_diverged(count, &local, (winner, peer_hashes[&winner]), &disagreeing).await)
    }

    /// Compares the newest timed hash with the peers', until the node stops. Only a majority that
    /// shares another hash stops this node.
    pub(crate) async fn timed_check_loop(&self, timed: &TimedHashes, warnings: &Warnings<R>) {
        let mut schedule = ComparisonSchedule::default();
        while self.ctx.ensure_running().is_ok() {
            R::sleep(COMPARISON_TICK).await;
            let Some((count, local)) = schedule.next(timed) else { continue };

            let members = self.ctx.membership().members.nodes.clone();
            let quorum = members.len() / 2 + 1;
            let hashes = self.collect_hashes(count, local.value, members).await;
            let is_majority = |hash| hashes.values().filter(|it| **it == hash).count() >= quorum;
            if is_majority(local.value) {
                schedule.confirm();
                warnings.clear(WarningKind::StateDiffers);
                continue;
            }

            let disagreeing = hashes.keys().copied().filter(|node| hashes[node] != local.value);
            let disagreeing: Vec<NodeId> = disagreeing.collect();
            if let Some(&winner) = disagreeing.iter().find(|node| is_majority(hashes[*node])) {
                self.stop_diverged(count, &local, (winner, hashes[&winner]), &disagreeing).await;
            } else if let Some(node) = disagreeing.first() {
                let text = format!(
                    "after {count} operations, the state of node {} differs from that of node \
                     {node}, and no majority has confirmed it. Check that `apply` is \
                     deterministic; see docs/runbook.md#state-differs",
                    self.ctx.identity.node
                );
                warnings.raise(WarningKind::StateDiffers, text);
            }
        }
    }

    /// Returns the members' hashes after `count` operations by node ID, including the local one.
    /// Omits a hash that may differ only because of the member's version.
    async fn collect_hashes(
        &self,
        count: u64,
        local_hash: u64,
        mut members: BTreeMap<NodeId, String>,
    ) -> BTreeMap<NodeId, u64> {
        members.remove(&self.ctx.identity.node);
        let mut hashes = BTreeMap::from([(self.ctx.identity.node, local_hash)]);
        for (node, hash) in fetch_peer_hashes(&self.ctx.transport, &members, count).await {
            let Some(StateHash { value, .. }) = hash else { continue };
            if self.is_in_this_cluster(node).await != Some(true) {
                continue;
            }
            if value == local_hash
                || matches!(self.compare_app(node).await, Some(PeerVersion::Same))
            {
                hashes.insert(node, value);
            }
        }
        hashes
    }

    /// Returns whether the node at a member's address has our cluster ID, or `None` if it does not
    /// respond. In this mode, the transport's handshake does not check that.
    async fn is_in_this_cluster(&self, node: NodeId) -> Option<bool> {
        let addr = self.ctx.membership().members.nodes.get(&node)?.clone();
        let peer = Peer { addr, node: Some(node), disk: None };
        let status =
            self.ctx.call(&peer, rpc::EventualStatus, PEER_TIMEOUT).await.flatten().ok()?;
        Some(cluster_ids_compatible(status.number, self.store.cluster_id()))
    }

    /// Records that this node has lost to `winner`, a node ID and its hash, and stops.
    async fn stop_diverged(
        &self,
        count: u64,
        local: &StateHash,
        winner: (u64, u64),
        disagreeing: &[NodeId],
    ) -> Error {
        let mut peers = self.ctx.membership().members.nodes.clone();
        peers.retain(|node, _| disagreeing.contains(node));
        let position = format!("{count} operations");
        let divergence = Divergence { index: count, position, local, winner, peers };

        let reason = divergence.record::<R>(&self.ctx.transport, &self.disk).await;
        self.ctx.halt(reason.clone());
        Error::stopped(reason)
    }

    /// Returns whether a peer has our application version and state schema, or `None` if it does
    /// not respond.
    async fn compare_app(&self, node: NodeId) -> Option<PeerVersion> {
        if self.store.inspect(|protocol| protocol.peers().app_version_of(node)).ok()?
            != Some(self.ctx.machine.app_version)
        {
            return Some(PeerVersion::Different);
        }

        let addr = self.ctx.membership().members.nodes.get(&node)?.clone();
        let peer = Peer { addr, node: Some(node), disk: None };

        let schema = self.ctx.call(&peer, rpc::Schemas, PEER_TIMEOUT).await.flatten().ok()?;
        if self.ctx.schemas.state_schema_differs(&schema) {
            return Some(PeerVersion::Different);
        }

        let theirs = self.ctx.call(&peer, rpc::SchemaSummary, PEER_TIMEOUT).await.flatten().ok()?;
        match first_conflict(&self.schema_summary().await.ok()?, &theirs) {
            None => Some(PeerVersion::Same),
            Some(_) => Some(PeerVersion::Different),
        }
    }

    /// Summarizes the fields and variants that occur in the final state.
    pub(crate) async fn schema_summary(&self) -> Result<SchemaSummary, Error> {
        let state = self.store.with_protocol(|protocol| Ok(protocol.final_state()?.0.capture()))?;
        let summary = low_priority::<R, _>(move || state.applier.schema_summary())
            .await
            .and_then(|summary| summary);
        summary.map_err(|error| Error::unavailable(error.to_string()))
    }
}
