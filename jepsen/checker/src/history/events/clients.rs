//! Assigns processes to the records of a history with one record per operation.
//!
//! A record without a client needs a process of its own, and so does a client after each unknown
//! outcome. Such a process never has the name of a client, because that would order unrelated
//! operations.
//!
//! Only a shared process orders two operations within one clock tick. So a client keeps its process
//! despite an unknown outcome, for as long as the tick of its last success lasts.

use super::event::{EventType, Process};
use super::process_names::RawProcess;
use super::records::OperationRecord;
use super::timestamp::RawTimestamp;
use crate::collection::Map;

/// Replaces the client of each record with its process. `records` must be in program order.
pub(super) fn assign_processes(records: &mut [OperationRecord]) {
    let mut clients: Map<RawProcess, Client> = Map::default();
    for record in records.iter().filter(|record| !record.is_anonymous) {
        let name = &record.completion.raw_process;
        if !clients.contains_key(name) {
            clients.insert(name.clone(), Client::new(name.clone(), 1));
        }
    }

    // Anonymous records are numbered from 0, so higher numbers can replace those that clients use.
    let mut spare_id = records.len() as u64;
    for record in records {
        let process = &mut record.completion.raw_process;
        if record.is_anonymous {
            while clients.contains_key(process) {
                *process = RawProcess::from_id(spare_id);
                spare_id += 1;
            }
            continue;
        }
        if *process == RawProcess::Resolved(Process::Nemesis) {
            continue;
        }

        let name = process.clone();
        let invoked = Some(record.invoked.sort_key());
        if clients[&name].has_crashed && clients[&name].last_tick != invoked {
            let mut next = clients[&name].next(&name);
            while clients.contains_key(&next.process) {
                next = next.next(&name);
            }
            clients.insert(name.clone(), next);
        }

        let Some(client) = clients.get_mut(&name) else { continue };
        process.clone_from(&client.process);
        let returned = record.returned.map(RawTimestamp::sort_key).or(invoked);
        match record.completion.event.event_type {
            EventType::Ok => (client.last_tick, client.has_crashed) = (returned, false),
            outcome => {
                client.last_tick = client.last_tick.filter(|tick| returned == Some(*tick));
                client.has_crashed |= outcome == EventType::Info;
            }
        }
    }
}

/// The current process of a client.
struct Client {
    process: RawProcess,
    generation: u64,
    /// When the last success returned, unless a later operation has outlasted that tick.
    last_tick: Option<i128>,
    /// Whether an operation has had an unknown outcome since that success.
    has_crashed: bool,
}

impl Client {
    fn new(process: RawProcess, generation: u64) -> Self {
        Self { process, generation, last_tick: None, has_crashed: false }
    }

    /// Returns the next process of the client `name`, such as `w1#2`.
    fn next(&self, name: &RawProcess) -> Self {
        let generation = self.generation + 1;
        Self::new(RawProcess::Named(format!("{name}#{generation}").into()), generation)
    }
}
