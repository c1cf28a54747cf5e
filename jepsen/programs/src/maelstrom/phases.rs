//! The workload, healing and final-request phases of a Maelstrom test.
//!
//! Requests start at random intervals that average `--rate`, provided that a client is idle. Random
//! numbers are drawn per request rather than per loop iteration, so the requests depend on the seed
//! and not on how often the loop wakes up.
//!
//! After the faults are healed, each client sends the workload's final requests, and attempts each
//! one up to [`FINAL_ATTEMPTS`] times. The test then requires that an update succeeds. That update
//! comes last, because it could make a node send the data that a final read should find missing.

use std::collections::BTreeSet;

use rand::RngExt;
use sixbells_checker::history::{EventType, Process, Value};

use super::{Abort, MaelstromTest, REPLY_TIMEOUT_SECS, unknown_check};
use crate::nemesis::{DELAY_MS, Fault, Nemesis, NemesisStep};
use crate::time::{FINAL_UPDATE_PAUSE, FINAL_UPDATE_TIMEOUT, nanoseconds, secs_to_nanos};

/// The maximum number of attempts for each final request.
const FINAL_ATTEMPTS: usize = 5;

impl MaelstromTest<'_> {
    /// Runs the workload and the nemesis until the time limit.
    pub(super) fn run_workload(&mut self) -> Result<(), Abort> {
        let started = self.clock.now();
        let end = started + secs_to_nanos(self.options.time_limit);
        let rng = crate::generator::rng(self.rng.random(), 0);
        let interval = secs_to_nanos(self.options.nemesis_interval(&self.faults, self.nodes.len()));
        self.nemesis = Nemesis::new(rng, self.faults.clone(), interval);

        let mut next_request_at = started;
        while self.clock.now() < end {
            let now = self.clock.now();
            if let Some(step) = self.nemesis.poll(now - started, self.nodes.len()) {
                self.apply_nemesis_step(step)?;
            }

            let idle = (0..self.clients.len()).filter(|client| self.clients[*client].is_idle());
            let idle = idle.collect::<Vec<_>>();
            let mut next = end.min(self.nemesis.next_step_at().map_or(end, |next| started + next));
            if !idle.is_empty() {
                if next_request_at <= now {
                    let client = idle[self.rng.random::<u32>() as usize % idle.len()];
                    let request = self.workload.next_request(client, &mut self.rng);
                    self.invoke(client, request);
                    next_request_at = now.max(next_request_at)
                        + secs_to_nanos(
                            self.rng.random_range(0.0..2.0) / self.options.rate_or(5.0),
                        );
                }
                next = next.min(next_request_at);
            }
            self.step(next)?;
        }

        // Let in-flight requests complete or time out.
        while self.clients.iter().any(|client| !client.is_idle()) {
            self.step(self.clock.now() + secs_to_nanos(1.0))?;
        }
        Ok(())
    }

    /// Records a nemesis step in the history and executes it.
    fn apply_nemesis_step(&mut self, step: NemesisStep) -> Result<(), Abort> {
        let names = |indexes: &[usize]| {
            Value::Vector(
                indexes.iter().map(|index| Value::Text(self.nodes[*index].name.clone())).collect(),
            )
        };
        let (fault, result, nodes, variant) = match &step {
            NemesisStep::Partition(shape, _) => (Fault::Partition, "installed", None, Some(*shape)),
            NemesisStep::Kill(indexes) => (Fault::Kill, "installed", Some(names(indexes)), None),
            NemesisStep::Pause(index) => (Fault::Pause, "installed", Some(names(&[*index])), None),
            NemesisStep::Delay => (Fault::Delay, "installed", None, None),
            NemesisStep::Heal(fault) => (*fault, "healed", None, None),
        };
        let mut fields = vec![("result", Value::Text(result.to_owned()))];
        fields.extend(nodes.map(|nodes| ("nodes", nodes)));
        fields.extend(variant.map(|variant| ("variant", Value::Text(variant.to_owned()))));
        let fields =
            fields.into_iter().map(|(name, value)| (Value::Text(name.to_owned()), value)).collect();
        self.record(Process::Nemesis, EventType::Info, fault.name(), Value::Map(fields));

        match step {
            NemesisStep::Partition(_, links) => self.network.cut_links = links,
            NemesisStep::Kill(indexes) => indexes.into_iter().for_each(|index| self.kill(index)),
            NemesisStep::Pause(index) => {
                self.nodes[index].pause();
                self.interrupt_requests_to(index);
            }
            NemesisStep::Delay => self.network.extra_latency = DELAY_MS * 1_000_000,
            NemesisStep::Heal(_) => self.heal_all()?,
        }
        Ok(())
    }

    fn kill(&mut self, index: usize) {
        self.nodes[index].kill();
        self.interrupt_requests_to(index);
        // The restarted process must not receive messages meant for the killed one.
        self.pending_setup.retain(|_, pending| pending.node_index != index);
        self.network.drop_messages_to(&self.nodes[index].name);
    }

    /// Clears network faults, restarts killed nodes and resumes paused ones.
    fn heal_all(&mut self) -> Result<(), Abort> {
        self.network.cut_links.clear();
        self.network.extra_latency = 0;
        for index in 0..self.nodes.len() {
            if !self.nodes[index].is_running() {
                self.start_node(index)?;
            } else if self.nodes[index].is_paused {
                self.nodes[index].resume();
                // The node could not reply to setup requests while paused, so extend their
                // deadlines.
                let deadline = self.clock.now() + secs_to_nanos(REPLY_TIMEOUT_SECS);
                let requests =
                    self.pending_setup.values_mut().filter(|pending| pending.node_index == index);
                requests.for_each(|pending| pending.deadline = pending.deadline.max(deadline));
            }
        }
        Ok(())
    }

    /// Stops the nemesis, heals the active fault, and waits for restarted nodes to initialize.
    pub(super) fn stop_nemesis(&mut self) -> Result<(), Abort> {
        if let Some(fault) = self.nemesis.stop() {
            self.apply_nemesis_step(NemesisStep::Heal(fault))?;
        }
        self.await_setup()
    }

    /// Sends each client's final requests, and retries those that do not succeed.
    pub(super) fn run_final_requests(&mut self) -> Result<(), Abort> {
        let mut remaining: Vec<(usize, usize)> =
            (0..self.clients.len()).map(|client| (client, 0)).collect();
        let mut requests = vec![None; self.clients.len()];
        let mut silent_nodes: BTreeSet<usize> = self.clients.iter().map(|it| it.node).collect();
        while !remaining.is_empty() {
            remaining.retain_mut(|(client, failures)| {
                if !self.clients[*client].is_idle() {
                    return true;
                }
                if requests[*client].is_some() && !self.clients[*client].succeeded {
                    *failures += 1;
                } else {
                    if requests[*client].is_some() {
                        silent_nodes.remove(&self.clients[*client].node);
                    }
                    requests[*client] = self.workload.next_final_request(*client);
                    *failures = 0;
                }
                let request = requests[*client].clone().filter(|_| *failures < FINAL_ATTEMPTS);
                request.map(|request| self.invoke(*client, request)).is_some()
            });
            self.step(self.clock.now() + secs_to_nanos(1.0))?;
        }

        if self.workload.has_final_requests() && !silent_nodes.is_empty() {
            let names: Vec<&str> = silent_nodes.iter().map(|it| &*self.nodes[*it].name).collect();
            let why = format!("no final read succeeded on {}", names.join(", "));
            self.liveness_failures.push(unknown_check("last reads", why));
        }
        Ok(())
    }

    /// Sends updates to each node in turn until one succeeds, if the workload has any.
    pub(super) fn run_final_update(&mut self) -> Result<(), Abort> {
        let earlier_updates = self.update_count;
        if earlier_updates == 0 {
            if self.has_sent_update {
                let why = "no update succeeded".to_owned();
                self.liveness_failures.push(unknown_check("last update", why));
            }
            return Ok(());
        }

        let deadline = self.clock.now() + nanoseconds(FINAL_UPDATE_TIMEOUT);
        while self.clock.now() < deadline {
            for client in 0..self.clients.len().min(self.nodes.len()) {
                self.send_update(client)?;
                if self.update_count > earlier_updates {
                    return Ok(());
                }
            }
            self.run_until(self.clock.now() + nanoseconds(FINAL_UPDATE_PAUSE))?;
        }

        let why =
            format!("no update succeeded in the last {FINAL_UPDATE_TIMEOUT:?}, without faults");
        self.liveness_failures.push(unknown_check("last update", why));
        Ok(())
    }

    /// Sends the workload's next update, and waits for its outcome.
    fn send_update(&mut self, client: usize) -> Result<(), Abort> {
        let mut request = self.workload.next_request(client, &mut self.rng);
        while !request.is_update() {
            request = self.workload.next_request(client, &mut self.rng);
        }

        self.invoke(client, request);
        while !self.clients[client].is_idle() {
            self.step(self.clock.now() + secs_to_nanos(1.0))?;
        }
        Ok(())
    }
}
