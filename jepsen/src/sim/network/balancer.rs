//! The network of a client that reaches a cluster only through a load balancer.
//!
//! Owns [`Balancer`], a [`Transport`] for one client.
//!
//! Invariants
//! - A call to the balancer's address reaches one node, which the operator chooses. A call to any other address gets no answer.
//! - A call that names a cluster does not reach a node of another one, as over TCP.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sixbells::{
    StartError,
    facts::Fact,
    runtime::AsyncRuntime,
    transport::{BoxFuture, CallError, Lane, Message, Peer, Service, Transport, Unanswered},
};

use super::SimNetwork;
use crate::sim::{Host, SimRuntime};

/// See the module.
#[derive(Debug)]
pub(in crate::sim) struct Balancer {
    network: SimNetwork,
    inner: Arc<dyn Transport>,
    /// The address of the node to which it leads.
    node: Mutex<String>,
    /// Whether a firewall drops other calls without a word. Otherwise their names do not resolve.
    drops: bool,
}

impl Balancer {
    pub(in crate::sim) const ADDRESS: &str = "balancer:1";

    /// For a client on this host. It leads nowhere yet.
    pub(in crate::sim) fn new(network: &SimNetwork, host: Host, cluster: &str) -> Arc<Self> {
        let inner = network.client(host, format!("client-{host}:1"), cluster);
        let drops = super::chance(0.5);
        Arc::new(Self { network: network.clone(), inner, node: Mutex::default(), drops })
    }

    pub(in crate::sim) fn leads_to(&self, node: String) {
        *self.node.lock().unwrap_or_else(PoisonError::into_inner) = node;
    }

    fn node(&self) -> String {
        self.node.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Transport for Balancer {
    fn call<'a>(
        &'a self,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, CallError>> {
        let call = self.call_explained(0, to, lane, request, timeout);
        Box::pin(async { call.await.map_err(|unanswered| unanswered.error) })
    }

    fn call_explained<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, Unanswered>> {
        Box::pin(async move {
            let not_sent = |fact: Fact| Err(Unanswered::not_sent(to, fact.because(fact.name())));
            if to.addr != Self::ADDRESS && self.drops {
                SimRuntime::sleep(timeout).await;
                return not_sent(Fact::Deadline);
            }
            if to.addr != Self::ADDRESS {
                return not_sent(Fact::NameNotFound);
            }
            if cluster != 0 && ![0, cluster].contains(&self.cluster_of(to)) {
                return not_sent(Fact::OtherCluster);
            }
            let node = Peer { addr: self.node(), ..to.clone() };
            self.inner.call_explained(cluster, &node, lane, request, timeout).await
        })
    }

    fn cluster_of(&self, node: &Peer) -> u64 {
        self.network.cluster_at(&self.node()).filter(|_| node.addr == Self::ADDRESS).unwrap_or(0)
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn close(&self) {
        self.inner.close();
    }
}
