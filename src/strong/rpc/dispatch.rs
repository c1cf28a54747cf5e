//! Dispatches RPCs from clients and peers, once [`incoming`] has decoded them.
//!
//! A follower rejects a client's command with the leader's address, and the client retries there.
//! It forwards the command only if the client asks for that because it cannot reach the leader. Any
//! member serves reads, using a read index from the leader.
//!
//! # Invariants
//!
//! - Every request gets a `Result` within its deadline. Bodies are untrusted, and one that does not
//!   decode is rejected.
//! - Raft RPCs bypass admission control, so that overload does not cause elections.

use std::{sync::Arc, time::Duration};

use tracing::Instrument;

use super::incoming::{
    self, DiagnosticRpc, OperatorRpc, PeerRpc, QueryRpc, StrongRequest, WriteRpc,
};
use crate::{
    command::proposal::Proposal,
    compat::protocol_version::PROTOCOL_VERSION,
    error::Error,
    error_code::{CodedError, ErrorCode},
    runtime::{BoxFuture, Instant, Runtime},
    strong::{
        Strong, repair,
        shared::{
            clock::wall_clock_ms,
            decode::{decode, decode_error},
        },
        skip::service::handle_skip_poll,
    },
    transport::{
        Caller, HandshakeInfo, Kind, Message, Request, RequiredAccess, Service, Turn,
        rpc::{self, NodeInfo, ProbeRequest, self_describing_reply},
        versioned,
    },
    types::ids::RequestId,
};

/// The RPC service that the transport calls. It may briefly outlive the running node.
pub(crate) struct StrongService<R: Runtime>(pub(crate) Arc<Strong<R>>);

impl<R: Runtime> StrongService<R> {
    fn span(&self, request: &Message) -> tracing::Span {
        tracing::debug_span!(
            "serve",
            node = self.0.ctx.identity.node,
            kind = ?request.kind,
            request = %format_args!("{:032x}", request.request),
        )
    }
}

impl<R: Runtime> Service for StrongService<R> {
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        let strong = self.0.clone();
        let deadline = R::Instant::now() + remaining;
        let span = self.span(&request);
        #[cfg(feature = "otel")]
        crate::transport::spans::join_trace(&span, &request);
        Box::pin(async move { strong.dispatch(request, deadline).await }.instrument(span))
    }

    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        turn: Turn,
    ) -> BoxFuture<'static, Message> {
        if request.kind != Kind::Append {
            return turn.hold_during(self.serve(request, remaining));
        }
        let handler = self.0.raft_rpc.clone();
        let span = self.span(&request);
        let reply = async move { handler.handle_raft_rpc(&request, Some(turn)).await };
        Box::pin(reply.instrument(span))
    }

    /// If `request` is a long poll, returns a future that replies "no change yet" without waiting
    /// for one. The transport uses it to free capacity.
    fn interrupt_long_poll(
        &self,
        request: &Message,
        remaining: Duration,
    ) -> Option<BoxFuture<'static, Message>> {
        if !incoming::is_long_poll(request) {
            return None;
        }
        let watch_service = self.0.watch_service.clone();
        let id = request.request_id();
        Some(Box::pin(async move {
            // A node that is cut off must not claim that nothing has changed.
            let fresh = Box::pin(watch_service.confirm_fresh(id, remaining)).await;
            rpc::reply(id, &fresh.map(|()| None::<()>).map_err(rpc::stopped_as_not_leader))
        }))
    }

    /// Returns what this node tells a peer about itself in the handshake.
    fn passport(&self) -> HandshakeInfo {
        HandshakeInfo::from_cluster_meta(&self.0.ctx.cluster_meta)
    }

    /// Decides whether to accept a connection.
    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), String>> {
        let admitted = self.admit_explained(caller);
        Box::pin(async { admitted.await.map_err(|reason| reason.text) })
    }

    /// Like `admit`, but a rejection carries an error code.
    fn admit_explained(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        let strong = self.0.clone();
        Box::pin(async move { strong.admit_connection(caller).await })
    }

    /// Handles a caller that expected this node to have a different disk ID.
    fn mistaken(&self, caller: Caller) {
        self.0.split_brain_guard.on_disk_id_mismatch(caller);
    }

    /// Returns the access rights that `request` requires.
    fn needs(&self, request: &Message) -> RequiredAccess {
        incoming::required_access(request)
    }

    /// Attaches the client's authenticated name to the proposals in `request`.
    fn sign(&self, request: Message, client: Option<&str>) -> Message {
        incoming::attach_client_name(request, client)
    }

    /// Whether requests of this kind can be handled as a batch.
    fn shares(&self, kind: Kind) -> bool {
        matches!(kind, Kind::Propose | Kind::Read)
    }

    /// Handles a batch of requests of one kind.
    fn serve_together(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        let strong = self.0.clone();
        let count = requests.len();
        let span = tracing::debug_span!("serve together", node = strong.ctx.identity.node, count);
        #[cfg(feature = "otel")]
        let requests = {
            let node = strong.ctx.identity.node;
            requests
                .into_iter()
                .map(|request| crate::transport::spans::with_span(node, request))
                .collect()
        };
        Box::pin(async move { strong.dispatch_batch(requests).await }.instrument(span))
    }
}

