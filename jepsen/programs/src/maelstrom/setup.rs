//! Starts Maelstrom nodes and sends their setup requests: `init`, then `topology` for `broadcast`.
//!
//! If a node does not reply in time, the error names the likely mistake, such as a missing flush,
//! newline or `in_reply_to`.

use serde_json::json;

use super::{Abort, MaelstromTest, NodeFailure, REPLY_TIMEOUT_SECS, SETUP_CLIENT};
use crate::message::{Body, Message, body};
use crate::time::secs_to_nanos;
use crate::workload::WorkloadKind;
use sixbells_checker::errln;

/// Seconds that a node gets to write its first output. A language runtime on a busy host can take
/// longer than [`REPLY_TIMEOUT_SECS`] to start.
const STARTUP_TIMEOUT_SECS: f64 = 60.0;

/// An `init` or `topology` request that is waiting for its reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct SetupRequest {
    pub(super) node_index: usize,
    kind: &'static str,
    pub(super) deadline: u64,
    is_extended: bool,
}

impl MaelstromTest<'_> {
    pub(super) fn start_all(&mut self) -> Result<(), Abort> {
        for node_index in 0..self.nodes.len() {
            self.start_node(node_index)?;
        }
        self.await_setup()
    }

    /// Sends a node the `topology` request, which lists every node's neighbours.
    fn send_topology(&mut self, node_index: usize) {
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        let neighbours = self.options.neighbours();
        let topology = names.iter().zip(&neighbours).map(|(name, indexes)| {
            let neighbours: Vec<_> = indexes.iter().map(|index| &names[*index]).collect();
            (name.clone(), json!(neighbours))
        });
        let topology: serde_json::Map<_, _> = topology.collect();
        self.send_setup_request(node_index, "topology", json!({ "topology": topology }));
    }

    /// Spawns a node and sends `init`. The node becomes ready when it replies.
    pub(super) fn start_node(&mut self, node_index: usize) -> Result<(), Abort> {
        self.nodes[node_index].start().map_err(Abort::node_failed)?;
        let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        let fields = json!({ "node_id": names[node_index], "node_ids": names });
        self.send_setup_request(node_index, "init", fields);
        Ok(())
    }

    /// Runs the event loop until every setup request has received a reply.
    pub(super) fn await_setup(&mut self) -> Result<(), Abort> {
        while !self.pending_setup.is_empty() {
            self.step(self.clock.now() + secs_to_nanos(1.0))?;
        }
        Ok(())
    }

    fn send_setup_request(
        &mut self,
        node_index: usize,
        kind: &'static str,
        fields: serde_json::Value,
    ) {
        self.last_msg_id += 1;
        let deadline = self.clock.now() + secs_to_nanos(REPLY_TIMEOUT_SECS);
        self.pending_setup.insert(
            self.last_msg_id,
            SetupRequest { node_index, kind, deadline, is_extended: false },
        );
        let mut request: Body = body(fields);
        request.insert("type".to_owned(), kind.into());
        request.insert("msg_id".to_owned(), self.last_msg_id.into());
        self.send(Message::new(SETUP_CLIENT, &self.nodes[node_index].name.clone(), request));
    }

    /// Handles a node's reply to a setup request.
    pub(super) fn handle_setup_reply(&mut self, message: &Message) -> Result<(), Abort> {
        let Some(id) = message.in_reply_to() else { return Ok(()) };
        let Some(SetupRequest { node_index, kind, .. }) = self.pending_setup.remove(&id) else {
            return Ok(());
        };
        if message.kind() != format!("{kind}_ok") {
            let reply = serde_json::Value::Object(message.body.clone());
            return Err(Abort::node_failed(format!(
                "{} replied to `{kind}` with {reply}",
                message.src
            )));
        }
        self.nodes[node_index].is_ready = true;
        if kind == "init" && self.options.workload() == WorkloadKind::Broadcast {
            self.send_topology(node_index);
        }
        Ok(())
    }

    /// Aborts the test if a setup request has timed out. The deadline is extended once for a node
    /// that has written nothing, because it may still be starting.
    pub(super) fn expire_setup_requests(&mut self, now: u64) -> Result<(), Abort> {
        for pending in self.pending_setup.values_mut().filter(|pending| pending.deadline <= now) {
            let node = &self.nodes[pending.node_index];
            if !node.has_written() && !pending.is_extended {
                errln!(
                    "{} has written nothing yet; check that it flushes stdout after each line \
                     (waiting up to {STARTUP_TIMEOUT_SECS} s)",
                    node.name
                );
                pending.deadline += secs_to_nanos(STARTUP_TIMEOUT_SECS - REPLY_TIMEOUT_SECS);
                pending.is_extended = true;
            }
        }
        match self.pending_setup.values().find(|pending| pending.deadline <= now) {
            None => Ok(()),
            Some(expired) if self.nodes[expired.node_index].has_written() => {
                Err(Abort::NodeFailed(self.describe_setup_timeout(expired)))
            }
            Some(expired) => Err(Abort::NoOutput(self.describe_setup_timeout(expired))),
        }
    }

    /// Describes a setup timeout, with its likely cause.
    fn describe_setup_timeout(
        &self,
        &SetupRequest { node_index, kind, is_extended, .. }: &SetupRequest,
    ) -> NodeFailure {
        let waited = if is_extended { STARTUP_TIMEOUT_SECS } else { REPLY_TIMEOUT_SECS };
        let node = &self.nodes[node_index];
        let reply =
            self.trace.iter().rev().find(|sent| sent.from == node.name && sent.is_to(SETUP_CLIENT));
        let hint = match (node.partial_line(), reply) {
            (Some(partial), _) => format!("it wrote `{partial}` without a trailing newline"),
            (None, Some(reply)) => format!(
                "it wrote {}, but `in_reply_to` must equal the request's `msg_id`",
                reply.body_json()
            ),
            (None, None) if node.has_written() => "it wrote only other messages".to_owned(),
            (None, None) => {
                "it wrote nothing, so check that it flushes stdout after each line".to_owned()
            }
        };
        let reason = format!("{} did not reply to `{kind}` within {waited} s; {hint}", node.name);
        self.with_log_tail(node_index, reason)
    }
}
