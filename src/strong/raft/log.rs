//! Implements openraft's log storage on top of [`LogStore`].
//!
//! This adapter converts entries and callbacks. The store does the caching, group commit and fsync.
//!
//! # Invariants
//!
//! - Votes and truncations are durable before their calls return. An append is acknowledged to
//!   openraft after its fsync.
//! - A purge does not wait for the disk, because openraft sends no heartbeats during the call. A
//!   crash may undo the purge, which is harmless because the snapshot is durable.
//! - Disk reads run on a blocking thread.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::{Arc, Weak},
};

use futures_util::{Stream, stream};
use openraft::{
    LogState, OptionalSend, RaftLogReader,
    alias::{EntryOf, LogIdOf, VoteOf},
    storage::{IOFlushed, RaftLogStorage},
};
use tokio::sync::oneshot;

use super::{
    network::RaftClientFactory,
    read_ahead::{self, read_entries},
    slow_vote::SlowDiskElection,
    types::{
        TypeConfig, log_id_from_raft, log_id_to_raft, to_record, vote_from_raft, vote_to_raft,
    },
};
use crate::{
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    storage::{FlushCallback, LogStore, Record},
    strong::stats::NodeStats,
};

/// The Raft log. Clones share the store.
pub(crate) struct RaftLog<R: Runtime> {
    store: Arc<dyn LogStore>,
    /// The size limit for the entries in one `AppendEntries` request.
    append_bytes_max: u64,
    stats: Arc<NodeStats<R>>,
    /// Set only on the instance that writes, not on the clones that read the log.
    slow_election: Option<Arc<SlowDiskElection<R>>>,
}

impl<R: Runtime> Clone for RaftLog<R> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            append_bytes_max: self.append_bytes_max,
            stats: self.stats.clone(),
            slow_election: None,
        }
    }
}

impl<R: Runtime> RaftLog<R> {
    pub(crate) fn new(
        store: Arc<dyn LogStore>,
        append_bytes_max: u64,
        stats: Arc<NodeStats<R>>,
    ) -> Self {
        Self { store, append_bytes_max, stats, slow_election: None }
    }

    /// Attaches a [`SlowDiskElection`], which is notified of each vote and lives as long as
    /// openraft owns this log. Returns a handle for giving it the Raft metrics later.
    pub(crate) fn with_network(
        self,
        client_factory: &RaftClientFactory<R>,
    ) -> (Self, Weak<SlowDiskElection<R>>) {
        let election = client_factory.slow_disk_election();
        let weak = Arc::downgrade(&election);
        (Self { slow_election: Some(election), ..self }, weak)
    }

    /// Waits until a write is durable, and records its latency.
    async fn write_durably(&self, write: impl FnOnce(FlushCallback)) -> io::Result<()> {
        let start_us = self.stats.start_log_write();
        let result = wait_durable(write).await;
        self.stats.finish_log_write(start_us);
        result.map_err(|error| self.stats.record_disk_error(error))
    }

    /// Reads the entries that openraft is about to apply. See [`read_ahead`].
    async fn read_for_apply(
        &self,
        mut range: Range<u64>,
    ) -> Vec<io::Result<EntryOf<TypeConfig<R>>>> {
        let mut entries = Vec::new();
        while !range.is_empty() {
            let read = read_entries(&self.store, &self.stats, range.clone(), self.append_bytes_max);
            let mut chunk = match read.await {
                Ok(chunk) => chunk,
                Err(error) => return vec![Err(error)],
            };
            let Some(last) = chunk.last() else { break };
            range.start = last.log_id.index + 1;
            read_ahead::unload_if_large::<R>(&mut chunk);
            entries.extend(chunk.into_iter().map(Ok));
        }
        entries
    }
}

fn to_range(bounds: &impl RangeBounds<u64>) -> Range<u64> {
    let from = match bounds.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match bounds.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    from..to.max(from)
}

/// Starts `write` with a flush callback, and waits until it is durable.
pub(crate) async fn wait_durable(write: impl FnOnce(FlushCallback)) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    write(Box::new(move |result| drop(sender.send(result))));
    receiver.await.map_err(|_dropped| {
        io::Error::other("the log store discarded a write without confirming that it was durable")
    })?
}

