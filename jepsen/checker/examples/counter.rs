//! Finds the bug in a lock-free counter by recording real threads.
//!
//! ```text
//! cargo run --release -p sixbells-checker --example counter
//! ```
//!
//! To test a concurrent object:
//! 1. Describe its sequential behaviour with a [`Spec`].
//! 2. Give each thread a client of one [`Recorder`], and make every call through that client.
//! 3. Run many short rounds. Short histories are fast to check and easy to read.
//! 4. Check the verdict of each round. An unknown verdict is not a pass.
//!
//! The race depends on thread scheduling, so the example repeats rounds until it occurs, up to a
//! limit. In a `#[test]`, step 4 is `recorder.assert_linearizable(&model)`.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sixbells_checker::budget::Budget;
use sixbells_checker::linearizable::{Verdict, check};
use sixbells_checker::model::{Model, Spec};
use sixbells_checker::recorder::Recorder;

const THREADS: usize = 3;
const INCREMENTS: usize = 20;
/// Enough rounds that the buggy counter is very unlikely to pass all of them.
const ROUNDS_MAX: usize = 1000;

/// A counter operation. Both variants return the resulting count.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Op {
    Increment,
    Get,
}

/// A buggy increment: it loses any update that happens between the load and the store.
fn racy_increment(counter: &AtomicU64) -> u64 {
    let next = counter.load(Ordering::SeqCst) + 1;
    // Widen the race window, so that the bug also appears on a single core.
    std::thread::yield_now();
    counter.store(next, Ordering::SeqCst);
    next
}

/// An atomic increment. `Relaxed` is sufficient for a single memory location.
fn atomic_increment(counter: &AtomicU64) -> u64 {
    counter.fetch_add(1, Ordering::Relaxed) + 1
}

/// The sequential specification. A call with an unknown outcome may have returned anything.
fn model() -> impl Model<Input = Op, Output = u64> {
    Spec::new(0_u64, |count: &u64, op: &Op, output: Option<&u64>| {
        let next = if *op == Op::Increment { count + 1 } else { *count };
        output.is_none_or(|output| *output == next).then_some(next)
    })
    .reading(|op| *op == Op::Get)
    .named("counter")
}

fn round(increment: fn(&AtomicU64) -> u64) -> Verdict {
    let counter = AtomicU64::new(0);
    let recorder = Recorder::new();
    let start = Barrier::new(THREADS);
    std::thread::scope(|threads| {
        for _ in 0..THREADS {
            threads.spawn(|| {
                let mut client = recorder.client();
                start.wait();
                for _ in 0..INCREMENTS {
                    client.call(Op::Increment, || increment(&counter));
                    client.call(Op::Get, || counter.load(Ordering::Relaxed));
                }
            });
        }
    });
    let mut budget = Budget::new(Duration::from_secs(10), 256 << 20);
    check(&recorder.calls(), &model(), &mut budget)
}

/// Returns the number and verdict of the first round that does not pass.
fn first_failing_round(
    rounds: usize,
    increment: fn(&AtomicU64) -> u64,
) -> Option<(usize, Verdict)> {
    let mut verdicts = (1..=rounds).map(|number| (number, round(increment)));
    verdicts.find(|(_, verdict)| !matches!(verdict, Verdict::Linearizable { .. }))
}

fn main() {
    match first_failing_round(ROUNDS_MAX, racy_increment) {
        Some((round, verdict)) => println!("load, then store: round {round} is {verdict}"),
        None => println!("load, then store: {ROUNDS_MAX} rounds were linearizable by luck"),
    }
    match first_failing_round(100, atomic_increment) {
        Some((round, verdict)) => println!("fetch_add: round {round} is {verdict}"),
        None => println!("fetch_add: 100 rounds are linearizable"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn racy_counter_fails_and_atomic_counter_passes() {
        let (_, verdict) = first_failing_round(ROUNDS_MAX, racy_increment).unwrap();
        assert_matches!(verdict, Verdict::Violation { .. });
        assert_eq!(first_failing_round(20, atomic_increment), None);
    }
}