impl<R: Runtime> Strong<R> {
    /// Routes a request to its handler. This future is allocated for every message, so handlers
    /// with large futures are boxed.
    pub(super) async fn dispatch(&self, message: Message, deadline: R::Instant) -> Message {
        let request = match StrongRequest::decode(&message) {
            Ok(request) => request,
            Err(error) => return rpc::reject(&message, error),
        };

        let id = message.request_id();
        match request {
            StrongRequest::Propose => {
                let outcome = match Proposal::from_bytes(message.body) {
                    Ok(proposal) => self.proposer.handle_propose(proposal, deadline).await,
                    Err(e) => Err(decode_error(&e)),
                };
                rpc::reply(id, &outcome)
            }
            StrongRequest::Read => {
                rpc::reply(id, &self.reads.handle_read(id, &message.body, deadline).await)
            }
            StrongRequest::ReadLocal => {
                self.reads.handle_local_read(id, &message.body, deadline).await
            }
            StrongRequest::ReadIndex => {
                let read_index = self.barrier.handle_read_index(&message.body, deadline).await;
                rpc::reply(id, &read_index.map_err(rpc::stopped_as_not_leader))
            }
            StrongRequest::Raft => self.raft_rpc.handle_raft_rpc(&message, None).await,
            StrongRequest::Probe => {
                // In a probe, the `request` field carries the caller's protocol version.
                versioned::reply(message.request, &Box::pin(self.handle_probe(&message.body)).await)
            }
            StrongRequest::Write(rpc) => Box::pin(self.dispatch_write(id, rpc, deadline)).await,
            StrongRequest::Query(rpc) => Box::pin(self.dispatch_query(id, rpc, deadline)).await,
            StrongRequest::Diagnostic(rpc) => {
                Box::pin(self.dispatch_diagnostic(message.request, rpc)).await
            }
            StrongRequest::Operator(rpc) => {
                Box::pin(self.dispatch_operator(id, rpc, deadline)).await
            }
            StrongRequest::Peer(rpc) => Box::pin(self.dispatch_peer(id, rpc)).await,
        }
    }

    async fn dispatch_write(
        &self,
        id: RequestId,
        request: WriteRpc,
        deadline: R::Instant,
    ) -> Message {
        match request {
            WriteRpc::Forward { proposal } => {
                rpc::reply(id, &self.writes.handle_forward_proposal(proposal, deadline).await)
            }
            WriteRpc::ProposeMany { proposals, forwarded } => rpc::reply(
                id,
                &self.writes.handle_propose_many(id, proposals, forwarded, deadline).await,
            ),
            WriteRpc::Reencode { command, local: true } => {
                rpc::reply(id, &self.version_gate.reencode_locally(&command))
            }
            WriteRpc::Reencode { command, local: false } => {
                rpc::reply(id, &self.version_gate.downgrade_command(command, deadline).await)
            }
        }
    }

