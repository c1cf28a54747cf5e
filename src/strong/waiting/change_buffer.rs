//! An in-memory buffer of recently applied commands and their responses, for the change feed.
//!
//! Nothing is persisted. After a restart or a snapshot install, the buffer is backfilled from
//! peers.
//!
//! # Invariants
//!
//! - A consumer never skips a command. Reading from an evicted position is an error.
//! - A command that was retried is delivered once.
//! - Entries without commands are not buffered, so timers neither evict a position nor wake a
//!   consumer.
//! - The buffer holds at most `Config::feed_keep_bytes`, unless a single entry is larger.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    command::{
        applier::Outcome,
        batch::{POSITION_BITS, PROPOSALS_MAX, ProposalBatch, position},
    },
    runtime::{
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{AppliedCommand, ChangeBackfill, PAGE_BYTES},
    types::{
        ids::{INDEX_BUMP, LogIndex},
        time::Time,
    },
};

/// The estimated memory overhead of one entry.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// The most recently applied commands, in log order.
#[derive(Debug)]
pub(crate) struct ChangeBuffer {
    inner: Mutex<ChangeBufferInner>,
    /// The limit on commands, responses and overhead.
    capacity_bytes: usize,
    /// Notifies all waiters when a command is added, or the buffer is reset.
    pub(crate) changed: Notify,
    /// Notified when the buffer is reset and needs a backfill.
    pub(crate) needs_backfill: Notify,
}

/// The commands that a consumer needs have been evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Evicted {
    /// The oldest position that can still be read from.
    pub(crate) oldest: u64,
}

#[derive(Debug, Default)]
struct ChangeBufferInner {
    /// Commands fetched from peers, which precede `entries`.
    backfilled: VecDeque<AppliedCommand>,
    entries: VecDeque<BufferedEntry>,
    bytes: usize,
    /// The buffer has every command after this position.
    start_after_position: u64,
}

/// An applied log entry, with the outcome of each of its proposals.
#[derive(Debug)]
struct BufferedEntry {
    index: u64,
    time: Time,
    batch: ProposalBatch,
    outcomes: Vec<Outcome>,
    /// The positions of the commands that were deduplicated.
    duplicate_positions: Vec<u64>,
}

/// Returns the highest change-feed position within the log entry at `index`.
pub(crate) fn end_position(index: u64) -> u64 {
    position(index, PROPOSALS_MAX - 1)
}

/// Whether a restore or a forced recovery lies between two positions.
pub(crate) fn spans_index_bump(earlier: u64, later: u64) -> bool {
    (later >> POSITION_BITS).saturating_sub(earlier >> POSITION_BITS) >= INDEX_BUMP
}

impl BufferedEntry {
    /// The estimated memory use of this entry.
    fn bytes(&self) -> usize {
        let responses =
            self.outcomes.iter().map(|outcome| size_of::<Outcome>() + outcome.response_len());
        ENTRY_OVERHEAD_BYTES + self.batch.bytes().len() + responses.sum::<usize>()
    }

    /// Returns the response of the `nth` proposal, unless that is an internal operation, a retry or a
    /// skipped command.
    fn response(&self, nth: usize) -> Option<&Bytes> {
        let outcome @ Outcome::Response(response) = self.outcomes.get(nth)? else { return None };
        let is_retry = self.duplicate_positions.binary_search(&position(self.index, nth)).is_ok();
        (!is_retry && !outcome.is_skipped()).then_some(response)
    }

    fn has_commands(&self) -> bool {
        (0..self.outcomes.len()).any(|nth| self.response(nth).is_some())
    }

