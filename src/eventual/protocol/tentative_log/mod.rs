//! The tentative log, which applies operations in timestamp order and rolls back for late ones.
//!
//! Operations are ordered by timestamp and then by author, which gives the same order on every
//! node. When one arrives late, [`TentativeLog`] restores the latest earlier *checkpoint*, an
//! in-memory copy of the state, and replays from there. Outcomes can therefore change until the
//! caller advances the frontier past them. The design follows Bayou (Terry et al., "Managing Update
//! Conflicts in Bayou", SOSP 1995).
//!
//! ```text
//! base state                frontier                    current state
//!     |-------- final --------|-------- tentative --------|
//!                                   ^         ^     ^   ^   checkpoints
//! ```
//!
//! Several things keep replays cheap:
//!
//! - A batch causes at most one rollback.
//! - Checkpoints are dense near the end and sparser further back, so their number is logarithmic in
//!   the length of the log.
//! - The final state is computed only on demand. Usually a checkpoint falls behind the frontier and
//!   becomes the base state without any replay.
//! - A late operation that commutes with all later ones is applied in place, which gives the same
//!   states and outcomes as a replay.
//! - A long replay can run on another thread; see [`TentativeLog::prepare_replay`] and
//!   [`DeferredState`].
//!
//! # Invariants
//!
//! - The current state equals the final state plus the tentative operations in order. It depends on
//!   the set of operations, not on their arrival order.
//! - The order up to the frontier never changes. Inserting an operation there is a fatal error.
//! - An operation that this application version cannot decode keeps its position, and nothing after
//!   it is applied or finalized here.

pub(crate) mod background_replay;
pub(crate) mod deferred_state;
mod responses;

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::deferred_state::DeferredState;
use super::backlog::Volume;
use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::Proposal,
        session::stable_session_id,
    },
    encoding::codec::CodecError,
    eventual::{log::Operation, types::HlcTimestamp},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    state_checks::state_hash::StateHashes,
    status::eventual::{ReplicaId, VersionVector},
    types::time::Time,
};

/// An operation's sort key in the total order.
pub(crate) type OrderKey = (HlcTimestamp, ReplicaId);

/// The number of operations between checkpoints near the end of the log.
const CHECKPOINT_SPACING_MIN: u64 = 64;
/// Further back, the spacing is the distance from the end divided by this.
const CHECKPOINT_SPACING_DIVISOR: u64 = 4;

/// The minimum spacing if checkpoints must be deep copies (`uses_deep_copies`), because clones of
/// the state share mutable data. Deep copies cost far more than clones.
const DEEP_COPY_SPACING_MIN: u64 = 1_024;

/// The maximum number of pairs to test for commutativity. Above it, the log replays instead.
const COMMUTE_PAIRS_MAX: usize = 1 << 14;

/// After this many consecutive late batches that did not commute, commutativity is tested only
/// occasionally.
const COMMUTE_MISSES_MAX: u32 = 16;

/// The first position that [`AppliedState::position_and_time`] derives from the operation count
/// instead of the timestamp. Timestamp-based positions overflow in the year 2109, which a wrong
/// clock can reach.
const COUNT_BASED_POSITION_START: u64 = u64::MAX - (1 << 48);

/// A fatal error in the tentative log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TentativeLogError {
    /// A command that was applied before can no longer be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A member broke its promise to assign only higher timestamps, or lost durable data.
    #[error(
        "an operation from {author} arrived too late to be applied. Its timestamp ({stamp}) \
         falls in the part of the history that is already final. A member may have lost data \
         from its disk"
    )]
    BelowFrontier { author: ReplicaId, stamp: HlcTimestamp },
}

/// An operation in the log. Its timestamp and author are in its [`OrderKey`].
#[derive(Debug)]
struct TentativeEntry {
    sequence: u64,
    proposal: Proposal,
    /// The result of the latest application, or `None` if it has not been applied yet.
    outcome: Option<Outcome>,
    /// Whether the command was deduplicated, so that the outcome is that of an earlier attempt.
    was_deduplicated: bool,
}

impl TentativeEntry {
    fn new(sequence: u64, proposal: Proposal) -> Self {
        Self { sequence, proposal, outcome: None, was_deduplicated: false }
    }

