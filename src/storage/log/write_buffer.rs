//! The in-memory write buffer in front of a log engine.
//!
//! [`WriteBuffer`] makes writes visible to readers before the engine has seen them. It holds the
//! current log state, the most recent entries, and the queue of pending writes, which is drained
//! one [`WriteGroup`] at a time. Locking, threads and callbacks are left to the caller.
//!
//! # Invariants
//!
//! - An entry stays in memory at least until the engine has written it. A bounded cache keeps
//!   recent entries longer, so that replication and apply rarely read the disk.
//! - At most one group is in flight.
//! - Consecutive commit position updates are coalesced. They do not trigger a write, so they must
//!   not be able to fill the queue.

use std::{collections::VecDeque, mem, ops::Range};

use super::{
    FlushCallback, LogState, Record,
    state::{LogOp, take_up_to_bytes},
};

/// The number of queued writes at which callers block.
pub(crate) const QUEUE_WRITES_MAX: usize = 4096;
/// The queued payload size at which callers block.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The size of the entry cache: roughly what a follower needs if it lags by a few seconds.
pub(crate) const CACHE_BYTES: usize = 16 << 20;
/// The estimated memory overhead of a cached entry.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A queued write.
struct QueuedWrite {
    /// `None` for a no-op, which is queued only to keep the callbacks in order.
    op: Option<LogOp>,
    callback: Option<FlushCallback>,
}

/// Writes that are passed to the engine together.
pub(crate) struct WriteGroup {
    pub(crate) ops: Vec<LogOp>,
    pub(crate) callbacks: Vec<FlushCallback>,
    /// Whether an fsync is needed, because a callback is waiting for unsynced data.
    pub(crate) needs_sync: bool,
    /// The sequence number of the group's last write.
    pub(crate) last_seq: u64,
}

/// The log's pending writes, and a cache of its recent entries.
pub(crate) struct WriteBuffer {
    /// The log state, including queued writes.
    pub(crate) state: LogState,
    /// The index of the log's first entry, whether in memory or on disk.
    pub(crate) first_index: u64,
    /// The newest entries, each with the sequence number of the write that appended it.
    cache: VecDeque<(u64, Record)>,
    pub(crate) cache_bytes: usize,
    cache_bytes_max: usize,
    queue: Vec<QueuedWrite>,
    queue_bytes: usize,
    /// The sequence number of the last queued write. Writes are numbered in the order of their
    /// calls, independently of log indexes.
    queued_seq: u64,
    /// The sequence number of the last write that the engine has completed.
    written_seq: u64,
    /// Whether anything has been written since the last fsync.
    has_unsynced_writes: bool,
    /// Counts truncations, so that readers can detect that an index may have been overwritten.
    pub(crate) truncation_count: u64,
    /// Whether a group is in flight.
    group_in_flight: bool,
}

impl WriteBuffer {
    /// Creates an empty buffer for an engine that is in `state` and has entries from `first_index`
    /// on.
    pub(crate) fn new(state: LogState, first_index: u64, cache_bytes_max: usize) -> Self {
        Self {
            state,
            first_index,
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            queue: Vec::new(),
            queue_bytes: 0,
            queued_seq: 0,
            written_seq: 0,
            has_unsynced_writes: false,
            truncation_count: 0,
            group_in_flight: false,
        }
    }

