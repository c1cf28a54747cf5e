//! Tests the decision procedure for grow-only sets, and the partitioning of sets by element.
//!
//! We generate a valid history, mutate one result or timestamp, and compare the procedure with the
//! oracle. This produces lost, unexpected and duplicated elements, and stale, future and
//! out-of-order reads. A few histories contain a remove, which the procedure leaves to the search.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::StdRng;
use sixbells_checker::datum::Datum;
use sixbells_checker::history::{Outcome, Value};
use sixbells_checker::model::{Action, HistoryModel, Model, Set, SetInput, SetOutput};

use crate::harness::{TestCase, assert_decides, compare_with_oracle};
use crate::history::{Shape, TestCall};

fn datum(number: usize) -> Datum {
    Datum::from(i32::try_from(number).expect("a small number"))
}

/// Generates a valid history in which each call is a read with probability `reads`.
fn valid_history(rng: &mut StdRng, shape: Shape, reads: f64) -> Vec<TestCall<SetInput, SetOutput>> {
    let mut elements = BTreeSet::new();
    let slots = shape.slots(rng).into_iter().enumerate();
    let calls = slots.map(|(at, slot)| {
        let read = rng.random_bool(reads);
        let input = if read { SetInput::Read } else { SetInput::Add(datum(at)) };
        if !read && slot.effective {
            elements.insert(datum(at));
        }
        let output = read.then(|| SetOutput::all(elements.iter().copied()));
        TestCall { input, output, invoked: slot.invoked, returned: slot.returned }
    });
    calls.collect()
}

/// Mutates the result or the timing of one call.
fn mutate(rng: &mut StdRng, calls: &mut [TestCall<SetInput, SetOutput>]) {
    let at = rng.random_range(0..calls.len());
    let other = datum(rng.random_range(0..calls.len() + 1));
    match calls[at].output.clone() {
        Some(SetOutput::All(elements)) if rng.random_bool(0.8) => {
            let mut changed: Vec<Datum> = elements.to_vec();
            match rng.random_range(0..3) {
                0 if !changed.is_empty() => {
                    changed.remove(rng.random_range(0..changed.len()));
                }
                1 => changed.push(other),
                _ => {
                    changed.retain(|element| *element != other);
                    changed.push(other);
                }
            }
            calls[at].output = Some(SetOutput::all(changed));
        }
        _ if calls[at].completed() => {
            let length = calls[at].returned - calls[at].invoked;
            calls[at].invoked = rng.random_range(1..20);
            calls[at].returned = calls[at].invoked + length;
        }
        _ => {}
    }
}

fn set_case(rng: &mut StdRng) -> TestCase<Set> {
    let shape = Shape::small(rng);
    let mut calls = valid_history(rng, shape, 0.5);
    if rng.random_bool(0.6) {
        mutate(rng, &mut calls);
    }
    // Occasionally add a remove, which the procedure need not decide.
    let covered = !rng.random_bool(0.02);
    if !covered {
        let input = SetInput::Remove(datum(0));
        calls.push(TestCall { input, output: None, invoked: 1, returned: 9 });
    }
    TestCase { model: Set::whole(), calls, must_decide: covered }
}

#[test]
fn set_procedure_matches_oracle() {
    let tally = compare_with_oracle(set_case);
    println!("set: {tally:?}");
    tally.assert_balanced();
}

/// Each element is checked as an independent register, unless some call reads the whole set.
#[test]
fn set_is_partitioned_by_element_until_full_read() {
    let mut model = Set::by_element();
    let parse = |model: &mut Set, f, input: Value, value: Value| {
        model.read(&Action { f, input: &input, value: &value, outcome: Outcome::Ok })
    };
    let seven = Value::Int(7);
    let invocation = Value::pair(7, Value::Nil);
    let (add, none) = parse(&mut model, "add", seven.clone(), seven.clone()).unwrap();
    let (remove, _) = parse(&mut model, "delete", Value::Int(8), Value::Nil).unwrap();
    let completion = Value::pair(7, Value::Bool(true));
    let (contains, held) = parse(&mut model, "contains", invocation, completion).unwrap();
    assert_eq!((none, held.clone()), (None, Some(SetOutput::Held(true))));
    assert_eq!(parse(&mut model, "has", seven.clone(), Value::Bool(true)).unwrap().1, held);
    assert!(parse(&mut model, "has", seven, Value::Int(3)).unwrap_err().contains("true or false"));
    assert_eq!(model.key(&add), model.key(&contains));
    assert_ne!(model.key(&add), model.key(&remove));
    let effect = |model: &Set, input, output| model.effect(input, output).expect("a register");
    let writes = effect(&model, &add, None);
    let observes = effect(&model, &contains, held.as_ref());
    assert_eq!((writes.writes, observes.writes), (observes.observes, None));
    let all = Value::Vector(vec![Value::Int(9), Value::Int(7)]);
    let (_, seen) = parse(&mut model, "read", Value::Nil, all).unwrap();
    assert_eq!(seen, Some(SetOutput::all([datum(7), datum(9)])));
    assert_eq!(model.key(&add), model.key(&remove));
    assert_eq!(model.effect(&add, None), None);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn a_hundred_thousand_calls_on_a_set_are_decided_without_a_search() {
    let mut rng = crate::history::seeded_rng(1);
    let shape = Shape { clients: 20, calls: 100_000, duration: 40, crashes_per_mille: 10 };
    let mut calls = valid_history(&mut rng, shape, 0.002);
    let case = |calls| TestCase { model: Set::whole(), calls, must_decide: true };
    assert_decides(&case(calls.clone()), true);
    let late = calls.iter().rposition(|call| call.output.is_some() && call.completed()).unwrap();
    let Some(SetOutput::All(elements)) = &calls[late].output else { panic!("not a read") };
    let without = elements.iter().copied().filter(|element| *element != elements[7]);
    calls[late].output = Some(SetOutput::all(without));
    assert_decides(&case(calls), false);
}
