//! A transport that lets a client reach only one node.
//!
//! A client normally discovers the other members and fails over to them, which would carry it
//! across the partition. A pinned client stays on its node's side, and that node forwards requests
//! to the leader.

use std::{future::ready, sync::Arc, time::Duration};

use sixbells::{
    StartError,
    transport::{BoxFuture, Lane, Message, Peer, RpcError, Service, Transport},
};

#[derive(Debug)]
pub(super) struct Pinned {
    pub(super) inner: Arc<dyn Transport>,
    pub(super) address: String,
}

impl Transport for Pinned {
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        if to.addr == self.address {
            return self.inner.call(cluster, to, lane, request, timeout);
        }
        let reason = format!("this client is pinned to {}", self.address);
        Box::pin(ready(Err(RpcError::not_sent(to, reason.into()))))
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn close(&self) {
        self.inner.close();
    }
}
