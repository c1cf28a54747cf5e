//! Records client operations in the state machine's own types.
//!
//! The [`Journal`] assigns each command the number that identifies it on the nodes, and produces
//! [`Typed`] operations with timestamps from the history's clock.
//!
//! # Invariants
//!
//! - An invocation is recorded before the request is sent, and its completion after the response
//!   arrives.
//! - Operation numbers are unique within a run and below [`PROBES`]. The remaining numbers are
//!   reserved for the harness's availability probes.
//! - Only operations that definitely failed are omitted, because an operation without a response
//!   may still have taken effect.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sixbells_checker::history::Recorder;
use sixbells_jepsen::internal::replay::{Act, Typed};

use crate::{
    machine::Workbench,
    workload::{Reply, Request},
};

/// The first operation number reserved for the harness's availability probes.
pub(crate) const PROBES: u64 = 1 << 62;

/// The typed record of all client operations in a run.
#[derive(Debug)]
pub(crate) struct Journal {
    recorder: Arc<Recorder>,
    entries: Mutex<Vec<JournalEntry>>,
}

#[derive(Debug)]
struct JournalEntry {
    operation: Typed<Workbench>,
    failed: bool,
}

impl Journal {
    /// Creates an empty journal that uses the clock of `recorder`.
    pub(crate) fn new(recorder: &Arc<Recorder>) -> Arc<Self> {
        Arc::new(Self { recorder: Arc::clone(recorder), entries: Mutex::default() })
    }

    /// Returns the recorder of the corresponding untyped history.
    pub(crate) fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    /// Records an invocation by a client whose preferred node is `node`. Returns the operation
    /// number, starting at 1.
    pub(crate) fn invoke(&self, process: u64, node: u64, request: &Request) -> u64 {
        let act = Act::from(request.clone());
        let mut entries = self.lock();
        let number = entries.len() as u64 + 1;
        let node = Some(node.to_string());
        let invoked = self.recorder.elapsed();
        let operation = Typed { process, number, node, invoked, returned: None, act };
        entries.push(JournalEntry { operation, failed: false });
        number
    }

    /// Records that operation `number` completed with `reply`.
    pub(crate) fn answered(&self, number: u64, reply: &Reply) {
        let at = self.recorder.elapsed();
        self.update(number, |JournalEntry { operation, .. }| {
            if reply.clone().answers(&mut operation.act) {
                operation.returned = Some(at);
            }
        });
    }

    /// Records that operation `number` definitely did not take effect.
    pub(crate) fn failed(&self, number: u64) {
        self.update(number, |entry| entry.failed = true);
    }

    /// Returns all operations so far, except those that definitely failed.
    pub(crate) fn operations(&self) -> Vec<Typed<Workbench>> {
        let entries = self.lock();
        entries.iter().filter(|entry| !entry.failed).map(|entry| entry.operation.clone()).collect()
    }

    fn update(&self, number: u64, change: impl FnOnce(&mut JournalEntry)) {
        let index = usize::try_from(number.saturating_sub(1)).unwrap_or(usize::MAX);
        if let Some(entry) = self.lock().get_mut(index) {
            change(entry);
        }
    }

    /// Ignores poisoning, because every update is a single step that leaves the list consistent.
    fn lock(&self) -> MutexGuard<'_, Vec<JournalEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{Answer, Command, Query, Response};

    /// The checker must not expect an effect from a failed write, and must be able to attribute one
    /// to a write with an unknown outcome.
    #[test]
    fn omits_failed_and_keeps_unknown_operations() {
        let journal = Journal::new(&Recorder::new(2));
        let write = Request::Write(Command::Add(1));
        let numbers: Vec<u64> = (0..3).map(|process| journal.invoke(process, 2, &write)).collect();
        let read = journal.invoke(3, 1, &Request::Read(Query::Set));
        journal.failed(numbers[0]);
        journal.answered(numbers[1], &Reply::Response(Response::Done));
        journal.answered(read, &Reply::Response(Response::Done));
        let operations = journal.operations();
        let completed: Vec<_> =
            operations.iter().map(|o| (o.number, o.returned.is_some())).collect();
        assert_eq!(completed, [(2, true), (3, false), (4, false)]);
        journal.answered(read, &Reply::Answer(Answer::Set(vec![1])));
        assert!(journal.operations()[2].returned.is_some());
        assert_eq!(operations[0].node.as_deref(), Some("2"));
    }
}
