//! Tests the decision procedure for FIFO queues.
//!
//! We generate a valid history with crashed calls, change or swap results, drop or move calls, and
//! compare the procedure with the oracle. This produces lost, unexpected, duplicated, reordered and
//! prematurely dequeued elements, and wrong reports of an empty queue. The share of enqueues
//! varies, because only short queues exercise empty dequeues.

use std::{assert_matches, collections::VecDeque};

use rand::RngExt;
use rand::rngs::StdRng;
use sixbells_checker::datum::{Datum, Dictionary};
use sixbells_checker::history::{Operation, Outcome, Value};
use sixbells_checker::linearizable::{Decision, NEVER};
use sixbells_checker::model::{Action, HistoryModel, Model, Queue, QueueInput, QueueOutput};

use crate::harness::{TestCase, assert_decides, compare_with_oracle};
use crate::history::{Shape, TestCall, object};

type Calls = Vec<TestCall<QueueInput, QueueOutput>>;

fn datum(number: usize) -> Datum {
    Datum::from(i32::try_from(number).expect("a small number"))
}

/// Generates a valid history in which each call is an enqueue with probability `enqueues`.
fn valid_history(rng: &mut StdRng, shape: Shape, enqueues: f64) -> Calls {
    let mut queue = VecDeque::new();
    let slots = shape.slots(rng).into_iter().enumerate();
    let calls = slots.map(|(at, slot)| {
        let (input, output) = if rng.random_bool(enqueues) {
            if slot.effective {
                queue.push_back(datum(at));
            }
            (QueueInput::Enqueue(datum(at)), None)
        } else {
            let front = if slot.effective { queue.pop_front() } else { None };
            let output = front.map_or(QueueOutput::Empty, QueueOutput::Element);
            (QueueInput::Dequeue, Some(output))
        };
        TestCall { input, output, invoked: slot.invoked, returned: slot.returned }
    });
    calls.collect()
}

/// Changes one result, swaps two results, or drops or moves one call.
fn mutate(rng: &mut StdRng, calls: &mut Calls) {
    let at = rng.random_range(0..calls.len());
    let other = rng.random_range(0..calls.len());
    match rng.random_range(0..5) {
        0 if calls[at].output.is_some() => calls[at].output = Some(QueueOutput::Empty),
        1 if calls[at].output.is_some() => {
            calls[at].output = Some(QueueOutput::Element(datum(other)));
        }
        2 if calls[at].output.is_some() && calls[other].output.is_some() => {
            let answer = calls[at].output;
            calls[at].output = std::mem::replace(&mut calls[other].output, answer);
        }
        3 if calls.len() > 1 => {
            calls.remove(at);
        }
        _ if calls[at].completed() => {
            let length = calls[at].returned - calls[at].invoked;
            calls[at].invoked = rng.random_range(1..20);
            calls[at].returned = calls[at].invoked + length;
        }
        _ => {}
    }
}

fn queue_case(rng: &mut StdRng) -> TestCase<Queue> {
    let shape = Shape::small(rng);
    let share = [0.4, 0.5, 0.7][rng.random_range(0..3)];
    let mut calls = valid_history(rng, shape, share);
    for _ in 0..[0, 0, 1, 1, 2][rng.random_range(0..5)] {
        mutate(rng, &mut calls);
    }
    // Occasionally enqueue an element twice, which the procedure need not decide.
    let twice = calls[0].input != QueueInput::Dequeue && rng.random_bool(0.05);
    if twice {
        calls.push(TestCall { output: None, invoked: 2, returned: 9, ..calls[0].clone() });
    }
    TestCase { model: Queue::new(), calls, must_decide: !twice }
}

#[test]
fn queue_procedure_matches_oracle() {
    let tally = compare_with_oracle(queue_case);
    println!("queue: {tally:?}");
    tally.assert_balanced();
}

