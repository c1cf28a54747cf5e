//! The payload of a log entry: one proposal, or a batch of them.
//!
//! Batching amortizes the cost of an entry (a checksummed record, queue slots, and replication)
//! over all of its proposals. Each proposal still has a unique [`position`] in the total order.
//!
//! ```text
//! single     proposal
//! multiple   format u8 | kind u8 | (length u32 | proposal)*
//! timed      format u8 | kind u8 | time u64 | (length u32 | proposal)*
//! ```
//!
//! Integers are little-endian. `kind` is `KIND_BATCH` or `KIND_TIMED_BATCH`. A proposal has its own
//! kind at the same offset, so that byte tells the three layouts apart. `time` is the cluster time.
//!
//! Only a timed batch may be empty, in which case it only advances the cluster time. That fires the
//! state machine's timers (`StateMachine::due`) when no commands arrive. Timed batches are never
//! sent to members that do not support cluster time.
//!
//! All external input goes through [`ProposalBatch::from_bytes`], so a `ProposalBatch` is always
//! well formed.

use std::{fmt, ops::Range};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::proposal::Proposal;
use crate::{
    encoding::{
        codec::{CodecError, FORMAT_VERSION},
        shared_bytes,
    },
    types::time::Time,
};

/// The maximum number of proposals in a batch.
pub(crate) const PROPOSALS_MAX: usize = 1 << POSITION_BITS;

/// The number of low bits of a position that hold the proposal's offset within its entry.
pub(crate) const POSITION_BITS: u32 = 12;

/// The kind byte of an untimed batch. It must differ from every proposal kind.
const KIND_BATCH: u8 = 3;

/// The kind byte of a timed batch.
const KIND_TIMED_BATCH: u8 = 5;

/// The size of the length prefix before each proposal.
const LENGTH_BYTES: usize = 4;

/// The size of a timed batch's header.
const TIMED_HEADER_BYTES: usize = 10;

/// Smaller proposals are copied, so that they do not keep a much larger receive buffer alive.
const ZERO_COPY_BYTES_MIN: usize = 4_096;

/// A well-formed batch. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ProposalBatch(Bytes);

/// Returns the position in the total order of the `nth` proposal in the entry at `index`.
pub(crate) fn position(index: u64, nth: usize) -> u64 {
    index << POSITION_BITS | nth as u64
}

/// Returns the `nth` of a [`position`].
pub(crate) fn offset_in_entry(position: u64) -> usize {
    usize::try_from(position % PROPOSALS_MAX as u64).unwrap_or(0)
}

impl ProposalBatch {
    /// Stands for a batch that has yet to be read from the log. No encoded batch is empty.
    pub(crate) fn placeholder() -> Self {
        Self(Bytes::new())
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes `proposals` in order, with an optional cluster time.
    ///
    /// # Panics
    /// When there are more than [`PROPOSALS_MAX`], or neither a proposal nor a time.
    pub(crate) fn new(proposals: &[&Proposal], time: Option<Time>) -> Self {
        assert!(proposals.len() <= PROPOSALS_MAX, "too many proposals for one batch");
        assert!(!proposals.is_empty() || time.is_some(), "a batch needs a proposal or a time");
        if let ([one], None) = (proposals, time) {
            let bytes = one.bytes();
            let is_large = bytes.len() >= ZERO_COPY_BYTES_MIN;
            return Self(if is_large { bytes.clone() } else { Bytes::copy_from_slice(bytes) });
        }
        let size =
            proposals.iter().map(|proposal| LENGTH_BYTES + proposal.bytes().len()).sum::<usize>();
        let mut bytes = Vec::with_capacity(TIMED_HEADER_BYTES + size);
        match time {
            None => bytes.extend_from_slice(&[FORMAT_VERSION, KIND_BATCH]),
            Some(time) => {
                bytes.extend_from_slice(&[FORMAT_VERSION, KIND_TIMED_BATCH]);
                bytes.extend_from_slice(&time.as_millis().to_le_bytes());
            }
        }
        for proposal in proposals {
            let length = u32::try_from(proposal.bytes().len());
            let length = length.expect("invariant: a proposal fits a frame");
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(proposal.bytes());
        }
        Self(bytes.into())
    }

    /// Validates untrusted bytes as a batch.
    pub(crate) fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        let batch = Self(bytes);
        let Some(header_len) = batch.header_len() else {
            // There is no batch header, so the bytes must be one bare proposal.
            return Proposal::validate(&batch.0).map(|()| batch);
        };

        let malformed = |reason: &str| CodecError::Malformed {
            expected: "batch of proposals",
            reason: reason.to_owned(),
        };
        if batch.0.len() < header_len {
            return Err(malformed("the data is shorter than its header"));
        }

        let mut offset = header_len;
        let mut count = 0;
        while offset < batch.0.len() {
            let range = batch
                .proposal_range(offset)
                .ok_or_else(|| malformed("the batch is shorter than its proposals"))?;
            offset = range.end;
            count += 1;
            Proposal::validate(&batch.0[range])?;
        }

        // Without a time, a single proposal is stored bare, so a batch needs at least two.
        let min_count = if batch.time().is_some() { 0 } else { 2 };
        if (min_count..=PROPOSALS_MAX).contains(&count) {
            Ok(batch)
        } else {
            Err(malformed(&format!(
                "the batch contains {count} proposals, which is not a valid count"
            )))
        }
    }

