//! An in-memory log for tests and simulations, with the crash semantics of a disk.
//!
//! [`MemoryLog`] syncs every write immediately until [`MemoryLog::pause`] is called. After that,
//! writes are readable but not durable: their callbacks are deferred, and [`MemoryLog::crash`]
//! discards them. Clones share the same log. It uses no threads or clocks, so it is deterministic.
//!
//! # Invariants
//!
//! - A crash preserves exactly the writes up to the last sync.
//! - The callback of a lost write is dropped without being invoked.
//! - A failed sync closes the log: that write and all later ones fail.

use std::{collections::BTreeMap, fmt, io, mem, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    FlushCallback, LogState, LogStore, Record, Vote,
    state::{LogOp, take_up_to_bytes},
};
use crate::{
    runtime::sync::{Mutex, MutexGuard},
    types::ids::{LogId, LogIndex, Term},
};

/// An in-memory [`LogStore`] that simulates the loss of unsynced writes in a crash.
#[derive(Clone, Default)]
pub struct MemoryLog {
    inner: Arc<Mutex<MemoryLogInner>>,
}

#[derive(Default)]
struct MemoryLogInner {
    /// The contents that readers see, including unsynced writes.
    current: LogContents,
    /// The contents that survive a crash.
    synced: LogContents,
    /// The writes since the last sync.
    unsynced: Vec<LogOp>,
    /// The callbacks that the next sync will invoke.
    pending_callbacks: Vec<FlushCallback>,
    is_paused: bool,
    should_fail_next_sync: bool,
    has_failed: bool,
    /// A crashed log ignores writes, because its simulated process is dead.
    has_crashed: bool,
}

#[derive(Clone, Default)]
struct LogContents {
    state: LogState,
    entries: BTreeMap<LogIndex, (Term, Bytes)>,
}

impl MemoryLogInner {
    fn apply(&mut self, op: LogOp) {
        self.current.apply(op.clone());
        self.unsynced.push(op);
    }
}

impl LogContents {
    fn apply(&mut self, op: LogOp) {
        let changed = self.state.apply(&op);
        match op {
            LogOp::Append(records) => {
                let entries = records.into_iter().map(|r| (r.id.index, (r.id.term, r.payload)));
                self.entries.extend(entries);
            }
            LogOp::TruncateAfter(_) if changed => {
                drop(
                    self.entries.split_off(&self.state.next_index().max(self.state.first_index())),
                );
            }
            LogOp::Purge(_) if changed => {
                self.entries = self.entries.split_off(&self.state.first_index());
            }
            LogOp::SaveVote(_)
            | LogOp::SaveCommitted(_)
            | LogOp::TruncateAfter(_)
            | LogOp::Purge(_) => {}
        }
    }
}

impl MemoryLog {
    /// Creates an empty log that syncs every write immediately.
    pub fn new() -> Self {
        Self::default()
    }

    /// Pauses syncing. Writes remain pending until [`Self::resume`] is called.
    pub fn pause(&self) {
        self.lock().is_paused = true;
    }

    /// Syncs all pending writes, invokes their callbacks in order, and resumes immediate syncing.
    pub fn resume(&self) {
        let mut inner = self.lock();
        inner.is_paused = false;
        Self::sync(inner);
    }

    /// Makes the next sync fail, which permanently fails the log.
    pub fn fail_next_sync(&self) {
        self.lock().should_fail_next_sync = true;
    }

    /// Returns the number of completion callbacks that are waiting for a sync.
    pub fn waiting(&self) -> usize {
        self.lock().pending_callbacks.len()
    }

    /// Simulates a crash, and returns a new log that contains only the synced writes. This log
    /// drops the callbacks of all pending and future writes.
    pub fn crash(&self) -> MemoryLog {
        let lost = {
            let mut inner = self.lock();
            inner.has_crashed = true;
            mem::take(&mut inner.pending_callbacks)
        };
        drop(lost);
        self.copy()
    }

    /// Returns a new log that contains only the synced writes, without affecting this log.
    pub fn copy(&self) -> MemoryLog {
        let synced = self.lock().synced.clone();
        let inner = MemoryLogInner { current: synced.clone(), synced, ..MemoryLogInner::default() };
        MemoryLog { inner: Arc::new(Mutex::new(inner)) }
    }

