//! Detects diverged state machines by comparing state hashes between members.
//!
//! A member stops if another hash is held by more members than its own, so in a cluster of three,
//! the odd one out stops. The state is not repaired, because a snapshot from a peer would only hide
//! the bug.
//!
//! If two members differ and no third has a hash, the result is a tie. The third may only have
//! skipped this hash because it was busy, so the two wait for a few more comparisons. If the tie
//! persists, each of them stops unless it is the leader.
//!
//! # Invariants
//!
//! - Only [`StateHashes`](crate::command::state_hash::StateHashes) taken at the same log index are
//!   compared.
//! - If two members have different application versions or state schemas, a mismatch is logged and
//!   stops neither.
//! - A node that has diverged rejects all requests, including local reads. It stays stopped after a
//!   restart; see [`divergence`](crate::transfer::divergence).
//!
//! # Terms
//!
//! - The *application version* is the user's `StateMachine::RELEASE`. It is independent of the
//!   sixbells *build*, the version of this library.
//! - An *incarnation* identifies one run of a node's process, and increases with each restart.
//! - A *schema* describes the fields and variants of the application's types, and a *fingerprint*
//!   is a hash of a schema.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use openraft::async_runtime::{Instant, watch::WatchReceiver};

use super::fail_stop::Lifecycle;
use crate::{
    command::{
        divergence::{outvoted_by, plurality_size},
        state_hash::{StateHash, StateHashes},
    },
    encoding::{
        codec,
        payload::observed_schema::{SchemaSummary, first_conflict},
    },
    error::Error,
    runtime::{Runtime, low_priority},
    strong::{
        context::{NodeContext, cluster_view::Leader},
        probe::Prober,
    },
    transfer::divergence::Divergence,
    transport::{
        Kind, Lane, Message, Peer, Transport,
        rpc::{self, StatusRequest},
    },
};

/// How often to poll the members that do not have the hash yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How many comparisons may end in a tie because a member's hash is missing, before this node
/// stops.
const DEFERRED_TIES_MAX: u32 = 8;

/// A member's application version and incarnation.
type VersionAndIncarnation = (u32, u64);

/// The members whose hash differs because they run another version, by node ID. Remembering them
/// avoids logging the mismatch again until they restart.
type ExpectedMismatches = BTreeMap<u64, VersionAndIncarnation>;

/// Compares state hashes with the peers, and stops this node if its state has diverged.
pub(in crate::strong) struct ConsistencyChecker<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    state_hashes: Arc<StateHashes>,
}

