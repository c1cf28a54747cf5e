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
    base::{
        fact::{Explained, Fact},
        runtime::{Instant, Runtime},
    },
    eventual::replica::peer::Promises,
    facts::health::{DISK_HANGS, hung_disk},
    serve::{
        snapshot_transfer::Renewal,
        warnings::{Cause, Warnings},
    },
};

/// See the module.
pub(in crate::eventual) struct Vitals<R: Runtime> {
    syncing: Mutex<Option<R::Instant>>,
    /// Each member's promises at the last look, and when one last was of use.
    promised: Mutex<BTreeMap<u64, (Promises, R::Instant)>>,
    /// Whether the newest snapshot has to be written again.
    is_damaged: AtomicBool,
    renewal: Renewal<R>,
    warnings: Warnings<R>,
}

impl<R: Runtime> Vitals<R> {
    pub(in crate::eventual) fn new() -> Self {
        let (syncing, promised) = (Mutex::default(), Mutex::default());
        Self {
            syncing,
            promised,
            is_damaged: AtomicBool::new(false),
            renewal: Renewal::default(),
            warnings: Warnings::default(),
        }
    }

    /// A write to the log begins, or has ended.
    pub(in crate::eventual) fn waits_for_disk(&self, waits: bool) {
        *self.syncing.lock().unwrap_or_else(PoisonError::into_inner) = waits.then(R::Instant::now);
    }

    /// How long that write has taken so far.
    pub(in crate::eventual) fn log_waits(&self) -> Duration {
        let since = *self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| R::Instant::now() - since)
    }

    /// For how long each member has promised nothing of use, at most since the first call. Call it regularly.
    pub(in crate::eventual) fn silent_for(
        &self,
        all: impl Iterator<Item = (u64, Promises)>,
    ) -> BTreeMap<u64, Duration> {
        let now = R::Instant::now();
        let mut promised = self.promised.lock().unwrap_or_else(PoisonError::into_inner);
        let since = |(node, promises): (u64, Promises)| {
            let same = promised.get(&node).filter(|(before, _)| !promises.are_news_after(*before));
            (node, (promises, same.map_or(now, |(_, since)| *since)))
        };
        *promised = all.map(since).collect();
        promised.iter().map(|(node, (_, since))| (*node, now - *since)).collect()
    }

    /// The newest snapshot is damaged on the disk.
    pub(in crate::eventual) fn found(&self, damage: &Explained) {
        self.is_damaged.fetch_or(self.renewal.is_due(&self.warnings, damage), Relaxed);
    }

    /// Whether a new snapshot has to replace a damaged one. It says so once.
    pub(in crate::eventual) fn takes_damage(&self) -> bool {
        self.is_damaged.swap(false, Relaxed)
    }

    /// What is wrong now. A warning that is new is logged.
    pub(in crate::eventual) fn warnings(&self) -> impl Iterator<Item = Explained> + '_ {
        self.warnings.set(Cause::DiskHangs, hung_disk(self.log_waits(), DISK_HANGS));
        let all = [(Cause::DiskHangs, Fact::DiskHangs), (Cause::Damaged, Fact::Damaged)];
        all.into_iter()
            .filter_map(|(cause, fact)| Some(fact.because(self.warnings.sentence(cause)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::runtime::{AsyncRuntime, TokioRuntime};
    use crate::eventual::replica::stamp::Stamp;

    /// A node was restarted while the others were away. It had "not heard of" them for 57 years.
    #[tokio::test(start_paused = true)]
    async fn a_member_is_silent_since_its_last_promise_or_since_the_start() {
        let vitals = Vitals::<TokioRuntime>::new();
        let said = |last, count, is_awaited| Promises { last: Stamp(last), count, is_awaited };
        vitals.silent_for((2..=5).map(|node| (node, said(0, 0, false))));
        TokioRuntime::sleep(Duration::from_secs(7)).await;
        let (away, well) = (said(0, 0, true), said(9, 5, true));
        let (clock_behind, disk_hangs) = (said(0, 5, false), said(0, 5, true));
        let silent = vitals.silent_for((2..).zip([away, well, clock_behind, disk_hangs]));
        assert_eq!(silent.values().map(Duration::as_secs).collect::<Vec<_>>(), [7, 0, 0, 7]);
    }
}
