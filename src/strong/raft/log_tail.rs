//! Tells replication where the local log ends, which openraft's requests do not reveal.

use std::task::{Context, Poll, Waker};

use crate::{runtime::sync::Mutex, storage::LogState, types::ids::LogId};

/// The end of the local log. The log adapter updates it.
#[derive(Debug, Default)]
pub(super) struct LogTail(Mutex<TailState>);

#[derive(Debug, Default)]
struct TailState {
    /// The last entry that this process has appended.
    last: Option<LogId>,
    committed: Option<LogId>,
    /// The log as it was before the first append in the term of `last`.
    before_term: Option<LogState>,
    /// The replication tasks that wait for `last` to be followed or committed.
    waiting: Vec<Waker>,
}

impl LogTail {
    /// Records an append that ends with `last`. `before` describes the log without that append.
    pub(super) fn on_append(&self, last: LogId, before: impl FnOnce() -> LogState) {
        let mut state = self.0.lock();
        if state.last.is_none_or(|previous| previous.term != last.term) {
            state.before_term = Some(before());
        }
        state.last = Some(last);
        state.waiting.drain(..).for_each(Waker::wake);
    }

    pub(super) fn on_commit(&self, committed: LogId) {
        let mut state = self.0.lock();
        state.committed = Some(committed);
        if state.committed >= state.last {
            state.waiting.drain(..).for_each(Waker::wake);
        }
    }

    /// Returns the log with which this node became the leader of `term`, or `None` if the log has
    /// since received entries from another leader.
    pub(super) fn before_term(&self, term: u64) -> Option<LogState> {
        let state = self.0.lock();
        if state.last?.term == term { state.before_term } else { None }
    }

    /// Waits until `entry` is committed or is no longer the last entry.
    pub(super) fn poll_past(&self, entry: LogId, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.last != Some(entry) || state.committed >= Some(entry) {
            return Poll::Ready(());
        }
        if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            state.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }
}
