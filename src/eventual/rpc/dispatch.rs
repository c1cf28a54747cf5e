//! Dispatches RPCs from clients and peers, once [`incoming`] has decoded them.
//!
//! A client's request is handled locally, never forwarded. Every request gets a `Result` in
//! response. Undecodable requests are rejected. So are strong-mode requests, because their senders
//! would assume guarantees that eventual mode does not provide.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;

use super::incoming::{self, EventualRequest};
use crate::{
    error::{CodedError, Error, ErrorCode},
    eventual::{
        Eventual,
        context::halfway_to,
        membership::{change::nodes_removed_by, messages::HandshakeRequest},
        propose::Token,
        requests::{
            read::ReadService,
            receipt::{AwaitOutcome, ReceiptRequest, WriteWithReceipt},
        },
        types::paxos::PaxosRequest,
    },
    runtime::{BoxFuture, Instant, Runtime},
    status::eventual::VersionVector,
    transport::{
        Caller, HandshakeInfo, Kind, Message, Request, RequiredAccess, Service, reply_budget,
        rpc::{self, AdminRequest, Rpc, StatusRequest, stopped_as_unavailable},
    },
    types::ids::RequestId,
};

/// The RPC service of a node in eventual mode. It may briefly outlive the node's public handle.
pub(crate) struct EventualService<R: Runtime>(pub(crate) Arc<Eventual<R>>);

impl<R: Runtime> Service for EventualService<R> {
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        let eventual = self.0.clone();
        let deadline = R::Instant::now() + remaining;
        Box::pin(async move { eventual.dispatch(&request, SideEffects::Allowed, deadline).await })
    }

    fn serve_read_only(
        &self,
        request: Message,
        remaining: Duration,
    ) -> BoxFuture<'static, Message> {
        let eventual = self.0.clone();
        let deadline = R::Instant::now() + remaining;
        Box::pin(
            async move { eventual.dispatch(&request, SideEffects::Suppressed, deadline).await },
        )
    }

    fn handshake_info(&self) -> HandshakeInfo {
        // The peer handshake, not the connection, checks the cluster ID and the incarnation.
        HandshakeInfo::new(0, 0)
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        let result = self.handshake_info().check_same_cluster(caller.handshake_info);
        if result.is_ok() {
            self.0
                .ctx
                .peer_versions
                .on_connected(caller.node, caller.handshake_info.protocol_version);
        }
        Box::pin(ready(result))
    }

    fn required_access(&self, request: &Message) -> RequiredAccess {
        incoming::required_access(request)
    }

    fn attach_identity(&self, request: Message, client: Option<&str>) -> Message {
        incoming::attach_identity(request, client)
    }

    fn is_batchable(&self, kind: Kind) -> bool {
        kind == Kind::ProposeAfter
    }

    fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        let eventual = self.0.clone();
        Box::pin(async move { eventual.writes.handle_propose_batch(requests).await })
    }
}

/// Whether a read may advance the node's clock or acknowledge revocation notices. A read-only
/// client must do neither.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SideEffects {
    Allowed,
    Suppressed,
}

impl<R: Runtime> Eventual<R> {
    /// Routes a request to its handler. This future is allocated for every message, so infrequent
    /// handlers with large futures are boxed.
    async fn dispatch(
        &self,
        message: &Message,
        side_effects: SideEffects,
        deadline: R::Instant,
    ) -> Message {
        let request = match EventualRequest::decode(message) {
            Ok(request) => request,
            Err(error) => return rpc::reject(message, error),
        };

        // The `request` field is overloaded: a request ID, or protocol versions in some messages.
        // Handlers that depend on those versions take the raw `message.request`.
        let id = message.request_id();
        match request {
            EventualRequest::Propose { token, proposal } => {
                rpc::reply(id, &self.writes.handle_propose(token, proposal, deadline).await)
            }
            EventualRequest::ReadCausal { token, query } => {
                let read = self.handle_causal_read(token, &query, side_effects, deadline).await;
                rpc::reply(id, &read)
            }
            EventualRequest::ReadLocal { query } => rpc::reply(
                id,
                &self.reads.handle_read(query, ReadService::read_local, deadline).await,
            ),
            EventualRequest::ReadFinal { query } => rpc::reply(
                id,
                &self.reads.handle_read(query, ReadService::read_stable, deadline).await,
            ),
            // A read-only client must not acknowledge notices. If this node is removed, the member
            // that takes over delivers only the unacknowledged ones.
            EventualRequest::Receipt(ReceiptRequest::ListRevocations { after })
                if side_effects == SideEffects::Suppressed =>
            {
                Box::pin(self.receipts.list_notices(id, after, deadline)).await
            }
            EventualRequest::Receipt(request) => {
                Box::pin(self.handle_receipt_request(id, request, deadline)).await
            }
            EventualRequest::Status(request) => {
                Box::pin(self.dispatch_status(id, request, deadline)).await
            }
            EventualRequest::Admin(AdminRequest::Backup { id: backup_id, offset }) => {
                let chunk = Box::pin(self.backups.backup_chunk(backup_id, offset)).await;
                rpc::Backup::reply(id, &chunk)
            }
            EventualRequest::Admin(AdminRequest::PrepareInit) => {
                let disks = Box::pin(self.init.handle_prepare_init()).await;
                rpc::PrepareInit::reply(id, &disks.map_err(stopped_as_unavailable))
            }
            EventualRequest::Admin(AdminRequest::Init { disks }) => {
                rpc::Init::reply(id, &Box::pin(self.init.handle_init(disks)).await)
            }
            EventualRequest::Admin(AdminRequest::PermitBootstrap { disks }) => {
                rpc::PermitBootstrap::reply(id, &self.init.handle_permit(disks))
            }
            EventualRequest::Admin(op) => {
                rpc::AdminOp::reply(id, &Box::pin(self.handle_admin_op(op)).await)
            }
            EventualRequest::Sync { body } => {
                self.receiver.handle_sync(id, message.request, body).await
            }
            EventualRequest::Relay(request) => {
                rpc::reply(id, &Box::pin(self.relay.handle_relay(*request, deadline)).await)
            }
            EventualRequest::SnapshotChunk(chunk) => {
                rpc::reply(id, &Box::pin(self.snapshots.handle_snapshot_chunk(*chunk)).await)
            }
            EventualRequest::Handshake(request) => {
                let response =
                    Box::pin(self.handshakes.handle_handshake(*request, message.request)).await;
                HandshakeRequest::reply(message.request, &response)
            }
            EventualRequest::Paxos(request) => {
                PaxosRequest::reply(id, &Box::pin(self.membership.handle_paxos(&request)).await)
            }
        }
    }

