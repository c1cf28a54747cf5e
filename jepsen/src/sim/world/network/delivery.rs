//! Delivers requests to their services, and responses back to their callers.
//!
//! # Invariants
//!
//! - The cluster name, node ID and disk ID are checked on arrival, as in the real handshake.
//! - As with TCP, the caller's [`HandshakeInfo`] is checked once per [`Connection`], and not for
//!   every message. A connection lasts until it is reset, or either side closes.
//! - A caller's requests on an ordered lane start one [`Turn`] at a time. Spawning them in
//!   order would not suffice, because the scheduler runs ready tasks in random order.
//! - Client requests that are buffered when the host reads are served as one batch, if the service
//!   supports batching for their kind.
//! - A request that has started runs to completion, unless its host dies or its transport closes.
//! - The trace records when each message is sent, and whether it is delivered, dropped or rejected.
//! - Messages for a paused host are buffered, as in the socket of a stopped process. They survive a
//!   later partition, but not the host's death. After resuming, the host reads each response after
//!   a random delay, which exposes bugs that need another event to occur between two responses.
//! - The response to a duplicate is discarded. Otherwise, a caller could see a rejection although
//!   the original was served.
//! - On the client lane, a duplicated request fails with a broken connection. The original's
//!   response could be a definite error such as "overloaded", although the duplicate then executes.
//!
//! Payloads are opaque, except that a node's report of an undecodable entry fails the run.

use std::{mem, ops::Range, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use sixbells::{
    CodedError, ErrorCode, inspect,
    runtime::AsyncRuntime,
    storage::Identity,
    transport::{Caller, HandshakeInfo, Kind, Lane, Message, Peer, Request, Turn},
};
use tokio::sync::oneshot;

use super::{
    CloseSignal, MessageFault, NetworkState, SimNetwork,
    conditions::{DuplicateDelay, reverse},
};
use crate::{
    machine::digest::digest,
    sim::{
        Host, Link, Observation, SimRuntime, world,
        world::{HARNESS, Stream},
    },
};

/// How long a resumed process takes to read a buffered response. Other responses may be handled
/// first.
const RESUME_READ_DELAY: Range<Duration> = Duration::ZERO..Duration::from_millis(5);

/// How long client requests are buffered before they are served as a batch.
const BATCH_DELAY: Range<Duration> = Duration::ZERO..Duration::from_millis(1);

/// Identifies a connection to a listener. As with TCP, a transport has one per peer and lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) from: Host,
    transport_id: u64,
    expected_node: Option<u64>,
    expected_disk: Option<u64>,
    lane: Lane,
}

/// A request in flight.
#[derive(Clone)]
pub(super) struct Envelope {
    /// The ID of the call that awaits the response, or `None` if the response is to be discarded.
    pub(super) call: Option<u64>,
    pub(super) link: Link,
    pub(super) transport_id: u64,
    pub(super) to: Peer,
    pub(super) cluster: String,
    pub(super) caller: Caller,
    pub(super) lane: Lane,
    pub(super) request: Message,
    pub(super) sent: Duration,
    pub(super) timeout: Duration,
    /// Whether this is a late duplicate.
    pub(super) late: bool,
}

impl Envelope {
    fn connection(&self) -> Connection {
        Connection {
            from: self.link.from,
            transport_id: self.transport_id,
            expected_node: self.to.node,
            expected_disk: self.to.disk,
            lane: self.lane,
        }
    }
}

/// The outcome of a call.
#[derive(Debug)]
pub(super) enum CallOutcome {
    Reply(Message),
    /// The request was rejected without being served.
    Rejected(CodedError),
    /// The connection broke, so the request may have been served.
    ConnectionLost,
}

enum Arrival {
    Dropped,
    Rejected(CodedError),
    Accepted(Option<DuplicateDelay>),
}

impl SimNetwork {
    pub(super) fn send(&self, envelope: Envelope) {
        let delay = self.lock().request_delay(&envelope);
        trace("send", envelope.link, &envelope.request);
        match delay {
            Some(delay) => self.arrive_after(delay, envelope),
            None => trace("drop", envelope.link, &envelope.request),
        }
    }