    fn lock(&self) -> MutexGuard<'_, MemoryLogInner> {
        self.inner.lock()
    }

    fn write(&self, op: LogOp, done: FlushCallback) {
        let mut inner = self.lock();
        if inner.has_crashed {
            drop(inner);
            return drop(done);
        }
        inner.apply(op);
        inner.pending_callbacks.push(done);
        if !inner.is_paused {
            Self::sync(inner);
        }
    }

    /// Simulates an fsync: makes the pending writes durable unless the log has failed, and invokes
    /// their callbacks.
    fn sync(mut inner: MutexGuard<'_, MemoryLogInner>) {
        inner.has_failed |= mem::take(&mut inner.should_fail_next_sync);
        let failed = inner.has_failed;
        if !failed {
            for op in mem::take(&mut inner.unsynced) {
                inner.synced.apply(op);
            }
        }
        let callbacks = mem::take(&mut inner.pending_callbacks);
        // Unlock first, because a callback may re-enter the log.
        drop(inner);
        for done in callbacks {
            done(if failed { Err(io::Error::other("the log's sync failed")) } else { Ok(()) });
        }
    }

    fn entries(&self, range: Range<u64>, bytes_max: u64) -> Vec<Record> {
        let inner = self.lock();
        let entries = inner.current.entries.range(inner.current.state.clamp_range(&range));
        let records = entries.map(|(&index, (term, payload))| Record {
            id: LogId { term: *term, index },
            payload: payload.clone(),
        });
        take_up_to_bytes(records, bytes_max)
    }
}

impl LogStore for MemoryLog {
    fn state(&self) -> LogState {
        self.lock().current.state
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        Ok(self.entries(range, bytes_max))
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        Some(self.entries(range, bytes_max))
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.write(LogOp::Append(records), done);
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.write(LogOp::SaveVote(vote), done);
    }

    fn save_committed(&self, committed: LogId) {
        // This triggers no sync, so it becomes durable only with the next write.
        let mut inner = self.lock();
        if !inner.has_crashed {
            inner.apply(LogOp::SaveCommitted(committed));
        }
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.write(LogOp::TruncateAfter(last), done);
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.write(LogOp::Purge(upto), done);
    }
}

impl fmt::Debug for MemoryLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        f.debug_struct("MemoryLog")
            .field("state", &inner.current.state)
            .field("synced", &inner.synced.state)
            .field("waiting", &inner.pending_callbacks.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn record(term: u64, index: u64) -> Record {
        Record { id: LogId { term, index }, payload: Bytes::from(format!("{term}.{index}")) }
    }

    fn callback(calls: &mpsc::Sender<(u64, bool)>, n: u64) -> FlushCallback {
        let calls = calls.clone();
        Box::new(move |result| calls.send((n, result.is_ok())).unwrap())
    }

    /// A crash between a write and its sync must lose that write and nothing before it.
    #[test]
    fn crash_preserves_synced_prefix() {
        let (tx, calls) = mpsc::channel();
        let log = MemoryLog::new();
        log.append(vec![record(1, 0), record(1, 1)], callback(&tx, 1));
        assert_eq!(calls.try_recv(), Ok((1, true)));

        log.pause();
        log.save_vote(Vote { term: 2, ..Vote::default() }, callback(&tx, 2));
        log.truncate_after(Some(LogId { term: 1, index: 0 }), callback(&tx, 3));
        log.append(vec![record(2, 1)], callback(&tx, 4));
        assert_eq!(log.read(0..9, u64::MAX).unwrap(), [record(1, 0), record(2, 1)]);
        assert_eq!(log.waiting(), 3);

        let restarted = log.crash();
        assert_eq!(restarted.read(0..9, u64::MAX).unwrap(), [record(1, 0), record(1, 1)]);
        assert_eq!(restarted.state().vote, None);
        log.resume();
        log.append(vec![record(2, 2)], callback(&tx, 5));
        assert!(calls.try_recv().is_err(), "a crashed log must not invoke callbacks");
    }

    #[test]
    fn resume_syncs_in_order_and_a_failed_sync_latches() {
        let (tx, calls) = mpsc::channel();
        let log = MemoryLog::new();
        log.pause();
        for n in 0..3 {
            log.append(vec![record(1, n)], callback(&tx, n));
        }
        log.save_committed(LogId { term: 1, index: 0 });
        log.resume();
        assert_eq!(calls.try_iter().collect::<Vec<_>>(), [(0, true), (1, true), (2, true)]);
        assert!(log.crash().state().committed.is_some());

        let log = MemoryLog::new();
        log.append(vec![record(1, 0)], callback(&tx, 0));
        log.fail_next_sync();
        log.append(vec![record(1, 1)], callback(&tx, 1));
        log.append(vec![record(1, 2)], callback(&tx, 2));
        assert_eq!(calls.try_iter().collect::<Vec<_>>(), [(0, true), (1, false), (2, false)]);
        assert_eq!(log.crash().state().last, Some(LogId { term: 1, index: 0 }));
    }
}
