//! Applies committed entries to the state, and responds to their proposers.

use std::{io, mem, ops::RangeInclusive, time::Duration};

use futures_util::{Stream, TryStreamExt};
use openraft::{
    EntryPayload,
    storage::{ApplyResponder, EntryResponder},
};

use super::StateMachineStore;
use crate::{
    command::{
        applier::{Applier, Outcome},
        batch::{ProposalBatch, position},
        proposal::{Proposal, ProposalKind},
    },
    error::ErrorCode,
    machine::table::take_dirty_bytes,
    runtime::{
        Instant as _, Runtime,
        test_hooks::buggify::{self, BuggifyPoint, buggify},
        yield_now,
    },
    strong::{
        raft::{
            read_ahead,
            state::EntryResult,
            types::{RaftPayload, TypeConfig, log_id_from_raft},
        },
        stats::slow_code::{self, ApplyTiming},
    },
    types::{
        ids::{LogId, LogIndex},
        time::Time,
    },
};

/// How long to apply entries before yielding to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// The results of applying one entry.
struct Applied {
    outcomes: Vec<Outcome>,
    /// The positions of the commands that were retries.
    duplicates: Vec<u64>,
    /// The size of the changes to tables.
    dirty_bytes: u64,
    timing: ApplyTiming,
}

/// The work that has been done since the task last yielded.
struct TimeSlice<R: Runtime> {
    start: R::Instant,
    /// The node's uptime at `start`.
    start_us: u64,
    /// When the previous entry with commands was finished, even in an earlier slice.
    entry_start: R::Instant,
    indexes: Option<RangeInclusive<LogIndex>>,
    commands: u64,
}

impl<R: Runtime> TimeSlice<R> {
    fn new(start_us: u64) -> Self {
        let start = R::Instant::now();
        Self { start, start_us, entry_start: start, indexes: None, commands: 0 }
    }

    fn add(&mut self, index: LogIndex, outcomes: &[Outcome]) {
        let first = self.indexes.as_ref().map_or(index, |indexes| *indexes.start());
        self.indexes = Some(first..=index);
        self.commands += outcomes.iter().filter(|it| **it != Outcome::NoResult).count() as u64;
    }
}

impl<R: Runtime> StateMachineStore<R> {
    /// Applies `entries` in order. An entry has a responder if this node proposed it as the leader.
    pub(super) async fn apply_entries(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<TypeConfig<R>>>> + Unpin,
    ) -> io::Result<()> {
        // Let the tasks that were just woken on this thread run first, because other tokio workers
        // cannot steal the task that a worker woke last. It would wait until the entries are
        // applied.
        yield_now().await;

        let mut slice = TimeSlice::new(self.shared.uptime.now_us());
        while let Some((mut entry, responder)) = entries.try_next().await? {
            let id = log_id_from_raft::<R>(&entry.log_id);
            let is_proposer = responder.is_some();
            let is_covered = self.state.skip_if_covered(id);

            // A large entry arrives as a placeholder. Even if it is skipped, its proposer needs one
            // outcome for each of its commands.
            if !is_covered || is_proposer {
                entry = read_ahead::reload::<R>(entry, &self.log, &self.shared.stats).await?;
            }
            let batch = match &entry.payload {
                EntryPayload::Normal(batch) => Some(batch.clone()),
                _ => None,
            };

            // Skip an entry that a peer's snapshot already includes.
            if is_covered {
                self.on_covered_entry(id, &entry.payload);
                respond_unknown(responder, batch.as_ref());
                continue;
            }

            let Some(applied) = self.apply_entry(id, entry.payload, is_proposer).await? else {
                respond_unknown(responder, batch.as_ref());
                continue;
            };

            slice.add(id.index, &applied.outcomes);
            if let Some(responder) = responder {
                responder.send(applied.outcomes.clone());
            }
            if let Some(batch) = batch {
                self.after_batch(id, batch, applied, &mut slice).await?;
            }
        }

        self.record_applied(&mut slice);
        Ok(())
    }

    fn track_stale_entries(&self, id: LogId, payload: &RaftPayload, previous_time: Option<Time>) {
        let (is_batch, timestamp) = match payload {
            EntryPayload::Normal(batch) => (true, batch.time()),
            _ => (false, None),
        };
        let now_us = || self.shared.uptime.now_us();
        self.shared.stale_entries.on_entry(id.index, timestamp, now_us);
        if is_batch && timestamp.is_none() && previous_time.is_some() {
            self.shared.stale_entries.on_pause(now_us());
        }
    }

