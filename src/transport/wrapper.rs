//! Implements [`Transport`] for a type that wraps a node's transport.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use super::{BoxFuture, Lane, Message, Peer, RpcError, Service, Transport};
use crate::{
    error::{CodedError, StartError},
    status::tls::TlsStatus,
};

/// A transport that intercepts calls, and leaves the rest to another transport.
pub(crate) trait Wrapper: Send + Sync + fmt::Debug + 'static {
    fn inner(&self) -> &dyn Transport;

    /// Replaces [`Transport::call`].
    fn on_call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>>;

    fn on_preconnect(&self, to: &Peer, lane: Lane) {
        self.inner().preconnect(to, lane);
    }
}

#[doc(hidden)]
#[diagnostic::do_not_recommend]
impl<W: Wrapper> Transport for W {
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        self.on_call(cluster, to, lane, request, timeout)
    }

    fn preconnect(&self, to: &Peer, lane: Lane) {
        self.on_preconnect(to, lane);
    }

    fn cluster_of(&self, node: &Peer) -> u64 {
        self.inner().cluster_of(node)
    }

    fn recv_progress(&self, node: &Peer) -> u64 {
        self.inner().recv_progress(node)
    }

    fn member_address(&self, addr: &str) -> Result<String, String> {
        self.inner().member_address(addr)
    }

    fn bound_addr(&self) -> Option<SocketAddr> {
        self.inner().bound_addr()
    }

    fn look_up<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Option<SocketAddr>> {
        self.inner().look_up(addr)
    }

    fn known_ips(&self, addr: &str) -> Vec<SocketAddr> {
        self.inner().known_ips(addr)
    }

    fn try_next_ip(&self, to: &Peer) -> bool {
        self.inner().try_next_ip(to)
    }

    fn follow_name<'a>(&'a self, to: &'a Peer) -> BoxFuture<'a, bool> {
        self.inner().follow_name(to)
    }

    fn bind(&self) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner().bind()
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner().listen(service)
    }

    fn certificate_expiry(&self) -> Option<Duration> {
        self.inner().certificate_expiry()
    }

    fn tls_status(&self) -> Option<TlsStatus> {
        self.inner().tls_status()
    }

    fn warnings(&self) -> Vec<CodedError> {
        self.inner().warnings()
    }

    fn close(&self) {
        self.inner().close();
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        self.inner().closed()
    }
}