impl<R: Runtime> ConsistencyChecker<R> {
    pub(in crate::strong) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        state_hashes: &Arc<StateHashes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            prober: prober.clone(),
            lifecycle: lifecycle.clone(),
            state_hashes: state_hashes.clone(),
        })
    }

    /// Compares each new state hash with the peers', until the node closes.
    pub(in crate::strong) async fn consistency_check_loop(&self) {
        let (mut last_compared, mut expected_mismatches) = (None, ExpectedMismatches::default());
        let mut deferred_ties = 0;
        while !self.ctx.is_closed() {
            let Some((index, local)) =
                self.state_hashes.newest().filter(|(index, _)| last_compared != Some(*index))
            else {
                self.state_hashes.changed().await;
                continue;
            };
            last_compared = Some(index);
            let local_hash = local.value;
            let (peer_hashes, is_decided) =
                self.collect_peer_hashes(index, &local, &mut expected_mismatches).await;
            if let Some(node) =
                outvoted_by(local_hash, &peer_hashes, matches!(self.ctx.leader(), Leader::Local))
            {
                // Recount with ties going to this node. If it is no longer outvoted, it was a tie.
                let wins_ties = true;
                let is_tie = outvoted_by(local_hash, &peer_hashes, wins_ties).is_none();
                if is_tie && !is_decided && deferred_ties < DEFERRED_TIES_MAX {
                    deferred_ties += 1;
                    tracing::error!(
                        index,
                        node,
                        "the local state hash differs from a peer's. It is not yet known which \
                         node has diverged, because too few members have a hash for this log \
                         index. A later comparison will decide"
                    );
                    continue;
                }
                // The addresses of the peers whose hash differs.
                let peers = self
                    .ctx
                    .membership()
                    .nodes()
                    .filter(|(node, _)| {
                        peer_hashes.get(node).is_some_and(|hash| *hash != local_hash)
                    })
                    .map(|(node, member)| (*node, member.addr.clone()))
                    .collect();
                let divergence = Divergence {
                    index,
                    position: format!("entry {index}"),
                    local: &local,
                    winner: (node, peer_hashes[&node]),
                    peers,
                };
                let reason = divergence.record::<R>(&*self.ctx.transport, &self.ctx.disk).await;
                return self.lifecycle.fail_stop(reason);
            }
            if peer_hashes.values().any(|hash| *hash == local_hash) {
                self.state_hashes.record_match(index);
                deferred_ties = 0;
            }
        }
    }

    /// Collects the peers' hashes at `index`, until all have one, a majority agrees or the request
    /// timeout elapses. Also returns whether the comparison is conclusive: all peers had a hash, or
    /// a majority agrees.
    ///
    /// Peers with a different version or schema are left out. Their mismatches are logged once per
    /// incarnation.
    async fn collect_peer_hashes(
        &self,
        index: u64,
        local: &StateHash,
        expected_mismatches: &mut ExpectedMismatches,
    ) -> (BTreeMap<u64, u64>, bool) {
        let local_hash = local.value;
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        let (mut hashes, mut excluded) = (BTreeMap::new(), BTreeSet::new());
        loop {
            let members = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
            let member_count = members.membership().nodes().count();
            let pending: Vec<_> = members
                .membership()
                .nodes()
                .filter(|(node, _)| **node != self.ctx.identity.node)
                .filter(|(node, _)| !hashes.contains_key(*node) && !excluded.contains(*node))
                .map(|(node, member)| (*node, member.addr.clone()))
                .collect();
            let probes = pending.iter().map(async |(node, addr)| {
                let probe = self.prober.probe_node(*node, addr).await.ok()?;
                // The peer's hash at `index`, if it has one in a comparable format.
                let hash = local.comparable_peer_hash(index, &probe.state_hashes)?;
                // A build that reports no application version counts as version 0.
                let app_version = probe.app_version.unwrap_or(0);
                let version_and_incarnation = (app_version, probe.incarnation);
                let local_schema = self.ctx.schemas.fingerprints().state;
                // Comparable hashes need the same application version and state schema. If they
                // differ although the fingerprints match, also compare the schemas in detail.
                let is_comparable = app_version == self.ctx.machine.app_version
                    && probe.schemas.is_none_or(|fingerprints| fingerprints.state == local_schema)
                    && (hash == local_hash
                        || self
                            .has_same_state_schema(
                                *node,
                                addr,
                                version_and_incarnation,
                                expected_mismatches,
                            )
                            .await?);
                Some((*node, hash, version_and_incarnation, is_comparable))
            });
            for (node, hash, version_and_incarnation, is_comparable) in
                join_all(probes).await.into_iter().flatten()
            {
                if is_comparable {
                    hashes.insert(node, hash);
                    continue;
                }
                excluded.insert(node);
                if hash != local_hash
                    && expected_mismatches.insert(node, version_and_incarnation)
                        != Some(version_and_incarnation)
                {
                    let (release, _) = version_and_incarnation;
                    tracing::info!(
                        index,
                        node,
                        release,
                        "this node's state differs from that of a member that runs a different \
                         application version. The mismatch is expected if the schema changed"
                    );
                }
            }
            let all_responded = pending
                .iter()
                .all(|(node, _)| hashes.contains_key(node) || excluded.contains(node));
            let closing = self.ctx.is_closed();
            let is_decided =
                all_responded || plurality_size(local_hash, &hashes) * 2 > member_count;
            if is_decided || closing || R::Instant::now() + POLL_INTERVAL >= deadline {
                return (hashes, is_decided);
            }
            R::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a peer's state schema matches this node's, or `None` if the peer does not respond. A
    /// peer that rejects the request runs an older build, and counts as different.
    async fn has_same_state_schema(
        &self,
        node_id: u64,
        addr: &str,
        version_and_incarnation: VersionAndIncarnation,
        expected_mismatches: &ExpectedMismatches,
    ) -> Option<bool> {
        if expected_mismatches.get(&node_id) == Some(&version_and_incarnation) {
            return Some(false);
        }
        let body = codec::encode(&StatusRequest::SchemaSummary).into();
        let request = Message { kind: Kind::Status, request: 0, body };
        let peer = Peer { addr: addr.to_owned(), node: Some(node_id), disk: None };
        let timeout = self.ctx.config.request_timeout;
        let reply = self.ctx.transport.call(&peer, Lane::Client, request, timeout).await.ok()?;
        match rpc::read_reply::<SchemaSummary>(&reply) {
            Ok(peer_schema) => {
                Some(first_conflict(&self.state_schema().await.ok()?, &peer_schema).is_none())
            }
            Err(Error::Refused(_)) => Some(false),
            Err(_) => None,
        }
    }

    /// Summarizes the fields and variants of the local state's types.
    pub(in crate::strong) async fn state_schema(&self) -> Result<SchemaSummary, Error> {
        let captured = self.ctx.state.capture();
        let schema = low_priority::<R, _>(move || captured?.schema_summary())
            .await
            .and_then(|schema| schema);
        schema.map_err(|e| Error::Unavailable(e.to_string()))
    }
}