    /// Schedules the arrival on the harness host, so that the request arrives even if its sender
    /// dies.
    fn arrive_after(&self, delay: Duration, envelope: Envelope) {
        let network = self.clone();
        world::call_after(HARNESS, delay, move || network.on_request_arrival(envelope));
    }

    fn on_request_arrival(&self, envelope: Envelope) {
        let service =
            self.lock().listeners.get(&envelope.to.addr).map(|service| service.service.clone());
        let is_connected = self.lock().is_connected(&envelope);
        // A batch bypasses `admit`, so the client lane checks the cluster ID here. On the other lanes,
        // the service decides first, because an empty node may adopt the caller's ID.
        let server_info = match &service {
            Some(service) if !is_connected && envelope.lane == Lane::Client => {
                Some(service.handshake_info())
            }
            _ => None,
        };
        let arrival = self.lock().admit(&envelope, server_info);
        if let (Some(service), Arrival::Rejected(reason)) = (service, &arrival) {
            // The node reads its own clock, which may differ from that of the harness.
            let Envelope { link, caller, .. } = envelope;
            match (reason.code, envelope.to.node) {
                (ErrorCode::OtherDisk, _) => {
                    world::on(link.to, || service.on_disk_id_mismatch(caller));
                }
                (ErrorCode::OtherNode, Some(node)) => {
                    world::on(link.to, || service.on_node_id_mismatch(caller, node));
                }
                _ => {}
            }
        }

        match arrival {
            Arrival::Dropped => trace("drop", envelope.link, &envelope.request),
            Arrival::Rejected(reason) => {
                trace("refuse", envelope.link, &envelope.request);
                if let Some(call) = envelope.call {
                    self.send_response(call, reverse(envelope.link), CallOutcome::Rejected(reason));
                }
            }
            Arrival::Accepted(duplicate) => {
                trace("deliver", envelope.link, &envelope.request);
                if let Some(entry) = inspect::undecodable_entry(&envelope.request) {
                    // The node can recover from this, but application versions that share a cluster
                    // must be able to decode each other's commands.
                    let reason =
                        format!("cannot decode entry {entry}, which another member appended");
                    let node = envelope.link.from;
                    world::observe(&Observation::Failed { node, reason, expected: false });
                }

                let copy = |late| Envelope { call: None, late, ..envelope.clone() };
                let duplicate = duplicate.map(|duplicate| match duplicate {
                    DuplicateDelay::Soon(after) => (after, copy(false)),
                    DuplicateDelay::Late(after) => (after, copy(true)),
                });

                let responds = duplicate.is_none() || envelope.lane != Lane::Client;
                let call = envelope.call;
                let link = envelope.link;
                self.dispatch(if responds {
                    envelope
                } else {
                    Envelope { call: None, ..envelope }
                });
                if !responds && let Some(call) = call {
                    self.send_response(call, reverse(link), CallOutcome::ConnectionLost);
                }

                match duplicate {
                    Some((Duration::ZERO, copy)) => self.on_request_arrival(copy),
                    Some((after, copy)) => self.arrive_after(after, copy),
                    None => {}
                }
            }
        }
    }

    /// Serves an accepted request, or queues it for ordering or batching.
    fn dispatch(&self, envelope: Envelope) {
        if !is_ordered(envelope.lane) {
            if let Some(unbatched) = self.try_batch(envelope) {
                self.serve(unbatched, None);
            }
            return;
        }
        let to = envelope.link.to;
        let from = envelope.link.from;
        let lane = envelope.lane;
        let addr = envelope.to.addr.clone();
        let close_signal = self.lock().listeners.get_mut(&addr).and_then(|listener| {
            let queue = listener.queues.entry((from, lane)).or_default();
            queue.envelopes.push_back(envelope);
            let idle = !mem::replace(&mut queue.draining, true);
            idle.then(|| listener.close_signal.clone())
        });
        if let Some(close_signal) = close_signal {
            let serve = self.clone().serve_in_order(addr, close_signal, from, lane);
            drop(world::on(to, || SimRuntime::spawn(serve)));
        }
    }

