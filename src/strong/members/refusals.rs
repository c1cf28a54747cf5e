//! What a node refuses while another cluster lives that was once the same as its own.
//!
//! Owns [`Refusals`].
//!
//! Does not: look for that cluster; `schism` does.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::base::error::Error;

/// How long a caller's word counts, in microseconds. A member that looks for this node calls again within seconds.
const SAID_US: u64 = 30_000_000;

/// How long the restart of another member may take, in microseconds.
const RESTART_US: u64 = 15_000_000;

/// What this node refuses, and why.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    /// Whether there is anything: hardly ever, and every request asks.
    any: AtomicBool,
    /// Whether this node has not looked yet since its start, and has to.
    unaware: AtomicBool,
    /// Writes, while another cluster that was the same one serves.
    writes: Mutex<Option<(String, u64)>>,
    /// Everything: this node's state is not the cluster's. And when it was last said, in microseconds since the start.
    all: Mutex<Option<(String, u64)>>,
    /// Members that belong to another cluster by now.
    left: Mutex<BTreeSet<u64>>,
    /// Since when only a recovered cluster says that this node was removed, in microseconds since the start.
    left_behind_us: Mutex<Option<u64>>,
    /// Whether this node has followed a leader since its start. So its own cluster lives, though others may be away.
    led: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Refusals {
    /// `recovered`: there may be another cluster.
    pub(in crate::strong) fn new(recovered: bool) -> Self {
        Self {
            any: AtomicBool::new(recovered),
            unaware: AtomicBool::new(recovered),
            ..Self::default()
        }
    }

    /// The members that belong to another cluster by now.
    pub(super) fn left(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        lock(&self.left)
    }

    /// Whether this node has followed a leader since its start.
    pub(super) fn was_led(&self) -> bool {
        self.led.load(Ordering::Relaxed)
    }

    /// # Errors
    /// Definite: nothing is read or written here now.
    pub(in crate::strong) fn may_read(&self) -> Result<(), Error> {
        if !self.any.load(Ordering::Relaxed) {
            return Ok(());
        }
        lock(&self.all).clone().map_or(Ok(()), |(why, _)| Err(Error::Unavailable(why)))
    }

    /// As [`may_read`](Self::may_read), but also fails while only writes are refused.
    pub(in crate::strong) fn may_write(&self) -> Result<(), Error> {
        if !self.any.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.may_read()?;
        if self.unaware.load(Ordering::Relaxed) {
            // The caller retries after this error, here or on another node.
            return Err(Error::NotLeader { leader: None });
        }
        lock(&self.writes).clone().map_or(Ok(()), |(why, _)| Err(Error::Unavailable(why)))
    }

    /// This node's cluster has a leader. Right after its start, a node only remembers one.
    pub(in crate::strong) fn are_led(&self, now_us: u64) {
        self.led.fetch_or(now_us >= RESTART_US, Ordering::Relaxed);
    }

    /// A recovered cluster says now that this node was removed. Returns whether that has to be believed: it was first said at least
    /// [`RESTART_US`] ago, and this node's cluster has shown no leader since the start.
    pub(in crate::strong) fn was_left(&self, now_us: u64) -> bool {
        let since = *lock(&self.left_behind_us).get_or_insert(now_us);
        !self.led.load(Ordering::Relaxed) && now_us - since >= RESTART_US
    }

    pub(super) fn refuse_all(&self, why: String, now_us: u64) {
        let mut all = lock(&self.all);
        *all = Some((why, now_us));
        self.any.store(true, Ordering::Relaxed);
    }

    /// Whether everything is refused. The refusal lapses after [`SAID_US`], unless the node that caused it calls again.
    pub(super) fn refuses_all(&self, now_us: u64) -> bool {
        let mut all = lock(&self.all);
        all.take_if(|(_, said_us)| now_us.saturating_sub(*said_us) > SAID_US);
        all.is_some()
    }

    pub(super) fn refuse_writes(&self, why: String, now_us: u64) {
        *lock(&self.writes) = Some((why, now_us));
        self.unaware.store(false, Ordering::Relaxed);
        self.any.store(true, Ordering::Relaxed);
    }

    /// Notes that no other cluster serves now. That cluster may only be between two leaders, so writes are accepted again a while later.
    /// Returns whether they are.
    pub(super) fn accept_writes(&self, now_us: u64) -> bool {
        let all = lock(&self.all);
        let mut writes = lock(&self.writes);
        writes.take_if(|(_, found_us)| now_us.saturating_sub(*found_us) >= RESTART_US);
        self.unaware.store(false, Ordering::Relaxed);
        self.any.store(all.is_some() || writes.is_some(), Ordering::Relaxed);
        writes.is_none()
    }
}