    /// Returns the cluster time at which the proposals are applied, if the batch has one.
    pub(crate) fn time(&self) -> Option<Time> {
        let bytes = self.0.get(2..TIMED_HEADER_BYTES).filter(|_| self.0[1] == KIND_TIMED_BATCH)?;
        Some(Time::from_millis(u64::from_le_bytes(bytes.try_into().ok()?)))
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Iterates over the proposals in order, without copying them.
    pub(crate) fn proposals(&self) -> impl Iterator<Item = Proposal> {
        let mut offset = self.header_len().unwrap_or(0);
        std::iter::from_fn(move || {
            if offset >= self.0.len() {
                return None;
            }
            let range = match offset {
                // There is no batch header, so the bytes are one bare proposal.
                0 => 0..self.0.len(),
                offset => self.proposal_range(offset).expect("invariant: a batch was checked"),
            };
            offset = range.end;
            let proposal = Proposal::from_bytes(self.0.slice(range));
            Some(proposal.expect("invariant: a batch was checked"))
        })
    }

    /// Returns the size of the header, or `None` if this is a bare proposal.
    fn header_len(&self) -> Option<usize> {
        match self.0.get(..2)? {
            [FORMAT_VERSION, KIND_BATCH] => Some(2),
            [FORMAT_VERSION, KIND_TIMED_BATCH] => Some(TIMED_HEADER_BYTES),
            _ => None,
        }
    }

    /// Returns the range of the proposal whose length prefix is at `offset`, or `None` if it is
    /// truncated.
    fn proposal_range(&self, offset: usize) -> Option<Range<usize>> {
        let start = offset + LENGTH_BYTES;
        let length = self.0.get(offset..start)?.try_into().ok().map(u32::from_le_bytes)?;
        let end = start.checked_add(usize::try_from(length).ok()?)?;
        (end <= self.0.len()).then_some(start..end)
    }
}

impl fmt::Debug for ProposalBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.proposals()).finish()
    }
}

