//! Maelstrom clients, which send the workload's requests and record their outcomes in the history.
//!
//! An operation is recorded as `fail` only if its error code is definite or the node was down, so
//! that the request was never sent. Other errors and timeouts are `info`. A reply that arrives
//! after the timeout is ignored.

use serde_json::Value as Json;
use sixbells_checker::history::{Completion, Details, EventType, Process};

use super::{Abort, MaelstromTest, SETUP_CLIENT};
use crate::message::{Message, is_definite};
use crate::time::secs_to_nanos;
use crate::workload::{ClientRequest, WorkloadKind};

/// A client with at most one request in flight.
#[derive(Debug)]
pub(super) struct MaelstromClient {
    name: String,
    /// The index of the node that receives this client's requests.
    pub(super) node: usize,
    process: u64,
    in_flight: Option<InFlightRequest>,
    /// Whether the last operation completed as `ok`.
    pub(super) succeeded: bool,
    /// The last body received without `in_reply_to`, kept to explain a later timeout.
    unmatched_reply: Option<Json>,
}

#[derive(Debug)]
struct InFlightRequest {
    id: i64,
    request: ClientRequest,
    deadline: u64,
    /// Whether the node has been killed or paused since the request was sent, or already was.
    is_interrupted: bool,
}

impl MaelstromClient {
    pub(super) fn new(number: usize, node: usize) -> Self {
        let process = number as u64;
        Self {
            name: format!("c{}", number + 1),
            node,
            process,
            in_flight: None,
            succeeded: false,
            unmatched_reply: None,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }
}

impl MaelstromTest<'_> {
    /// Returns the request timeout in nanoseconds. It is shorter for `lin-kv`, so that clients do
    /// not spend most of a fault waiting. It scales with latency there, because every unknown
    /// outcome makes the linearizability check harder.
    fn request_timeout(&self) -> u64 {
        match self.options.workload() {
            WorkloadKind::LinKv => secs_to_nanos(f64::max(1.0, self.options.latency / 1e3 * 10.0)),
            _ => secs_to_nanos(5.0),
        }
    }

    /// Records an invocation and sends its request. Fails the operation if the node is not ready.
    pub(super) fn invoke(&mut self, client: usize, request: ClientRequest) {
        self.last_msg_id += 1;
        let MaelstromClient { node, process, .. } = self.clients[client];
        let id = self.last_msg_id;
        let deadline = self.clock.now() + self.request_timeout();
        let name = self.nodes[node].name.clone();
        let event = self.record(
            Process::Client(process),
            EventType::Invoke,
            request.f,
            request.value.clone(),
        );
        event.details = Details { node: Some(name.as_str().into()), ..Details::default() }.boxed();
        let mut body = request.body.clone();
        body.insert("msg_id".to_owned(), id.into());
        let is_ready = self.nodes[node].is_ready;
        let is_interrupted = self.nodes[node].is_paused;
        self.has_sent_update |= request.is_update();
        self.clients[client].in_flight =
            Some(InFlightRequest { id, request, deadline, is_interrupted });
        if is_ready {
            self.send(Message::new(&self.clients[client].name.clone(), &name, body));
        } else {
            self.complete(client, Completion::Fail(format!("{name} is not running")));
        }
    }

    /// Records that `node` cannot be expected to answer the requests that are in flight.
    pub(super) fn interrupt_requests_to(&mut self, node: usize) {
        let clients = self.clients.iter_mut().filter(|client| client.node == node);
        for in_flight in clients.filter_map(|client| client.in_flight.as_mut()) {
            in_flight.is_interrupted = true;
        }
    }

