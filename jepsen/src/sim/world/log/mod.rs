//! Runs the library's real write-ahead log on a [`SimDisk`].
//!
//! [`SimLog`] forwards each write to the real log, and drives its group commit in simulated time.
//! At most one fsync is in flight, and it covers all writes submitted before it started.
//!
//! Every write is reported to the oracles. Fsyncs and acknowledgements are reported separately, so
//! the oracles can distinguish data that is durable from data that the node believes to be.
//!
//! A [`LogBug`] acknowledges writes early or hides disk errors, to verify that the simulation
//! detects this. Bugs inside the log itself are injected by the library.

use std::{
    fmt, io, mem,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::{
    StartError,
    inspect::{self, Content},
    storage::{Batch, Disk, FlushCallback, LogId, LogState, LogStore, Record, SteppedLog, Vote},
};

pub use super::bug_kind::LogBug;
use super::{
    Stream,
    disk::{
        InjectedDiskBug, SimDisk,
        file_system::{SimFileSystem, WAL_DIR},
    },
};
use crate::{
    machine::digest::digest,
    sim::{Host, LoggedEntry, Observation, world},
};

/// The segment size. It is small so that a run of a few seconds fills many segments.
const SEGMENT_BYTES: u64 = 16 << 10;

/// The delay before each step of background segment maintenance.
const MAINTENANCE_DELAY: Range<Duration> = Duration::ZERO..Duration::from_millis(5);

/// A write-ahead log on a simulated disk. Clones refer to the same log.
#[derive(Clone)]
pub struct SimLog(Arc<SimLogInner>);

struct SimLogInner {
    node: Host,
    disk: SimDisk,
    files: SimFileSystem,
    bug: Option<LogBug>,
    log: SteppedLog,
    batch_state: Mutex<BatchState>,
}

#[derive(Default)]
struct BatchState {
    /// The completion callbacks of the next batch, kept so that an injected bug can call them
    /// early.
    waiting: Vec<CompletionSlot>,
    /// Whether the next batch contains a vote.
    has_vote: bool,
    syncing: bool,
    failed: bool,
    maintenance_scheduled: bool,
}

/// Holds a completion callback until either the log or an injected bug calls it.
type CompletionSlot = Arc<Mutex<Option<FlushCallback>>>;

fn complete(slot: &CompletionSlot, result: io::Result<()>) {
    let done = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(done) = done {
        done(result);
    }
}

fn state_digest(state: &LogState) -> u64 {
    let vote = state.vote.map(|vote| (vote.term, vote.voted_for, vote.committed));
    digest((vote, state.committed, state.purged, state.last))
}

/// Summarizes an entry for the oracles.
fn summarize_entry(record: &Record) -> LoggedEntry {
    let voters = match inspect::content(record) {
        Ok(Content::Membership { voters }) => Some(voters),
        Ok(Content::Batch(_)) => {
            world::reach("commands were batched in one entry");
            None
        }
        _ => None,
    };
    LoggedEntry { id: record.id, hash: digest(&record.payload), voters }
}

impl SimLog {
    /// Opens or creates the log on `disk`, and reports its contents to the oracles.
    ///
    /// # Errors
    /// Fails if the real log cannot be opened or read.
    pub fn open(node: Host, disk: &SimDisk, bug: Option<LogBug>) -> Result<Self, StartError> {
        let disk_bug = match bug {
            Some(LogBug::SyncErrorIgnored) => Some(InjectedDiskBug::IgnoreFsyncError),
            Some(LogBug::EnospcSwallowed) => Some(InjectedDiskBug::IgnoreDiskFull),
            _ => None,
        };
        let files = SimFileSystem::new(node, disk.clone(), disk_bug);
        let log = SteppedLog::open(Arc::new(files.clone()), &disk.path(WAL_DIR), SEGMENT_BYTES)?;
        let read = log.read(0..u64::MAX, u64::MAX);
        let records = read.map_err(|source| StartError::Io {
            context: format!("read the log of node {node}"),
            source,
        })?;
        let state = log.state();
        let recovered = records.iter().map(summarize_entry).collect();
        world::trace("opened", state_digest(&state), || format!("node {node} recovered {state:?}"));
        world::observe(&Observation::Started { node, state, log: recovered });
        let batch_state = Mutex::default();
        Ok(Self(Arc::new(SimLogInner { node, disk: disk.clone(), files, bug, log, batch_state })))
    }

    fn lock(&self) -> MutexGuard<'_, BatchState> {
        self.0.batch_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers `done` for the next batch, and returns the callback to pass to the real log.
    fn register_completion(&self, done: FlushCallback) -> FlushCallback {
        let slot: CompletionSlot = Arc::new(Mutex::new(Some(done)));
        self.lock().waiting.push(slot.clone());
        Box::new(move |result| complete(&slot, result))
    }

    /// Reports a submitted write to the oracles, and starts a batch if possible.
    fn on_write(&self, observation: Option<&Observation>) {
        if self.lock().failed {
            return;
        }
        if let Some(observation) = observation {
            world::trace("write", state_digest(&self.0.log.state()), || format!("{observation:?}"));
            world::observe(observation);
        }
        self.begin_batch();
    }

    /// Writes all queued records and schedules their fsync, unless one is already in flight.
    fn begin_batch(&self) {
        if self.lock().syncing {
            return;
        }

        let state = self.0.log.state();
        let Some(batch) = self.0.log.begin() else { return };
        let (waiting, has_vote) = {
            let mut inner = self.lock();
            inner.syncing = true;
            (mem::take(&mut inner.waiting), mem::take(&mut inner.has_vote))
        };

        let node = self.0.node;
        let log = self.clone();
        let ack_early = match self.0.bug {
            Some(LogBug::UnsyncedLog) => !has_vote,
            Some(LogBug::UnsyncedVote) => has_vote,
            _ => false,
        };
        if ack_early {
            let log = self.clone();
            world::call_after(node, Duration::ZERO, move || {
                log.report_acknowledged(state);
                waiting.iter().for_each(|slot| complete(slot, Ok(())));
            });
        }

        let delay = self.0.disk.sync_time();
        world::call_after(node, delay, move || log.end_batch(state, batch));
    }

    fn end_batch(&self, state: LogState, mut batch: Batch) {
        if self.0.log.sync(&mut batch) {
            if !self.0.files.error_suppressed() {
                world::observe(&Observation::Synced { node: self.0.node, state });
            }
            self.report_acknowledged(state);
        } else {
            world::reach("a log write failed");
            self.lock().failed = true;
        }
        self.0.log.finish(batch);
        self.lock().syncing = false;
        self.begin_batch();
        self.schedule_maintenance();
    }

    fn report_acknowledged(&self, state: LogState) {
        let node = self.0.node;
        world::trace("synced", state_digest(&state), || format!("{state:?}"));
        world::observe(&Observation::Promised { node, state });
    }

    /// Schedules the preallocation of the next segment and the removal of old ones, one step at a
    /// time.
    fn schedule_maintenance(&self) {
        if mem::replace(&mut self.lock().maintenance_scheduled, true) {
            return;
        }
        let log = self.clone();
        let delay = world::draw_duration(Stream::Disk, MAINTENANCE_DELAY);
        world::call_after(self.0.node, delay, move || {
            log.lock().maintenance_scheduled = false;
            if log.0.log.maintain_segments() {
                log.schedule_maintenance();
            }
        });
    }
}

impl LogStore for SimLog {
    fn state(&self) -> LogState {
        self.0.log.state()
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        self.0.log.read(range, bytes_max)
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        self.0.log.read_recent(range, bytes_max)
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        let entries: Vec<LoggedEntry> = records.iter().map(summarize_entry).collect();
        self.0.log.append(records, self.register_completion(done));
        let observation = Observation::Appended { node: self.0.node, entries };
        let is_barrier =
            matches!(&observation, Observation::Appended { entries, .. } if entries.is_empty());
        self.on_write((!is_barrier).then_some(&observation));
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.lock().has_vote = true;
        self.0.log.save_vote(vote, self.register_completion(done));
        self.on_write(Some(&Observation::Voted { node: self.0.node, vote }));
    }

    fn save_committed(&self, upto: LogId) {
        self.0.log.save_committed(upto);
        self.on_write(Some(&Observation::Committed { node: self.0.node, upto }));
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.0.log.truncate_after(last, self.register_completion(done));
        self.on_write(Some(&Observation::Truncated { node: self.0.node, last }));
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.0.log.purge(upto, self.register_completion(done));
        self.on_write(Some(&Observation::Purged { node: self.0.node, upto }));
    }
}

impl fmt::Debug for SimLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimLog").field("node", &self.0.node).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