    async fn serve_in_order(self, addr: String, close_signal: CloseSignal, from: Host, lane: Lane) {
        loop {
            let next = self.lock().dequeue(&addr, &close_signal, (from, lane));
            let Some(envelope) = next else { return };
            let (guard, turn_ended) = oneshot::channel::<()>();
            self.serve(envelope, Some(Turn::new(guard)));
            let _ = turn_ended.await;
        }
    }

    /// Buffers a client request for batching. Returns it instead if it cannot be batched.
    fn try_batch(&self, envelope: Envelope) -> Option<Envelope> {
        let host = envelope.link.to;
        let addr = envelope.to.addr.clone();
        let kind = envelope.request.kind;
        let service = self.lock().listeners.get(&addr).map(|listener| listener.service.clone());
        if envelope.lane != Lane::Client
            || !service.is_some_and(|service| service.is_batchable(kind))
        {
            return Some(envelope);
        }
        let first = self.lock().listeners.get_mut(&addr).is_some_and(|listener| {
            let batch = listener.batches.entry(kind).or_default();
            batch.push(envelope);
            batch.len() == 1
        });
        if first {
            let network = self.clone();
            let read = async move {
                SimRuntime::sleep(world::draw_duration(Stream::Network, BATCH_DELAY)).await;
                network.serve_batch(&addr, kind).await;
            };
            drop(world::on(host, || SimRuntime::spawn(read)));
        }
        None
    }

    async fn serve_batch(&self, addr: &str, kind: Kind) {
        let (mut envelopes, service, close_signal) = {
            let mut state = self.lock();
            let Some(listener) = state.listeners.get_mut(addr) else { return };
            let envelopes = listener.batches.remove(&kind).unwrap_or_default();
            (envelopes, listener.service.clone(), listener.close_signal.clone())
        };
        if envelopes.len() == 1 {
            return envelopes.pop().into_iter().for_each(|envelope| self.serve(envelope, None));
        }
        let requests = envelopes.into_iter().map(|envelope| {
            let network = self.clone();
            let Envelope { call, link, request, sent, timeout, .. } = envelope;
            let answer = move |reply| {
                if let Some(call) = call {
                    network.send_response(call, reverse(link), CallOutcome::Reply(reply));
                }
            };
            let remaining = timeout.saturating_sub(world::now().saturating_sub(sent));
            Request { message: request, remaining, answer: Box::new(answer) }
        });
        let served = service.serve_batch(requests.collect());
        select(pin!(close_signal.acquire()), served).await;
    }

    /// Serves a request in a new task on the receiving host.
    fn serve(&self, envelope: Envelope, turn: Option<Turn>) {
        let (service, close_signal) = {
            let state = self.lock();
            let Some(listener) = state.listeners.get(&envelope.to.addr) else { return };
            (listener.service.clone(), listener.close_signal.clone())
        };

        let network = self.clone();
        let host = envelope.link.to;
        let serve = async move {
            let is_connected = network.lock().is_connected(&envelope);
            let connection = envelope.connection();
            let Envelope { call, link, to, caller, request, sent, timeout, .. } = envelope;
            let remaining = timeout.saturating_sub(world::now().saturating_sub(sent));
            let closed = pin!(close_signal.acquire());
            let served = async {
                if !is_connected {
                    if let Err(reason) = service.admit(caller).await {
                        network.lock().conditions.record_fault(MessageFault::Refused);
                        return CallOutcome::Rejected(reason);
                    }
                    if let Some(listener) = network.lock().listeners.get_mut(&to.addr) {
                        listener.connections.insert(connection);
                    }
                }
                let reply = match turn {
                    Some(turn) => service.serve_in_turn(request, remaining, turn),
                    None => service.serve(request, remaining),
                };
                CallOutcome::Reply(reply.await)
            };
            if let (Either::Right((answer, _)), Some(call)) =
                (select(closed, pin!(served)).await, call)
            {
                network.send_response(call, reverse(link), answer);
            }
        };
        drop(world::on(host, || SimRuntime::spawn(serve)));
    }

