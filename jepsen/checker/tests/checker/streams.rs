//! Tests incremental checking, and compares it with checking the complete history.
//!
//! `SIXBELLS_SEED=7 cargo test -p sixbells-checker --test checker streams` replays one seed.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::call::Call;
use sixbells_checker::datum::Datum;
use sixbells_checker::generate::Shape;
use sixbells_checker::history::pairing::pair;
use sixbells_checker::linearizable::{NEVER, Stream, Verdict, check};
use sixbells_checker::model::{HistoryModel, Keyed, KeyedInput, Register, RegisterInput};

use crate::{budget, case_count};

/// The number of random histories by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_CASES: u64 = 400;
const LONG_CASES: u64 = 20_000;

type Calls = Vec<Call<KeyedInput<RegisterInput>, Datum>>;

/// Generates a valid key-value history, then sometimes copies one read's result to another.
fn history(rng: &mut SmallRng, seed: u64) -> (Keyed<Register>, Calls) {
    let shape = Shape {
        operations: rng.random_range(5..80),
        clients: rng.random_range(2..7),
        keys: 2,
        values: if rng.random_bool(0.5) { Some(3) } else { None },
        mix: [40, 40, 20],
        crash: [0.0, 0.1, 0.3][rng.random_range(0..3)],
        stale: false,
        seed,
    };
    let (_, operations) = pair(&shape.events().unwrap()).unwrap();
    let mut model = Keyed::kv();
    let (mut calls, _) = model.calls(&operations).unwrap();
    let reads: Vec<usize> = (0..calls.len()).filter(|at| calls[*at].answer().is_some()).collect();
    if rng.random_bool(0.6) && !reads.is_empty() {
        let one = reads[rng.random_range(0..reads.len())];
        let other = reads[rng.random_range(0..reads.len())];
        calls[one].output = calls[other].output;
    }
    (model, calls)
}

/// If a key has more concurrent calls than the stream can track, it must return an error rather
/// than accept the history.
#[test]
fn too_many_concurrent_calls_is_an_error() {
    let call = |process: u64, input, observed: Option<i32>, (from, to): (u64, u64)| {
        let input = KeyedInput { key: Datum::from(1), input };
        let output = Some(Datum::from(observed));
        let returned = Some(to);
        Call { process, input, output, invoked: from, returned, log_index: None }
    };
    let mut stream = Stream::new(Keyed::kv());
    for process in 0..300 {
        stream.push(call(process, RegisterInput::Write(Datum::from(7)), None, (1, 10)));
    }
    stream.push(call(0, RegisterInput::Read, Some(8), (20, 21)));
    assert!(stream.advance(NEVER, &mut budget()).is_err());
}

/// Streams the calls in completion order and returns whether they are linearizable.
fn check_streaming(model: Keyed<Register>, calls: &Calls, batch: usize) -> bool {
    let mut stream = Stream::new(model).in_batches_of(batch);
    let mut by_end = calls.clone();
    // A crashed call is reported 2 ms after its invocation, as if it had timed out.
    by_end.sort_by_key(|call| call.returned.unwrap_or(call.invoked + 2_000_000));
    for at in 0..by_end.len() {
        stream.push(by_end[at].clone());
        let horizon = by_end[at + 1..].iter().map(|call| call.invoked).min().unwrap_or(NEVER);
        if stream.advance(horizon, &mut budget()).unwrap().is_some() {
            return false;
        }
    }
    assert!(stream.is_exact());
    stream.advance(NEVER, &mut budget()).unwrap().is_none()
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn streaming_verdict_matches_batch_verdict() {
    let count = case_count(DEFAULT_CASES, LONG_CASES);
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => {
            let seed = seed.parse().unwrap();
            seed..seed + 1
        }
        Err(_) => 0..count,
    };
    let mut invalid = 0;
    for seed in seeds {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (model, calls) = history(&mut rng, seed);
        let replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --test checker streams\n{calls:#?}"
        );
        let expected = match check(&calls, &model, &mut budget()) {
            Verdict::Linearizable { .. } => true,
            Verdict::Violation { .. } => false,
            // Without a completed call there is nothing to check, so nothing may be rejected.
            Verdict::Unknown { why } => {
                assert!(calls.iter().all(|call| call.returned.is_none()), "{why}; {replay}");
                true
            }
        };
        invalid += u64::from(!expected);
        for batch in [1, 5, 1000] {
            let found = check_streaming(model.clone(), &calls, batch);
            assert_eq!(found, expected, "in batches of {batch}; {replay}");
        }
    }
    println!("{invalid} invalid");
    assert!(std::env::var("SIXBELLS_SEED").is_ok() || invalid > count / 8);
}

