//! A [`Service`] that a node can replace once its startup has finished.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{
    BoxFuture, Caller, HandshakeInfo, Kind, Message, Request, RequiredAccess, Service, Turn,
};
use crate::error::CodedError;

/// A transport listens only once, so a node that has to respond during startup swaps its service.
pub(crate) struct SwappableService {
    first: Arc<dyn Service>,
    pub(crate) replacement: OnceLock<Arc<dyn Service>>,
}

impl SwappableService {
    pub(crate) fn new(first: Arc<dyn Service>) -> Arc<Self> {
        Arc::new(Self { first, replacement: OnceLock::new() })
    }

    fn current(&self) -> &dyn Service {
        &**self.replacement.get().unwrap_or(&self.first)
    }
}

impl Service for SwappableService {
    fn handshake_info(&self) -> HandshakeInfo {
        self.current().handshake_info()
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        self.current().admit(caller)
    }

    fn on_disk_id_mismatch(&self, caller: Caller) {
        self.current().on_disk_id_mismatch(caller);
    }

    fn on_node_id_mismatch(&self, caller: Caller, expected: u64) {
        self.current().on_node_id_mismatch(caller, expected);
    }

    fn required_access(&self, request: &Message) -> RequiredAccess {
        self.current().required_access(request)
    }

    fn attach_identity(&self, request: Message, client: Option<&str>) -> Message {
        self.current().attach_identity(request, client)
    }

    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        self.current().serve(request, remaining)
    }

    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        turn: Turn,
    ) -> BoxFuture<'static, Message> {
        self.current().serve_in_turn(request, remaining, turn)
    }

    fn serve_read_only(
        &self,
        request: Message,
        remaining: Duration,
    ) -> BoxFuture<'static, Message> {
        self.current().serve_read_only(request, remaining)
    }

    fn interrupt_long_poll(
        &self,
        request: &Message,
        remaining: Duration,
    ) -> Option<BoxFuture<'static, Message>> {
        self.current().interrupt_long_poll(request, remaining)
    }

    fn is_batchable(&self, kind: Kind) -> bool {
        self.current().is_batchable(kind)
    }

    fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        self.current().serve_batch(requests)
    }
}
