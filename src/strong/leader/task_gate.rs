//! Keeps leader tasks from running during a leadership transfer.
//!
//! No leader task runs in a term in which a transfer has started. If every transfer is abandoned
//! before it reaches Raft, tasks may start again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::{runtime::sync::Mutex, types::ids::Term};

/// Blocks leader tasks during a leadership transfer.
#[derive(Debug, Default)]
pub(super) struct LeaderTaskGate {
    /// Whether the application has ever asked to run a leader task on this node. If not, a transfer
    /// need not wait for tasks to end.
    pub(super) ever_used_leader_tasks: AtomicBool,
    /// The term of each transfer that has not reached Raft yet. Transfers can overlap.
    pending_terms: Mutex<Vec<Term>>,
    /// The last term in which a transfer reached Raft, or 0.
    transferred_term: AtomicU64,
}

impl LeaderTaskGate {
    /// Blocks leader tasks in `term`, ahead of a transfer.
    pub(super) fn block_leader_tasks(&self, term: Term) -> PendingLeaderTransfer<'_> {
        self.pending_terms.lock().push(term);
        PendingLeaderTransfer { gate: self, term }
    }

    /// Whether a leader task may run in `term`.
    pub(super) fn allows_leader_task(&self, term: Term) -> bool {
        let pending_terms = self.pending_terms.lock();
        pending_terms.iter().all(|pending| term > *pending)
            && term > self.transferred_term.load(Relaxed)
    }
}

/// A transfer that has not reached Raft yet. It blocks leader tasks until it is dropped.
pub(super) struct PendingLeaderTransfer<'a> {
    gate: &'a LeaderTaskGate,
    term: Term,
}

impl PendingLeaderTransfer<'_> {
    /// Records that the transfer has reached Raft, so tasks stay blocked for the rest of the term.
    pub(super) fn mark_started(self) {
        self.gate.transferred_term.fetch_max(self.term, Relaxed);
    }
}

impl Drop for PendingLeaderTransfer<'_> {
    fn drop(&mut self) {
        let mut pending_terms = self.gate.pending_terms.lock();
        if let Some(index) = pending_terms.iter().position(|term| *term == self.term) {
            pending_terms.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaderTaskGate;

    #[test]
    fn tasks_resume_only_after_every_pending_transfer_is_abandoned() {
        let gate = LeaderTaskGate::default();
        let first = gate.block_leader_tasks(5);
        let second = gate.block_leader_tasks(5);
        drop(first);
        assert!(!gate.allows_leader_task(5));
        drop(second);
        assert!(gate.allows_leader_task(5));
    }

    #[test]
    fn abandoned_transfer_does_not_unblock_the_term_of_a_started_one() {
        let gate = LeaderTaskGate::default();
        let abandoned = gate.block_leader_tasks(5);
        gate.block_leader_tasks(5).mark_started();
        drop(abandoned);
        assert!(!gate.allows_leader_task(5));
        assert!(gate.allows_leader_task(6));
    }
}
