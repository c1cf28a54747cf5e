//! Compares the checker with a brute-force search over a store that shares no code with the model.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::budget::Budget;
use crate::history::{Clock, Operation, Outcome, Value};
use crate::linearizable::erased::{CallSpan, TypedHistory};
use crate::linearizable::frontier::{Frontier, SearchResult};
use crate::linearizable::{Verdict, check_operations, general, partition, ties, verify};
use crate::model::{HistoryModel, KeyValue, Register};

/// The values written since the last delete.
type Store = Vec<i64>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Features {
    Deletes,
    Refusals,
    Versions,
}

#[derive(Clone, Debug)]
struct TestCall {
    f: &'static str,
    value: i64,
    expected: Option<i64>,
    expected_version: Option<i64>,
    returns_version: bool,
    process: u64,
    invoked: u64,
    returned: Option<u64>,
    reply: (Option<i64>, Value),
}

impl TestCall {
    fn execute(&self, store: &mut Store) -> (Option<i64>, Value) {
        if self.f == "cas" && self.expected != store.last().copied()
            || self.expected_version.is_some_and(|version| version != store.len() as i64)
        {
            return (None, Value::Bool(false));
        }

        let mut result = Value::Nil;
        match self.f {
            "get" => result = store.last().copied().into(),
            "delete" => store.clear(),
            _ => store.push(self.value),
        }
        (self.returns_version.then_some(store.len() as i64), result)
    }

    fn to_operation(&self, index: usize, features: Features) -> Operation {
        let mut input = match self.f {
            "put" => self.value.into(),
            "cas" => Value::pair(self.expected, self.value),
            _ => Value::Nil,
        };
        let (version, mut value) = self.reply.clone();
        if features == Features::Versions {
            input = Value::pair(self.expected_version, input);
            value = Value::pair(version, value);
        }

        Operation {
            index,
            process: self.process,
            f: self.f.into(),
            value: if self.returned.is_some() { value } else { input.clone() },
            input,
            invoked: self.invoked,
            returned: self.returned,
            outcome: if self.returned.is_some() { Outcome::Ok } else { Outcome::Info },
            log_index: None,
            details: None,
        }
    }
}

/// Records a store that sometimes uses an old state. Calls overlap, time out and share timestamps.
fn random_history(rng: &mut SmallRng, features: Features) -> Vec<TestCall> {
    let functions = if features == Features::Deletes { 4 } else { 6 };
    let distinct_values = [2, 100][rng.random_range(0..2)];
    let crash_rate = [0.0, 0.15, 0.4, 0.6][rng.random_range(0..4)];
    let spread = rng.random_range(1..=4);
    let mut states = vec![Store::new()];
    let mut calls: Vec<TestCall> = Vec::new();

    for point in 4..rng.random_range(8..=13) {
        let f = ["get", "get", "put", "delete", "cas", "cas"][rng.random_range(0..functions)];
        let known = &states[states.len().saturating_sub(rng.random_range(1..=3))];
        let has_versions = features == Features::Versions;
        let is_guarded = has_versions && f != "get" && rng.random_bool(0.5);
        let invoked = point - rng.random_range(0..spread);
        let is_idle = |process: &u64| {
            let mut own = calls.iter().filter(|call| call.process == *process);
            own.all(|call| call.returned.is_some_and(|returned| returned <= invoked))
        };
        let mut call = TestCall {
            f,
            value: rng.random_range(0..distinct_values),
            expected: known.last().copied(),
            expected_version: is_guarded.then_some(known.len() as i64),
            returns_version: has_versions && rng.random_bool(0.7),
            process: (0..point).find(is_idle).unwrap(),
            invoked,
            returned: (point == 4 || !rng.random_bool(crash_rate))
                .then_some(point + rng.random_range(0..spread)),
            reply: (None, Value::Nil),
        };

        let age = if rng.random_bool(0.6) { rng.random_range(1..=states.len()) } else { 1 };
        let mut store = states[states.len() - age].clone();
        call.reply = call.execute(&mut store);
        if call.returned.is_some() || rng.random_bool(0.5) {
            states.push(store);
        }
        calls.push(call);
    }

    calls.sort_by_key(|call| call.invoked);
    calls
}

