//! The [`Transport`] of a simulated node or client.
//!
//! Call timeouts are measured on the caller's clock. Closing the transport fails its calls in
//! flight immediately, cancels the requests that it is serving, and prevents further use.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
    time::Duration,
};

use sixbells::{
    ErrorCode, StartError,
    runtime::AsyncRuntime,
    storage::Identity,
    transport::{
        BoxFuture, Caller, HandshakeInfo, Lane, Message, Peer, RpcError, Service, Transport,
    },
};
use tokio::sync::oneshot;

use super::{
    CloseSignal, Listener, PendingCall, SimNetwork,
    conditions::reverse,
    delivery::{CallOutcome, Envelope},
};
use crate::sim::{Host, Link, SimRuntime, world};

pub(super) struct SimTransport {
    pub(super) network: SimNetwork,
    pub(super) id: u64,
    pub(super) host: Host,
    pub(super) addr: String,
    pub(super) cluster: String,
    /// `None` for a client.
    pub(super) identity: Option<Identity>,
    pub(super) close_signal: CloseSignal,
}

/// A call in flight. Dropping it unregisters the call.
struct CallHandle {
    network: SimNetwork,
    id: u64,
    outcome_rx: oneshot::Receiver<CallOutcome>,
}

impl CallHandle {
    async fn outcome(mut self) -> CallOutcome {
        // A sender that is dropped without an answer means a broken connection.
        (&mut self.outcome_rx).await.unwrap_or(CallOutcome::ConnectionLost)
    }
}

impl Drop for CallHandle {
    fn drop(&mut self) {
        let removed = self.network.lock().pending_calls.remove(&self.id);
        drop(removed);
    }
}

impl SimTransport {
    /// Sends a request. Returns `None` if the transport is closed.
    fn send(
        &self,
        to: &Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> Option<CallHandle> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let caller = self.caller(to);
        let mut state = self.network.lock();
        if self.close_signal.is_closed() {
            return None;
        }

        // Route unknown addresses to the local host, where they are rejected for lack of a
        // listener.
        let host = state.hosts.get(&to.addr).copied().unwrap_or(self.host);
        let link = Link { from: self.host, to: host };
        state.last_call_id += 1;
        let call = state.last_call_id;
        let close_signal = Arc::clone(&self.close_signal);
        state.pending_calls.insert(call, PendingCall { link, lane, close_signal, outcome_tx });
        let is_filtered = state.conditions.filtered.contains(&link);
        drop(state);

        let envelope = Envelope {
            call: Some(call),
            link,
            transport_id: self.id,
            to: to.clone(),
            cluster: self.cluster.clone(),
            caller,
            lane,
            request,
            sent: world::now(),
            timeout,
            late: false,
        };
        if !is_filtered {
            self.network.send(envelope);
        }
        Some(CallHandle { network: self.network.clone(), id: call, outcome_rx })
    }

    /// Returns the identity that this transport presents in a handshake.
    fn caller(&self, to: &Peer) -> Caller {
        let local = {
            let state = self.network.lock();
            let local = state.listeners.get(&self.addr);
            local
                .filter(|local| Arc::ptr_eq(&local.close_signal, &self.close_signal))
                .map(|local| local.service.clone())
        };
        let passport =
            local.map_or_else(|| HandshakeInfo::new(0, 0), |local| local.handshake_info());
        Caller::new(self.identity.as_ref().map(|identity| identity.node), passport, to)
    }

    fn bind(&self, service: Arc<dyn Service>) -> Result<(), StartError> {
        let config_error = |why: &str| StartError::Config(format!("transport: {why}"));
        let identity =
            self.identity.clone().ok_or_else(|| config_error("a client does not listen"))?;
        let close_signal = Arc::clone(&self.close_signal);
        let listener = Listener {
            host: self.host,
            identity,
            service,
            close_signal,
            connections: BTreeSet::new(),
            queues: BTreeMap::new(),
            batches: BTreeMap::new(),
        };
        let mut state = self.network.lock();
        let error = if self.close_signal.is_closed() {
            Some(config_error("closed"))
        } else if state.listeners.contains_key(&self.addr) {
            let source = io::ErrorKind::AddrInUse.into();
            Some(StartError::Bind { addr: self.addr.clone(), source })
        } else {
            None
        };
        let Some(error) = error else {
            state.listeners.insert(self.addr.clone(), listener);
            return Ok(());
        };
        drop(state);
        drop(listener);
        Err(error)
    }
}

impl Transport for SimTransport {
    fn call<'a>(
        &'a self,
        _cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        Box::pin(async move {
            let not_sent = |reason| RpcError::not_sent(to, reason);
            let lost = |reason: &str| RpcError::lost(to, reason);
            let Some(call) = self.send(to, lane, request, timeout) else {
                return Err(not_sent(ErrorCode::Unknown.with_message("the transport is closed")));
            };
            let timed_call = world::on(self.host, || SimRuntime::timeout(timeout, call.outcome()));
            match timed_call.await {
                Ok(CallOutcome::Reply(reply)) => Ok(reply),
                Ok(CallOutcome::Rejected(reason)) => Err(not_sent(reason)),
                Ok(CallOutcome::ConnectionLost) => Err(lost("the connection broke")),
                Err(elapsed) => Err(lost(&elapsed.to_string())),
            }
        })
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move { self.bind(service) })
    }

    fn close(&self) {
        let mut state = self.network.lock();
        if self.close_signal.is_closed() {
            return;
        }
        self.close_signal.close();
        let is_listening = state
            .listeners
            .get(&self.addr)
            .is_some_and(|listener| Arc::ptr_eq(&listener.close_signal, &self.close_signal));
        let removed = if is_listening { state.listeners.remove(&self.addr) } else { None };
        let outbound: Vec<_> = state
            .pending_calls
            .extract_if(.., |_, pending| Arc::ptr_eq(&pending.close_signal, &self.close_signal))
            .collect();
        let inbound = if is_listening { state.calls_to(self.host) } else { Vec::new() };
        drop(state);
        drop(outbound);
        // Drop the service outside the lock, because it may hold the last reference to a whole
        // node.
        drop(removed);
        for (call, link) in inbound {
            self.network.send_response(call, reverse(link), CallOutcome::ConnectionLost);
        }
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for SimTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of host {}", self.addr, self.host)
    }
}
