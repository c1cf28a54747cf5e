//! This node's feed of revocation notices.
//!
//! [`RevocationFeed`] holds the most recent notices for this node's own responses, and those that
//! it took over from members that were removed or lost their disks. Consumers read the feed by
//! notice number, and clients that await one write's outcome look it up by operation.
//!
//! # Invariants
//!
//! - Each notice has one number. Numbers increase, and are consecutive within one run of the node.
//! - Each run skips ahead at random, because a node cannot always tell that its disk was rolled
//!   back. Numbers are therefore not reused, and resuming from a number that this disk does not
//!   have is an error.
//! - Consumers get only durable notices, so a crash never invalidates a number that they saved.
//! - A response whose notice may have been evicted is never reported as confirmed; see
//!   [`RevocationFeed::may_have_evicted`].
//! - Only acknowledged notices lose their commands, oldest first. Such a notice is never delivered
//!   again, but its outcome can still be looked up.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    command::applier::Outcome,
    error::{CodedError, ErrorCode, Note},
    eventual::types::HlcTimestamp,
    status::eventual::{ReplicaId, VersionVector},
};

/// The number of notices retained. It equals the default limit on tentative operations, because one
/// partition may revoke them all.
pub(super) const NOTICES_MAX: usize = 100_000;

/// The total size of the earlier notices that are retained when new ones arrive. It equals the
/// default limit on the size of tentative operations. It is not configurable, because a feed infers
/// from its size that it may have evicted notices, and must still do so after a restart.
pub(super) const NOTICE_BYTES_MAX: usize = 256 << 20;

/// The total size of the acknowledged notices that keep their commands. A consumer can read those
/// again, for example because it saves its position only now and then.
const REREADABLE_BYTES_MAX: usize = 8 << 20;

/// Replaces the command of an acknowledged notice. It is stored, so it cannot change. Like the
/// prefix of a MessagePack payload, it starts with an impossible bincode length or variant index.
const DROPPED_COMMAND: &[u8] = b"\xff6BDC\xff\xff\xff\xc1";

/// The range of a new feed's first number, and of the gap before a later run's first number. They
/// keep the numbers exact in JavaScript for over 100,000 runs that have notices.
const FIRST_NUMBER_RANGE: u64 = 1 << 50;
const GAP_RANGE: u64 = 1 << 36;

/// The lower limit of both, so that an invented small number is never valid.
const GAP_MIN: u64 = 1 << 32;

/// The size limit of a batch of notices. A single notice may exceed it.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A revocation notice with its command and outcome still encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RevocationNotice {
    /// The notice's position in the feed, or 0 until one is assigned.
    pub(crate) number: u64,
    /// The node incarnation that accepted the write. With `sequence`, it identifies the write.
    pub(crate) author: ReplicaId,
    pub(crate) sequence: u64,
    pub(crate) timestamp: HlcTimestamp,
    /// The encoded command.
    pub(crate) command: Bytes,
    /// The final outcome.
    pub(crate) outcome: Outcome,
}

impl RevocationNotice {
    /// Returns the size of the command and its response.
    pub(super) fn payload_len(&self) -> usize {
        self.command.len() + self.outcome.response_len()
    }

    /// Drops the command, and updates `payload_bytes`, a total that includes this notice.
    pub(super) fn drop_command(&mut self, payload_bytes: &mut usize) {
        *payload_bytes = *payload_bytes - self.command.len() + DROPPED_COMMAND.len();
        self.command = Bytes::from_static(DROPPED_COMMAND);
    }
}

/// A bounded feed of notices, indexed by number and by operation.
#[derive(Debug, Default)]
pub(crate) struct RevocationFeed {
    /// The number of this run's first notice.
    min_next_number: u64,
    /// The number of the last durable notice.
    durable_number: u64,
    by_number: BTreeMap<u64, RevocationNotice>,
    /// Notice numbers by the operation's author and sequence number.
    by_operation: BTreeMap<(ReplicaId, u64), u64>,
    /// The highest notice number that a consumer has acknowledged.
    acked_number: u64,
    /// The highest number whose notice has lost its command, or 0.
    dropped_number: u64,
    /// The size of all notices, which decides about eviction. It includes the responses of those
    /// that have lost their commands.
    payload_bytes: usize,
    /// The size of the acknowledged notices that still have their commands.
    rereadable_bytes: usize,
}