    /// Routes a status request. `id` is its header field, which may also hold protocol versions.
    async fn dispatch_status(
        &self,
        id: RequestId,
        request: StatusRequest,
        deadline: R::Instant,
    ) -> Message {
        let reject = |problem: &str| {
            rpc::Status::reply(id, &Err(Error::refused(ErrorCode::Misconfigured, problem)))
        };
        match request {
            StatusRequest::EventualStatus => {
                rpc::EventualStatus::reply(id, &Ok(self.reporter.status()))
            }
            StatusRequest::Diagnose => {
                rpc::Diagnose::reply(id, &Ok(self.reporter.diagnose().await))
            }
            StatusRequest::Signatures => {
                rpc::Signatures::reply(id, &Ok(self.ctx.schemas.encode_signatures()))
            }
            StatusRequest::Schemas => {
                rpc::Schemas::reply(id, &Ok(self.ctx.schemas.encode_history()))
            }
            // The index is a count of final operations.
            StatusRequest::StateHash { index } => {
                rpc::StateHash::reply(id, &self.divergence.state_hash(index))
            }
            StatusRequest::SchemaSummary => {
                rpc::SchemaSummary::reply(id, &self.divergence.schema_summary().await)
            }
            StatusRequest::RecordDisk { author, .. } => {
                // Respond before the caller times out, or it would count this node as unreachable.
                let deadline = halfway_to::<R>(deadline);
                let recorded = self.handshakes.handle_record_disk(author, deadline);
                rpc::RecordDisk::reply(id, &recorded.await.map(|()| VersionVector::new()))
            }
            StatusRequest::Status => {
                reject("this node is in eventual mode: use `eventual_status` instead")
            }
            _ => {
                reject("this node is in eventual mode, and only strong mode supports this request")
            }
        }
    }

    /// Runs a query once this node has everything in `token`. Returns the result and the new token.
    async fn handle_causal_read(
        &self,
        token: Token,
        query: &Bytes,
        side_effects: SideEffects,
        deadline: R::Instant,
    ) -> Result<(Bytes, Token), Error> {
        self.reads.validate_query(query)?;
        let wait_deadline = halfway_to::<R>(deadline);
        match side_effects {
            SideEffects::Allowed => self.reads.wait_for_token(&token, wait_deadline).await?,
            // A read-only client must not advance the clock that orders other clients' writes.
            SideEffects::Suppressed => {
                self.reads.wait_for_operations(&token, wait_deadline).await?;
            }
        }
        let _charge = reply_budget::reserve::<R>(deadline).await?;
        self.reads.read_causal(token, query, halfway_to::<R>(deadline)).await
    }

    async fn handle_admin_op(&self, op: AdminRequest) -> Result<(), Error> {
        // Catch mistyped node IDs.
        for node in nodes_removed_by(&op) {
            if !self.ctx.membership().members.was_ever_member(node) {
                return Err(Error::invalid(format!("node {node} has never been a member")));
            }
        }
        self.membership.run_admin_op(op).await.map_err(stopped_as_unavailable)
    }

    async fn handle_receipt_request(
        &self,
        id: RequestId,
        request: ReceiptRequest,
        deadline: R::Instant,
    ) -> Message {
        // End long polls early enough for the response to reach the client.
        let poll_deadline = Some(halfway_to::<R>(deadline));
        match request {
            ReceiptRequest::WriteWithReceipt { token, proposal } => {
                let written = self.writes.handle_propose_with_receipt(token, proposal, deadline);
                WriteWithReceipt::reply(id, &written.await)
            }
            ReceiptRequest::AwaitOutcome { receipt } => {
                let outcome = self
                    .receipts
                    .poll_on_finality(poll_deadline, || self.receipts.receipt_outcome(receipt))
                    .await;
                AwaitOutcome::reply(id, &outcome.map_err(stopped_as_unavailable))
            }
            ReceiptRequest::ListRevocations { after } => {
                self.receipts.acknowledge_notices(after);
                self.receipts.list_notices(id, after, deadline).await
            }
        }
    }
}