    /// Sends a response over `link`, which may drop it.
    pub(super) fn send_response(&self, call: u64, link: Link, outcome: CallOutcome) {
        let message = outcome.as_message();
        let delay = self.lock().response_delay(call, link, message.body.len());
        trace("send", link, &message);
        let network = self.clone();
        match delay {
            Some(delay) => {
                world::call_after(HARNESS, delay, move || {
                    network.on_response_arrival(call, link, outcome);
                });
            }
            None => trace("drop", link, &message),
        }
    }

    /// Handles the arrival of a response. If the host is paused, the response is buffered until it
    /// resumes.
    fn on_response_arrival(&self, call: u64, link: Link, outcome: CallOutcome) {
        let dropped = self.lock().conditions.drop_if_cut(link);
        if dropped {
            return trace("drop", link, &outcome.as_message());
        }
        if !world::is_paused(link.to) {
            return self.complete_call(call, link, outcome);
        }
        self.lock().conditions.record_fault(MessageFault::Unread);
        let network = self.clone();
        let read = async move {
            SimRuntime::sleep(world::draw_duration(Stream::Network, RESUME_READ_DELAY)).await;
            network.complete_call(call, link, outcome);
        };
        drop(world::on(link.to, || SimRuntime::spawn(read)));
    }

    /// Completes a call with its response, unless the call has already ended.
    fn complete_call(&self, call: u64, link: Link, outcome: CallOutcome) {
        let pending = self.lock().pending_calls.remove(&call);
        let what = if pending.is_some() { "deliver" } else { "drop" };
        trace(what, link, &outcome.as_message());
        if let Some(pending) = pending {
            drop(pending.outcome_tx.send(outcome));
        }
    }
}

impl NetworkState {
    /// Whether the listener has already admitted the connection that carries `envelope`.
    fn is_connected(&self, envelope: &Envelope) -> bool {
        let listener = self.listeners.get(&envelope.to.addr);
        listener.is_some_and(|listener| listener.connections.contains(&envelope.connection()))
    }

    /// Returns the time until a request arrives, or `None` if it is dropped.
    fn request_delay(&mut self, envelope: &Envelope) -> Option<Duration> {
        let Envelope { link, lane, sent, timeout, .. } = *envelope;
        let latency = self.conditions.transmit(link)?;
        let bytes = envelope.request.body.len();
        let transmission = self.bandwidth.enqueue(link, lane, bytes, sent, timeout)?;
        Some(self.ordered_delay(envelope, latency + transmission))
    }

    /// Returns the time until the response to `call` arrives, or `None` if it is dropped.
    fn response_delay(&mut self, call: u64, link: Link, bytes: usize) -> Option<Duration> {
        let latency = self.conditions.transmit(link)?;
        let Some(pending) = self.pending_calls.get(&call) else { return Some(latency) };
        let transmission =
            self.bandwidth.enqueue(link, pending.lane, bytes, world::now(), Duration::MAX)?;
        Some(latency + transmission)
    }

    /// Extends `delay` if necessary, so that requests on an ordered lane do not overtake each
    /// other.
    fn ordered_delay(&mut self, envelope: &Envelope, delay: Duration) -> Duration {
        if !is_ordered(envelope.lane) {
            return delay;
        }
        let at = world::now().saturating_add(delay);
        let last = self.last_arrival.entry((envelope.link, envelope.lane)).or_default();
        *last = at.max(*last);
        last.saturating_sub(world::now())
    }

    /// Decides whether an arriving request is dropped, rejected or accepted, and counts any fault.
    fn admit(&mut self, envelope: &Envelope, server_info: Option<HandshakeInfo>) -> Arrival {
        if self.conditions.drop_if_cut(envelope.link) {
            return Arrival::Dropped;
        }

        let check_cluster = |server_info: HandshakeInfo| {
            server_info.check_same_cluster(envelope.caller.handshake_info)
        };
        let handshake = self.check_handshake(envelope);
        match handshake.as_ref().map_err(|reason| reason.code) {
            Ok(()) => drop(self.last_contact.insert(envelope.link, world::now())),
            Err(ErrorCode::OtherDisk) => {
                self.last_disk_mismatch.insert(envelope.link.to, world::now());
            }
            Err(_) => {}
        }
        if let Err(reason) = handshake.and(server_info.map_or(Ok(()), check_cluster)) {
            self.conditions.record_fault(MessageFault::Refused);
            return Arrival::Rejected(reason);
        }

        if envelope.call.is_none() {
            self.conditions.record_fault(MessageFault::Duplicated);
            if envelope.late {
                self.conditions.record_fault(MessageFault::Late);
            }
            return Arrival::Accepted(None);
        }
        Arrival::Accepted(self.conditions.maybe_duplicate(envelope.link, is_ordered(envelope.lane)))
    }