    /// Applies one entry, and starts the state hashes that are due after it. Returns `None` if the
    /// entry could not be decoded, and a peer's snapshot has replaced the state instead.
    async fn apply_entry(
        &mut self,
        id: LogId,
        payload: RaftPayload,
        is_proposer: bool,
    ) -> io::Result<Option<Applied>> {
        // In simulation, delay the entry to expose races.
        if buggify(BuggifyPoint::ApplyWaits) {
            buggify::random_delay::<R>().await;
        }
        self.checkpoint_if_over_dirty_limit().await?;
        #[cfg(any(test, feature = "plant"))]
        self.simulate_apply_cost(id, &payload).await;

        let previous_time = self.state.cluster_time();
        self.track_stale_entries(id, &payload, previous_time);

        // The closure runs after the entry, while the state is still locked.
        let result = self.state.apply(id, payload, |applier, outcomes, timing| {
            if let Some(journal) = &self.panic_journal {
                journal.on_applied(id.index)?;
            }
            self.record_activation(id, applier);
            self.hash_if_due(id, previous_time, applier);
            let is_hash_claimed = self.shared.state_hashes.try_claim(id.index);
            let state_to_hash = is_hash_claimed.then(|| applier.capture().guarded());

            let duplicates = applier.take_duplicate_positions();
            let dirty_bytes = take_dirty_bytes();
            Ok((Applied { outcomes, duplicates, dirty_bytes, timing }, state_to_hash))
        });
        let (applied, state_to_hash) = match result {
            Ok(EntryResult::Applied(applied)) => applied,
            Ok(EntryResult::Undecodable(undecodable)) => {
                self.install_peer_snapshot(id, undecodable).await?;
                return Ok(None);
            }
            Err(error) => return Err(self.on_apply_error(error, id, is_proposer).await),
        };

        if applied.dirty_bytes > 0 {
            self.state.on_table_write();
        }
        if let Some(state) = state_to_hash {
            self.shared.state_hashes.spawn_hash::<R>(id.index, || Ok(state));
            self.shared.state_hashes.wait_if_replaying::<R>().await;
        }
        Ok(Some(applied))
    }

    /// Does the bookkeeping for an entry with commands. Then it loads the leader's snapshot if that
    /// shortens a long backlog, and yields if `slice` is used up.
    async fn after_batch(
        &mut self,
        id: LogId,
        batch: ProposalBatch,
        Applied { outcomes, duplicates, dirty_bytes, timing }: Applied,
        slice: &mut TimeSlice<R>,
    ) -> io::Result<()> {
        let shared = &self.shared;
        slow_code::check_apply(&shared.warnings, &self.state.app_schema.command, &batch, timing);
        shared.compaction.add_replay_time(timing.tick + timing.apply);
        if !duplicates.is_empty() {
            shared.stats.record_retries(count_session_retries(id, &batch, &duplicates));
        }

        let now_us = shared.uptime.now_us();
        shared.compaction.on_applied(id.index, batch.bytes().len(), dirty_bytes, now_us);
        let now = R::Instant::now();
        shared.stats.apply_window.record(count_commands(&outcomes), now - slice.entry_start);
        slice.entry_start = now;

        let time = self.state.cluster_time().unwrap_or_default();
        shared.change_buffer.push(id.index, time, batch, outcomes, duplicates);

        // With a long backlog, jump ahead to a snapshot from the leader if one is waiting.
        if shared.compaction.unapplied.is_full() {
            Box::pin(self.load_offered_snapshot(id)).await?;
        }

        // One call may work off a long backlog, so report the progress as it is made.
        if now - slice.start >= TIME_SLICE {
            self.record_applied(slice);
            self.shared.stats.slice_applied.notify_waiters();
            yield_now().await;
            slice.start_us = self.shared.uptime.now_us();
            slice.start = R::Instant::now();
        }
        Ok(())
    }

    /// Hashes the state after entry `id` in the background, if the replay check has recorded a hash
    /// for that entry, or if it is the first entry of a minute. `previous_time` is the cluster time
    /// before the entry.
    fn hash_if_due(&self, id: LogId, previous_time: Option<Time>, applier: &Applier) {
        if let Some(check) = &self.replay_check
            && check.own_position() == Some(id)
        {
            check.on_replayed::<R>(applier);
        }

        let timed = &self.shared.state_hashes.timed;
        if let Some((previous_time, time)) = previous_time.zip(applier.time())
            && timed.is_due(previous_time, time)
        {
            let state = applier.capture().guarded();
            timed.spawn_hash::<R>(id.index, || Ok(state));
        }
    }

