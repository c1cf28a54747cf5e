//! Runs seeds in parallel.
//!
//! Each simulation stays on one thread and shares nothing with the others, so its result does not
//! depend on the number of threads. Only an early stop does: seeds that have already started still
//! run to completion.

use std::{
    num::NonZero,
    ops::Range,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

/// Returns the number of available CPU cores.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Calls `run` for each seed on `jobs` threads, and returns the results in seed order.
///
/// `should_stop` sees the results in completion order. Once it returns `true`, no higher seed is
/// started.
pub fn each<T: Send>(
    seeds: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> T + Sync,
    should_stop: impl Fn(u64, &T) -> bool + Sync,
) -> Vec<(u64, T)> {
    let next = AtomicU64::new(seeds.start);
    let end = AtomicU64::new(seeds.end);
    let results = Mutex::new(Vec::new());

    let worker = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end.load(Ordering::Relaxed) {
                return;
            }
            let result = run(seed);
            if should_stop(seed, &result) {
                end.fetch_min(seed, Ordering::Relaxed);
            }
            results.lock().unwrap_or_else(PoisonError::into_inner).push((seed, result));
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(worker);
        }
    });

    let mut results = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.sort_by_key(|(seed, _)| *seed);
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_results_in_order_and_stops_early() {
        let all = each(3..50, 4, |seed| seed * 2, |_, _| false);
        assert_eq!(all, (3..50).map(|seed| (seed, seed * 2)).collect::<Vec<_>>());
        let some = each(0..1_000_000, 2, |seed| seed, |seed, _| seed == 10);
        assert!(some.len() >= 11 && some.len() < 100, "{}", some.len());
    }
}