    /// Checks that the intended node is listening at the address and accepts the caller.
    fn check_handshake(&self, envelope: &Envelope) -> Result<(), CodedError> {
        let host = envelope.link.to;
        let listener = self.listeners.get(&envelope.to.addr);
        // A host may be dead before the harness has unplugged it.
        let listener = listener.filter(|listener| listener.host == host && world::is_alive(host));
        let listener =
            listener.ok_or_else(|| ErrorCode::NotListening.with_message("nobody listens"))?;
        let Identity { cluster, node, disk, .. } = &listener.identity;
        if let Some(code) = self.conditions.refused.get(&envelope.link) {
            return Err(rejection_error(*code));
        }
        if *cluster != envelope.cluster {
            let text =
                format!("the address belongs to cluster {cluster:?}, not {:?}", envelope.cluster);
            return Err(ErrorCode::OtherClusterName.with_message(text));
        }
        if envelope.to.node.is_some_and(|expected| expected != *node) {
            return Err(
                ErrorCode::OtherNode.with_message(format!("the address belongs to node {node}"))
            );
        }
        if envelope.to.disk.is_some_and(|expected| expected != *disk) {
            return Err(ErrorCode::OtherDisk
                .with_message(format!("node {node} has another disk: its data was lost")));
        }
        Ok(())
    }

    /// Pops the caller's next queued request. On `None`, the task that drains the queue must exit.
    fn dequeue(
        &mut self,
        addr: &str,
        close_signal: &CloseSignal,
        caller: (Host, Lane),
    ) -> Option<Envelope> {
        let listener = self.listeners.get_mut(addr)?;
        // If a new transport now listens at this address, the queues belong to that transport.
        let is_same_transport = Arc::ptr_eq(&listener.close_signal, close_signal);
        let queue = listener.queues.get_mut(&caller).filter(|_| is_same_transport)?;
        let next = queue.envelopes.pop_front();
        queue.draining = next.is_some();
        next
    }
}

impl CallOutcome {
    /// Converts the outcome to a message for the trace.
    fn as_message(&self) -> Message {
        let (kind, body) = match self {
            CallOutcome::Reply(reply) => return reply.clone(),
            CallOutcome::Rejected(reason) => (Kind::Refused, reason.text.clone()),
            CallOutcome::ConnectionLost => (Kind::Refused, "reset".to_owned()),
        };
        Message { kind, request: 0, body: body.into() }
    }
}

/// Returns the error that a caller receives on a link that rejects calls.
fn rejection_error(code: ErrorCode) -> CodedError {
    code.with_message(match code {
        ErrorCode::OtherSecret => "handshake: the peer has a different secret",
        ErrorCode::OneSidedTls => "handshake: only one side uses TLS",
        ErrorCode::CertificateName => "handshake: its certificate lacks the name of its host",
        ErrorCode::NameNotFound => "the name of its host cannot be resolved",
        code => code.name(),
    })
}

/// Whether the transport guarantees in-order delivery on `lane`.
fn is_ordered(lane: Lane) -> bool {
    match lane {
        Lane::Log | Lane::Snapshot => true,
        Lane::Control | Lane::Client => false,
    }
}

fn trace(what: &'static str, Link { from, to }: Link, message: &Message) {
    let Message { kind, request, body } = message;
    let digest = digest((from, to, *kind as u8, request, body));
    world::trace(what, digest, || format!("{from} -> {to} {kind:?}, {} bytes", body.len()));
}