/// The parameters of [`history_with_timeouts`].
struct Timeouts {
    length: u64,
    /// The share of updates that time out.
    rate: f64,
    /// The share of calls that use the previous state.
    stale_rate: f64,
    /// The maximum time between a call's effect and its invocation or return.
    spread: u64,
    has_deletes: bool,
}

/// Records a store with unique values, whose clients often compare the key with the value of an
/// update that timed out. Such a value stops mattering only after the last of those comparisons.
fn history_with_timeouts(
    rng: &mut SmallRng,
    features: Features,
    shape: &Timeouts,
) -> Vec<TestCall> {
    let has_versions = features == Features::Versions;
    let functions = ["get", "put", "put", "cas", "cas", "cas", "cas", "delete"];
    let functions = &functions[..functions.len() - usize::from(!shape.has_deletes)];
    let mut previous = Store::new();
    let mut current = Store::new();
    let mut calls: Vec<TestCall> = Vec::new();

    for number in 0..shape.length {
        let f = functions[rng.random_range(0..functions.len())];
        let recent = calls[calls.len().saturating_sub(3)..].iter().map(|call| Some(call.value));
        let guesses: Vec<_> = recent.chain([current.last().copied(); 3]).collect();
        let is_guarded = has_versions && f != "get" && rng.random_bool(0.4);
        let known = if rng.random() { &current } else { &previous };
        let point = shape.spread + 2 * number;
        let mut call = TestCall {
            f,
            value: number.cast_signed(),
            expected: guesses[rng.random_range(0..guesses.len())],
            expected_version: is_guarded.then_some(known.len() as i64),
            returns_version: has_versions && rng.random_bool(0.7),
            process: number,
            invoked: point - rng.random_range(0..=shape.spread),
            returned: Some(point + rng.random_range(0..=shape.spread)),
            reply: (None, Value::Nil),
        };
        if number > 0 && f != "get" && rng.random_bool(shape.rate) {
            call.returned = None;
        }

        let is_stale = rng.random_bool(shape.stale_rate);
        let mut store = if is_stale { previous.clone() } else { current.clone() };
        call.reply = call.execute(&mut store);
        let takes_effect = call.returned.is_some() || rng.random();
        if takes_effect && !is_stale && store != current {
            previous = std::mem::replace(&mut current, store);
        }
        calls.push(call);
    }

    calls.sort_by_key(|call| call.invoked);
    calls
}

fn short_history_with_timeouts(rng: &mut SmallRng, features: Features) -> Vec<TestCall> {
    let shape = Timeouts {
        length: rng.random_range(6..=12),
        rate: 0.35,
        stale_rate: 0.4,
        spread: rng.random_range(0..=2),
        has_deletes: rng.random(),
    };
    history_with_timeouts(rng, features, &shape)
}

/// Tries every order of `calls`, which are sorted by invocation.
fn is_linearizable(calls: &[TestCall], store: &Store) -> bool {
    if calls.iter().all(|call| call.returned.is_none()) {
        return true;
    }
    calls.iter().enumerate().any(|(index, call)| {
        let must_wait = calls[..index].iter().any(|other| {
            other.process == call.process || other.returned.is_some_and(|end| end < call.invoked)
        });
        let mut next = store.clone();
        let reply = call.execute(&mut next);
        // A crashed call that changes nothing might as well be left out.
        let fits = if call.returned.is_some() { reply == call.reply } else { next != *store };
        !must_wait
            && fits
            && is_linearizable(&[&calls[..index], &calls[index + 1..]].concat(), &next)
    })
}

