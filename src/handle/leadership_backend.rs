//! What leader tasks need from a node, and the guard that ties a write to one run of a task.

use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    command::proposal::IdempotencyKey, encoding::payload::Payload, error::Error, runtime::BoxFuture,
};

/// A node's view of the current term and leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The Raft term. Each term has at most one leader.
    pub term: u64,
    /// The leader's ID, or `None` during an election.
    pub leader: Option<u64>,
}

/// The leadership operations of a strong-mode node, independent of its runtime type.
pub(crate) trait LeadershipBackend: Send + Sync {
    /// Waits until this node is the leader. Returns `None` once the node has stopped.
    fn wait_for_leadership(&self) -> BoxFuture<'_, Option<LeaderTaskRun>>;
    /// Returns whether this run of the leader task may continue, and ends it permanently if not.
    fn check_leadership(&self, guard: &TermGuard) -> bool;
    /// Waits until this run of the leader task ends.
    fn wait_for_run_end<'a>(&'a self, guard: &'a TermGuard) -> BoxFuture<'a, ()>;
    /// Runs `work` on a thread that may block.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, io::Result<()>>;
    /// Waits until the leadership differs from `last`. Returns `None` once the node has stopped.
    fn next_leadership(&self, last: Option<Leadership>) -> BoxFuture<'_, Option<Leadership>>;
    /// Executes a command that is fenced to this run of the leader task.
    fn write_as_leader<'a>(
        &'a self,
        guard: &'a TermGuard,
        key: Option<IdempotencyKey>,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>>;
}

/// One run of the leader task. Dropping it ends the run.
#[derive(Debug)]
pub(crate) struct LeaderTaskRun {
    pub(crate) term: u64,
    /// The fencing token of this run.
    pub(crate) fencing_token: u64,
    /// Cleared when a [`TermGuard`] ends the run.
    is_active: Arc<AtomicBool>,
}

impl LeaderTaskRun {
    /// Starts a run. The fencing token is the term, until the caller replaces it with the token
    /// that the log assigns.
    pub(crate) fn new(term: u64) -> Self {
        Self { term, fencing_token: term, is_active: Arc::new(AtomicBool::new(true)) }
    }

    pub(crate) fn term_guard(&self) -> TermGuard {
        TermGuard { term: self.term, is_active: Arc::downgrade(&self.is_active) }
    }
}

/// Restricts a write to one term and one run of the leader task, without keeping that run alive.
#[derive(Clone, Debug)]
pub(crate) struct TermGuard {
    pub(crate) term: u64,
    is_active: Weak<AtomicBool>,
}

impl TermGuard {
    /// Returns whether the run was ended or dropped.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_active.upgrade().is_none_or(|active| !active.load(Ordering::Relaxed))
    }

    /// Ends the run permanently, for all of its guards.
    pub(crate) fn end(&self) {
        self.is_active.upgrade().inspect(|active| active.store(false, Ordering::Relaxed));
    }
}
