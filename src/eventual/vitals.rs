//! What a replica notices about its disk and about the other members.
//!
//! Owns [`Vitals`]: since when the log has waited for the disk, since when each member has promised nothing, and the warnings.
//!
//! Invariant: ages are measured on this process's own clock. A wrong date, here or elsewhere, changes none of them.
//!
//! Does not: judge; [`why`](crate::why) does.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    facts::{Explained, Fact},
    health::{DISK_HANGS, hung_disk},
    runtime::{Instant, Runtime},
    serve::snapshot_transfer,
    warnings::{Cause, Warnings},
};

/// See the module.
pub(super) struct Vitals<R: Runtime> {
    syncing: Mutex<Option<R::Instant>>,
    /// For each member: how many of its promises had counted, and since when.
    promised: Mutex<BTreeMap<u64, (u64, R::Instant)>>,
    /// Whether the newest snapshot has to be written again.
    is_damaged: AtomicBool,
    warnings: Warnings<R>,
}

impl<R: Runtime> Vitals<R> {
    pub(super) fn new() -> Self {
        let (syncing, promised) = (Mutex::default(), Mutex::default());
        Self {
            syncing,
            promised,
            is_damaged: AtomicBool::new(false),
            warnings: Warnings::default(),
        }
    }

    /// A write to the log begins, or has ended.
    pub(super) fn waits_for_disk(&self, waits: bool) {
        *self.syncing.lock().unwrap_or_else(PoisonError::into_inner) = waits.then(R::Instant::now);
    }

    /// How long that write has taken so far.
    pub(super) fn log_waits(&self) -> Duration {
        let since = *self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| R::Instant::now() - since)
    }

    /// For how long no promise of each member has counted, at most since the first call. Call it regularly.
    pub(super) fn silent_for(
        &self,
        counted: impl Iterator<Item = (u64, u64)>,
    ) -> BTreeMap<u64, Duration> {
        let now = R::Instant::now();
        let mut promised = self.promised.lock().unwrap_or_else(PoisonError::into_inner);
        let since = |(node, count)| {
            let same = promised.get(&node).filter(|(known, _)| *known == count);
            (node, same.copied().unwrap_or((count, now)))
        };
        *promised = counted.map(since).collect();
        promised.iter().map(|(node, (_, since))| (*node, now - *since)).collect()
    }

    /// The newest snapshot is damaged on the disk.
    pub(super) fn found(&self, damage: &Explained) {
        self.warnings.raise(Cause::Damaged, snapshot_transfer::renewed(damage));
        self.is_damaged.store(true, Relaxed);
    }

    /// Whether a new snapshot has to replace a damaged one. It says so once.
    pub(super) fn takes_damage(&self) -> bool {
        self.is_damaged.swap(false, Relaxed)
    }

    /// What is wrong now. A warning that is new is logged.
    pub(super) fn warnings(&self) -> impl Iterator<Item = Explained> + '_ {
        self.warnings.set(Cause::DiskHangs, hung_disk(self.log_waits(), DISK_HANGS));
        let all = [(Cause::DiskHangs, Fact::DiskHangs), (Cause::Damaged, Fact::Damaged)];
        all.into_iter()
            .filter_map(|(cause, fact)| Some(fact.because(self.warnings.sentence(cause)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{AsyncRuntime, TokioRuntime};

    /// A node was restarted while the others were away. It had "not heard of" them for 57 years.
    #[tokio::test(start_paused = true)]
    async fn a_member_is_silent_since_its_last_promise_or_since_the_start() {
        let vitals = Vitals::<TokioRuntime>::new();
        vitals.silent_for([(2, 0), (3, 0)].into_iter());
        TokioRuntime::sleep(Duration::from_secs(7)).await;
        let silent = vitals.silent_for([(2, 0), (3, 5)].into_iter());
        assert_eq!(silent, [(2, Duration::from_secs(7)), (3, Duration::ZERO)].into());
    }
}