    async fn dispatch_query(
        &self,
        id: RequestId,
        request: QueryRpc,
        deadline: R::Instant,
    ) -> Message {
        match request {
            QueryRpc::Watch { query, cursor } => {
                rpc::reply(id, &self.watch_service.handle_watch(id, query, cursor, deadline).await)
            }
            QueryRpc::ReadWithin { query, max_age } => {
                let read =
                    self.reads.handle_bounded_staleness_read(id, max_age, &query, deadline).await;
                rpc::reply(id, &read.map_err(rpc::stopped_as_not_leader))
            }
            QueryRpc::ReadWithAge { query } => {
                let read = self.reads.handle_local_read_with_age(&query, deadline).await;
                rpc::reply(id, &read.map_err(rpc::stopped_as_not_leader))
            }
            QueryRpc::RunningQueries => rpc::reply(id, &Ok(self.reads.running_queries())),
            QueryRpc::Changes { from } => {
                rpc::reply(id, &self.change_feed.handle_changes(id, from, deadline).await)
            }
            QueryRpc::ChangesFromPeers { from } => rpc::reply(
                id,
                &self.change_feed.handle_changes_from_peers(id, from, deadline).await,
            ),
        }
    }

    /// Handles a diagnostic request. `header` is the message's raw `request` field, which tells a
    /// status reply what protocol version the caller supports.
    async fn dispatch_diagnostic(&self, header: u128, request: DiagnosticRpc) -> Message {
        match request {
            DiagnosticRpc::Status => versioned::reply(header, &Ok(self.health.status())),
            DiagnosticRpc::Report => self_describing_reply(header, &self.health.report().await),
            DiagnosticRpc::Diagnosis => {
                self_describing_reply(header, &self.health.diagnose_cluster().await)
            }
            DiagnosticRpc::Trace(id, entry) => {
                self_describing_reply(header, &self.health.local_trace(id, entry).await)
            }
            DiagnosticRpc::TraceAll(id) => {
                self_describing_reply(header, &self.health.trace(id).await)
            }
        }
    }

    async fn dispatch_operator(
        &self,
        id: RequestId,
        request: OperatorRpc,
        deadline: R::Instant,
    ) -> Message {
        match request {
            OperatorRpc::Backup { download_id, offset } => {
                rpc::reply(id, &self.snapshots.backup_chunk(download_id, offset, None).await)
            }
            OperatorRpc::Snapshot => {
                rpc::reply(id, &self.snapshots.snapshot().await.map_err(rpc::stopped_as_unknown))
            }
            OperatorRpc::Reconfigure(op) => {
                rpc::reply(id, &self.membership.execute_admin_op(op, deadline).await)
            }
        }
    }

    async fn dispatch_peer(&self, id: RequestId, request: PeerRpc) -> Message {
        match request {
            PeerRpc::Ping { from } => {
                if self.health.peers().iter().any(|(node, _)| *node == from) {
                    self.ctx.stats.record_ping(from);
                }
                rpc::reply(id, &Ok(()))
            }
            PeerRpc::CallBack { from } => {
                rpc::reply(id, &self.leadership.handle_call_back(from).await)
            }
            PeerRpc::HasTwoWayQuorum => {
                rpc::reply(id, &Ok(self.leadership.has_two_way_quorum().await))
            }
            PeerRpc::Replaying { from, entries_left } => {
                if self.ctx.membership().get_node(&from).is_some() {
                    self.ctx.stats.replaying_peers.record(
                        from,
                        entries_left,
                        self.ctx.stats.now_us(),
                    );
                }
                rpc::reply(id, &Ok(()))
            }
            PeerRpc::Skip { command } => {
                rpc::reply(id, &handle_skip_poll(&self.ctx, command).await)
            }
            PeerRpc::Schemas => rpc::reply(id, &Ok(self.ctx.schemas.encode_history())),
            PeerRpc::StateHash { index } => rpc::reply(id, &Ok(self.state_hashes.at(index))),
            PeerRpc::SchemaSummary => rpc::reply(id, &self.consistency.state_schema().await),
            PeerRpc::ChangeBackfill { last_position } => {
                rpc::reply(id, &Ok(self.change_feed.handle_backfill(last_position)))
            }
            PeerRpc::FetchEntries { cluster_id, range } => {
                rpc::reply(id, &repair::handle_fetch_entries(&self.ctx, cluster_id, range).await)
            }
            PeerRpc::FetchSnapshot { download_id, offset, must_cover } => {
                let chunk = self.snapshots.backup_chunk(download_id, offset, Some(must_cover));
                rpc::reply(id, &chunk.await)
            }
            PeerRpc::SplitBrain { cluster_id, member_id, disk_id } => {
                let guard = &self.split_brain_guard;
                rpc::reply(id, &Ok(guard.handle_split_brain_notice(cluster_id, member_id, disk_id)))
            }
        }
    }