    /// Validates a reply to a client, and completes the matching operation.
    pub(super) fn handle_reply(&mut self, message: &Message) -> Result<(), Abort> {
        if message.dest == SETUP_CLIENT {
            return self.handle_setup_reply(message);
        }
        if message.in_reply_to().is_none()
            && let Some(client) = self.clients.iter_mut().find(|client| client.name == message.dest)
        {
            client.unmatched_reply = Some(Json::Object(message.body.clone()));
        }

        let awaits_reply = |client: &MaelstromClient| {
            let id = client.in_flight.as_ref().map(|in_flight| in_flight.id);
            client.name == message.dest && id.is_some() && id == message.in_reply_to()
        };
        let Some(client) = self.clients.iter().position(awaits_reply) else { return Ok(()) };
        let Some(InFlightRequest { request, .. }) = &self.clients[client].in_flight else {
            return Ok(());
        };
        let request = request.clone();

        let completion = if message.kind() == "error" {
            // Default to Maelstrom's `crash` code, which is indefinite.
            let code = message.body.get("code").and_then(Json::as_i64).unwrap_or(13);
            let text = message.body.get("text").and_then(Json::as_str).unwrap_or_default();
            let text = format!("error {code}: {text}");
            match self.workload.error_as_result(&request, code) {
                Some(value) => Completion::Ok(value),
                None if is_definite(code) => Completion::Fail(text),
                None => Completion::Info(text),
            }
        } else {
            let invalid_reply = |reason: String| {
                let body = Json::Object(message.body.clone());
                Abort::node_failed(format!(
                    "{} replied to {} with {body}: {reason}",
                    message.src, request.f
                ))
            };
            let request_type = request.body.get("type").and_then(Json::as_str).unwrap_or_default();
            if message.kind() != format!("{request_type}_ok") {
                return Err(invalid_reply(format!(
                    "`type` must be `{request_type}_ok` or `error`"
                )));
            }

            let fields = self.workload.reply_fields(request.f);
            let is_allowed = |name: &str| {
                ["type", "msg_id", "in_reply_to"].contains(&name) || fields.contains(&name)
            };
            if let Some(unexpected) = message.body.keys().find(|name| !is_allowed(name)) {
                return Err(invalid_reply(format!("unexpected field `{unexpected}`")));
            }
            Completion::Ok(
                self.workload
                    .handle_reply(client, &request, &message.body)
                    .map_err(invalid_reply)?,
            )
        };

        self.complete(client, completion);
        Ok(())
    }

    fn complete(&mut self, client: usize, completion: Completion) {
        let Some(InFlightRequest { request, is_interrupted, .. }) =
            self.clients[client].in_flight.take()
        else {
            return;
        };
        match completion {
            Completion::Ok(_) if request.is_update() => self.update_count += 1,
            Completion::Info(_) if is_interrupted => {
                self.interrupted_processes.insert(self.clients[client].process);
            }
            _ => {}
        }

        let (event_type, value, error) = match completion {
            Completion::Ok(value) => (EventType::Ok, value, None),
            Completion::Fail(error) => (EventType::Fail, request.value, Some(error)),
            Completion::Info(error) => (EventType::Info, request.value, Some(error)),
        };
        let MaelstromClient { process, node, .. } = self.clients[client];
        let node = Some(self.nodes[node].name.as_str().into());
        let event = self.record(Process::Client(process), event_type, request.f, value);
        event.details =
            Details { node, error: error.map(Into::into), ..Details::default() }.boxed();
        let count = self.clients.len() as u64;
        let client = &mut self.clients[client];
        client.succeeded = event_type == EventType::Ok;
        // The operation may still take effect, so its process must not invoke another one.
        if event_type == EventType::Info {
            client.process += count;
        }
    }

    /// Returns the earliest deadline of any outstanding client or setup request.
    pub(super) fn next_deadline(&self) -> u64 {
        let clients =
            self.clients.iter().filter_map(|client| Some(client.in_flight.as_ref()?.deadline));
        clients
            .chain(self.pending_setup.values().map(|pending| pending.deadline))
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Times out the requests whose deadline has passed.
    pub(super) fn expire_requests(&mut self) -> Result<(), Abort> {
        let now = self.clock.now();
        if now < self.next_deadline() {
            return Ok(());
        }
        self.expire_setup_requests(now)?;
        for client in 0..self.clients.len() {
            if self.clients[client]
                .in_flight
                .as_ref()
                .is_some_and(|request| request.deadline <= now)
            {
                let error = match self.clients[client].unmatched_reply.take() {
                    Some(body) => format!(
                        "no response: {body} needs `in_reply_to` set to the request's `msg_id`"
                    ),
                    None => "no response".to_owned(),
                };
                self.complete(client, Completion::Info(error));
            }
        }
        Ok(())
    }
}
