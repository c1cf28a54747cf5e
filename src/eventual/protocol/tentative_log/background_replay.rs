//! Background replay of the tentative log, which must roll back and reapply its operations
//! (timestamped writes) when earlier ones arrive late.
//!
//! When a long partition heals, tens of thousands of commands may need replaying, and requests
//! should not wait for that. [`BackgroundReplay`] copies the affected suffix and adds the incoming
//! operations, so that the caller can replay it on another thread. The log adopts the result only
//! if it then has exactly the same operations in that range. Otherwise it replays them itself.

use std::ops::Bound::{Excluded, Included, Unbounded};

use super::{COMMUTE_PAIRS_MAX, FinalPrefix, OrderKey, TentativeEntry, TentativeLog};
use crate::{
    command::proposal::Proposal, eventual::log::Operation, state_checks::state_hash::StateHashes,
};

/// A copy of a suffix of the tentative log that can be replayed without the protocol lock.
#[derive(Debug)]
pub(crate) struct BackgroundReplay(TentativeLog);

impl BackgroundReplay {
    /// Runs the replay. Returns `None` if a command cannot be decoded.
    pub(crate) fn run(mut self) -> Option<Self> {
        self.0.replay(None).ok()?;
        self.0.undecodable.is_none().then_some(self)
    }
}

impl TentativeLog {
    /// Prepares the replay that inserting `incoming` requires. Returns `None` if it would apply
    /// fewer than `min_commands` commands, if commutativity may make it unnecessary, or if an
    /// operation cannot be decoded.
    pub(crate) fn prepare_replay(
        &self,
        incoming: &[&Operation],
        min_commands: u64,
    ) -> Option<BackgroundReplay> {
        let first =
            incoming.iter().map(|operation| (operation.timestamp, operation.author)).min()?;
        let last = self.entries.last_key_value().map(|(key, _)| *key);
        // Start from the current state if all incoming operations sort last. Otherwise roll back to
        // a checkpoint. `from` is the key of the last operation in `start_state`.
        let (from, start_state) = if last < Some(first) {
            (last.or(self.base_prefix.frontier), &self.current)
        } else {
            self.checkpoint_before(first)
        };

        let reapplied_count = self.current.op_count.checked_sub(start_state.op_count)?;
        let incoming_count = incoming.len() as u64;
        if reapplied_count + incoming_count < min_commands
            || self.undecodable.is_some()
            || self.may_commute(incoming, reapplied_count)
        {
            return None;
        }

        let final_prefix = FinalPrefix { frontier: from, ..FinalPrefix::default() };
        // An interval of 0 disables state hashing in the copy.
        let mut copy = TentativeLog::new(start_state.capture(), final_prefix, StateHashes::new(0));
        let suffix = self.entries.range((from.map_or(Unbounded, Excluded), Unbounded));
        let suffix = suffix
            .map(|(key, old)| (*key, TentativeEntry::new(old.sequence, old.proposal.clone())));
        copy.entries = suffix.collect();
        for Operation { author, sequence, timestamp, payload } in incoming {
            let proposal = Proposal::from_bytes(payload.clone()).ok()?;
            copy.entries.insert((*timestamp, *author), TentativeEntry::new(*sequence, proposal));
        }
        Some(BackgroundReplay(copy))
    }

    /// Returns whether `incoming` probably commutes with the `reapplied_count` later operations, and
    /// so needs no replay. A wrong guess costs a replay under the protocol lock.
    fn may_commute(&self, incoming: &[&Operation], reapplied_count: u64) -> bool {
        let pairs = reapplied_count * incoming.len() as u64;
        if self.commute_misses > 0 || !(1..=COMMUTE_PAIRS_MAX as u64).contains(&pairs) {
            return false;
        }

        // One pair is enough to tell a state machine whose commands never commute.
        let late = incoming.first().map(|it| Proposal::from_bytes(it.payload.clone()));
        let (Some(Ok(late)), Some((_, last))) = (late, self.entries.last_key_value()) else {
            return false;
        };
        let pair = [(late.command(), true), (last.proposal.command(), false)];
        self.current.applier.machine().commutes(&pair)
    }

    /// Adopts a completed replay and returns its last sort key, or `None` if it is stale. The new
    /// operations must already be inserted, the earliest at `first`.
    pub(super) fn adopt_replay(
        &mut self,
        BackgroundReplay(mut replayed): BackgroundReplay,
        first: OrderKey,
    ) -> Option<OrderKey> {
        // Discard the replay if the protocol state has since rebuilt its states because their
        // clones shared mutable data. The replay started from such a clone.
        if !std::sync::Arc::ptr_eq(
            replayed.current.applier.clone_check(),
            self.current.applier.clone_check(),
        ) {
            return None;
        }

        let end = *replayed.entries.last_key_value()?.0;
        // The base state may have advanced during the replay.
        let from = replayed.base_prefix.frontier.max(self.base_prefix.frontier);
        if from >= Some(first) || first > end {
            return None;
        }

        let range = (from.map_or(Unbounded, Excluded), Included(end));
        let count = self.base_state.op_count + self.entries.range(..=end).count() as u64;
        let log_keys = self.entries.range(range).map(|(key, _)| key);
        let replayed_keys = replayed.entries.range(range).map(|(key, _)| key);
        // The replay is valid only if it applied exactly the operations that the log has now.
        if count != replayed.current.op_count || !log_keys.eq(replayed_keys) {
            return None;
        }

        // Copy the new outcomes. An entry that already has an outcome was applied before.
        let mut rolled_back = false;
        for ((key, ours), (_, new)) in
            self.entries.range_mut(range).zip(replayed.entries.range_mut(range))
        {
            rolled_back |= ours.outcome.is_some() && *key > first;
            self.stats.revised += u64::from(ours.outcome.is_some() && ours.outcome != new.outcome);
            ours.outcome = new.outcome.take();
            ours.was_deduplicated = new.was_deduplicated;
        }

        self.checkpoints.retain(|key, _| Some(*key) <= from);
        self.checkpoints
            .extend(replayed.checkpoints.into_iter().filter(|(key, _)| Some(*key) > from));
        self.current = replayed.current;
        self.stats.applies += replayed.stats.applies;
        self.stats.rollbacks += u64::from(rolled_back);
        Some(end)
    }
}
