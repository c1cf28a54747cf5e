//! Queries peers with handshake requests, to detect a clone of this node or unreplicated writes.
//!
//! A probe never changes the membership, so it is safe to send one during a membership change.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::messages::{HandshakeRequest, HandshakeResponse};
use crate::{
    config::mode::Mode,
    error::{Error, StartError},
    eventual::{
        context::EventualContext,
        log::OperationLogEntry,
        store::ProtocolStore,
        types::{EventualMembership, HANDSHAKE_TIMEOUT, digest::merge_into},
    },
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    transport::{Peer, cluster_ids_compatible, protocol_version, rpc::Rpc},
    types::ids::NodeId,
};

/// Sends handshake requests, without adopting anything from the responses.
pub(crate) struct PeerProber<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
}

impl<R: Runtime> PeerProber<R> {
    pub(crate) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self { ctx, store }
    }

    /// Sends a handshake request.
    pub(crate) async fn send_handshake(
        &self,
        peer: &Peer,
        timeout: Duration,
    ) -> Result<HandshakeResponse, Error> {
        let members = self.ctx.membership().members.clone();
        let node = self.ctx.identity.node;
        let disk_id = self.ctx.identity.disk;
        let handshake = HandshakeRequest { mode: Mode::Eventual, node_id: node, disk_id, members };
        // Instead of a request ID, send our protocol version and a short tag of our cluster ID.
        let header = protocol_version::request_header_with_cluster(self.store.cluster_id());
        let reply = self.ctx.call_peer(peer, handshake.with_header(header), timeout).await?;
        HandshakeRequest::read_reply(&reply)
    }

    /// Sends a handshake to each of `members`. A response is `None` if the node is unreachable, or
    /// belongs to another cluster.
    pub(super) async fn poll_members(
        &self,
        members: &EventualMembership,
    ) -> Vec<(NodeId, Option<HandshakeResponse>)> {
        let requests = members.nodes.iter().map(async |(&node, addr)| {
            let peer = Peer { addr: addr.clone(), node: Some(node), disk: None };
            let response = self.send_handshake(&peer, HANDSHAKE_TIMEOUT).await.ok();
            let cluster_id = self.store.cluster_id();
            (node, response.filter(|it| cluster_ids_compatible(it.cluster_id, cluster_id)))
        });
        join_all(requests).await
    }

    /// Fails if another process with this node's ID responds at `local_addr`, this node's address.
    pub(crate) async fn check_duplicate_node(&self, local_addr: &str) -> Result<(), StartError> {
        let peer =
            Peer { addr: local_addr.to_owned(), node: Some(self.ctx.identity.node), disk: None };
        // The call fails if the address is unreachable or has another node ID. Neither is a clone.
        let Ok(response) = self.send_handshake(&peer, HANDSHAKE_TIMEOUT).await else {
            return Ok(());
        };
        let local = self.store.inspect(|protocol| protocol.author());
        // If the responder is this very process, there is no clone.
        // Injected bug: ignores another process that has this node's ID.
        if local.is_ok_and(|local| local == response.author) || bug_injected(Bug::CopyUnnoticed) {
            return Ok(());
        }
        Err(StartError::Config(self.duplicate_node_message(&format!("responding at {local_addr}"))))
    }

    /// Builds the message for two processes that run under one node ID.
    pub(crate) fn duplicate_node_message(&self, evidence: &str) -> String {
        let node = self.ctx.identity.node;
        format!(
            "another process runs as node {node} ({evidence}), and this is a copy of it. Only \
             one process may use a node ID. Stop one of the two processes. To keep this process, \
             put its address in `peers` on every node"
        )
    }

    /// Logs that this node was excluded (removed, or its disk can no longer rejoin), and which
    /// operations the remaining members have. Returns a message that tells the operator whether any
    /// writes are unreplicated.
    pub(crate) async fn record_exclusion(&self, members: &EventualMembership) -> &'static str {
        // A process may run under a member's ID without being that member. Its copy does not count.
        let is_member = |node, its_members: &EventualMembership| {
            !members.has_added(node, its_members) && !its_members.has_recovery_unknown_to(members)
        };
        let own_members = self.ctx.membership().members.clone();

        // Fetch fresh version vectors, because the members may have received more operations.
        let mut replicated =
            self.store.log().map(|log| log.replicated_at_exclusion()).unwrap_or_default();
        for (node, response) in self.poll_members(members).await {
            let reported = match response {
                Some(it) if is_member(node, &it.members) => it.version_vector,
                None if is_member(node, &own_members) => {
                    self.store.protocol().peers().replicated_on(&[node].into())
                }
                _ => continue,
            };
            merge_into(&mut replicated, reported);
        }

        let has_unreplicated = self.store.inspect(|protocol| {
            protocol
                .version_vector()
                .iter()
                .any(|(author, n)| replicated.get(author).is_none_or(|up_to| up_to < n))
        });

        // If the write fails, the next start detects the exclusion again.
        let _ = self.store.persist_metadata(OperationLogEntry::Excluded { replicated }).await;
        match has_unreplicated {
            Ok(false) => "all of this node's writes have been replicated",
            _ => {
                "some of this node's writes might not have been replicated; list them with \
                 `sixbells unreplicated --data-dir DIR`"
            }
        }
    }
}
