//! Tests that a violation comes with an explanation, not just a list of operations.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::budget::Budget;
use sixbells_checker::call::Call;
use sixbells_checker::generate::Shape;
use sixbells_checker::history::pairing::pair_owned;
use sixbells_checker::linearizable::{Verdict, check, check_operations};
use sixbells_checker::model::{Register, Spec};

/// A stale read among unique values, with and without compare-and-sets and crashed calls.
#[test]
fn stale_read_of_unique_value_is_always_explained() {
    let mixes = [[50, 50, 0], [50, 30, 20]];
    let shapes = (1..=60).flat_map(|seed| mixes.map(|mix| (seed, mix)));
    let mut violations = 0;
    for (seed, mix) in shapes {
        let crash = if seed % 2 == 0 { 0.1 } else { 0.0 };
        let shape = Shape {
            operations: 200,
            clients: 6,
            mix,
            crash,
            stale: true,
            seed,
            ..Shape::default()
        };
        let events = shape.events().expect("valid generator settings");
        let (clock, operations) = pair_owned(events).expect("a history");
        let mut budget = Budget::new(Duration::from_mins(1), 64 << 20);
        let mut model = Register::with_cas();
        let verdict = check_operations(&mut model, &operations, clock, &[], &mut budget);
        if let Verdict::Violation { explanation, .. } = verdict.expect("registers") {
            violations += 1;
            assert!(!explanation.sentence.starts_with("no order"), "{shape:?}: {explanation}");
            assert!(explanation.culprits.len() <= 6, "{shape:?}: {explanation}");
        }
    }
    assert!(violations > 100, "only {violations} are violations");
}

/// A counter call: the input is the increment and the output is the new total. Adding 0 is a read.
type Add = Call<u64, u64>;

fn add(process: u64, input: u64, output: u64, invoked: u64, returned: Option<u64>) -> Add {
    Call { process, input, output: Some(output), invoked, returned, log_index: None }
}

fn sum(sum: &u64, step: &u64, answer: Option<&u64>) -> Option<u64> {
    answer.is_none_or(|answer| *answer == sum + step).then_some(sum + step)
}

fn budget() -> Budget {
    Budget::new(Duration::from_mins(1), 64 << 20)
}

#[test]
fn explanation_mentions_conflict_with_another_result() {
    let calls = [add(0, 1, 1, 1, Some(4)), add(1, 1, 1, 1, Some(5))];
    let verdict = check(&calls, &Spec::new(0, sum), &mut budget()).to_string();
    let sentence = "not linearizable: process 1 did 1 -> 1 (1 ns to 5 ns), but by the time it \
                    returned, the other operations can only have led to the state 1; ordering it \
                    earlier contradicts another result\n";
    assert!(verdict.starts_with(sentence), "{verdict}");
}

/// Collects the totals reached by every valid order of a subset of the calls that includes all
/// required calls.
fn collect_reachable_sums(
    remaining: &[Add],
    so_far: u64,
    required: &dyn Fn(&Add) -> bool,
    found: &mut BTreeSet<u64>,
) {
    if !remaining.iter().any(required) {
        found.insert(so_far);
    }
    for (at, next) in remaining.iter().enumerate() {
        let blocked =
            remaining.iter().any(|other| other.returned.is_some_and(|end| end < next.invoked));
        if let (false, Some(after)) = (blocked, sum(&so_far, &next.input, next.answer())) {
            collect_reachable_sums(
                &[&remaining[..at], &remaining[at + 1..]].concat(),
                after,
                required,
                found,
            );
        }
    }
}

/// When the search finds a violation, the explanation lists the states that were reachable. They
/// must match a brute-force enumeration.
#[test]
fn search_explanation_lists_reachable_states() {
    let mut violations = 0;
    let mut explained = 0;
    for seed in 0..2_000 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut total = 0;
        let call = |at: u64| {
            let step = rng.random_range(0..3);
            total += step;
            let result = if rng.random_bool(0.2) { rng.random_range(0..6) } else { total };
            // No two times are equal.
            let end = 10 * (at + rng.random_range(0..4)) + at + 1;
            add(at, step, result, 10 * at, rng.random_bool(0.85).then_some(end))
        };
        let calls: Vec<Add> = (0..6).map(call).collect();
        let model = Spec::new(0, sum).reading(|step| *step == 0);
        let Verdict::Violation { explanation, .. } = check(&calls, &model, &mut budget()) else {
            // Only a violation has an explanation. Other tests compare the verdicts.
            continue;
        };
        violations += 1;
        let Some((claim, states)) = explanation.sentence.split_once("led to the state ") else {
            // An explanation that lists no states makes no claim to compare.
            continue;
        };
        explained += 1;
        let named = |call: &&Add| claim.starts_with(&format!("process {} ", call.process));
        let last = calls.iter().find(named).unwrap();
        let end = last.returned.unwrap();
        let others = calls.iter().filter(|call| *call != last && call.invoked < end);
        let mut possible = BTreeSet::new();
        let required = |call: &Add| call.returned.is_some_and(|returned| returned < end);
        collect_reachable_sums(&others.cloned().collect::<Vec<_>>(), 0, &required, &mut possible);
        let states = states.split(';').next().unwrap().split([' ', ',']);
        let states: BTreeSet<u64> = states.filter_map(|state| state.parse().ok()).collect();
        assert_eq!(states, possible, "seed {seed}: {explanation}\n{calls:?}");
    }
    assert!(violations > 500 && explained * 10 > violations * 8, "{explained} of {violations}");
}

/// A keyed `Spec` has separate state for each key, and a violation names its key. All 30 counters
/// start at 0, and all calls are concurrent.
#[test]
fn keyed_spec_checks_keys_independently() {
    let model = Spec::new(0, |count: &u64, (_, step): &(u64, u64), result: Option<&u64>| {
        sum(count, step, result)
    });
    let model = model.keyed(|(key, _)| *key).reading(|(_, step)| *step == 0);
    let call = |key: u64, step: u64, result: u64| {
        let input = (key, step);
        let output = Some(result);
        Call {
            process: 10 * key + step,
            input,
            output,
            invoked: 0,
            returned: Some(9),
            log_index: None,
        }
    };
    let mut calls: Vec<_> = (0..30).flat_map(|key| [call(key, 1, 3), call(key, 2, 2)]).collect();
    assert_eq!(check(&calls, &model, &mut budget()).unwrap().orders.len(), 30);
    calls.push(call(17, 0, 1));
    let verdict = check(&calls, &model, &mut budget()).to_string();
    assert!(verdict.starts_with("not linearizable: key 17: "), "{verdict}");
}
