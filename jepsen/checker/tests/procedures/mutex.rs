//! Tests the decision procedures for locks, with and without fencing tokens.
//!
//! We generate a valid history, mutate it, and compare the procedure with the oracle. Mutations
//! drop, invert or move calls, change tokens, or randomize the whole history. This produces double
//! acquires, releases of a free lock and out-of-order tokens. Handwritten tests cover cases that
//! random generation rarely reaches.

use rand::RngExt;
use rand::rngs::StdRng;
use sixbells_checker::history::{Outcome, Value};
use sixbells_checker::linearizable::{Decision, NEVER};
use sixbells_checker::model::{
    Action, FencedInput, FencedMutex, HistoryModel, Model, Mutex, MutexInput,
};

use crate::harness::{TestCase, assert_decides, compare_with_oracle};
use crate::history::{Shape, TestCall, object};

type MutexHistory = Vec<TestCall<MutexInput, ()>>;
type FencedHistory = Vec<TestCall<FencedInput, i64>>;

/// Generates the same valid lock history without and with fencing tokens. It omits attempts that
/// the lock would have rejected.
fn valid_histories(rng: &mut StdRng, shape: Shape) -> (MutexHistory, FencedHistory) {
    let mut held = false;
    let mut token = 0;
    let mut plain = Vec::new();
    let mut fenced = Vec::new();
    for slot in shape.slots(rng) {
        let acquire = if slot.effective { !held } else { rng.random_bool(0.5) };
        if slot.effective {
            held = acquire;
            token += if acquire { rng.random_range(1..=2) } else { 0 };
        }
        let (input, with_token, output) = if acquire {
            (MutexInput::Acquire, FencedInput::Acquire, Some(token))
        } else {
            (MutexInput::Release, FencedInput::Release(token), None)
        };
        let invoked = slot.invoked;
        let returned = slot.returned;
        plain.push(TestCall { input, output: None, invoked, returned });
        fenced.push(TestCall { input: with_token, output, invoked, returned });
    }
    (plain, fenced)
}

fn mutate_time<I, O>(rng: &mut StdRng, call: &mut TestCall<I, O>) {
    if call.completed() {
        let length = rng.random_range(0..=call.returned - call.invoked);
        call.invoked = rng.random_range(call.invoked.saturating_sub(9)..call.invoked + 9);
        call.returned = call.invoked + length;
    }
}

fn mutex_case(rng: &mut StdRng) -> TestCase<Mutex> {
    let shape = Shape::small(rng);
    let (mut calls, _) = valid_histories(rng, shape);
    // Sometimes randomize every call, because small mutations rarely produce an acquire that
    // another call forces to take effect early.
    if rng.random_bool(0.3) {
        for call in &mut calls {
            call.input = [MutexInput::Acquire, MutexInput::Release][rng.random_range(0..2)];
            mutate_time(rng, call);
        }
    }
    for _ in 0..[0, 0, 1, 1, 2][rng.random_range(0..5)] {
        let at = rng.random_range(0..calls.len());
        match rng.random_range(0..4) {
            0 if calls.len() > 1 => {
                calls.remove(at);
            }
            1 => {
                calls[at].input = match calls[at].input {
                    MutexInput::Acquire => MutexInput::Release,
                    MutexInput::Release => MutexInput::Acquire,
                }
            }
            _ => mutate_time(rng, &mut calls[at]),
        }
    }
    TestCase { model: Mutex::new(), calls, must_decide: true }
}

fn fenced_case(rng: &mut StdRng) -> TestCase<FencedMutex> {
    let shape = Shape::small(rng);
    let (_, mut calls) = valid_histories(rng, shape);
    for _ in 0..[0, 0, 1, 1, 2][rng.random_range(0..5)] {
        let at = rng.random_range(0..calls.len());
        let other = rng.random_range(0..6);
        match (rng.random_range(0..4), calls[at].output) {
            (0, _) if calls.len() > 1 => {
                calls.remove(at);
            }
            (1, Some(_)) => calls[at].output = Some(other),
            (1, None) => calls[at].input = FencedInput::Release(other),
            _ => mutate_time(rng, &mut calls[at]),
        }
    }
    // Occasionally add an acquire without a recorded token, which the procedure need not decide.
    let covered = !rng.random_bool(0.02);
    if !covered {
        let input = FencedInput::Acquire;
        calls.push(TestCall { input, output: None, invoked: 9, returned: 12 });
    }
    TestCase { model: FencedMutex::new(), calls, must_decide: covered }
}

#[test]
fn mutex_procedure_matches_oracle() {
    let tally = compare_with_oracle(mutex_case);
    println!("mutex: {tally:?}");
    tally.assert_balanced();
    assert_eq!(tally.undecided, 0);
}

#[test]
fn fenced_mutex_procedure_matches_oracle() {
    let tally = compare_with_oracle(fenced_case);
    println!("fenced mutex: {tally:?}");
    tally.assert_balanced();
}