    /// Describes this node, after handling the bootstrap request or address announcement in the
    /// body, if any.
    async fn handle_probe(&self, request: &[u8]) -> Result<NodeInfo, Error> {
        let mut caller_was_removed = false;
        if !request.is_empty() {
            let request: ProbeRequest = decode(request)?;
            self.ctx.stats.record_peer_started(request.node_id);
            caller_was_removed = self.ctx.was_removed(request.node_id)?;
            if !caller_was_removed {
                self.bootstrap.handle_announcement(request).await?;
            }
        }

        let is_ready = self.health.ready().is_ok();
        Ok(NodeInfo {
            disk_id: self.ctx.identity.disk,
            initialized: self.bootstrap.is_initialized().await?,
            applied: self.ctx.state.with_cached_summary(|state| state.applied())?,
            state_hashes: self.state_hashes.published(),
            cluster_id: self.ctx.cluster_meta.cluster_id(),
            peers: self.ctx.cluster_meta.peers.clone(),
            incarnation: self.ctx.cluster_meta.incarnation(),
            removed: caller_was_removed,
            app_version: Some(self.ctx.machine.app_version),
            has_backup: self.bootstrap.is_restoring(),
            wall_time_ms: Some(wall_clock_ms::<R>()),
            recovered_from: self.ctx.cluster_meta.previous_cluster(),
            moved_peers: Some(self.ctx.transport.moved_members().into_iter().collect()),
            // Split-brain evidence: a node of another cluster that expected a different disk here,
            // and whether the cluster that ours was force-recovered from is still serving.
            disk_mismatch_from: self.fence.contacted_by(self.ctx.stats.now_us()),
            split_brain: self.fence.saw_original_serving(self.ctx.stats.now_us()),
            schemas: Some(self.ctx.schemas.fingerprints()),
            protocol_version: PROTOCOL_VERSION,
            preferred_leader: self.leadership.preferred_leader(),
            is_ready,
        })
    }

    /// Decides whether to accept an incoming connection. An uninitialized node joins the cluster of
    /// the first caller that addresses it as a member.
    async fn admit_connection(&self, caller: Caller) -> Result<(), CodedError> {
        let reject =
            |error: &Error| ErrorCode::Refused.with_message(error.message_without_outcome());

        // `passport` is the metadata from the caller's handshake.
        let caller_cluster_id = caller.passport.cluster;
        // A caller that knows this node's disk ID has it in its membership. Cluster ID 0 means that
        // the caller has no cluster ID.
        if caller.knows_disk
            && caller_cluster_id != 0
            && caller_cluster_id != self.ctx.cluster_meta.cluster_id()
        {
            let initialized = self.bootstrap.is_initialized().await.map_err(|e| reject(&e))?;
            if !initialized {
                return self
                    .ctx
                    .cluster_meta
                    .join::<R>(caller_cluster_id)
                    .await
                    .map_err(|e| reject(&e));
            }
        }
        HandshakeInfo::from_cluster_meta(&self.ctx.cluster_meta)
            .check_same_cluster(caller.passport)?;

        if let Some(node) = caller.node
            && caller.knows_disk
            && self.ctx.was_removed(node).is_ok_and(|removed| removed)
        {
            return Err(
                ErrorCode::Removed.with_message(format!("rejects node {node}, which was removed"))
            );
        }

        if caller.knows_disk {
            // Reject a clone of a member, or an earlier run of it.
            self.addresses.check_incarnation(caller).await?;
        }

        let max_protocol_version = caller.passport.reads;
        self.ctx.peer_versions.on_connected(caller.node, max_protocol_version);
        self.ctx.schemas.on_connected(caller);
        Ok(())
    }
}