impl<R: Runtime> RaftLogReader<TypeConfig<R>> for RaftLog<R> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf<TypeConfig<R>>>, io::Error> {
        read_entries(&self.store, &self.stats, to_range(&range), u64::MAX).await
    }

    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<EntryOf<TypeConfig<R>>>> + OptionalSend {
        stream::iter(self.read_for_apply(to_range(&range)).await)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<EntryOf<TypeConfig<R>>>, io::Error> {
        read_entries(&self.store, &self.stats, start..end, self.append_bytes_max).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<TypeConfig<R>>>, io::Error> {
        // Injected bug `VoteForgotten`: forget the vote on restart.
        let vote = if !bug_injected(Bug::VoteForgotten) { self.store.state().vote } else { None };
        Ok(vote.map(vote_to_raft::<R>))
    }
}

impl<R: Runtime> RaftLogStorage<TypeConfig<R>> for RaftLog<R> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig<R>>, io::Error> {
        let state = self.store.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id_to_raft::<R>),
            last_log_id: state.last.map(log_id_to_raft::<R>),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig<R>>) -> Result<(), io::Error> {
        let started = R::Instant::now();
        self.write_durably(|done| self.store.save_vote(vote_from_raft::<R>(vote), done)).await?;
        if let Some(election) = &self.slow_election {
            election.on_vote_persisted(vote, R::Instant::now() - started).await;
        }
        Ok(())
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogIdOf<TypeConfig<R>>>,
    ) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.store.save_committed(log_id_from_raft::<R>(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<TypeConfig<R>>>, io::Error> {
        let state = self.store.state();
        // Injected bug `CommittedTooFar`: treat the whole log as committed.
        let committed =
            if !bug_injected(Bug::CommittedTooFar) { state.committed } else { state.last };
        Ok(committed.map(log_id_to_raft::<R>))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        flushed: IOFlushed<TypeConfig<R>>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig<R>>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records: Vec<_> = entries.into_iter().map(to_record::<R>).collect();

        let index = |record: Option<&Record>| record.map_or(0, |record| record.id.index);
        let first = index(records.first());
        let last = index(records.last());
        let stats = self.stats.clone();
        let start_us = self.stats.start_log_write();
        let on_flushed = move |result: io::Result<()>| {
            stats.finish_log_append(first..=last, start_us);
            flushed.io_completed(result.map_err(|error| stats.record_disk_error(error)));
        };
        self.store.append(records, Box::new(on_flushed));
        Ok(())
    }

    async fn truncate_after(
        &mut self,
        last: Option<LogIdOf<TypeConfig<R>>>,
    ) -> Result<(), io::Error> {
        let last = last.as_ref().map(log_id_from_raft::<R>);
        self.write_durably(|done| self.store.truncate_after(last, done)).await
    }

    async fn purge(&mut self, upto: LogIdOf<TypeConfig<R>>) -> Result<(), io::Error> {
        let stats = self.stats.clone();
        let start_us = self.stats.start_log_write();
        let on_flushed = move |result: io::Result<()>| {
            stats.finish_log_write(start_us);
            // A failed purge closes the store, so the next write stops the node.
            drop(result.map_err(|error| stats.record_disk_error(error)));
        };
        self.store.purge(log_id_from_raft::<R>(&upto), Box::new(on_flushed));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;
    use openraft::EntryPayload;

    use super::*;
    use crate::strong::stats::uptime::Uptime;
    use crate::{
        command::{
            batch::ProposalBatch,
            proposal::{Proposal, ProposalKind},
        },
        runtime::TokioRuntime,
        storage::{LogEngine, open_log},
        strong::raft::types::payload_bytes,
        types::ids::LogId,
    };

    const BYTES: usize = 24 << 10;

    /// Returns a log of 1,000 entries of `BYTES` each, which is more than its cache holds.
    async fn large_log(dir: &tempfile::TempDir) -> RaftLog<TokioRuntime> {
        let store = open_log(LogEngine::Wal, dir.path()).unwrap();
        let origin = || ProposalKind::Session { session_id: 1, sequence: 1, retry_floor: 0 };
        let records = (0..1_000).map(|index| {
            let batch = ProposalBatch::new(&[&Proposal::new(1, origin(), &vec![0; BYTES])], None);
            let log_id = log_id_to_raft::<TokioRuntime>(LogId { term: 1, index });
            to_record::<TokioRuntime>(openraft::Entry {
                log_id,
                payload: EntryPayload::Normal(batch),
            })
        });
        wait_durable(|done| store.append(records.collect(), done)).await.unwrap();
        RaftLog::new(store, 1 << 20, Arc::new(NodeStats::new(Uptime::start())))
    }

    #[tokio::test]
    async fn large_entries_wait_for_apply_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = large_log(&dir).await;
        let waiting: Vec<_> = log.entries_stream(0..1_000).await.try_collect().await.unwrap();
        assert_eq!(waiting.len(), 1_000);
        assert_eq!(waiting.iter().map(payload_bytes::<TokioRuntime>).sum::<u64>(), 0);

        let stored = log.try_get_log_entries(0..1_000).await.unwrap();
        for (entry, stored) in waiting.into_iter().zip(stored) {
            assert_eq!(read_ahead::reload(entry, &log.store, &log.stats).await.unwrap(), stored);
        }
    }

    /// Small batches would keep a follower with a slow fsync from catching up.
    #[tokio::test]
    async fn cached_and_uncached_entries_are_read_in_full_batches() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = large_log(&dir).await;
        let mut count = async |from| log.limited_get_log_entries(from, 1_000).await.unwrap().len();
        assert_eq!([count(0).await, count(900).await], [(1 << 20) / BYTES; 2]);
        assert_eq!(log.try_get_log_entries(0..1_000).await.unwrap().len(), 1_000);
    }
}
