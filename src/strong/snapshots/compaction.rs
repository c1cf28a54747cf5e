//! When a snapshot is due because the log has grown.
//!
//! Owns [`Compaction`], the count of what was applied. openraft
//! counts entries; but an entry may hold one small command or a batch of many, and what a restart reads, and a
//! disk holds, is bytes.
//!
//! In: the bytes of each entry applied, the bytes of each snapshot. Out: whether a snapshot is due.
//!
//! Invariants
//! - A snapshot is due when as many bytes were applied as the last one has, and no fewer than
//!   `Config::snapshot_bytes`. So all snapshots together cost the disk no more than the log does (Ongaro's
//!   dissertation, section 5.1.3).
//! - It is due earlier if the user's code is slow, because a start runs that code again for all entries since the last one.
//! - A state with tables is saved earlier, if much of it is in memory alone: see [`Backlog`].
//! - What is applied while a snapshot is taken counts for that one.
//!
//! Does not: decide what is purged, [`Retention`] does; or take snapshots, `take` does.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use super::{backlog::Backlog, retention::Retention};
use crate::base::config::Config;

/// How long the user's code may have run since the last snapshot: this, and a second for so many bytes of that snapshot.
const REPLAY: Duration = Duration::from_secs(10);
const BYTES_A_SECOND: u64 = 10 << 20;

#[derive(Debug)]
pub(crate) struct Compaction {
    pub(in crate::strong) retention: Retention,
    pub(in crate::strong) backlog: Backlog,
    counts: Mutex<Counts>,
    /// Told when there may be something to order.
    pub(super) changed: Notify,
}

#[derive(Debug)]
struct Counts {
    snapshot_bytes: u64,
    /// Since the last snapshot, and how many may be.
    fresh: u64,
    distance: u64,
    last_bytes: u64,
    /// How long the user's code has run since then.
    worked: Duration,
    snapshot_is_due: bool,
    /// Why there was no room for one.
    no_room: Option<String>,
}

impl Compaction {
    /// Of a state that was loaded from a snapshot up to this entry.
    pub(crate) fn new(config: &Config, snapshot: u64) -> Arc<Self> {
        let counts = Counts {
            snapshot_bytes: config.snapshot_bytes,
            fresh: 0,
            distance: config.snapshot_bytes,
            last_bytes: 0,
            worked: Duration::ZERO,
            snapshot_is_due: false,
            no_room: None,
        };
        let retention = Retention::new(config, snapshot);
        Arc::new(Self {
            retention,
            backlog: Backlog::default(),
            counts: Mutex::new(counts),
            changed: Notify::new(),
        })
    }

    /// The entry of this index was applied, with so many bytes. What it has changed in tables takes so much memory.
    pub(in crate::strong) fn applied(&self, index: u64, bytes: usize, held: u64, now_us: u64) {
        let bytes = bytes as u64;
        let has_more = self.backlog.changed(held, now_us);
        if self.counts().add(bytes) | self.retention.applied(index, bytes) | has_more {
            self.changed.notify_one();
        }
    }

    /// The user's code has run so long for an entry.
    pub(in crate::strong) fn worked(&self, time: Duration) {
        let mut counts = self.counts();
        counts.worked += time;
        if counts.worked >= REPLAY + Duration::from_secs(counts.last_bytes / BYTES_A_SECOND) {
            (counts.worked, counts.snapshot_is_due) = (Duration::ZERO, true);
            self.changed.notify_one();
        }
    }

    /// Records a new snapshot of this size, whether or not this module ordered it.
    pub(in crate::strong) fn taken(&self, bytes: u64) {
        let mut counts = self.counts();
        counts.distance = bytes.max(counts.snapshot_bytes);
        (counts.fresh, counts.last_bytes, counts.worked) = (0, bytes, Duration::ZERO);
    }

    /// About how large the next snapshot may be.
    pub(super) fn last_bytes(&self) -> u64 {
        self.counts().last_bytes
    }

    /// There was no room for a snapshot. It is tried again when as much was applied as before it.
    pub(in crate::strong) fn put_off(&self, reason: String) {
        let mut counts = self.counts();
        (counts.fresh, counts.no_room) = (0, Some(reason));
    }

    /// Why there was no room for a snapshot since this was asked last.
    pub(in crate::strong) fn no_room(&self) -> Option<String> {
        self.counts().no_room.take()
    }

    /// Looks whether there is more to order, or whether it is time to end.
    pub(in crate::strong) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Whether to ask for a snapshot. Said once.
    pub(super) fn snapshot_is_due(&self) -> bool {
        std::mem::take(&mut self.counts().snapshot_is_due)
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    /// Says whether a snapshot has become due.
    fn add(&mut self, bytes: u64) -> bool {
        let was_due = self.fresh >= self.distance;
        self.fresh += bytes;
        let is_due = self.fresh >= self.distance && !was_due;
        self.snapshot_is_due |= is_due;
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After 500 ticks of a second each, a node did not start for minutes.
    #[test]
    fn slow_code_makes_a_snapshot_due() {
        let pace = Compaction::new(&Config::default(), 0);
        let due = |seconds| {
            pace.worked(Duration::from_secs(seconds));
            pace.snapshot_is_due()
        };
        assert_eq!([due(9), due(1), due(9)], [false, true, false]);
        pace.taken(1 << 30);
        assert_eq!([due(111), due(1)], [false, true], "a large state takes long to write");
    }

    /// With a state that is larger than the log, a snapshot for each 64 MiB would write it again and again.
    #[tokio::test]
    async fn large_snapshots_are_further_apart() {
        let pace = Compaction::new(&Config { snapshot_bytes: 100, ..Config::default() }, 0);
        let due = |bytes| {
            pace.applied(1, bytes, 0, 0);
            futures_util::FutureExt::now_or_never(pace.changed.notified()).is_some()
                && pace.snapshot_is_due()
        };
        assert_eq!([due(60), due(39), due(1)], [false, false, true]);
        assert_eq!([due(99), due(7_000)], [false, false], "asked for once");
        pace.taken(250);
        assert_eq!([due(100), due(149), due(1)], [false, false, true]);
        pace.taken(7_000);
        assert!(!due(500));
        // The state has shrunk, and an operator took a snapshot of it.
        pace.taken(3);
        assert_eq!([due(99), due(1)], [false, true]);
    }
}