    /// Records whether entry `id` has activated an application version. This must run under the
    /// state's lock, where the cached version is still the previous one.
    fn record_activation(&self, id: LogId, applier: &Applier) {
        if let Some((previous, current)) = self.state.version().zip(applier.version())
            && previous.app_version < current.app_version
        {
            self.shared.compaction.on_activation(id.index, previous.app_version);
        }
    }

    /// If `error` is a panic in `entry`, records it and returns an error that describes it.
    /// `is_proposer` tells whether this process appended the entry as the leader.
    async fn on_apply_error(&self, error: io::Error, entry: LogId, is_proposer: bool) -> io::Error {
        let (ErrorCode::Panicked, Some(journal)) =
            (ErrorCode::from_io(&error), self.panic_journal.clone())
        else {
            return error;
        };
        let command = self.state.panic.command();
        let vote = self.log.state().vote;
        let recorded = R::blocking(move || journal.on_panic(entry, command, is_proposer, vote));
        let Ok(reason) = recorded.await else { return error };
        self.state.fail(reason.clone());
        io::Error::other(reason)
    }

    /// Reports the entries that `slice` has gained since its last report.
    fn record_applied(&self, slice: &mut TimeSlice<R>) {
        let Some(indexes) = slice.indexes.take() else { return };
        self.shared.stats.record_applied(mem::take(&mut slice.commands), indexes, slice.start_us);
        if let Some(time) = self.state.cluster_time() {
            self.shared.clock.observe(time, slice.start_us);
        }
    }

    /// Waits for the time that the simulator charges for the commands in `payload`. The `plant`
    /// feature compiles in such test hooks.
    #[cfg(any(test, feature = "plant"))]
    async fn simulate_apply_cost(&self, id: LogId, payload: &RaftPayload) {
        use crate::runtime::test_hooks::apply_cost::{apply_cost, simulate_call};

        if self.state.simulated_lock.try_write().is_err() {
            self.state.waits_for_readers.store(true, std::sync::atomic::Ordering::Relaxed);
            drop(self.state.simulated_lock.write().await);
            self.state.waits_for_readers.store(false, std::sync::atomic::Ordering::Relaxed);
        }

        let node_id = self.fetcher.as_ref().map(|fetcher| fetcher.node_id);
        let (Some(node_id), EntryPayload::Normal(batch)) = (node_id, payload) else { return };
        if apply_cost(node_id).is_zero() {
            return;
        }
        let mut timing = ApplyTiming::default();
        for nth in 0..batch.proposals().filter(|proposal| !proposal.command().is_empty()).count() {
            self.state.running_call.begin(position(id.index, nth));
            timing.apply += simulate_call::<R>(apply_cost, node_id).await;
        }
        slow_code::check_apply(
            &self.shared.warnings,
            &self.state.app_schema.command,
            batch,
            timing,
        );
    }
}

/// Counts the outcomes that belong to commands of the application.
fn count_commands(outcomes: &[Outcome]) -> usize {
    let is_internal = |outcome: &Outcome| matches!(outcome, Outcome::NoResult | Outcome::Opened(_));
    outcomes.iter().filter(|outcome| !is_internal(outcome)).count()
}

/// Counts the duplicates that were the library's own retries. Duplicates with an idempotency key
/// are excluded, because callers are expected to resend those.
fn count_session_retries(id: LogId, batch: &ProposalBatch, duplicates: &[u64]) -> u64 {
    let is_session_duplicate = |(nth, proposal): &(usize, Proposal)| {
        matches!(proposal.kind(), ProposalKind::Session { .. })
            && duplicates.binary_search(&position(id.index, *nth)).is_ok()
    };
    batch.proposals().enumerate().filter(is_session_duplicate).count() as u64
}

/// Completes a local proposal whose entry was not applied here, because a peer's snapshot covers
/// it. Its outcome is unknown here, but a retry will retrieve it.
fn respond_unknown<R: Runtime>(
    responder: Option<ApplyResponder<TypeConfig<R>>>,
    batch: Option<&ProposalBatch>,
) {
    if let Some(responder) = responder {
        let count = batch.map_or(0, |batch| batch.proposals().count());
        responder.send(vec![Outcome::NoResult; count]);
    }
}