    fn commands(&self) -> Vec<AppliedCommand> {
        let commands = self.batch.proposals().enumerate().filter_map(|(nth, proposal)| {
            Some(AppliedCommand {
                position: position(self.index, nth),
                time: self.time,
                response: self.response(nth)?.clone(),
                command: proposal.bytes().slice_ref(proposal.command()),
            })
        });
        let mut commands: Vec<_> = commands.collect();
        if let Some(last) = commands.last_mut() {
            // Give the last command the entry's end position. A consumer that has read it can then
            // continue without a gap even after this entry is evicted.
            last.position = end_position(self.index);
        }
        commands
    }
}

/// Takes one page of commands. Also returns the position of the first that did not fit.
fn take_page(
    commands: impl Iterator<Item = AppliedCommand>,
    page_bytes: usize,
) -> (Vec<AppliedCommand>, Option<u64>) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for applied in commands {
        bytes += applied.size_bytes();
        if bytes > page_bytes && !page.is_empty() {
            return (page, Some(applied.position));
        }
        page.push(applied);
    }
    (page, None)
}

impl ChangeBuffer {
    pub(crate) fn new(capacity_bytes: usize) -> Self {
        Self {
            inner: Mutex::default(),
            capacity_bytes,
            changed: Notify::new(),
            needs_backfill: Notify::new(),
        }
    }

    /// Clears the buffer, which will continue after a snapshot that ends at `snapshot_index`. The
    /// snapshot has no command after the position `last_command`.
    pub(crate) fn reset(&self, snapshot_index: LogIndex, last_command: Option<u64>) {
        let snapshot_end = end_position(snapshot_index);
        let last_command = last_command.map_or(0, |last| end_position(last >> POSITION_BITS));
        let start_after_position = if bug_injected(Bug::ChangesMissed) {
            // Injected bug: hide the gap from consumers.
            0
        } else if spans_index_bump(last_command, snapshot_end) {
            // A consumer of the former cluster may have seen commands that this one lacks.
            snapshot_end
        } else {
            last_command.min(snapshot_end)
        };

        *self.lock() = ChangeBufferInner { start_after_position, ..ChangeBufferInner::default() };
        self.changed.notify_waiters();
        self.needs_backfill.notify_one();
    }

    /// Appends an applied entry, and evicts the oldest commands if the buffer is full.
    pub(crate) fn push(
        &self,
        index: u64,
        time: Time,
        batch: ProposalBatch,
        outcomes: Vec<Outcome>,
        duplicates: Vec<u64>,
    ) {
        let entry = BufferedEntry { index, time, batch, outcomes, duplicate_positions: duplicates };
        if !entry.has_commands() {
            return;
        }

        let mut inner = self.lock();
        inner.bytes += entry.bytes();
        inner.entries.push_back(entry);
        while inner.bytes > self.capacity_bytes
            && let Some(old) = inner.backfilled.pop_front()
        {
            inner.bytes -= old.size_bytes();
            inner.start_after_position = old.position;
        }
        while inner.bytes > self.capacity_bytes
            && inner.entries.len() > 1
            && let Some(old) = inner.entries.pop_front()
        {
            inner.bytes -= old.bytes();
            inner.start_after_position = end_position(old.index);
        }
        drop(inner);
        self.changed.notify_waiters();
    }

    /// Whether a consumer at `position` has seen every command that this node has applied.
    pub(crate) fn is_caught_up(&self, position: u64) -> bool {
        let inner = self.lock();
        let newest = inner.entries.back().map(|entry| end_position(entry.index));
        let newest = newest.or_else(|| Some(inner.backfilled.back()?.position));
        position >= newest.unwrap_or(inner.start_after_position)
    }

    /// Returns up to `page_bytes` of the commands after position `after_position`.
    pub(crate) fn page_after(
        &self,
        after_position: u64,
        page_bytes: usize,
    ) -> Result<Vec<AppliedCommand>, Evicted> {
        let inner = self.lock();
        if after_position < inner.start_after_position {
            return Err(Evicted { oldest: inner.start_after_position });
        }
        let first =
            inner.entries.partition_point(|entry| end_position(entry.index) <= after_position);
        let next = inner.entries.range(first..).flat_map(BufferedEntry::commands);
        let backfilled = inner
            .backfilled
            .range(inner.backfilled.partition_point(|old| old.position <= after_position)..)
            .cloned();
        let unread = backfilled.chain(next).filter(|applied| applied.position > after_position);
        Ok(take_page(unread, page_bytes).0)
    }

