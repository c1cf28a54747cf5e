//! A transport wrapper that records requests, and can duplicate, delay or block them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use sixbells::{
    ErrorCode,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{Kind, Message, RpcError, Transport},
};

use crate::support::{Call, Hosts, intercept};

/// The requests recorded by all of a cluster's transports. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    sent: Arc<Mutex<Vec<Message>>>,
    reply_bytes: Arc<Mutex<u64>>,
    /// The (caller, target) pairs whose RPCs are blocked. As with a firewall, RPCs in the opposite
    /// direction still get their responses.
    pub(crate) blocked: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// Like `blocked`, but the RPCs time out, as with a firewall that drops packets.
    pub(crate) dropped: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// The (caller, target) pairs whose RPCs fail because the certificate is rejected.
    pub(crate) untrusted: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// The extra latency of the RPCs of each (caller, target) pair.
    pub(crate) delays: Arc<Mutex<BTreeMap<(u64, u64), Duration>>>,
    /// The (caller, target) pairs that have carried a handshake in eventual mode.
    pub(crate) handshakes: Arc<Mutex<BTreeSet<(u64, u64)>>>,
}

impl Traffic {
    pub(crate) fn requests(&self, kind: Kind) -> Vec<Message> {
        let all = self.sent.lock().unwrap();
        all.iter().filter(|message| message.kind == kind).cloned().collect()
    }

    /// Returns the size of the bodies of all requests and replies.
    pub(crate) fn total_bytes(&self) -> u64 {
        let requests = self.sent.lock().unwrap();
        let request_bytes: u64 = requests.iter().map(|request| request.body.len() as u64).sum();
        request_bytes + *self.reply_bytes.lock().unwrap()
    }

    /// Wraps the transport of a client.
    pub(crate) fn record(&self, inner: Arc<dyn Transport>) -> Arc<dyn Transport> {
        let traffic = self.clone();
        intercept(inner, move |call| traffic.clone().send(call, None, None))
    }

    /// Sends a call of the node `caller`, twice if it is of `duplicate_kind`.
    async fn send(
        self,
        call: Call,
        caller: Option<u64>,
        duplicate_kind: Option<Kind>,
    ) -> Result<Message, RpcError> {
        let kind = call.request.kind;
        let link = caller.zip(call.to.node);
        let is_in = |links: &Mutex<BTreeSet<(u64, u64)>>| {
            link.is_some_and(|link| links.lock().unwrap().contains(&link))
        };
        if is_in(&self.untrusted) {
            let reason = ErrorCode::CertificateInvalid.with_message("the certificate has expired");
            return Err(RpcError::not_sent(&call.to, reason));
        }
        self.sent.lock().unwrap().push(call.request.clone());
        if is_in(&self.blocked) {
            let reason = ErrorCode::Unknown.with_message("blocked by a firewall");
            return Err(RpcError::not_sent(&call.to, reason));
        }
        if is_in(&self.dropped) {
            TokioRuntime::sleep(call.timeout).await;
            return Err(RpcError::lost(&call.to, "timed out"));
        }
        if kind == Kind::Probe {
            self.handshakes.lock().unwrap().extend(link);
        }
        let delay = link.and_then(|link| self.delays.lock().unwrap().get(&link).copied());
        if let Some(delay) = delay {
            TokioRuntime::sleep(delay).await;
        }
        if duplicate_kind != Some(kind) {
            let reply = call.send().await?;
            *self.reply_bytes.lock().unwrap() += reply.body.len() as u64;
            return Ok(reply);
        }
        // A duplicated request to open a session opens two sessions, so its responses differ.
        let opens_session = kind == Kind::Propose && call.request.body.get(1) == Some(&0);
        let (first, second) = futures_util::future::join(call.send(), call.send()).await;
        // The leader may hold one copy back, and crash after it has answered the other.
        let is_lost = first.is_err() || second.is_err();
        assert!(
            opens_session || is_lost || first == second,
            "copies differ: {first:?}, {second:?}"
        );
        second
    }
}

impl Hosts {
    /// Records the requests of the nodes that start from now on, on top of any other wrapper.
    pub(crate) fn record_traffic(&mut self) -> Traffic {
        self.record(None)
    }

    /// Like [`Self::record_traffic`], but also sends each request of `kind` twice.
    pub(crate) fn duplicate_requests(&mut self, kind: Kind) -> Traffic {
        self.record(Some(kind))
    }

    fn record(&mut self, duplicate_kind: Option<Kind>) -> Traffic {
        let traffic = Traffic::default();
        let shared = traffic.clone();
        let wrap = self.wrap_transport.clone();
        self.wrap_transport = Arc::new(move |id, inner| {
            let shared = shared.clone();
            intercept(wrap(id, inner), move |call| {
                shared.clone().send(call, Some(id), duplicate_kind)
            })
        });
        traffic
    }
}
