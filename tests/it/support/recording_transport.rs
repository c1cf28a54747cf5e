//! A transport wrapper that records requests, and can duplicate, delay or block them. It can also
//! make a node in eventual mode look like an older build.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use sixbells::{
    ErrorCode, StartError,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{BoxFuture, CallError, Kind, Lane, Message, Peer, RpcError, Service, Transport},
};

use crate::support::Hosts;

/// The last protocol version without relaying.
pub(crate) const OLDER_PROTOCOL: u16 = 12;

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
    /// A node whose handshakes and status requests in eventual mode use [`OLDER_PROTOCOL`], in both
    /// directions.
    pub(crate) older_build: Arc<Mutex<Option<u64>>>,
    /// The (caller, target) pairs that have carried a handshake in eventual mode.
    pub(crate) handshakes: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// The (caller, target, protocol version) of the sync requests that were not relayed.
    pub(crate) sync_versions: Arc<Mutex<BTreeSet<(u64, u64, u16)>>>,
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
}

#[derive(Debug)]
pub(crate) struct RecordingTransport {
    inner: Arc<dyn Transport>,
    traffic: Traffic,
    /// Requests of this kind are sent twice.
    duplicate_kind: Option<Kind>,
    /// The ID of the sending node, which is needed to block its RPCs.
    caller: Option<u64>,
}

impl RecordingTransport {
    /// Wraps the transport of a client.
    pub(crate) fn new(inner: Arc<dyn Transport>, traffic: &Traffic) -> Self {
        Self { inner, traffic: traffic.clone(), duplicate_kind: None, caller: None }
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
            let plain = RecordingTransport::new(wrap(id, inner), &shared);
            Arc::new(RecordingTransport { duplicate_kind, caller: Some(id), ..plain })
        });
        traffic
    }
}

/// Changes the protocol version in a successful handshake response, where it precedes the uptime.
fn with_older_protocol(mut reply: Message) -> Message {
    let mut body = reply.body.to_vec();
    if body.starts_with(&[0; 4]) {
        let end = body.len() - size_of::<u64>();
        body[end - size_of::<u16>()..end].copy_from_slice(&OLDER_PROTOCOL.to_le_bytes());
    }
    reply.body = body.into();
    reply
}

impl Transport for RecordingTransport {
    fn call<'a>(
        &'a self,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, CallError>> {
        self.traffic.sent.lock().unwrap().push(request.clone());
        let link = self.caller.zip(to.node);
        if link.is_some_and(|link| self.traffic.blocked.lock().unwrap().contains(&link)) {
            let (to, reason) = (to.addr.clone(), "blocked by a firewall".to_owned());
            return Box::pin(async { Err(CallError::NotSent { to, reason }) });
        }
        if link.is_some_and(|link| self.traffic.dropped.lock().unwrap().contains(&link)) {
            return Box::pin(async move {
                TokioRuntime::sleep(timeout).await;
                Err(RpcError::lost(to, "timed out").error)
            });
        }
        if request.kind == Kind::Probe {
            self.traffic.handshakes.lock().unwrap().extend(link);
        }
        let is_sync = request.kind == Kind::Sync && lane == Lane::Log;
        if let Some((from, to)) = link.filter(|_| is_sync) {
            let version = u16::try_from(request.request & 0xffff).unwrap();
            self.traffic.sync_versions.lock().unwrap().insert((from, to, version));
        }
        let older_build = *self.traffic.older_build.lock().unwrap();
        let is_older = older_build.is_some() && [self.caller, to.node].contains(&older_build);
        let delay = link.and_then(|link| self.traffic.delays.lock().unwrap().get(&link).copied());
        Box::pin(async move {
            if let Some(delay) = delay {
                TokioRuntime::sleep(delay).await;
            }
            if is_older && request.kind == Kind::Probe {
                return self.inner.call(to, lane, request, timeout).await.map(with_older_protocol);
            }
            if is_older && request.kind == Kind::Status && request.request != 0 {
                // The lowest 16 bits limit the protocol version of the reply.
                let header = request.request & !0xffff | u128::from(OLDER_PROTOCOL);
                return self
                    .inner
                    .call(to, lane, Message { request: header, ..request }, timeout)
                    .await;
            }
            if self.duplicate_kind != Some(request.kind) {
                let reply = self.inner.call(to, lane, request, timeout).await?;
                *self.traffic.reply_bytes.lock().unwrap() += reply.body.len() as u64;
                return Ok(reply);
            }
            // A duplicated request to open a session opens two sessions, so its responses differ.
            let opens_session = request.kind == Kind::Propose && request.body.get(1) == Some(&0);
            let first = self.inner.call(to, lane, request.clone(), timeout);
            let second = self.inner.call(to, lane, request, timeout);
            let (first, second) = futures_util::future::join(first, second).await;
            // The leader may hold one copy back, and crash after it has answered the other.
            let is_lost = first.is_err() || second.is_err();
            assert!(
                opens_session || is_lost || first == second,
                "copies differ: {first:?}, {second:?}"
            );
            second
        })
    }

    fn call_explained<'a>(
        &'a self,
        _cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        let link = self.caller.zip(to.node);
        if link.is_some_and(|link| self.traffic.untrusted.lock().unwrap().contains(&link)) {
            let reason = ErrorCode::CertificateInvalid.with_message("the certificate has expired");
            return Box::pin(async { Err(RpcError::not_sent(to, reason)) });
        }
        let call = self.call(to, lane, request, timeout);
        Box::pin(async { Ok(call.await?) })
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn close(&self) {
        self.inner.close();
    }
}