    /// Returns the page of commands that ends at `last_position`, or `None` if they have been
    /// evicted. This node must have applied `last_position`.
    pub(crate) fn page_before(&self, last_position: u64) -> Option<ChangeBackfill> {
        let inner = self.lock();
        let entries = inner.entries.range(
            ..inner.entries.partition_point(|entry| position(entry.index, 0) <= last_position),
        );
        let newer = entries.rev().flat_map(|entry| entry.commands().into_iter().rev());
        let older = inner
            .backfilled
            .range(..inner.backfilled.partition_point(|old| old.position <= last_position));
        let all =
            newer.chain(older.rev().cloned()).filter(|applied| applied.position <= last_position);
        // Fill the page from newest to oldest. It then starts after the first command that did not
        // fit, or else where the buffer starts.
        let (mut commands, first_omitted) = take_page(all, PAGE_BYTES);
        commands.reverse();
        let after = first_omitted.unwrap_or(inner.start_after_position);
        (inner.start_after_position < last_position).then_some(ChangeBackfill { after, commands })
    }

    /// Returns the position up to which commands should be fetched from peers. `None` if none are
    /// missing, or the buffer has no room for another page.
    pub(crate) fn backfill_position(&self) -> Option<u64> {
        let inner = self.lock();
        (inner.start_after_position > 0 && inner.bytes + PAGE_BYTES <= self.capacity_bytes)
            .then_some(inner.start_after_position)
    }

