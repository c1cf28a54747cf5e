//! Warns that the state is outgrowing the memory limit, while a snapshot still fits.
//!
//! All members hold the same state, so they would all be killed together, and again after a restart.

use std::{any::TypeId, path::Path, time::Duration};

use crate::{
    runtime::{Instant, Runtime, TokioRuntime},
    telemetry::{
        cgroup::{self, MemoryUsage},
        metric,
    },
    why::warnings::{WarningKind, Warnings},
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The samples that span a minute. A running snapshot raises the usage only briefly.
const LOW_SAMPLES_MIN: u32 = 7;

pub(super) struct MemoryMonitor<R: Runtime> {
    next_sample_at: R::Instant,
    low_samples: u32,
}

impl<R: Runtime> MemoryMonitor<R> {
    pub(super) fn new() -> Self {
        Self { next_sample_at: R::Instant::now(), low_samples: 0 }
    }

    /// Takes a sample if one is due. `state_bytes` is the size of the state outside its tables,
    /// and `keys_bytes` that of the idempotency keys.
    pub(super) fn poll(&mut self, state_bytes: u64, keys_bytes: u64, warnings: &Warnings<R>) {
        // The machine's memory must not influence a simulation.
        if TypeId::of::<R>() != TypeId::of::<TokioRuntime>()
            || R::Instant::now() < self.next_sample_at
        {
            return;
        }
        self.next_sample_at = R::Instant::now() + SAMPLE_INTERVAL;

        let warning = self.observe(cgroup::memory_usage(Path::new("/")), state_bytes, keys_bytes);
        metric::MEMORY_LOW.set(u8::from(warning.is_some()).into());
        warnings.set(WarningKind::LowMemory, warning);
    }

    fn observe(
        &mut self,
        usage: Option<MemoryUsage>,
        state_bytes: u64,
        keys_bytes: u64,
    ) -> Option<String> {
        // A snapshot and a state hash may each hold a copy. Short rows take several times their
        // serialized size, which only the memory in use reveals. The copies share the keys.
        let used_bytes = usage.map_or(0, |usage| usage.anonymous_bytes);
        let copies_bytes =
            used_bytes.saturating_sub(keys_bytes).clamp(2 * state_bytes, 4 * state_bytes);
        let is_low =
            usage.is_some_and(|it| it.anonymous_bytes + copies_bytes > it.limit_bytes / 10 * 9);
        self.low_samples = if is_low { self.low_samples.saturating_add(1) } else { 0 };
        if self.low_samples < LOW_SAMPLES_MIN {
            return None;
        }

        let MemoryUsage { anonymous_bytes, limit_bytes } = usage?;
        Some(format!(
            "memory is running low: {} of {} MiB are in use, and copies of the state may need \
             another {} MiB. Provide more memory or delete data; see docs/runbook.md#low-memory",
            anonymous_bytes >> 20,
            limit_bytes >> 20,
            copies_bytes >> 20
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_once_two_copies_have_not_fitted_for_a_minute() {
        let mut monitor = MemoryMonitor::<TokioRuntime>::new();
        let usage = Some(MemoryUsage { anonymous_bytes: 400, limit_bytes: 1_000 });
        let mut first_warning = |usage, state_bytes| {
            (0..20).position(|_| monitor.observe(usage, state_bytes, 0).is_some())
        };

        assert_eq!(first_warning(usage, 251), Some(6));
        assert_eq!(first_warning(usage, 250), None);
        assert_eq!(first_warning(None, 10_000), None);
    }

    #[test]
    fn copies_of_short_rows_count_up_to_four_times_their_serialized_size() {
        let warns = |anonymous_bytes, state_bytes| {
            let mut monitor = MemoryMonitor::<TokioRuntime>::new();
            let usage = Some(MemoryUsage { anonymous_bytes, limit_bytes: 1_000 });
            (0..20).any(|_| monitor.observe(usage, state_bytes, 0).is_some())
        };

        assert!(warns(460, 120));
        assert!(!warns(440, 120));
        assert!(!warns(800, 10), "most of this memory is not the state");
    }

    #[test]
    fn idempotency_keys_count_once() {
        let mut monitor = MemoryMonitor::<TokioRuntime>::new();
        let usage = Some(MemoryUsage { anonymous_bytes: 460, limit_bytes: 1_000 });
        assert!((0..20).all(|_| monitor.observe(usage, 120, 200).is_none()));
    }
}
