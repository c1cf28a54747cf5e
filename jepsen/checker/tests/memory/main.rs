//! Checks the memory budget against actual heap usage.
//!
//! The counting allocator is process-wide, so this is a separate binary with a single test.

use std::time::Duration;

use peak_alloc::PeakAlloc;
use sixbells_checker::budget::Budget;
use sixbells_checker::call::Call;
use sixbells_checker::generate::Shape;
use sixbells_checker::history::pairing::pair_owned;
use sixbells_checker::linearizable::{Verdict, check};
use sixbells_checker::model::{HistoryModel, Model, Register, Spec};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const BUDGET: usize = 4 << 20;

/// Runs a check and returns its peak additional heap usage in bytes, with the verdict.
fn measure_peak<M: Model>(calls: &[Call<M::Input, M::Output>], model: &M) -> (usize, Verdict) {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let verdict = check(calls, model, &mut Budget::new(Duration::from_mins(10), BUDGET));
    (MEMORY.peak_usage() - before, verdict)
}

/// Asserts that no case exceeds the budget. At least one must exhaust it, and the peak must be high
/// enough to show that the checker does not give up far too early.
fn assert_within_budget<M: Model>(
    scenario: &str,
    model: &M,
    cases: impl Iterator<Item = Vec<Call<M::Input, M::Output>>>,
) {
    let mut peak = 0;
    let mut exhausted = 0;
    for (case, calls) in cases.enumerate() {
        let (bytes, verdict) = measure_peak(&calls, model);
        assert!(bytes < BUDGET, "{scenario} {case}: took {} KiB of {}", bytes >> 10, BUDGET >> 10);
        peak = peak.max(bytes);
        exhausted += usize::from(matches!(verdict, Verdict::Unknown { .. }));
    }
    assert!(exhausted > 0, "{scenario}: no case exhausted the budget");
    assert!(peak > BUDGET / 4, "{scenario}: gave up with {} KiB", peak >> 10);
}

/// Generates a register history with many crashed calls.
fn crashed_compare_and_sets(
    seed: u64,
) -> Vec<Call<<Register as Model>::Input, <Register as Model>::Output>> {
    let shape = Shape {
        operations: 1000,
        clients: 40,
        values: Some(80),
        mix: [20, 40, 40],
        crash: 0.3,
        stale: true,
        seed,
        ..Shape::default()
    };
    let (_, operations) =
        pair_owned(shape.events().expect("valid generator settings")).expect("pairs");
    Register::with_cas().calls(&operations).expect("a register").0
}

/// Returns `size` concurrent calls with distinct inputs.
fn concurrent_calls<S>(size: u64) -> Vec<Call<u64, S>> {
    let call = |process| Call {
        process,
        input: process,
        output: None,
        invoked: process,
        returned: Some(1000 + process),
        log_index: None,
    };
    (0..size).map(call).collect()
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn search_stays_within_memory_budget() {
    type Log = Vec<u64>;
    assert_within_budget("registers", &Register::with_cas(), (1..4).map(crashed_compare_and_sets));
    let logs = Spec::new(Log::new(), |log: &Log, input: &u64, output: Option<&Log>| {
        let next: Log = log.iter().chain([input]).copied().collect();
        (next.len() < 24 && output.is_none_or(|output| *output == next)).then_some(next)
    });
    let logs = logs.sized(|log| size_of::<Log>() + 16 + log.capacity() * 8);
    assert_within_budget("logs", &logs, std::iter::once(concurrent_calls(24)));
    let bags = Spec::new(0_u64, |bag: &u64, input: &u64, _output: Option<&()>| {
        let next = bag | (1 << input);
        (next.count_ones() < 24).then_some(next)
    });
    assert_within_budget("bags", &bags, std::iter::once(concurrent_calls(24)));
}
