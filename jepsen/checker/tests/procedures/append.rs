//! Tests the decision procedure for append-only lists and strings.
//!
//! We generate a valid history, mutate one result or timestamp, and compare the procedure with the
//! oracle. This produces lost, unexpected, duplicated and reordered elements, and stale and future
//! reads. String histories concatenate the same elements in a prefix-free encoding, and some of
//! their reads end in the middle of an element.
//!
//! The model tracks only lists that some read observed, so it is also compared with a naive list.

use rand::RngExt;
use rand::rngs::StdRng;
use sixbells_checker::datum::Datum;
use sixbells_checker::history::{Outcome, Value};
use sixbells_checker::linearizable::NEVER;
use sixbells_checker::model::{
    Action, AppendAction, AppendInput, AppendList, HistoryModel, Model, Prefix, Spec,
};

use crate::harness::{TestCase, assert_decides, case_count, compare_with_oracle};
use crate::history::{Shape, TestCall, object};
use crate::oracle;

/// A list history. The input is the element to append, or `None` for a read.
type ListHistory = Vec<TestCall<Option<i64>, Vec<i64>>>;

/// Generates a valid history in which each call is a read with probability `reads`.
fn valid_history(rng: &mut StdRng, shape: Shape, reads: f64) -> ListHistory {
    let mut list = Vec::new();
    let slots = (0..).zip(shape.slots(rng));
    let calls = slots.map(|(at, slot)| {
        let read = rng.random_bool(reads);
        if !read && slot.effective {
            list.push(at);
        }
        let output = read.then(|| list.clone());
        let input = (!read).then_some(at);
        TestCall { input, output, invoked: slot.invoked, returned: slot.returned }
    });
    calls.collect()
}

/// Mutates the result or the timing of one call.
fn mutate(rng: &mut StdRng, calls: &mut ListHistory) {
    let count = calls.len();
    let at = rng.random_range(0..count);
    let other = i64::try_from(rng.random_range(0..count + 1)).expect("a small number");
    let call = &mut calls[at];
    let happened = call.completed();
    match &mut call.output {
        Some(list) if rng.random_bool(0.8) => {
            let position = rng.random_range(0..list.len() + 1);
            match rng.random_range(0..4) {
                0 if position < list.len() => {
                    list.remove(position);
                }
                1 => list.insert(position, other),
                2 if position < list.len() => list.swap(0, position),
                _ => list.truncate(position),
            }
        }
        _ if happened => {
            let length = call.returned - call.invoked;
            call.invoked = rng.random_range(1..20);
            call.returned = call.invoked + length;
        }
        _ => {}
    }
}

/// Encodes an element as a string. No encoding is a prefix of another.
fn encode_element(element: i64) -> String {
    let prefix = ["x", "yx", "yyx"][usize::try_from(element % 3).expect("not negative")];
    format!("{prefix}{element};")
}

/// Converts a list history to calls of `model`, encoded as strings if `text` is set.
fn to_case(mut model: AppendList, text: bool, plain: &ListHistory) -> TestCase<AppendList> {
    let value = |element: i64| {
        if text { Value::Text(encode_element(element)) } else { Value::Int(element) }
    };
    let mut calls = Vec::with_capacity(plain.len());
    for call in plain {
        let action = match call.input {
            Some(element) => AppendAction::Append(model.element(&value(element))),
            None => AppendAction::Read,
        };
        let output = call.output.as_ref().map(|list| {
            let whole = if text {
                Value::Text(list.iter().map(|element| encode_element(*element)).collect())
            } else {
                Value::Vector(list.iter().map(|element| Value::Int(*element)).collect())
            };
            model.seen(&whole).expect("a list")
        });
        let input = AppendInput { key: Datum::NIL, action };
        calls.push(TestCall { input, output, invoked: call.invoked, returned: call.returned });
    }
    TestCase { model, calls, must_decide: true }
}

fn random_history(rng: &mut StdRng) -> ListHistory {
    let shape = Shape::small(rng);
    let mut plain = valid_history(rng, shape, 0.5);
    if rng.random_bool(0.6) {
        mutate(rng, &mut plain);
    }
    plain
}

/// Generates a list case. A few append an element twice, which the procedure need not decide.
fn list_case(rng: &mut StdRng) -> TestCase<AppendList> {
    let mut plain = random_history(rng);
    let twice = plain[0].input.filter(|_| rng.random_bool(0.05));
    if let Some(element) = twice {
        let input = Some(element);
        plain.push(TestCall { input, output: None, invoked: 2, returned: 9 });
    }
    TestCase { must_decide: twice.is_none(), ..to_case(AppendList::new(), false, &plain) }
}

fn text_case(rng: &mut StdRng) -> TestCase<AppendList> {
    let mut case = to_case(AppendList::text(), true, &random_history(rng));
    // Sometimes a read ends mid-element, or contains characters that were never appended.
    if rng.random_bool(0.1) {
        let torn = ["x", "y", "x0;y", "q", "yx1;x"][rng.random_range(0..5)];
        let seen = case.model.seen(&Value::Text(torn.to_owned())).expect("text");
        let at = rng.random_range(0..case.calls.len());
        if let Some(output) = &mut case.calls[at].output {
            *output = seen;
        }
    }
    case
}

#[test]
fn list_procedure_matches_oracle() {
    let tally = compare_with_oracle(list_case);
    println!("append list: {tally:?}");
    tally.assert_balanced();
}

#[test]
fn string_procedure_matches_oracle() {
    let tally = compare_with_oracle(text_case);
    println!("append text: {tally:?}");
    tally.assert_balanced();
    assert_eq!(tally.undecided, 0);
}

