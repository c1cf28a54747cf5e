//! Simulates a client that can reach the cluster only through a load balancer.
//!
//! Calls to the balancer's address go to one backend node, which the scenario chooses. Calls to any
//! other address fail. As with the TCP transport, a call that expects a particular cluster ID is
//! rejected if the backend belongs to another cluster.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sixbells::{
    ErrorCode, StartError,
    runtime::AsyncRuntime,
    transport::{BoxFuture, Lane, Message, Peer, RpcError, Service, Transport},
};

use super::SimNetwork;
use crate::sim::{Host, SimRuntime};

/// The [`Transport`] of one client behind a load balancer.
#[derive(Debug)]
pub struct LoadBalancer {
    network: SimNetwork,
    inner: Arc<dyn Transport>,
    /// The address of the current backend node.
    backend: Mutex<String>,
    /// Whether calls to other addresses time out, as behind a firewall, or fail name resolution.
    firewalled: bool,
}

impl LoadBalancer {
    pub const ADDRESS: &str = "balancer:1";

    /// Creates the transport for a client on `host`, without a backend.
    pub fn new(network: &SimNetwork, host: Host, cluster: &str) -> Arc<Self> {
        let inner = network.client(host, format!("client-{host}:1"), cluster);
        let firewalled = super::chance(0.5);
        Arc::new(Self { network: network.clone(), inner, backend: Mutex::default(), firewalled })
    }

    pub fn set_backend(&self, node: String) {
        *self.backend.lock().unwrap_or_else(PoisonError::into_inner) = node;
    }

    fn backend(&self) -> String {
        self.backend.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Transport for LoadBalancer {
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        Box::pin(async move {
            let not_sent =
                |code: ErrorCode| Err(RpcError::not_sent(to, code.with_message(code.name())));
            if to.addr != Self::ADDRESS && self.firewalled {
                SimRuntime::sleep(timeout).await;
                return not_sent(ErrorCode::Deadline);
            }
            if to.addr != Self::ADDRESS {
                return not_sent(ErrorCode::NameNotFound);
            }
            if cluster != 0 && ![0, cluster].contains(&self.cluster_of(to)) {
                return not_sent(ErrorCode::OtherCluster);
            }
            let node = Peer { addr: self.backend(), ..to.clone() };
            self.inner.call(cluster, &node, lane, request, timeout).await
        })
    }

    fn cluster_of(&self, node: &Peer) -> u64 {
        self.network.cluster_at(&self.backend()).filter(|_| node.addr == Self::ADDRESS).unwrap_or(0)
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn close(&self) {
        self.inner.close();
    }
}