    fn bytes(&self) -> u64 {
        self.proposal.bytes().len() as u64
    }
}

/// Describes an operation that is not final yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct TentativeOperation {
    pub(super) timestamp: HlcTimestamp,
    pub(super) author: ReplicaId,
    pub(super) sequence: u64,
    pub(super) bytes: u64,
}

/// A state machine state and the number of operations applied to it.
#[derive(Debug)]
pub(crate) struct AppliedState {
    pub(crate) applier: Applier,
    pub(crate) op_count: u64,
}

impl AppliedState {
    /// Applies the next operation in the order.
    pub(crate) fn apply(
        &mut self,
        key: OrderKey,
        proposal: &Proposal,
    ) -> Result<Outcome, CodecError> {
        let (position, time) = self.position_and_time(key);
        let session_id = stable_session_id(proposal);
        let outcome = self.applier.apply_in_order(position, session_id, time, proposal)?;
        self.op_count += 1;
        Ok(outcome)
    }

    /// Like [`apply`](Self::apply), for a late operation that commutes with all later ones.
    fn apply_late(&mut self, key: OrderKey, proposal: &Proposal) -> Result<Outcome, CodecError> {
        let (position, time) = self.position_and_time(key);
        let outcome = self.applier.apply_late(position, time, proposal)?;
        self.op_count += 1;
        Ok(outcome)
    }

    /// Returns the position and time that the state machine sees for an operation. Unlike an index,
    /// the position is unaffected by late arrivals. Operations with equal timestamps may share a
    /// position, and are then never applied out of order.
    fn position_and_time(&self, (timestamp, author): OrderKey) -> (u64, Time) {
        // The position is the timestamp shifted left by six bits. Those bits hold the node ID
        // modulo 64, to break most ties between equal timestamps.
        const NODES: u64 = 64;
        let hlc_offset_ms = self.applier.hlc_offset_ms();
        let position = match timestamp.0.min(u64::MAX / NODES) * NODES + author.node % NODES {
            position if position >= COUNT_BASED_POSITION_START && hlc_offset_ms > 0 => {
                COUNT_BASED_POSITION_START + self.op_count
            }
            position => position,
        };
        (position, Time::from_millis(timestamp.wall_ms().saturating_sub(hlc_offset_ms)))
    }

    /// Returns a cheap point-in-time copy.
    pub(crate) fn capture(&self) -> Self {
        Self { applier: self.applier.capture(), op_count: self.op_count }
    }

    /// Returns a copy to save or hash in the background. If later commands leak into the copy
    /// through shared data, that work fails instead of including them; see [`Applier::guarded`].
    pub(crate) fn capture_guarded(&self) -> Self {
        Self { applier: self.applier.capture().guarded(), op_count: self.op_count }
    }

    /// Occasionally checks whether clones of this state share mutable data, which would let later
    /// operations alter a checkpoint.
    fn sample_clones(&self) {
        self.applier.clone_check().check_sampled(self.applier.machine());
    }
}

/// Describes which operations a final state includes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FinalPrefix {
    /// The sort key of the last included operation.
    pub(crate) frontier: Option<OrderKey>,
    /// The version vector of the included operations.
    pub(crate) covered: VersionVector,
}

impl FinalPrefix {
    /// Extends the prefix by the next operation.
    fn push(&mut self, key: OrderKey, entry: &TentativeEntry) {
        self.frontier = Some(key);
        self.covered.insert(key.1, entry.sequence);
    }
}

/// Counters of the work that the tentative log has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplayStats {
    /// Commands applied, including replays.
    pub(crate) applies: u64,
    /// Rollbacks caused by late operations.
    pub(crate) rollbacks: u64,
    /// Outcomes that a replay changed.
    pub(crate) revised: u64,
}