/// Generates a history in which up to two drains take the place of some dequeues.
fn drain_case(rng: &mut StdRng) -> TestCase<Queue> {
    let shape = Shape { calls: rng.random_range(3..=7), ..Shape::small(rng) };
    let mut calls = valid_history(rng, shape, 0.55);
    if rng.random_bool(0.3) {
        mutate(rng, &mut calls);
    }

    let value = |element| Dictionary::default().value(element);
    let mut operations: Vec<Operation> = Vec::new();
    let mut drains: [Option<usize>; 2] = [None; 2];
    for call in calls {
        let (f, value) = match (call.input, call.output) {
            (QueueInput::Enqueue(element), _) => ("enqueue", value(element)),
            (_, Some(QueueOutput::Element(element))) => ("dequeue", value(element)),
            _ => ("dequeue", Value::Nil),
        };
        let mut operation = Operation {
            index: operations.len(),
            process: operations.len() as u64,
            f: f.into(),
            input: if f == "enqueue" { value.clone() } else { Value::Nil },
            value,
            invoked: call.invoked,
            returned: call.completed().then_some(call.returned),
            outcome: if call.completed() { Outcome::Ok } else { Outcome::Info },
            log_index: None,
            details: None,
        };

        if f == "dequeue"
            && call.completed()
            && operation.value != Value::Nil
            && rng.random_bool(0.8)
        {
            let index = *drains[rng.random_range(0..2)].get_or_insert(operations.len());
            let element = std::mem::replace(&mut operation.value, Value::Vector(Vec::new()));
            if index == operations.len() {
                operations.push(Operation { f: "drain".into(), ..operation });
            }
            let drain = &mut operations[index];
            drain.invoked = drain.invoked.min(call.invoked);
            drain.returned = drain.returned.max(Some(call.returned + rng.random_range(0..8)));
            let Value::Vector(elements) = &mut drain.value else { unreachable!() };
            elements.insert(if rng.random_bool(0.3) { 0 } else { elements.len() }, element);
        } else {
            operations.push(operation);
        }
    }

    operations.sort_by_key(|operation| operation.invoked);
    let mut model = Queue::new();
    let operations = Queue::expand_drains(&operations, false).expect("drains return lists");
    let (calls, _) = model.calls(&operations).expect("queue operations");
    let calls = calls.into_iter().map(|call| {
        let returned = call.returned.unwrap_or(NEVER);
        TestCall { input: call.input, output: call.output, invoked: call.invoked, returned }
    });
    TestCase { model, calls: calls.collect(), must_decide: true }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn queue_procedure_matches_oracle_with_drains() {
    let tally = compare_with_oracle(drain_case);
    println!("drains: {tally:?}");
    tally.assert_balanced();
}

/// Two elements were skipped, and a crashed dequeue can have removed only one. The counterexample
/// must include that dequeue and both enqueues.
#[test]
fn crashed_dequeue_explains_at_most_one_element() {
    let call = |input, output, invoked, returned| TestCall { input, output, invoked, returned };
    let enqueue =
        |element, invoked| call(QueueInput::Enqueue(datum(element)), None, invoked, invoked + 1);
    let taken = |element| Some(QueueOutput::Element(datum(element)));
    let calls = [
        call(QueueInput::Dequeue, None, 0, NEVER),
        enqueue(1, 1),
        enqueue(2, 3),
        enqueue(3, 5),
        call(QueueInput::Dequeue, taken(3), 7, 8),
    ];
    let Some(Decision::Contradiction(found)) = Queue::new().decide(&object(&calls)) else {
        panic!("expected a violation");
    };
    assert_eq!(found.calls, [0, 1, 2, 3, 4]);
    let one_less = [&calls[..2], &calls[3..]].concat();
    let decision = Queue::new().decide(&object(&one_less));
    assert_matches!(decision, Some(Decision::Order(_)));
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn a_hundred_thousand_calls_on_a_queue_are_decided_without_a_search() {
    let mut rng = crate::history::seeded_rng(1);
    for (enqueues, crashes) in [(0.5, 10), (0.7, 10), (0.55, 300)] {
        let shape = Shape { clients: 20, calls: 100_000, duration: 40, crashes_per_mille: crashes };
        let mut calls = valid_history(&mut rng, shape, enqueues);
        let case = |calls| TestCase { model: Queue::new(), calls, must_decide: true };
        assert_decides(&case(calls.clone()), true);
        let taken = |call: &&mut TestCall<QueueInput, QueueOutput>| {
            call.completed() && matches!(call.output, Some(QueueOutput::Element(_)))
        };
        let mut dequeues = calls.iter_mut().filter(taken);
        let one = dequeues.next().expect("one");
        let other = dequeues.next_back().expect("another");
        std::mem::swap(&mut one.output, &mut other.output);
        assert_decides(&case(calls), false);
    }
}

#[test]
fn empty_dequeue_is_parsed_and_drain_is_rejected() {
    let mut model = Queue::new();
    let mut parse = |f, value: Value, outcome| {
        model.read(&Action { f, input: &Value::Nil, value: &value, outcome })
    };
    let empty = Some(QueueOutput::Empty);
    assert_eq!(parse("dequeue", Value::Nil, Outcome::Ok).unwrap().1, empty);
    assert_eq!(parse("poll", Value::Keyword("empty".into()), Outcome::Ok).unwrap().1, empty);
    assert_eq!(parse("dequeue", Value::Nil, Outcome::Info).unwrap().1, None);
    let taken = Some(QueueOutput::Element(datum(5)));
    assert_eq!(parse("deq", Value::Int(5), Outcome::Ok).unwrap().1, taken);
    assert!(parse("enqueue", Value::Nil, Outcome::Ok).unwrap_err().contains("empty"));
    assert!(parse("drain", Value::Nil, Outcome::Ok).unwrap_err().contains("each"));
}