    pub(crate) fn queue_len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUE_WRITES_MAX || self.queue_bytes >= QUEUE_BYTES_MAX
    }

    /// Applies `op` to the in-memory state, and queues it.
    pub(crate) fn push(&mut self, op: LogOp, callback: Option<FlushCallback>) {
        let op = self.apply(&op).then_some(op);
        // Replace a commit position at the end of the queue instead of queueing another.
        if let (Some(LogOp::SaveCommitted(newer)), None) = (&op, &callback)
            && let Some(QueuedWrite { op: Some(LogOp::SaveCommitted(older)), callback: None }) =
                self.queue.last_mut()
        {
            *older = *newer;
            return;
        }
        self.queue.push(QueuedWrite { op, callback });
        self.evict();
    }

    /// Returns whether a group should be written now. That requires that no other group is in
    /// flight, and that some queued write has a callback.
    pub(crate) fn is_group_ready(&self) -> bool {
        !self.group_in_flight && self.queue.iter().any(|write| write.callback.is_some())
    }

    /// Drains the queue into a group, if one is ready.
    pub(crate) fn take_ready_group(&mut self) -> Option<WriteGroup> {
        if self.is_group_ready() { self.take_group() } else { None }
    }

    /// Drains the queue into a group, even if no write has a callback.
    pub(crate) fn take_group(&mut self) -> Option<WriteGroup> {
        if self.group_in_flight || self.queue.is_empty() {
            return None;
        }

        self.group_in_flight = true;
        self.queue_bytes = 0;
        let (ops, callbacks): (Vec<_>, Vec<_>) =
            mem::take(&mut self.queue).into_iter().map(|write| (write.op, write.callback)).unzip();
        let ops: Vec<LogOp> = ops.into_iter().flatten().collect();
        let callbacks: Vec<FlushCallback> = callbacks.into_iter().flatten().collect();
        self.has_unsynced_writes |= !ops.is_empty();
        let needs_sync = self.has_unsynced_writes && !callbacks.is_empty();
        if needs_sync {
            self.has_unsynced_writes = false;
        }
        Some(WriteGroup { ops, callbacks, needs_sync, last_seq: self.queued_seq })
    }

    /// Discards the queued writes after a failure, and returns their callbacks.
    pub(crate) fn drain_callbacks(&mut self) -> Vec<FlushCallback> {
        self.queue_bytes = 0;
        mem::take(&mut self.queue).into_iter().filter_map(|write| write.callback).collect()
    }

    /// Records that the engine has completed all writes up to sequence number `last_seq`.
    pub(crate) fn mark_written(&mut self, last_seq: u64) {
        debug_assert!(
            (self.written_seq + 1..=self.queued_seq).contains(&last_seq),
            "groups complete once, in the order of their writes"
        );
        self.written_seq = last_seq;
        self.evict();
    }

    /// Allows the next group to start. Call this after the current group's callbacks have run.
    pub(crate) fn end_group(&mut self) {
        debug_assert!(self.group_in_flight, "only the group in flight can end");
        self.group_in_flight = false;
    }

    /// Applies `op` to the state and the cache. Returns `false` if it is a no-op.
    fn apply(&mut self, op: &LogOp) -> bool {
        let was_empty = self.state.last.is_none();
        self.queued_seq += 1;
        if !self.state.apply(op) {
            return false;
        }
        match op {
            LogOp::Append(records) => {
                if was_empty && let Some(record) = records.first() {
                    self.first_index = record.id.index;
                }
                for record in records {
                    debug_assert!(
                        self.cache
                            .back()
                            .is_none_or(|(_, last)| last.id.index + 1 == record.id.index),
                        "cached entries are contiguous"
                    );
                    self.cache_bytes += record.payload.len() + ENTRY_OVERHEAD_BYTES;
                    self.queue_bytes += record.payload.len();
                    self.cache.push_back((self.queued_seq, record.clone()));
                }
                !records.is_empty()
            }
            LogOp::TruncateAfter(_) => {
                self.truncation_count += 1;
                let end = self.state.next_index();
                self.drop_cached(|buffer| buffer.cache.pop_back_if(|(_, r)| r.id.index >= end));
                true
            }
            LogOp::Purge(_) => {
                self.first_index = self.state.first_index();
                let first = self.first_index;
                self.drop_cached(|buffer| buffer.cache.pop_front_if(|(_, r)| r.id.index < first));
                true
            }
            LogOp::SaveVote(_) | LogOp::SaveCommitted(_) => true,
        }
    }

    /// Removes cached entries by calling `pop` until it returns `None`, and updates the cache
    /// size.
    fn drop_cached(&mut self, mut pop: impl FnMut(&mut Self) -> Option<(u64, Record)>) {
        while let Some((_, record)) = pop(self) {
            self.cache_bytes -= record.payload.len() + ENTRY_OVERHEAD_BYTES;
        }
        debug_assert_eq!(self.cache.is_empty(), self.cache_bytes == 0, "the cache size is exact");
    }

    /// Evicts the oldest written entries while the cache exceeds its limit.
    fn evict(&mut self) {
        self.drop_cached(|buffer| {
            let over_limit = buffer.cache_bytes > buffer.cache_bytes_max;
            let written = buffer.written_seq;
            buffer.cache.pop_front_if(|(seq, _)| over_limit && *seq <= written)
        });
    }

    /// Returns the part of `range` that must be read from the engine, the cached entries that
    /// follow it, and the current truncation count.
    pub(crate) fn read_cached(
        &self,
        range: &Range<u64>,
        bytes_max: u64,
    ) -> (Range<u64>, Vec<Record>, u64) {
        let range = self.state.clamp_range(&(range.start.max(self.first_index)..range.end));
        let first_cached_index =
            self.cache.front().map_or(range.end, |(_, record)| record.id.index);
        let split_index = first_cached_index.clamp(range.start, range.end);
        let skip =
            usize::try_from(split_index.saturating_sub(first_cached_index)).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end - split_index).unwrap_or(usize::MAX);
        let records = self.cache.iter().skip(skip).take(count).map(|(_, record)| record.clone());
        (range.start..split_index, take_up_to_bytes(records, bytes_max), self.truncation_count)
    }
}