/// Returns the sorted indexes of the counterexample. `calls` must be in invocation order.
fn counterexample(calls: &[(MutexInput, u64, u64)]) -> Vec<u32> {
    let history = calls.iter().map(|(input, invoked, returned)| TestCall {
        input: *input,
        output: None,
        invoked: *invoked,
        returned: *returned,
    });
    let history: MutexHistory = history.collect();
    let Some(Decision::Contradiction(found)) = Mutex::new().decide(&object(&history)) else {
        panic!("expected a violation");
    };
    let mut calls = found.calls;
    calls.sort_unstable();
    calls
}

/// Counting acquires and releases per interval cannot explain these violations. The release that
/// returns at 5 forces the acquire that returns at 10 to take effect first, so that acquire is
/// unavailable later. Random histories rarely have this form, so this test specifies which calls
/// the counterexample omits.
#[test]
fn fallback_counterexample_starts_at_last_idle_point() {
    use MutexInput::{Acquire, Release};
    let core = [
        (Release, 2, 5),
        (Release, 4, NEVER),
        (Acquire, 4, 10),
        (Acquire, 7, 8),
        (Acquire, 9, 9),
        (Release, 10, 13),
        (Release, 13, 15),
    ];
    let after = |first: &[_]| counterexample(&[first, &core].concat());
    assert_eq!(after(&[]), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(after(&[(Acquire, 0, 0), (Release, 1, 1)]), [2, 3, 4, 5, 6, 7, 8]);
    // A release that returns just as the first core call is invoked is concurrent with it.
    assert_eq!(after(&[(Acquire, 0, 0), (Release, 1, 2)]), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    // No call is in flight at time 2, but the lock is held, so the first acquire is included.
    let held = [
        (Acquire, 0, 1),
        (Release, 3, NEVER),
        (Acquire, 5, 5),
        (Acquire, 5, NEVER),
        (Release, 6, 6),
        (Release, 6, 7),
        (Acquire, 13, 13),
        (Acquire, 13, 14),
    ];
    assert_eq!(counterexample(&held), [0, 1, 2, 3, 4, 5, 6, 7]);
}

/// Two released tokens have no matching acquire. One crashed acquire can explain only one of them.
#[test]
fn crashed_acquire_explains_at_most_one_token() {
    let call = |input, invoked, returned| TestCall { input, output: None, invoked, returned };
    let calls: FencedHistory = vec![
        call(FencedInput::Acquire, 1, NEVER),
        call(FencedInput::Release(1), 2, 3),
        call(FencedInput::Release(2), 4, 5),
    ];
    let Some(Decision::Contradiction(found)) = FencedMutex::new().decide(&object(&calls)) else {
        panic!("expected a violation");
    };
    assert_eq!(found.calls, [0, 1, 2]);
    let decision = FencedMutex::new().decide(&object(&calls[..2]));
    assert_eq!(decision, Some(Decision::Order(vec![0, 1])));
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn a_hundred_thousand_calls_on_a_lock_are_decided_without_a_search() {
    let mut rng = crate::history::seeded_rng(1);
    let shape = Shape { clients: 20, calls: 100_000, duration: 40, crashes_per_mille: 10 };
    let (plain, calls) = valid_histories(&mut rng, shape);
    let case = |calls| TestCase { model: Mutex::new(), calls, must_decide: true };
    assert_decides(&case(plain.clone()), true);
    // Add more simultaneous acquires than the crashed and concurrent releases could account for.
    let mut doubled = plain.clone();
    let crashed = plain.iter().filter(|call| !call.completed()).count();
    for _ in 0..crashed + 50 {
        let (invoked, returned) = (doubled[70_000].invoked, doubled[70_000].invoked + 1);
        doubled.push(TestCall { input: MutexInput::Acquire, output: None, invoked, returned });
    }
    assert_decides(&case(doubled), false);

    let case = |calls| TestCase { model: FencedMutex::new(), calls, must_decide: true };
    assert_decides(&case(calls.clone()), true);
    let mut swapped = calls;
    let mut known = swapped.iter_mut().filter(|call| call.completed() && call.output.is_some());
    let one = known.next().expect("one");
    let other = known.next_back().expect("another");
    std::mem::swap(&mut one.output, &mut other.output);
    assert_decides(&case(swapped), false);
}

#[test]
fn fencing_token_is_parsed_from_common_formats() {
    let mut model = FencedMutex::new();
    let mut parse = |f, input: Value, value: Value| {
        model.read(&Action { f, input: &input, value: &value, outcome: Outcome::Ok })
    };
    let map = Value::Map([(Value::Keyword("fence".into()), Value::Int(17))].into());
    for value in [Value::Int(17), Value::pair("client", 17), map] {
        let acquired = (FencedInput::Acquire, Some(17));
        assert_eq!(parse("acquire", Value::Nil, value.clone()), Ok(acquired));
        let released = (FencedInput::Release(17), None);
        assert_eq!(parse("unlock", value, Value::Nil), Ok(released));
    }
    assert!(parse("release", Value::Nil, Value::Nil).unwrap_err().contains("integer token"));
}
