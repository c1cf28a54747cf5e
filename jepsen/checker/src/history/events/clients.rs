//! Assigns processes to the records of a history with one record per operation.
//!
//! A record without a client needs a process of its own, and so does a client after each unknown
//! outcome. Such a process never has the name of a client, because that would order unrelated
//! operations.

use super::event::{EventType, Process};
use super::process_names::RawProcess;
use super::records::OperationRecord;
use crate::collection::Map;

/// Replaces the client of each record with its process. `records` must be in program order.
pub(super) fn assign_processes(records: &mut [OperationRecord]) {
    let mut clients: Map<RawProcess, Client> = Map::default();
    for record in records.iter().filter(|record| !record.is_anonymous) {
        let name = &record.completion.raw_process;
        if !clients.contains_key(name) {
            clients.insert(name.clone(), Client { process: name.clone(), generation: 1 });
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

        let name = std::mem::replace(process, clients[&*process].process.clone());
        if record.completion.event.event_type == EventType::Info {
            let mut next = clients[&name].next(&name);
            while clients.contains_key(&next.process) {
                next = next.next(&name);
            }
            clients.insert(name, next);
        }
    }
}

/// The current process of a client.
struct Client {
    process: RawProcess,
    generation: u64,
}

impl Client {
    /// Returns the next process of the client `name`, such as `w1#2`.
    fn next(&self, name: &RawProcess) -> Self {
        let generation = self.generation + 1;
        Self { process: RawProcess::Named(format!("{name}#{generation}").into()), generation }
    }
}
