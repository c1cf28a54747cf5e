//! The [`Handler`] trait, which a node implements, and its adapter to the public [`Service`].

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{
    BoxFuture, Caller, HandshakeInfo, Kind, Message, Request, RequiredAccess, Service, Turn,
    serve_each,
};
use crate::error::CodedError;

/// Serves the requests that arrive at a node. [`Service`] documents each method, some under an
/// older name that cannot change.
pub(crate) trait Handler: Send + Sync + 'static {
    fn handshake_info(&self) -> HandshakeInfo;

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>>;

    fn on_disk_id_mismatch(&self, _caller: Caller) {}

    fn on_node_id_mismatch(&self, _caller: Caller, _expected: u64) {}

    fn required_access(&self, _request: &Message) -> RequiredAccess {
        RequiredAccess::Member
    }

    fn attach_identity(&self, request: Message, _client: Option<&str>) -> Message {
        request
    }

    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message>;

    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        turn: Turn,
    ) -> BoxFuture<'static, Message> {
        turn.hold_during(self.serve(request, remaining))
    }

    fn serve_read_only(
        &self,
        request: Message,
        remaining: Duration,
    ) -> BoxFuture<'static, Message> {
        self.serve(request, remaining)
    }

    fn interrupt_long_poll(
        &self,
        _request: &Message,
        _remaining: Duration,
    ) -> Option<BoxFuture<'static, Message>> {
        None
    }

    fn is_batchable(&self, _kind: Kind) -> bool {
        false
    }

    fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        serve_each(requests, &|request, remaining| self.serve(request, remaining))
    }
}

/// Presents a [`Handler`] to a transport. A transport listens only once, so the handler can be
/// replaced once, for a node that has to respond during startup.
pub(crate) struct HandlerService {
    first: Arc<dyn Handler>,
    pub(crate) replacement: OnceLock<Arc<dyn Handler>>,
}

impl HandlerService {
    pub(crate) fn new(handler: Arc<dyn Handler>) -> Arc<Self> {
        Arc::new(Self { first: handler, replacement: OnceLock::new() })
    }

    fn handler(&self) -> &dyn Handler {
        &**self.replacement.get().unwrap_or(&self.first)
    }
}

impl Service for HandlerService {
    fn passport(&self) -> HandshakeInfo {
        self.handler().handshake_info()
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), String>> {
        let admitted = self.handler().admit(caller);
        Box::pin(async { admitted.await.map_err(|reason| reason.text) })
    }

    fn admit_explained(&self, caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        self.handler().admit(caller)
    }

    fn mistaken(&self, caller: Caller) {
        self.handler().on_disk_id_mismatch(caller);
    }

    fn on_node_id_mismatch(&self, caller: Caller, expected: u64) {
        self.handler().on_node_id_mismatch(caller, expected);
    }

    fn needs(&self, request: &Message) -> RequiredAccess {
        self.handler().required_access(request)
    }

    fn sign(&self, request: Message, client: Option<&str>) -> Message {
        self.handler().attach_identity(request, client)
    }

    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        self.handler().serve(request, remaining)
    }

    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        turn: Turn,
    ) -> BoxFuture<'static, Message> {
        self.handler().serve_in_turn(request, remaining, turn)
    }

    fn serve_read_only(
        &self,
        request: Message,
        remaining: Duration,
    ) -> BoxFuture<'static, Message> {
        self.handler().serve_read_only(request, remaining)
    }

    fn interrupt_long_poll(
        &self,
        request: &Message,
        remaining: Duration,
    ) -> Option<BoxFuture<'static, Message>> {
        self.handler().interrupt_long_poll(request, remaining)
    }

    fn shares(&self, kind: Kind) -> bool {
        self.handler().is_batchable(kind)
    }

    fn serve_together(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
        self.handler().serve_batch(requests)
    }
}
