//! Periodically checks the application's state for three problems, and warns about them.
//!
//! - Its clones share mutable data. See [`clone_check`](crate::machine::clone_check).
//! - It has a sequence with an arbitrary order, so the members' state hashes will differ.
//! - It is outgrowing the [memory limit](super::memory_monitor).
//!
//! A small state is checked in place, and a large one in the background. The checks take about one
//! percent of the time at most, and an unchanged state is not checked again.

use std::{sync::Arc, time::Duration};

use super::memory_monitor::MemoryMonitor;
use crate::{
    command::applier::Applier,
    encoding::payload::field_hashes::in_field,
    machine::clone_check::{clone_for_canary, find_unstable_order},
    runtime::{self, Instant, Runtime, low_priority, sync::Mutex},
    why::warnings::{WarningKind, Warnings},
};

/// The pause after a check, as a multiple of the time that the check took.
const PAUSE_FACTOR: u32 = 100;

/// An upper bound on memory copy speed (20 GB/s). A state that clones faster than this uses
/// structural sharing, as persistent collections do.
const COPY_BYTES_PER_NS_MAX: u64 = 20;

/// Schedules the checks of one node's state.
pub(crate) struct StateMonitor<R: Runtime> {
    schedule: Arc<Mutex<CheckSchedule<R>>>,
    /// The caller's progress counter at the last check.
    checked_progress: Option<u64>,
    memory: MemoryMonitor<R>,
}

struct CheckSchedule<R: Runtime> {
    /// When the next check may start, or `None` while one is running.
    next_at: Option<R::Instant>,
    /// Checks of a large state pause if cloning it turns out to copy all of it. They resume once
    /// the state has grown to this size, because it may have become cheap to clone by then.
    resume_at_bytes: u64,
}

impl<R: Runtime> StateMonitor<R> {
    pub(crate) fn new() -> Self {
        let schedule = CheckSchedule { next_at: Some(R::Instant::now()), resume_at_bytes: 0 };
        Self {
            schedule: Arc::new(Mutex::new(schedule)),
            checked_progress: None,
            memory: MemoryMonitor::new(),
        }
    }

    /// Runs or starts a check if one is due, and raises the warnings. `progress` must change
    /// whenever a command is applied. No command may be applied during the call.
    pub(crate) fn poll(&mut self, live: &Applier, progress: u64, warnings: &Warnings<R>) {
        self.memory.poll(live.clone_check().state_bytes(), live.sessions().keys_bytes(), warnings);
        if self.checked_progress != Some(progress) && self.is_due(live) {
            self.checked_progress = Some(progress);
            self.check(live, warnings);
        }
        if let Some(problem) = live.clone_check().describe() {
            let text = format!(
                "{problem}. To protect its data, the node now pauses commands while it copies the \
                 state. Replace any `Arc<RwLock<T>>`, `Arc<Mutex<T>>` or shared atomic in the state \
                 with the plain value; see docs/runbook.md#shared-state"
            );
            warnings.raise(WarningKind::SharedState, text);
        }
    }

    fn is_due(&self, live: &Applier) -> bool {
        let clones = live.clone_check();
        let schedule = self.schedule.lock();
        let Some(next_at) = schedule.next_at else { return false };
        !clones.is_shared()
            && (clones.is_small() || clones.state_bytes() >= schedule.resume_at_bytes)
            && (R::Instant::now() >= next_at || clones.canary().is_none())
    }

    fn check(&self, live: &Applier, warnings: &Warnings<R>) {
        let started = R::Instant::now();
        live.clone_check().check_if_small(live.machine());
        if !live.clone_check().is_small() {
            return self.spawn_check(live);
        }
        if let Some(field) = find_unstable_order(live.machine(), live.copy_encoding()) {
            let text = format!(
                "the state contains a collection that is serialized in an arbitrary order{}. \
                 Members will stop when they compare their states, because equal states will \
                 appear to differ. Use a `BTreeSet` or the standard `HashSet`, or sort the \
                 elements when serializing them; see docs/runbook.md#nondeterministic",
                in_field(&field)
            );
            warnings.raise(WarningKind::UnstableOrder, text);
        }
        self.schedule.lock().next_at = Some(started + (R::Instant::now() - started) * PAUSE_FACTOR);
    }

    /// Clones a large state. In the background, verifies that the previous such clone (the
    /// *canary*) has not changed, and keeps the new clone in its place.
    fn spawn_check(&self, live: &Applier) {
        let started = R::Instant::now();
        let Some(clone) = clone_for_canary(live.machine()) else { return };
        let clone_time = R::Instant::now() - started;
        let clones = live.clone_check().clone();
        // Eventual mode rolls back to clones, so it keeps a canary whatever the memory cost.
        let needs_canary = live.is_eventual();
        let schedule = self.schedule.clone();
        schedule.lock().next_at = None;
        runtime::spawn::<R>(async move {
            let check = clones.clone();
            drop(low_priority::<R, _>(move || check.replace_canary(clone)).await);
            let check_time = R::Instant::now() - started;
            if !needs_canary && is_full_copy(clone_time, clones.state_bytes()) {
                schedule.lock().resume_at_bytes = clones.state_bytes().saturating_mul(2);
                drop(low_priority::<R, _>(move || clones.release_canary()).await);
            }
            schedule.lock().next_at = Some(started + check_time * PAUSE_FACTOR);
        });
    }
}

/// Whether cloning copies much of a large state, as with a `BTreeMap`.
///
/// A canary would then double the memory use, so the caller releases it. Each clone is instead
/// hashed when it is taken, which only lengthens the pause that cloning already causes.
///
/// The clone time is compared with the state's size. The time that hashing took is no measure of
/// that size, because hashing runs at low priority and may be delayed.
fn is_full_copy(clone_time: Duration, state_bytes: u64) -> bool {
    clone_time > Duration::from_millis(1)
        && clone_time > Duration::from_nanos(state_bytes / COPY_BYTES_PER_NS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_clone_counts_as_a_full_copy() {
        let ms = Duration::from_millis;
        assert!(is_full_copy(ms(50), 100 << 20));
        assert!(!is_full_copy(ms(1), 1 << 20), "the state is small");
        assert!(!is_full_copy(ms(5), 1 << 30), "the clone shares most of the state");
    }
}