    /// Prepends a backfilled page that ends at `last_position`, unless the buffer no longer starts
    /// there.
    pub(crate) fn prepend(
        &self,
        last_position: u64,
        ChangeBackfill { after, commands }: ChangeBackfill,
    ) {
        let mut inner = self.lock();
        if inner.start_after_position == last_position && after < last_position {
            inner.start_after_position = after;
            for applied in commands.into_iter().rev() {
                inner.bytes += applied.size_bytes();
                inner.backfilled.push_front(applied);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, ChangeBufferInner> {
        self.inner.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::proposal::{Proposal, ProposalKind};

    const CAPACITY_BYTES: usize = 4 << 20;

    fn push_entry(buffer: &ChangeBuffer, index: u64, commands: &[&[u8]], duplicates: Vec<u64>) {
        let origin = |sequence| ProposalKind::Session { session_id: 1, sequence, retry_floor: 0 };
        let proposals: Vec<_> =
            (0..).zip(commands).map(|(n, command)| Proposal::new(7, origin(n), command)).collect();
        let batch =
            ProposalBatch::new(&proposals.iter().collect::<Vec<_>>(), Some(Time::default()));
        let outcomes = commands.iter().map(|_| Outcome::Response(Bytes::new())).collect();
        buffer.push(index, Time::default(), batch, outcomes, duplicates);
    }

    fn read_page(buffer: &ChangeBuffer, from: u64) -> Result<Vec<(u64, Bytes)>, u64> {
        let applied = buffer.page_after(from, PAGE_BYTES).map_err(|evicted| evicted.oldest)?;
        Ok(applied.into_iter().map(|applied| (applied.position, applied.command)).collect())
    }

    #[test]
    fn commands_are_delivered_in_order_and_once() {
        let buffer = ChangeBuffer::new(CAPACITY_BYTES);
        push_entry(&buffer, 1, &[b"a", b"b"], Vec::new());
        push_entry(&buffer, 2, &[b"a", b"c"], vec![position(2, 0)]);
        let all = [(position(1, 0), "a"), (end_position(1), "b"), (end_position(2), "c")];
        let all = all.map(|(position, command)| (position, Bytes::from(command))).to_vec();
        assert_eq!(read_page(&buffer, 0), Ok(all.clone()));
        for (nth, (position, _)) in all.iter().enumerate() {
            assert_eq!(read_page(&buffer, *position), Ok(all[nth + 1..].to_vec()));
        }
    }

    /// Recent positions must remain readable after a snapshot and a rolling restart.
    #[test]
    fn restarted_node_backfills_from_peer() {
        let (peer, restarted) =
            (ChangeBuffer::new(CAPACITY_BYTES), ChangeBuffer::new(CAPACITY_BYTES));
        let long = vec![0; PAGE_BYTES / 2];
        (1..=5).for_each(|index| push_entry(&peer, index, &[b"a", &long], Vec::new()));
        restarted.reset(4, Some(position(4, 1)));
        push_entry(&restarted, 5, &[b"a", &long], Vec::new());
        while let Some(last_position) = restarted.backfill_position() {
            restarted.prepend(last_position, peer.page_before(last_position).unwrap());
        }
        for from in [0, position(1, 0), end_position(2), position(4, 0), end_position(4)] {
            assert_eq!(read_page(&restarted, from), read_page(&peer, from), "{from}");
        }
        push_entry(&restarted, 6, &[&vec![0; CAPACITY_BYTES - 2 * PAGE_BYTES]], Vec::new());
        assert!(
            read_page(&restarted, 0).is_err() && read_page(&restarted, end_position(3)).is_ok(),
            "the oldest commands are evicted first"
        );
        assert_eq!(restarted.backfill_position(), None, "a full buffer is not backfilled");
    }

    /// A lagging consumer gets an error instead of silently skipping commands.
    #[test]
    fn reading_evicted_position_is_an_error() {
        let buffer = ChangeBuffer::new(CAPACITY_BYTES);
        let large = vec![0; CAPACITY_BYTES / 3];
        (1..=4).for_each(|index| push_entry(&buffer, index, &[&large], Vec::new()));
        assert_eq!(read_page(&buffer, end_position(1)), Err(end_position(2)));
        let count = |bytes| buffer.page_after(end_position(2), bytes).map(|page| page.len());
        assert_eq!((count(PAGE_BYTES), count(CAPACITY_BYTES)), (Ok(1), Ok(2)));
        buffer.reset(9, Some(position(9, 0)));
        assert_eq!(read_page(&buffer, end_position(4)), Err(end_position(9)));
        assert_eq!(read_page(&buffer, end_position(9)), Ok(Vec::new()));
    }

    #[test]
    fn entries_without_commands_neither_evict_nor_wake() {
        let buffer = ChangeBuffer::new(1_000);
        push_entry(&buffer, 1, &[b"a"], Vec::new());
        let changed = buffer.changed.notified();
        (2..100).for_each(|index| push_entry(&buffer, index, &[], Vec::new()));
        push_entry(&buffer, 100, &[b"a"], vec![position(100, 0)]);

        assert!(futures_util::FutureExt::now_or_never(changed).is_none());
        assert!(buffer.is_caught_up(end_position(1)) && !buffer.is_caught_up(0));
        assert_eq!(read_page(&buffer, 0), Ok(vec![(end_position(1), "a".into())]));
    }

    #[test]
    fn position_after_the_last_command_survives_a_snapshot_but_not_a_restore() {
        let buffer = ChangeBuffer::new(CAPACITY_BYTES);
        buffer.reset(90, Some(position(7, 3)));
        assert_eq!(read_page(&buffer, end_position(7)), Ok(Vec::new()));
        assert_eq!(read_page(&buffer, position(7, 2)), Err(end_position(7)));

        for last_command in [Some(position(7, 3)), None] {
            buffer.reset(7 + INDEX_BUMP, last_command);
            assert_eq!(read_page(&buffer, end_position(8)), Err(end_position(7 + INDEX_BUMP)));
        }
    }
}