/// The model discards lists that no read observed. This must not change any verdict.
#[test]
fn model_matches_naive_list() {
    let naive = Spec::new(Vec::new(), |list: &Vec<i64>, input: &Option<i64>, seen| match input {
        Some(element) => Some([&list[..], &[*element]].concat()),
        None => seen.is_none_or(|seen: &Vec<i64>| seen == list).then(|| list.clone()),
    });
    for seed in 0..case_count(1_000, 12_000) {
        let mut plain = random_history(&mut crate::history::seeded_rng(seed));
        if let Some(twice) = plain.first().cloned() {
            plain.push(twice);
        }
        let expected = oracle::is_linearizable(&naive, &object(&plain).calls);
        for (model, text) in [(AppendList::new(), false), (AppendList::text(), true)] {
            let case = to_case(model, text, &plain);
            assert_eq!(oracle::is_linearizable(&case.model, &object(&case.calls).calls), expected);
        }
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn a_hundred_thousand_appends_are_decided_without_a_search() {
    let mut rng = crate::history::seeded_rng(1);
    let shape = Shape { clients: 20, calls: 100_000, duration: 40, crashes_per_mille: 10 };
    let mut plain = valid_history(&mut rng, shape, 0.002);
    assert_decides(&to_case(AppendList::new(), false, &plain), true);
    let late = plain.iter().rposition(|call| call.output.is_some() && call.completed());
    let late = late.expect("there are reads");
    plain[late].output.as_mut().expect("a read").pop();
    plain[late].output.as_mut().expect("a read").pop();
    let last = plain[late].invoked;
    plain.push(TestCall { input: None, output: Some(vec![]), invoked: last, returned: last + 9 });
    assert_decides(&to_case(AppendList::new(), false, &plain), false);
}

/// Ten thousand appends, each followed by a full read. The reads return fifty million elements in
/// total, but the model only needs to store the longest list.
#[test]
#[ignore = "slow: run by .ci/run"]
fn full_read_after_every_append_is_decided_without_a_search() {
    let count: i64 = 10_000;
    let mut model = AppendList::new();
    let mut list = Vec::new();
    let mut calls = Vec::new();
    for (element, at) in (0..count).zip((0_u64..).step_by(4)) {
        list.push(Value::Int(element));
        let append = AppendAction::Append(model.element(&Value::Int(element)));
        let seen = model.seen(&Value::Vector(list.clone())).expect("a list");
        for (action, output, at) in [(append, None, at), (AppendAction::Read, Some(seen), at + 2)] {
            let input = AppendInput { key: Datum::NIL, action };
            calls.push(TestCall { input, output, invoked: at, returned: at + 1 });
        }
    }
    assert_decides(&TestCase { model, calls, must_decide: true }, true);
}

#[test]
fn only_single_operation_transactions_are_accepted() {
    let append = |key: &str, element: i64| {
        let micro = [Value::Keyword("append".into()), Value::from(key), Value::Int(element)];
        Value::Vector(vec![Value::Vector(micro.to_vec())])
    };
    let read = |key: &str, seen: Value| {
        let micro = [Value::Keyword("r".into()), Value::from(key), seen];
        Value::Vector(vec![Value::Vector(micro.to_vec())])
    };
    let mut model = AppendList::new();
    let mut parse = |input: &Value, value: &Value, outcome| {
        model.read(&Action { f: "txn", input, value, outcome })
    };
    let one = append("x", 1);
    let same = append("x", 1);
    let (input, output) = parse(&one, &same, Outcome::Ok).expect("an append");
    assert_eq!(output, None);
    let ones = Value::Vector(vec![Value::Int(1)]);
    let invocation = read("x", Value::Nil);
    let completion = read("x", ones);
    let (reading, seen) = parse(&invocation, &completion, Outcome::Ok).expect("a read");
    assert_eq!(input.key, reading.key);
    assert!(seen.is_some_and(|seen| seen != Prefix::EMPTY));
    let other = read("y", Value::Nil);
    let (empty, nothing) = parse(&other, &other, Outcome::Ok).expect("a read");
    assert_ne!(empty.key, reading.key);
    assert_eq!(nothing, Some(Prefix::EMPTY));
    let both = Value::Vector(
        [one, invocation].iter().flat_map(|txn| txn.items().unwrap()).cloned().collect(),
    );
    assert!(parse(&both, &both, Outcome::Ok).unwrap_err().contains("list-append"));
    assert_eq!(model.key_words(&reading.key).as_deref(), Some("\"x\""));
}

/// The read may have seen the crashed append of `ab`, or the appends of `a` and `b`.
#[test]
fn ambiguous_string_falls_back_to_search() {
    let mut model = AppendList::text();
    let mut append = |text: &str, invoked, returned| {
        let action = AppendAction::Append(model.element(&Value::Text(text.to_owned())));
        TestCall { input: AppendInput { key: Datum::NIL, action }, output: None, invoked, returned }
    };
    let appends = [append("ab", 0, NEVER), append("a", 1, 2), append("b", 3, 4)];
    let output = Some(model.seen(&Value::Text("ab".to_owned())).expect("text"));
    let input = AppendInput { key: Datum::NIL, action: AppendAction::Read };
    let read = TestCall { input, output, invoked: 5, returned: 6 };
    let calls = [&appends[..], &[read]].concat();
    assert!(oracle::is_linearizable(&model, &object(&calls).calls));
    assert_eq!(model.decide(&object(&calls)), None);
}
