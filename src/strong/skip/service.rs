//! Responds to the polls of members that want to skip a command, during startup and afterwards.
//!
//! A transport listens only once. So a node that takes part in an agreement listens through a
//! [`StartupListener`], which switches to the node's regular service once Raft has started.

use std::{future::ready, sync::Arc, time::Duration};

use super::next_index;
use crate::{
    error::{CodedError, Error, ErrorCode, StartError},
    runtime::{BoxFuture, Runtime, sync::Mutex},
    status::skip::Stance,
    storage::skip_files::{self, CommandId},
    strong::{context::NodeContext, raft::log::wait_durable},
    transport::{
        Caller, HandshakeInfo, Kind, Message, RequiredAccess, Service, Transport,
        rpc::{self, Members, Rpc, StatusRequest, decode_request},
        swappable::SwappableService,
    },
    types::ids::DiskId,
};

/// Responds to a poll on a node that has started Raft. Returns the node's disk ID, and its stance:
/// whether it has skipped or applied `command`.
pub(crate) async fn handle_skip_poll<R: Runtime>(
    ctx: &NodeContext<R>,
    command: CommandId,
) -> Result<(DiskId, Stance), Error> {
    let (Some(disk), Some(log)) = (ctx.disk.upgrade(), ctx.log.upgrade()) else {
        return Err(Error::shut_down());
    };
    let unavailable = |error: &dyn ToString| Error::unavailable(error.to_string());
    let skipped = R::blocking(move || skip_files::read_skipped(&*disk)).await;
    let skipped = skipped.map_err(|e| unavailable(&e))?.map_err(|e| unavailable(&e))?;
    let stance = if skipped.contains(&command) {
        Stance::Skipped
    } else if next_index(&ctx.state).is_ok_and(|next| next > command.entry.index) {
        // An empty append flushes the commit index, so that this stance survives a crash.
        wait_durable(|done| log.append(Vec::new(), done)).await.map_err(|e| unavailable(&e))?;
        Stance::Applied
    } else {
        Stance::NotRequested
    };
    Ok((ctx.identity.disk, stance))
}

/// The service of a node that is waiting for the agreement on `command`.
pub(super) struct SkipResponder {
    pub(super) handshake: HandshakeInfo,
    pub(super) disk_id: DiskId,
    pub(super) command: CommandId,
    /// The commands that were skipped earlier.
    pub(super) skipped: Vec<CommandId>,
    pub(super) stance: Mutex<Stance>,
    /// The members to poll. A node whose log is behind learns of them from the others.
    pub(super) members: Mutex<Members>,
}

impl SkipResponder {
    /// Returns the reason for rejecting callers. The text has no subject, because a rejected
    /// handshake prefixes the node's name.
    fn rejection_reason(&self) -> CodedError {
        let command = self.command;
        ErrorCode::Panicked
            .with_message(format!("is waiting for all members to skip command {command}"))
    }
}

impl Service for SkipResponder {
    fn required_access(&self, _request: &Message) -> RequiredAccess {
        RequiredAccess::Member
    }

    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        let Message { kind, request: id, body } = request;
        let reason =
            ErrorCode::Panicked.with_message(format!("it {}", self.rejection_reason().text));
        let stopped = Err(Error::Stopped(reason));
        Box::pin(ready(match (kind, decode_request(&body)) {
            (Kind::Status, Ok(StatusRequest::Skip { command, members })) => {
                let stance = if command == self.command {
                    let mut known = self.members.lock();
                    for (node, member) in members {
                        known.entry(node).or_insert(member);
                    }
                    self.stance.lock().clone()
                } else if self.skipped.contains(&command) {
                    Stance::Skipped
                } else {
                    Stance::NotRequested
                };
                rpc::Skip::reply(id, &Ok((self.disk_id, stance)))
            }
            (Kind::Status | Kind::Probe, _) => rpc::Status::reply(id, &stopped),
            _ => rpc::reply(id, &stopped.map(drop)),
        }))
    }

    fn handshake_info(&self) -> HandshakeInfo {
        self.handshake
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        // Connections outlive the switch to the regular service, which would not check them again.
        // So accept only nodes that omit this node's disk ID, as polls and probes do.
        let is_probing_node = caller.node.is_some() && !caller.knows_disk;
        Box::pin(ready(is_probing_node.ok_or_else(|| self.rejection_reason())))
    }
}

/// Listens during startup. If startup fails or is cancelled, dropping it closes the transport.
pub(crate) struct StartupListener {
    transport: Arc<dyn Transport>,
    service: Arc<SwappableService>,
}

impl StartupListener {
    pub(super) async fn start(
        transport: Arc<dyn Transport>,
        startup: Arc<dyn Service>,
    ) -> Result<Self, StartError> {
        let service = SwappableService::new(startup);
        transport.listen(service.clone()).await?;
        Ok(Self { transport, service })
    }

    /// Passes all further connections and requests to the node's regular service.
    pub(crate) fn switch_to(self, regular: Arc<dyn Service>) {
        self.service.replacement.get_or_init(|| regular);
    }
}

impl Drop for StartupListener {
    fn drop(&mut self) {
        if self.service.replacement.get().is_none() {
            self.transport.close();
        }
    }
}