impl RevocationFeed {
    /// Chooses this run's first number. Call this once the logged notices have been inserted.
    pub(super) fn start_run(&mut self, random: u64) {
        let range = if self.by_number.is_empty() { FIRST_NUMBER_RANGE } else { GAP_RANGE };
        self.min_next_number = self.last_number().saturating_add(GAP_MIN + random % range);
        self.mark_durable();
    }

    /// Lets consumers read the notices that have been inserted so far.
    pub(super) fn mark_durable(&mut self) {
        self.durable_number = self.last_number();
    }

    /// Returns the highest number in the feed, or 0 if it is empty.
    fn last_number(&self) -> u64 {
        self.by_number.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// Assigns numbers to new notices, and drops those that are already in the feed.
    pub(crate) fn assign_numbers(&self, notices: Vec<RevocationNotice>) -> Vec<RevocationNotice> {
        let new_notices = notices
            .into_iter()
            .filter(|r| !self.by_operation.contains_key(&(r.author, r.sequence)));
        let first_number = self.min_next_number.max(self.last_number() + 1);
        debug_assert!(first_number > self.durable_number, "a delivered number is never reused");
        (first_number..)
            .zip(new_notices)
            .map(|(number, notice)| RevocationNotice { number, ..notice })
            .collect()
    }

    /// Adds a numbered notice, and evicts the oldest if there are too many.
    pub(crate) fn insert(&mut self, notice: RevocationNotice) {
        debug_assert!(notice.number > self.acked_number, "a new notice is not acknowledged");
        if notice.command == DROPPED_COMMAND {
            // The log may also have older notices, which were evicted with their commands.
            while self.drop_next_command(notice.number) {}
            self.dropped_number = self.dropped_number.max(notice.number);
        }

        self.by_operation.insert((notice.author, notice.sequence), notice.number);
        self.payload_bytes += notice.payload_len();
        // After a purge, the log can contain a notice twice.
        if let Some(copy) = self.by_number.insert(notice.number, notice) {
            self.payload_bytes -= copy.payload_len();
        }
        if self.by_number.len() > NOTICES_MAX {
            self.evict_oldest();
        }
    }

    /// Evicts and returns the oldest notice, if the others alone reach the size limit.
    pub(super) fn evict_if_too_large(&mut self) -> Option<RevocationNotice> {
        let remaining = self.payload_bytes - self.iter().next()?.payload_len();
        if remaining >= NOTICE_BYTES_MAX { self.evict_oldest() } else { None }
    }

    fn evict_oldest(&mut self) -> Option<RevocationNotice> {
        let (_, oldest) = self.by_number.pop_first()?;
        self.by_operation.remove(&(oldest.author, oldest.sequence));
        self.payload_bytes -= oldest.payload_len();
        if self.dropped_number < oldest.number && oldest.number <= self.acked_number {
            self.rereadable_bytes -= oldest.payload_len();
        }
        Some(oldest)
    }

    /// Returns whether too many acknowledged notices still have their commands.
    pub(super) fn has_commands_to_drop(&self) -> bool {
        self.rereadable_bytes > REREADABLE_BYTES_MAX
    }

    /// Drops the commands of the oldest acknowledged notices, until the rest fit. The caller
    /// must first record the [`possibly_evicted`](Self::possibly_evicted) operations, because the
    /// feed may no longer be full afterwards.
    pub(super) fn drop_acked_commands(&mut self) {
        while self.has_commands_to_drop() && self.drop_next_command(self.acked_number) {}
    }

    /// Drops the oldest command, unless its number is above `max_number`. Returns whether it did.
    fn drop_next_command(&mut self, max_number: u64) -> bool {
        match self.by_number.range_mut(self.dropped_number + 1..).next() {
            Some((number, notice)) if *number <= max_number => {
                if *number <= self.acked_number {
                    self.rereadable_bytes -= notice.payload_len();
                }
                notice.drop_command(&mut self.payload_bytes);
                self.dropped_number = *number;
                true
            }
            _ => false,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Returns the total size of the commands and their responses.
    pub(super) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &RevocationNotice> {
        self.by_number.values()
    }

    /// Returns up to `max` notices after `number`, where 0 means from the beginning. Returns fewer
    /// if they would exceed `BATCH_BYTES_MAX`. Fails if the next notice may have been evicted or
    /// has lost its command, or if `number` comes from another disk or was lost in a rollback.
    pub(crate) fn read_after(
        &self,
        number: u64,
        max: usize,
    ) -> Result<Vec<RevocationNotice>, CodedError> {
        let first = self.by_number.first_key_value().map_or(0, |(number, _)| *number);
        let start = first.saturating_sub(1).max(self.dropped_number);
        // A full feed may have evicted notices, so it cannot be read from the beginning.
        let from_start = number == 0 && !self.is_full() && self.dropped_number == 0;
        let is_known = number == start || (number > start && self.by_number.contains_key(&number));
        if !from_start && !is_known {
            let reason = match self.last_number() {
                0 => format!(
                    "has no revocations yet, so it cannot resume after revocation {number}. That \
                     number must have come from a different data directory"
                ),
                _ => format!(
                    "cannot resume after revocation {number}, because it was discarded, or the \
                     disk was replaced or rolled back. Only the revocations after {start} are \
                     available. Skip the receipts that you have already processed"
                ),
            };
            return Err(ErrorCode::NoLongerKept
                .with_message(reason)
                .with_note(Note::ResumeFrom(start)));
        }

        let mut bytes = 0;
        let fits = |notice: &&RevocationNotice| {
            let before = bytes;
            bytes += size_of::<RevocationNotice>() + notice.payload_len();
            // Always include the first notice, however large it is.
            before == 0 || bytes <= BATCH_BYTES_MAX
        };
        let next = self.by_number.range(number + 1..).map(|(_, notice)| notice);
        let durable = next.take_while(|notice| notice.number <= self.durable_number);
        Ok(durable.take(max).take_while(fits).cloned().collect())
    }

    /// Acknowledges the notices up to `number`. Returns the operations of the newly acknowledged
    /// ones. Does nothing if `number` is not in the feed, for example because it comes from another
    /// disk.
    pub(super) fn ack(&mut self, number: u64) -> Vec<(ReplicaId, u64)> {
        if number <= self.acked_number || !self.by_number.contains_key(&number) {
            return Vec::new();
        }
        let from = std::mem::replace(&mut self.acked_number, number) + 1;
        let acked = self.by_number.range(from..=number).map(|(_, notice)| notice);

        // After a restart, the consumer also acknowledges notices that have no commands any more.
        let rereadable = acked.clone().filter(|notice| notice.number > self.dropped_number);
        self.rereadable_bytes += rereadable.map(RevocationNotice::payload_len).sum::<usize>();
        acked.map(|notice| (notice.author, notice.sequence)).collect()
    }

    /// Returns the notice for an operation, if the feed has one.
    pub(crate) fn get(&self, author: ReplicaId, sequence: u64) -> Option<&RevocationNotice> {
        self.by_number.get(self.by_operation.get(&(author, sequence))?)
    }

    /// Returns whether a notice for the operation that `node` accepted at `timestamp` may have been
    /// evicted. Once commands have been dropped, the outbox has the answer for earlier evictions.
    pub(crate) fn may_have_evicted(&self, node: u64, timestamp: HlcTimestamp) -> bool {
        // Each node's notices are evicted in timestamp order, so none is missing after the oldest
        // one that remains.
        let oldest = || self.iter().find(|notice| notice.author.node == node);
        self.is_full() && oldest().is_none_or(|oldest| timestamp <= oldest.timestamp)
    }

    /// Returns the operations in `accepted` whose notices may have been evicted. `accepted` must
    /// list incarnations of one disk, so that their order is that of their timestamps.
    pub(super) fn possibly_evicted(&self, mut accepted: VersionVector) -> VersionVector {
        if !self.is_full() {
            return VersionVector::new();
        }
        if let Some(oldest) = self.iter().find(|notice| accepted.contains_key(&notice.author)) {
            accepted.retain(|author, _| *author < oldest.author);
            accepted.insert(oldest.author, oldest.sequence);
        }
        accepted
    }

    /// Returns whether the feed is at capacity, so that notices may have been evicted.
    fn is_full(&self) -> bool {
        self.by_number.len() >= NOTICES_MAX || self.payload_bytes >= NOTICE_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(sequence: u64) -> RevocationNotice {
        let author = ReplicaId { node: 1, incarnation: 7 };
        let (command, outcome) = (Bytes::new(), Outcome::Expired);
        RevocationNotice {
            number: 0,
            author,
            sequence,
            timestamp: HlcTimestamp(sequence),
            command,
            outcome,
        }
    }

    #[test]
    fn notices_are_numbered_once_and_eviction_is_reported() {
        let mut feed = RevocationFeed { min_next_number: 1, ..RevocationFeed::default() };
        for sequence in 1..=NOTICES_MAX as u64 + 5 {
            let numbered = feed.assign_numbers(vec![notice(sequence), notice(sequence)]);
            feed.insert(numbered[0].clone());
            assert!(
                feed.assign_numbers(vec![notice(sequence)]).is_empty(),
                "it has a number already"
            );
        }
        feed.mark_durable();
        assert!(
            feed.read_after(3, usize::MAX).unwrap_err().text.contains("revocations after 5 are")
        );
        assert_eq!(feed.read_after(0, usize::MAX).unwrap_err().note(), Some(&Note::ResumeFrom(5)));
        assert_eq!(
            feed.read_after(5, usize::MAX)
                .unwrap()
                .iter()
                .map(|r| r.number)
                .take(2)
                .collect::<Vec<_>>(),
            [6, 7]
        );
        assert!(
            feed.read_after(5, usize::MAX).unwrap().len() < NOTICES_MAX,
            "all would not fit a message"
        );
        assert_eq!(feed.read_after(NOTICES_MAX as u64 + 5, usize::MAX), Ok(Vec::new()));
        assert!(
            feed.read_after(NOTICES_MAX as u64 + 6, usize::MAX).is_err(),
            "that number was never issued"
        );
        let number_of = |sequence| feed.get(notice(1).author, sequence).map(|notice| notice.number);
        assert_eq!((number_of(5), number_of(6)), (None, Some(6)));
        assert_eq!(
            (feed.may_have_evicted(1, HlcTimestamp(5)), feed.may_have_evicted(1, HlcTimestamp(7))),
            (true, false)
        );
    }

    /// If a new disk restarted its numbering at 1, a consumer that resumed from its saved number
    /// would silently skip notices.
    #[test]
    fn number_from_another_disk_is_rejected() {
        let publish = |feed: &mut RevocationFeed, sequence| {
            let numbered = feed.assign_numbers(vec![notice(sequence)]).remove(0);
            feed.insert(numbered.clone());
            feed.mark_durable();
            numbered.number
        };
        let mut old = RevocationFeed::default();
        old.start_run(7);
        let numbers: Vec<u64> = (1..=5).map(|sequence| publish(&mut old, sequence)).collect();
        assert_eq!(numbers[4], numbers[0] + 4);
        let mut new = RevocationFeed::default();
        new.start_run(8_000);
        assert_eq!(new.read_after(0, usize::MAX), Ok(Vec::new()));
        assert_eq!(
            new.read_after(numbers[4], usize::MAX).unwrap_err().note(),
            Some(&Note::ResumeFrom(0))
        );
        publish(&mut new, 1);
        assert!(
            new.read_after(numbers[4], usize::MAX).is_err()
                && new.read_after(57, usize::MAX).is_err()
        );
        assert_eq!(new.read_after(0, usize::MAX).unwrap().len(), 1);

        // The original disk is rolled back to an older copy.
        old.start_run(9);
        assert!(publish(&mut old, 6) > numbers[4] + 1_000);
        assert_eq!(old.read_after(numbers[4], usize::MAX).unwrap().len(), 1);
        assert!(old.read_after(numbers[4] + 1, usize::MAX).is_err(), "the rollback lost it");
    }

    /// After a crash, the notice would get another number, and its consumer could not resume.
    #[test]
    fn notice_is_delivered_only_once_it_is_durable() {
        let mut feed = RevocationFeed::default();
        feed.start_run(7);
        let numbered = feed.assign_numbers(vec![notice(1)]);
        feed.insert(numbered[0].clone());
        assert_eq!(feed.read_after(0, usize::MAX), Ok(Vec::new()));

        feed.mark_durable();
        assert_eq!(feed.read_after(0, usize::MAX), Ok(numbered));
    }
}