/// openraft requires this for its tracing output.
impl fmt::Display for ProposalBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Serialize for ProposalBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ProposalBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ProposalBatch::from_bytes(shared_bytes::deserialize(deserializer)?)
            .map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::proposal::ProposalKind;

    fn proposal(n: u64) -> Proposal {
        let kind = ProposalKind::Session { session_id: 1, sequence: n, retry_floor: 0 };
        Proposal::new(u128::from(n), kind, &n.to_le_bytes())
    }

    fn batch(count: u64) -> (Vec<Proposal>, ProposalBatch) {
        let proposals: Vec<_> = (0..count).map(proposal).collect();
        let batch = ProposalBatch::new(&proposals.iter().collect::<Vec<_>>(), None);
        (proposals, batch)
    }

    #[test]
    fn untimed_batch_round_trips() {
        for count in [1, 2, 300] {
            let (proposals, encoded) = batch(count);
            let read = ProposalBatch::from_bytes(encoded.bytes().clone()).unwrap();
            assert_eq!(read.proposals().collect::<Vec<_>>(), proposals);
        }
    }

    #[test]
    fn timed_batch_round_trips() {
        let time = Time::from_millis(1_700_000_000_123);
        for count in [0, 1, 2, 300] {
            let (proposals, _) = batch(count.max(1));
            let proposals = &proposals[..usize::try_from(count).unwrap()];
            let encoded = ProposalBatch::new(&proposals.iter().collect::<Vec<_>>(), Some(time));
            let read = ProposalBatch::from_bytes(encoded.bytes().clone()).unwrap();
            assert_eq!(read.time(), Some(time));
            assert_eq!(read.proposals().collect::<Vec<_>>(), proposals);
            assert!(
                ProposalBatch::from_bytes(encoded.bytes().slice(..9)).is_err(),
                "truncated time"
            );
        }
    }

    /// Logs from builds without batching contain bare proposals.
    #[test]
    fn single_proposal_has_no_header() {
        let (proposals, encoded) = batch(1);
        assert_eq!(encoded.bytes(), proposals[0].bytes());
    }

    /// Without the copy, each small command in the log would pin a connection's whole buffer.
    #[test]
    fn only_small_proposals_are_copied() {
        let is_copied = |command: usize| {
            let kind = ProposalKind::Session { session_id: 1, sequence: 1, retry_floor: 0 };
            let proposal = Proposal::new(7, kind, &vec![0; command]);
            ProposalBatch::new(&[&proposal], None).bytes().as_ptr() != proposal.bytes().as_ptr()
        };
        assert!(is_copied(128));
        assert!(!is_copied(ZERO_COPY_BYTES_MIN));
    }

    #[test]
    fn positions_follow_proposal_order() {
        assert!(position(7, 0) < position(7, 1));
        assert!(position(7, PROPOSALS_MAX - 1) < position(8, 0));
    }

    #[test]
    fn rejects_malformed_batches() {
        let (_, encoded) = batch(3);
        let bytes = encoded.bytes();
        let part = LENGTH_BYTES + proposal(0).bytes().len();
        for cut in 0..bytes.len() {
            // Truncating at a proposal boundary leaves a valid, shorter batch.
            let is_valid = cut == 2 + 2 * part;
            assert_eq!(
                ProposalBatch::from_bytes(bytes.slice(..cut)).is_ok(),
                is_valid,
                "cut at {cut}"
            );
        }
        for length in [0, u32::MAX] {
            let mut wrong = bytes.to_vec();
            wrong[2..6].copy_from_slice(&length.to_le_bytes());
            assert!(ProposalBatch::from_bytes(wrong.into()).is_err(), "a length of {length}");
        }
        let mut nested = vec![FORMAT_VERSION, KIND_BATCH];
        for _ in 0..2 {
            nested.extend_from_slice(&u32::try_from(bytes.len()).unwrap().to_le_bytes());
            nested.extend_from_slice(bytes);
        }
        assert!(ProposalBatch::from_bytes(nested.into()).is_err(), "a batch in a batch");
    }

    /// Later builds must read existing logs, so these bytes may change only together with
    /// `FORMAT_VERSION`.
    #[test]
    fn golden_bytes() {
        let (proposals, encoded) = batch(2);
        let mut expected = vec![1, 3];
        for proposal in proposals {
            expected.extend([50, 0, 0, 0]);
            expected.extend(proposal.bytes());
        }
        assert_eq!(encoded.bytes()[..], expected);

        let only_time = ProposalBatch::new(&[], Some(Time::from_millis(258)));
        assert_eq!(only_time.bytes()[..], [1, 5, 2, 1, 0, 0, 0, 0, 0, 0]);
    }
}