/// Runs the frontier search alone, because the depth-first search wins the race on small histories.
/// Returns `None` if the search ignored a tie of a crashed call, which it may.
fn frontier_accepts(
    model: &mut KeyValue,
    operations: &[Operation],
    budget: &mut Budget,
) -> Option<bool> {
    let (calls, _) = model.calls(operations).unwrap();
    let (history, partitions) = TypedHistory::new(&calls, model).unwrap();
    let indexes = partitions.calls_of(0);
    let ranks = ties::rank(&partition::times(&history, indexes));
    let ties = &ranks.tie_predecessors;
    let spans: Vec<CallSpan> = std::iter::zip(indexes, &ranks.spans)
        .map(|(&call, &(invoked, returned))| CallSpan { call, invoked, returned })
        .collect();

    let result = general::with_machines(&history, &spans, |_, machine, timed| {
        let mut frontier = Frontier::new(machine, timed, ties);
        loop {
            match frontier.attempt(u64::MAX, budget).unwrap() {
                SearchResult::Unfinished => {}
                result => return result,
            }
        }
    });

    let has_crashed_tie = ties.keys().any(|second| !spans[*second as usize].is_completed());
    match result {
        SearchResult::Refuted { .. } => Some(false),
        SearchResult::Order(order)
            if verify::model_order(
                &order,
                &history,
                &spans,
                ties,
                &Budget::new(Duration::MAX, 0),
            ) == Ok(true) =>
        {
            Some(true)
        }
        SearchResult::Order(_) if has_crashed_tie => None,
        other => panic!("the frontier search returned {other:?} for {operations:#?}"),
    }
}

fn to_model_and_operations(calls: &[TestCall], features: Features) -> (KeyValue, Vec<Operation>) {
    let model = match features {
        Features::Deletes | Features::Refusals => KeyValue::new(Register::with_cas()),
        Features::Versions => KeyValue::versioned(Register::with_cas()),
    };
    let operations =
        calls.iter().enumerate().map(|(index, call)| call.to_operation(index, features));
    (model, operations.collect())
}

fn compare_with_brute_force(
    features: Features,
    generate: fn(&mut SmallRng, Features) -> Vec<TestCall>,
) {
    let first = std::env::var("SIXBELLS_SEED").map_or(0, |seed| seed.parse().unwrap());
    let cases = crate::test_scale::case_count(2000, 50_000);
    let mut valid = 0;
    for seed in first..first + cases {
        let calls = generate(&mut SmallRng::seed_from_u64(seed), features);
        let (mut model, operations) = to_model_and_operations(&calls, features);

        let budget = &mut Budget::new(Duration::MAX, 1 << 28);
        let verdict = check_operations(&mut model, &operations, Clock::Nanoseconds, &[], budget);
        let expected = is_linearizable(&calls, &Store::new());
        assert_ne!(
            frontier_accepts(&mut model, &operations, budget),
            Some(!expected),
            "{calls:#?}\nreplay with SIXBELLS_SEED={seed}"
        );
        match (verdict, expected) {
            (Ok(Verdict::Linearizable { .. }), true) => valid += 1,
            (Ok(Verdict::Violation { .. }), false) => {}
            (verdict, _) => panic!("{verdict:?}\n{calls:#?}\nreplay with SIXBELLS_SEED={seed}"),
        }
    }
    assert!((cases / 10..cases * 9 / 10).contains(&valid), "{valid} of {cases} are valid");
}

#[test]
fn deletes_agree_with_brute_force() {
    compare_with_brute_force(Features::Deletes, random_history);
}

#[test]
fn refusals_agree_with_brute_force() {
    compare_with_brute_force(Features::Refusals, random_history);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn versions_agree_with_brute_force() {
    compare_with_brute_force(Features::Versions, random_history);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn refusals_with_timeouts_agree_with_brute_force() {
    compare_with_brute_force(Features::Refusals, short_history_with_timeouts);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn versions_with_timeouts_agree_with_brute_force() {
    compare_with_brute_force(Features::Versions, short_history_with_timeouts);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn frontier_steps_grow_linearly_despite_timeouts() {
    for (features, has_deletes) in [(Features::Refusals, true), (Features::Versions, false)] {
        let steps = |length| {
            let shape = Timeouts { length, rate: 0.1, stale_rate: 0.0, spread: 4, has_deletes };
            let calls = history_with_timeouts(&mut SmallRng::seed_from_u64(1), features, &shape);
            let (mut model, operations) = to_model_and_operations(&calls, features);
            let budget = &mut Budget::new(Duration::MAX, 1 << 28);
            assert_eq!(frontier_accepts(&mut model, &operations, budget), Some(true));
            budget.steps_taken()
        };
        let short = steps(1200);
        let long = steps(4800);
        assert!(long < 12 * short, "{features:?}: {short} steps, then {long}");
    }
}