/// The operations after the base state, in timestamp order, with the states derived from them.
#[derive(Debug)]
pub(crate) struct TentativeLog {
    /// The oldest state kept, from which the others derive. It contains only final operations, but
    /// may lag the frontier.
    base_state: AppliedState,
    /// The operations in the base state.
    base_prefix: FinalPrefix,
    /// The frontier: the sort key of the last final operation.
    last_final_key: Option<OrderKey>,
    /// The number of final operations.
    final_count: u64,
    /// The size of the operations that this log has finalized, which excludes those in snapshots.
    final_bytes: u64,
    /// The size of the tentative operations.
    tentative_bytes: u64,
    /// The operations after the base state.
    entries: BTreeMap<OrderKey, TentativeEntry>,
    /// Checkpoints, keyed by the last operation that each includes.
    checkpoints: BTreeMap<OrderKey, AppliedState>,
    current: AppliedState,
    /// Hashes of the final state, by operation count.
    hashes: Arc<StateHashes>,
    /// A final state that is waiting to be hashed.
    state_to_hash: Option<DeferredState>,
    /// Likewise, the final state after the first operation of a minute.
    minute_state: Option<DeferredState>,
    /// The first operation that cannot be decoded, and the error. While this is set, the current
    /// state is incomplete.
    undecodable: Option<(OrderKey, String)>,
    /// The number of consecutive late batches that could not be applied in place.
    commute_misses: u32,
    pub(crate) stats: ReplayStats,
}

impl TentativeLog {
    /// Creates an empty log on top of a final state.
    pub(crate) fn new(
        base_state: AppliedState,
        base_prefix: FinalPrefix,
        hashes: Arc<StateHashes>,
    ) -> Self {
        let current = base_state.capture();
        let last_final_key = base_prefix.frontier;
        let final_count = base_state.op_count;
        Self {
            base_state,
            base_prefix,
            last_final_key,
            final_count,
            final_bytes: 0,
            tentative_bytes: 0,
            entries: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            current,
            hashes,
            state_to_hash: None,
            minute_state: None,
            undecodable: None,
            commute_misses: 0,
            stats: ReplayStats::default(),
        }
    }

    /// Inserts operations and updates the current state, rolling back if necessary.
    pub(crate) fn insert(
        &mut self,
        batch: Vec<(Operation, Proposal)>,
    ) -> Result<(), TentativeLogError> {
        self.insert_with_replay(batch, None)
    }

    /// Like [`insert`](Self::insert), but reuses the background replay `replayed` if it is still
    /// valid.
    pub(crate) fn insert_with_replay(
        &mut self,
        batch: Vec<(Operation, Proposal)>,
        replayed: Option<background_replay::BackgroundReplay>,
    ) -> Result<(), TentativeLogError> {
        // The end of the log before this batch. New operations that sort before it are late.
        let last = self.entries.last_key_value().map(|(key, _)| *key);
        let mut new_keys = Vec::with_capacity(batch.len());
        for (Operation { author, sequence, timestamp, .. }, proposal) in batch {
            let key = (timestamp, author);
            if self.is_final(timestamp, author) {
                return Err(TentativeLogError::BelowFrontier { author, stamp: timestamp });
            }
            let entry = TentativeEntry::new(sequence, proposal);
            self.tentative_bytes += entry.bytes();
            self.entries.insert(key, entry);
            new_keys.push(key);
        }

        new_keys.sort_unstable();
        let Some(&first) = new_keys.first() else { return Ok(()) };
        if let Some((undecodable, _)) = &self.undecodable {
            // Nothing after an undecodable operation is applied.
            return if *undecodable < first { Ok(()) } else { self.roll_back_and_replay(first) };
        }
        if let Some(end) = replayed.and_then(|replayed| self.adopt_replay(replayed, first)) {
            return self.replay(Some(end));
        }

        let late_count = new_keys.partition_point(|key| Some(*key) < last);
        // Injected bug: skips the rollback that a late operation needs.
        if late_count == 0
            || bug_injected(Bug::LateOperationNotReplayed)
            || self.try_apply_commuting(&new_keys[..late_count])
        {
            return self.replay(last);
        }
        self.roll_back_and_replay(first)
    }

    /// Rolls back to before `first` and replays to the end.
    fn roll_back_and_replay(&mut self, first: OrderKey) -> Result<(), TentativeLogError> {
        let from = self.roll_back(first)?;
        self.replay(from)
    }

