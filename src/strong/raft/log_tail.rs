//! Tells replication where the local log ends, which openraft's requests do not reveal.

use std::{
    collections::VecDeque,
    task::{Context, Poll, Waker},
};

use crate::{runtime::sync::Mutex, storage::LogState, types::ids::LogId};

/// How many commits before the latest one a lagging follower is probed at. A leader commits at most
/// a few thousand times per second, so this covers a follower that is a long round trip behind.
const PROBE_DISTANCES: [usize; 5] = [RECENT_COMMITS_MAX - 1, 256, 64, 16, 4];

const RECENT_COMMITS_MAX: usize = 1_024;

/// The end of the local log. The log adapter updates it.
#[derive(Debug, Default)]
pub(super) struct LogTail(Mutex<TailState>);

#[derive(Debug, Default)]
struct TailState {
    /// The last entry that this process has appended.
    last: Option<LogId>,
    /// The latest values of the commit index, oldest first.
    recent_commits: VecDeque<LogId>,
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
        if state.recent_commits.len() == RECENT_COMMITS_MAX {
            state.recent_commits.pop_front();
        }
        state.recent_commits.push_back(committed);
        if Some(committed) >= state.last {
            state.waiting.drain(..).for_each(Waker::wake);
        }
    }

    /// Returns entries near the end of the log with which this node became the leader of `term`,
    /// in order. Returns `None` if the log has since received entries from another leader.
    ///
    /// A follower truncates its log at a probe that does not match, so each entry must be in this
    /// log. All but the last are committed, which guarantees that.
    pub(super) fn probe_points(&self, term: u64) -> Option<Vec<LogId>> {
        let state = self.0.lock();
        let log = state.before_term.filter(|_| state.last.is_some_and(|last| last.term == term))?;

        let commits = &state.recent_commits;
        let end = commits.partition_point(|entry| Some(*entry) < log.committed);
        let earlier =
            PROBE_DISTANCES.iter().filter_map(|back| commits.get(end.saturating_sub(*back)));
        let mut points: Vec<_> = earlier.copied().chain(log.committed).chain(log.last).collect();
        points.retain(|entry| Some(*entry) <= log.last);
        points.sort_unstable();
        points.dedup();
        Some(points)
    }

    /// Waits until `entry` is committed or is no longer the last entry.
    pub(super) fn poll_past(&self, entry: LogId, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.last != Some(entry) || state.recent_commits.back() >= Some(&entry) {
            return Poll::Ready(());
        }
        if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            state.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }
}
