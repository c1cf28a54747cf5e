//! An in-memory buffer of recently applied commands and their responses, for the change feed.
//!
//! Nothing is persisted. After a restart or a snapshot install, the buffer is backfilled from
//! peers.
//!
//! # Invariants
//!
//! - A consumer never skips a command. Reading from an evicted position is an error.
//! - A command that was retried is delivered once.
//! - The buffer holds at most [`CAPACITY_BYTES`], unless a single entry is larger.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    command::{
        applier::Outcome,
        batch::{PROPOSALS_MAX, ProposalBatch, position},
    },
    runtime::{
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{AppliedCommand, ChangeBackfill},
    types::time::Time,
};

/// The buffer's capacity, including commands, responses and overhead.
const CAPACITY_BYTES: usize = 16 << 20;

/// The estimated memory overhead of one entry.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// The maximum size of one page of changes. A single command may exceed it.
const PAGE_BYTES: usize = 1 << 18;

/// The most recently applied commands, in log order.
#[derive(Debug, Default)]
pub(crate) struct ChangeBuffer {
    inner: Mutex<ChangeBufferInner>,
    /// Notified when the buffer is reset and needs a backfill.
    pub(crate) needs_backfill: Notify,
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

impl BufferedEntry {
    /// The estimated memory use of this entry.
    fn bytes(&self) -> usize {
        let responses =
            self.outcomes.iter().map(|outcome| size_of::<Outcome>() + outcome.response_len());
        ENTRY_OVERHEAD_BYTES + self.batch.bytes().len() + responses.sum::<usize>()
    }

    /// The entry's applied commands, without internal operations, retries and skipped commands.
    fn commands(&self) -> Vec<AppliedCommand> {
        let outcomes = self.batch.proposals().zip(&self.outcomes).enumerate();
        let commands = outcomes.filter_map(|(nth, (proposal, outcome))| {
            let position = position(self.index, nth);
            let Outcome::Response(response) = outcome else { return None };
            let command = || Bytes::copy_from_slice(proposal.command());
            let is_original = !self.duplicate_positions.contains(&position);
            (is_original && !outcome.is_skipped()).then(|| AppliedCommand {
                position,
                time: self.time,
                command: command(),
                response: response.clone(),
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

/// The memory used by a command, which also approximates its encoded size.
fn size_bytes(applied: &AppliedCommand) -> usize {
    applied.command.len() + applied.response.len() + size_of::<AppliedCommand>()
}

/// Takes one page of commands. Also returns the position of the first that did not fit.
fn take_page(commands: impl Iterator<Item = AppliedCommand>) -> (Vec<AppliedCommand>, Option<u64>) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for applied in commands {
        bytes += size_bytes(&applied);
        if bytes > PAGE_BYTES && !page.is_empty() {
            return (page, Some(applied.position));
        }
        page.push(applied);
    }
    (page, None)
}

impl ChangeBuffer {
    /// Clears the buffer, which will continue with the entry that follows index `after_index`.
    pub(crate) fn reset(&self, after_index: Option<u64>) {
        // Injected bug `ChangesMissed`: hide the gap from consumers.
        let after_index = if !bug_injected(Bug::ChangesMissed) { after_index } else { None };
        *self.lock() = ChangeBufferInner {
            start_after_position: after_index.map_or(0, end_position),
            ..ChangeBufferInner::default()
        };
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
        let mut inner = self.lock();
        inner.bytes += entry.bytes();
        inner.entries.push_back(entry);
        while inner.bytes > CAPACITY_BYTES
            && let Some(old) = inner.backfilled.pop_front()
        {
            inner.bytes -= size_bytes(&old);
            inner.start_after_position = old.position;
        }
        while inner.bytes > CAPACITY_BYTES && inner.entries.len() > 1 {
            let Some(old) = inner.entries.pop_front() else { return };
            inner.bytes -= old.bytes();
            inner.start_after_position = end_position(old.index);
        }
    }

    /// Returns the page of commands after position `after_position`.
    ///
    /// # Errors
    /// The oldest available position, if the commands have been evicted.
    pub(crate) fn page_after(&self, after_position: u64) -> Result<Vec<AppliedCommand>, u64> {
        let inner = self.lock();
        if after_position < inner.start_after_position {
            return Err(inner.start_after_position);
        }
        let first =
            inner.entries.partition_point(|entry| end_position(entry.index) <= after_position);
        let next = inner.entries.range(first..).flat_map(BufferedEntry::commands);
        let backfilled = inner
            .backfilled
            .range(inner.backfilled.partition_point(|old| old.position <= after_position)..)
            .cloned();
        Ok(take_page(backfilled.chain(next).filter(|applied| applied.position > after_position)).0)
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
        let (mut commands, first_omitted) = take_page(all);
        commands.reverse();
        let after = first_omitted.unwrap_or(inner.start_after_position);
        (inner.start_after_position < last_position).then_some(ChangeBackfill { after, commands })
    }

    /// Returns the position up to which commands should be fetched from peers. `None` if none are
    /// missing, or the buffer has no room for another page.
    pub(crate) fn backfill_position(&self) -> Option<u64> {
        let inner = self.lock();
        (inner.start_after_position > 0 && inner.bytes + PAGE_BYTES <= CAPACITY_BYTES)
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
                inner.bytes += size_bytes(&applied);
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
        let applied = buffer.page_after(from)?;
        Ok(applied.into_iter().map(|applied| (applied.position, applied.command)).collect())
    }

    #[test]
    fn commands_are_delivered_in_order_and_once() {
        let buffer = ChangeBuffer::default();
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
        let (peer, restarted) = (ChangeBuffer::default(), ChangeBuffer::default());
        let long = vec![0; PAGE_BYTES / 2];
        (1..=5).for_each(|index| push_entry(&peer, index, &[b"a", &long], Vec::new()));
        restarted.reset(Some(4));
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
        let buffer = ChangeBuffer::default();
        let large = vec![0; CAPACITY_BYTES / 3];
        (1..=4).for_each(|index| push_entry(&buffer, index, &[&large], Vec::new()));
        assert_eq!(read_page(&buffer, end_position(1)), Err(end_position(2)));
        assert_eq!(
            buffer.page_after(end_position(2)).map(|page| page.len()),
            Ok(1),
            "one per page"
        );
        buffer.reset(Some(9));
        assert_eq!(read_page(&buffer, end_position(4)), Err(end_position(9)));
        assert_eq!(read_page(&buffer, end_position(9)), Ok(Vec::new()));
    }
}