    /// Tries to apply late operations in place, which requires that they commute with all later
    /// ones. If this returns `false`, the caller must roll back to before the first of them.
    fn try_apply_commuting(&mut self, late: &[OrderKey]) -> bool {
        // Count this attempt as a miss until it succeeds.
        self.commute_misses += 1;
        if self.commute_misses > COMMUTE_MISSES_MAX
            && !self.commute_misses.is_multiple_of(4 * COMMUTE_MISSES_MAX)
        {
            return false;
        }

        let Some(&first) = late.first() else { return false };
        let (from, start_state) = self.checkpoint_before(first);
        // Collect `(position, proposal, is_late)` for the late and the already applied operations.
        let mut order = Vec::new();
        for (key, entry) in self.entries.range((from.map_or(Unbounded, Excluded), Unbounded)) {
            let is_late = late.binary_search(key).is_ok();
            if is_late || entry.outcome.is_some() {
                order.push((self.current.position_and_time(*key).0, &entry.proposal, is_late));
            }
            if late.len().saturating_mul(order.len()) > COMMUTE_PAIRS_MAX {
                return false;
            }
        }

        // The applier orders operations by their positions, so those must be distinct and must not
        // depend on the operation count.
        if order.array_windows().any(|[(first, ..), (second, ..)]| {
            first == second || *second >= COUNT_BASED_POSITION_START
        }) {
            return false;
        }
        let order: Vec<_> = order.into_iter().map(|(_, proposal, late)| (proposal, late)).collect();
        let entry_count = self.entries.len() as u64;
        if !self.current.applier.commutes(&order, &start_state.applier, entry_count) {
            return false;
        }

        self.commute_misses = 0;
        for key in late {
            let Some(entry) = self.entries.get_mut(key) else { return false };
            let duplicates_before = self.current.applier.duplicate_count();
            // The caller's replay will hit the same error and handle it.
            let Ok(outcome) = self.current.apply_late(*key, &entry.proposal) else {
                return false;
            };
            entry.outcome = Some(outcome);
            entry.was_deduplicated = self.current.applier.duplicate_count() > duplicates_before;
            self.stats.applies += 1;

            // Later checkpoints must include the operation too.
            for (_, checkpoint) in self.checkpoints.range_mut((Excluded(*key), Unbounded)) {
                if checkpoint.apply_late(*key, &entry.proposal).is_err() {
                    return false;
                }
                self.stats.applies += 1;
            }
        }
        true
    }

    /// Returns the latest checkpoint before `key`, or else the base state, with its last sort
    /// key.
    fn checkpoint_before(&self, key: OrderKey) -> (Option<OrderKey>, &AppliedState) {
        match self.checkpoints.range(..key).next_back() {
            Some((key, state)) => (Some(*key), state),
            None => (self.base_prefix.frontier, &self.base_state),
        }
    }

    /// Returns how many operations a rollback would reapply to insert an operation at `key`.
    pub(crate) fn replay_count(&self, key: OrderKey) -> u64 {
        if self.entries.last_key_value().is_none_or(|(last, _)| *last < key) {
            return 0;
        }
        self.current.op_count.saturating_sub(self.checkpoint_before(key).1.op_count)
    }

    /// Recomputes the state after `count` operations, if the last of them is in this log and has a
    /// timestamp at or below `up_to`, and every operation in the log can be decoded.
    pub(crate) fn state_at(
        &self,
        count: u64,
        up_to: HlcTimestamp,
    ) -> Result<Option<AppliedState>, TentativeLogError> {
        let nth =
            count.checked_sub(self.base_state.op_count + 1).and_then(|n| usize::try_from(n).ok());
        let last = nth.and_then(|nth| self.entries.keys().nth(nth));
        let Some(&last) =
            last.filter(|(timestamp, _)| *timestamp <= up_to && self.undecodable.is_none())
        else {
            return Ok(None);
        };
        let (from, checkpoint) = self.checkpoint_before(last);
        let mut state = checkpoint.capture();
        for (key, entry) in self.entries.range((from.map_or(Unbounded, Excluded), Included(last))) {
            state.apply(*key, &entry.proposal)?;
        }
        Ok(Some(state))
    }

    /// Resets the current state to the latest checkpoint before `key`. Returns its last sort key.
    fn roll_back(&mut self, key: OrderKey) -> Result<Option<OrderKey>, TentativeLogError> {
        self.stats.rollbacks += 1;
        // Drop the checkpoints at or after `key`.
        self.checkpoints.split_off(&key);
        if self.checkpoints.is_empty() {
            // Move the base state up to the frontier, so that no later rollback replays the final
            // operations again.
            self.advance_base(self.final_count)?;
        }
        let (from, state) = match self.checkpoints.last_key_value() {
            Some((from, state)) => (Some(*from), state),
            None => (self.base_prefix.frontier, &self.base_state),
        };
        self.current = state.capture();
        Ok(from)
    }