/// The whole history is pushed before the first `advance`. No call crashed, so the result must be
/// exact despite the backlog.
#[test]
fn backlog_is_not_treated_as_crashed_calls() {
    let shape = Shape { operations: 2_000, clients: 1, ..Shape::default() };
    let (_, operations) = pair(&shape.events().unwrap()).unwrap();
    let mut model = Register::plain();
    let (calls, _) = model.calls(&operations).unwrap();
    let mut stream = Stream::new(model);
    calls.into_iter().for_each(|call| stream.push(call));
    assert!(stream.advance(NEVER, &mut budget()).unwrap().is_none());
    assert!(stream.is_exact());
    assert_eq!(stream.judged(), 2_000);
}

/// Checked calls are discarded, so 200,000 operations fit in a budget of 4 MiB.
#[test]
#[ignore = "slow: run by .ci/run"]
fn streaming_uses_bounded_memory() {
    let operations = 200_000;
    let shape = Shape { operations, clients: 8, keys: 4, values: Some(50), ..Shape::default() };
    let (_, operations) = pair(&shape.events().unwrap()).unwrap();
    let mut model = Keyed::kv();
    let (mut calls, _) = model.calls(&operations).unwrap();
    calls.sort_by_key(|call| call.returned);
    let mut stream = Stream::new(model);
    let mut budget =
        sixbells_checker::budget::Budget::new(std::time::Duration::from_mins(10), 4 << 20);
    let count = calls.len() as u64;
    let mut invocations = calls.iter().rev().map(|call| call.invoked);
    let mut horizons: Vec<u64> = Vec::new();
    let mut earliest = NEVER;
    for _ in 0..calls.len() {
        horizons.push(earliest);
        earliest = earliest.min(invocations.next().unwrap());
    }
    horizons.reverse();
    for (call, horizon) in calls.into_iter().zip(horizons) {
        stream.push(call);
        assert!(stream.advance(horizon, &mut budget).unwrap().is_none());
    }
    assert!(stream.advance(NEVER, &mut budget).unwrap().is_none());
    assert_eq!(stream.judged(), count);
}

fn call(process: u64, input: RegisterInput, observed: i32, from: u64, to: Option<u64>) -> Calls {
    let input = KeyedInput { key: Datum::from(1), input };
    let output = Some(Datum::from(observed));
    vec![Call { process, input, output, invoked: from, returned: to, log_index: None }]
}

/// A write invoked at the timestamp at which a read returns is concurrent with that read, even if
/// the stream has not received the write yet.
#[test]
fn call_ending_at_horizon_waits_for_concurrent_calls() {
    let mut stream = Stream::new(Keyed::kv()).in_batches_of(1);
    for calls in [
        call(1, RegisterInput::Read, 7, 0, Some(5)),
        call(2, RegisterInput::Write(Datum::from(7)), 0, 5, Some(9)),
    ] {
        calls.into_iter().for_each(|call| stream.push(call));
        assert_eq!(stream.advance(5, &mut budget()).unwrap(), None);
    }
    assert_eq!(stream.advance(NEVER, &mut budget()).unwrap(), None);
}

/// The stream falls back to an approximation when more calls crash than it can track.
#[test]
fn too_many_crashed_calls_make_stream_inexact() {
    let mut stream = Stream::new(Keyed::kv()).in_batches_of(1);
    for at in 0..600 {
        call(at, RegisterInput::Write(Datum::from(7)), 0, at, None)
            .into_iter()
            .for_each(|call| stream.push(call));
    }
    assert!(stream.is_exact());
    assert_eq!(stream.advance(NEVER, &mut budget()).unwrap(), None);
    assert!(!stream.is_exact());
}