    /// Applies the operations after `from` to the current state, taking checkpoints along the way.
    fn replay(&mut self, from: Option<OrderKey>) -> Result<(), TentativeLogError> {
        let start = from.map_or(Unbounded, Excluded);
        let end_count = self.base_state.op_count + self.entries.len() as u64;
        let mut last_checkpoint_count =
            self.checkpoints.last_key_value().map_or(self.base_state.op_count, |(_, s)| s.op_count);
        let mut took_checkpoint = false;
        self.undecodable = None;

        for (key, entry) in self.entries.range_mut((start, Unbounded)) {
            let duplicates_before = self.current.applier.duplicate_count();
            let outcome = match self.current.apply(*key, &entry.proposal) {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.undecodable = Some((*key, error.to_string()));
                    break;
                }
            };

            self.stats.applies += 1;
            if entry.outcome.as_ref().is_some_and(|before| *before != outcome) {
                self.stats.revised += 1;
            }
            entry.outcome = Some(outcome);
            entry.was_deduplicated = self.current.applier.duplicate_count() > duplicates_before;

            let since_checkpoint = self.current.op_count - last_checkpoint_count;
            let needs_deep_copy = self.current.applier.clone_check().uses_deep_copies();
            if since_checkpoint >= checkpoint_spacing(end_count - self.current.op_count)
                && (!needs_deep_copy || since_checkpoint >= DEEP_COPY_SPACING_MIN)
            {
                self.current.sample_clones();
                self.checkpoints.insert(*key, self.current.capture());
                last_checkpoint_count = self.current.op_count;
                took_checkpoint = true;
            }
        }

        // If clones share mutable data, that usually shows in the first commands, before there is
        // any checkpoint.
        if self.stats.applies < CHECKPOINT_SPACING_MIN {
            self.current.sample_clones();
        }
        if took_checkpoint {
            self.thin_checkpoints();
        }
        Ok(())
    }

    /// Drops checkpoints that are denser than their distance from the end requires.
    fn thin_checkpoints(&mut self) {
        let mut last_kept_count = self.base_state.op_count;
        let end_count = self.current.op_count;
        let counts: Vec<(OrderKey, u64)> =
            self.checkpoints.iter().map(|(key, state)| (*key, state.op_count)).collect();
        for (index, (key, count)) in counts.iter().enumerate() {
            let next_count = counts.get(index + 1).map_or(end_count, |(_, count)| *count);
            // Drop this checkpoint if its neighbours are close enough. Always keep the last one.
            if index + 1 < counts.len()
                && next_count - last_kept_count <= checkpoint_spacing(end_count - next_count)
            {
                self.checkpoints.remove(key);
            } else {
                last_kept_count = *count;
            }
        }
    }

    /// Returns whether the sort key `(timestamp, author)` is at or below the frontier.
    pub(crate) fn is_final(&self, timestamp: HlcTimestamp, author: ReplicaId) -> bool {
        Some((timestamp, author)) <= self.last_final_key
    }

    /// Returns the timestamp of the last operation that finalizing up to `up_to` would make final,
    /// or `None` if there is none.
    pub(crate) fn last_finalizable(&self, up_to: HlcTimestamp) -> Option<HlcTimestamp> {
        // The greatest possible author makes the range include every operation at `up_to`.
        let max_author = ReplicaId { node: u64::MAX, incarnation: u64::MAX };
        let end = (up_to, max_author);
        if self.last_final_key >= Some(end) {
            return None;
        }
        let candidates =
            self.entries.range((self.last_final_key.map_or(Unbounded, Excluded), Included(end)));
        let mut candidates = candidates.map(|(key, _)| *key);
        match &self.undecodable {
            None => candidates.next_back(),
            Some((undecodable, _)) => candidates.take_while(|key| key < undecodable).last(),
        }
        .map(|(timestamp, _)| timestamp)
    }

    /// Finalizes the operations with timestamps up to `up_to`, stopping before the first one that
    /// cannot be decoded.
    pub(crate) fn finalize_up_to(&mut self, up_to: HlcTimestamp) {
        let mut scanned_count = self.final_count;
        let from = self.last_final_key.map_or(Unbounded, Excluded);
        let undecodable = self.undecodable.as_ref().map(|(undecodable, _)| *undecodable);
        let tentative = self.entries.range((from, Unbounded));
        let is_final = |key: &OrderKey| {
            let (timestamp, _) = *key;
            timestamp <= up_to && undecodable.is_none_or(|undecodable| *key < undecodable)
        };
        let time_of = |(timestamp, _): OrderKey| Time::from_millis(timestamp.wall_ms());
        let mut minute_count = None;
        for (key, entry) in tentative.take_while(|(key, _)| is_final(key)) {
            if let Some(previous) = self.last_final_key
                && self.hashes.timed.is_due(time_of(previous), time_of(*key))
            {
                minute_count = Some(self.final_count + 1);
            }
            self.last_final_key = Some(*key);
            self.final_count += 1;
            self.final_bytes += entry.bytes();
            self.tentative_bytes -= entry.bytes();
        }

        // Capture the state at each newly final count at which members compare hashes.
        if let Some(count) = minute_count {
            self.minute_state = Some(self.defer_state(count));
        }
        while let Some(count) =
            self.hashes.next_candidate_index(scanned_count).filter(|next| *next <= self.final_count)
        {
            if self.hashes.try_claim(count) {
                self.state_to_hash = Some(self.defer_state(count));
            }
            scanned_count = count;
        }
        self.advance_base_to_checkpoint(self.final_count);
        debug_assert!(self.base_state.op_count <= self.final_count, "the base state is final");
    }

    /// Advances the base state to the last checkpoint with at most `count` operations, without
    /// applying anything.
    fn advance_base_to_checkpoint(&mut self, count: u64) {
        while let Some(first) =
            self.checkpoints.first_entry().filter(|checkpoint| checkpoint.get().op_count <= count)
        {
            let (key, state) = first.remove_entry();
            while self.base_prefix.frontier < Some(key)
                && let Some((key, entry)) = self.entries.pop_first()
            {
                self.base_prefix.push(key, &entry);
            }
            self.base_state = state;
        }
    }

    /// Advances the base state to exactly `count` operations, all of which must be final.
    fn advance_base(&mut self, count: u64) -> Result<(), TentativeLogError> {
        self.advance_base_to_checkpoint(count);
        // If every operation is final, copy the current state instead of applying them again.
        // Skip this shortcut if it would need a deep copy (`uses_deep_copies`).
        if self.undecodable.is_none()
            && self.base_state.op_count < count
            && self.current.op_count == count
            && !self.current.applier.clone_check().uses_deep_copies()
        {
            self.base_state = self.current.capture();
            while let Some((key, entry)) = self.entries.pop_first() {
                self.base_prefix.push(key, &entry);
            }
        }
        while self.base_state.op_count < count
            && let Some((key, entry)) = self.entries.pop_first()
        {
            self.base_state.apply(key, &entry.proposal)?;
            self.stats.applies += 1;
            self.base_prefix.push(key, &entry);
        }
        Ok(())
    }

    /// Returns an operation's current outcome, or `None` if it has not been applied yet or is
    /// already part of the base state.
    pub(crate) fn outcome(&self, timestamp: HlcTimestamp, author: ReplicaId) -> Option<&Outcome> {
        self.entries.get(&(timestamp, author)).and_then(|entry| entry.outcome.as_ref())
    }

    /// Returns the author and the error of the first operation that cannot be decoded.
    pub(crate) fn undecodable(&self) -> Option<(ReplicaId, &str)> {
        self.undecodable.as_ref().map(|((_, author), reason)| (*author, reason.as_str()))
    }

    /// Sets the application version for operations before the first agreed version. The log must be
    /// empty.
    pub(crate) fn set_initial_app_version(&mut self, app_version: u32) {
        self.base_state.applier.set_initial_app_version(app_version);
        self.current.applier.set_initial_app_version(app_version);
    }

    /// Returns the state with all operations applied, including tentative ones.
    pub(crate) fn current(&self) -> &AppliedState {
        &self.current
    }

    /// Computes and returns the state with only the final operations applied.
    pub(crate) fn final_state(
        &mut self,
    ) -> Result<(&AppliedState, &FinalPrefix), TentativeLogError> {
        self.advance_base(self.final_count)?;
        Ok((&self.base_state, &self.base_prefix))
    }

    /// Returns the sort key of the last final operation.
    pub(crate) fn frontier(&self) -> Option<OrderKey> {
        self.last_final_key
    }

    /// Returns the number of final operations.
    pub(crate) fn final_count(&self) -> u64 {
        self.final_count
    }

    /// Returns running totals of the final operations. The size counts from startup.
    pub(crate) fn final_volume(&self) -> Volume {
        Volume { count: self.final_count, bytes: self.final_bytes }
    }

    /// Replaces the base state with a snapshot, and replays the operations that it does not cover.
    /// Returns `false` and does nothing unless the snapshot is ahead of the frontier.
    pub(crate) fn install_snapshot(
        &mut self,
        base_state: AppliedState,
        final_prefix: FinalPrefix,
    ) -> Result<bool, TentativeLogError> {
        if final_prefix.frontier <= self.last_final_key {
            return Ok(false);
        }
        let is_covered = |key: &OrderKey, entry: &TentativeEntry| {
            final_prefix.covered.get(&key.1).is_some_and(|up_to| entry.sequence <= *up_to)
        };
        self.entries.retain(|key, entry| !is_covered(key, entry));
        if let Some((&(timestamp, author), _)) = self.entries.first_key_value()
            && Some((timestamp, author)) <= final_prefix.frontier
        {
            return Err(TentativeLogError::BelowFrontier { author, stamp: timestamp });
        }
        self.checkpoints.clear();
        self.current = base_state.capture();
        self.last_final_key = final_prefix.frontier;
        self.final_count = base_state.op_count;
        self.base_state = base_state;
        self.base_prefix = final_prefix;
        self.tentative_bytes = self.entries.values().map(TentativeEntry::bytes).sum();
        self.replay(self.base_prefix.frontier)?;
        debug_assert!(
            self.undecodable.is_some() || self.current.op_count == self.final_count + self.len(),
            "the current state is the final state plus the tentative operations"
        );
        Ok(true)
    }

    /// Returns the number of operations in the base state.
    pub(super) fn base_count(&self) -> u64 {
        self.base_state.op_count
    }

    /// Replaces the base state with a recomputed one, and derives all other states from it again.
    pub(super) fn replace_base(&mut self, state: AppliedState) -> Result<(), TentativeLogError> {
        debug_assert_eq!(state.op_count, self.base_count(), "a rebuild keeps the base operations");
        self.checkpoints.clear();
        self.current = state.capture();
        self.base_state = state;
        self.replay(self.base_prefix.frontier)
    }

    /// Returns the hashes of the final state, by operation count.
    pub(crate) fn hashes(&self) -> &Arc<StateHashes> {
        &self.hashes
    }

    /// Takes the final state that is due for hashing, if any.
    pub(crate) fn take_state_to_hash(&mut self) -> Option<DeferredState> {
        self.state_to_hash.take()
    }

    /// Takes the final state after the first operation of a minute, if it is due for hashing.
    pub(crate) fn take_minute_state(&mut self) -> Option<DeferredState> {
        self.minute_state.take()
    }

    /// Returns the tentative operations, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = TentativeOperation> {
        let start = self.last_final_key.map_or(Unbounded, Excluded);
        self.entries.range((start, Unbounded)).map(|(&(timestamp, author), entry)| {
            TentativeOperation { timestamp, author, sequence: entry.sequence, bytes: entry.bytes() }
        })
    }

    /// Returns the number and size of the tentative operations.
    pub(crate) fn backlog(&self) -> Volume {
        Volume { count: self.len(), bytes: self.tentative_bytes }
    }

    /// Returns the number of tentative operations.
    pub(crate) fn len(&self) -> u64 {
        // This can underflow only if an injected bug has skipped operations.
        (self.base_state.op_count + self.entries.len() as u64).saturating_sub(self.final_count)
    }
}

/// Returns the checkpoint spacing at `distance` operations from the end of the log.
fn checkpoint_spacing(distance: u64) -> u64 {
    CHECKPOINT_SPACING_MIN.max(distance / CHECKPOINT_SPACING_DIVISOR)
}
