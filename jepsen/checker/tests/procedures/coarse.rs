//! Tests histories with a coarse clock, where several processes complete one call and invoke the
//! next at the same timestamp.
//!
//! We generate a valid history on a fine clock, round the timestamps down, and sometimes swap two
//! results. The verdict must match a brute-force oracle, and a counterexample must hold whether or
//! not the other calls took effect. Long histories, except those of counters, must be decided
//! without a search.

use rand::RngExt;
use rand::rngs::StdRng;
use sixbells_checker::budget::Budget;
use sixbells_checker::call::Call;
use sixbells_checker::datum::Datum;
use sixbells_checker::history::Value;
use sixbells_checker::linearizable::{Method, Verdict, check};
use sixbells_checker::model::{
    AppendAction, AppendInput, AppendList, Counter, CounterInput, Model, Mutex, MutexInput, Queue,
    QueueInput, QueueOutput, Register, RegisterInput, Set, SetInput, SetOutput,
};
use std::time::Duration;

use crate::harness::case_count;
use crate::history::seeded_rng;

/// The number of random histories by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_CASES: u64 = 2_000;
const LONG_CASES: u64 = 100_000;

type Calls<M> = Vec<Call<<M as Model>::Input, <M as Model>::Output>>;

/// When a call was made, and whether it took effect.
struct CoarseTiming {
    process: u64,
    invoked: u64,
    returned: Option<u64>,
    effective: bool,
}

/// Generates call timings in linearization order. The calls of each process are sequential.
fn slots(
    rng: &mut StdRng,
    clients: u64,
    count: usize,
    resolution: u64,
    crashes: f64,
) -> Vec<CoarseTiming> {
    let mut free: Vec<(u64, u64)> = (0..clients).map(|at| (rng.random_range(0..4), at)).collect();
    let mut slots: Vec<(u64, u64, CoarseTiming)> = Vec::new();
    for _ in 0..count {
        let client = (0..free.len()).min_by_key(|client| free[*client].0).unwrap_or(0);
        let (from, process) = free[client];
        let invoked = from + 1 + rng.random_range(0..2);
        let ended = invoked + rng.random_range(0..2 * resolution);
        let point = rng.random_range(invoked..=ended);
        let crashed = rng.random_bool(crashes);
        free[client] = (ended, if crashed { process + clients } else { process });
        let returned = (!crashed).then_some(ended / resolution);
        let effective = !crashed || rng.random_bool(0.5);
        let slot = CoarseTiming { process, invoked: invoked / resolution, returned, effective };
        slots.push((point, rng.random(), slot));
    }
    slots.sort_by_key(|(point, tie, _)| (*point, *tie));
    slots.into_iter().map(|(_, _, slot)| slot).collect()
}

/// Generates the next input and output of a correct object, given the call's index and whether it
/// takes effect. The output is `None` for calls that return no value.
type ApplyFn<'a, M> =
    dyn FnMut(&mut StdRng, usize, bool) -> (<M as Model>::Input, Option<<M as Model>::Output>) + 'a;

fn valid_history<M: Model>(
    rng: &mut StdRng,
    slots: Vec<CoarseTiming>,
    apply: &mut ApplyFn<'_, M>,
) -> Calls<M> {
    let generated = slots.into_iter().enumerate().map(|(at, slot)| {
        let (input, output) = apply(rng, at, slot.effective);
        let CoarseTiming { process, invoked, returned, .. } = slot;
        Call { process, input, output, invoked, returned, log_index: None }
    });
    let mut calls: Calls<M> = generated.collect();
    // The sort is stable, so calls of one process with equal timestamps keep their order.
    calls.sort_by_key(|call| call.invoked);
    calls
}

/// Whether `one` must be linearized before `other`. `earlier` means that `one` comes first in the
/// history, which breaks timestamp ties within a process.
fn precedes<I, O>(one: &Call<I, O>, other: &Call<I, O>, earlier: bool) -> bool {
    let process_order = earlier && one.process == other.process;
    one.returned.is_some_and(|end| end < other.invoked || process_order && end == other.invoked)
}

/// A brute-force oracle that respects process order and memoizes visited states. It may omit calls
/// that are not required.
struct ProcessOrderOracle<'a, M: Model> {
    model: &'a M,
    calls: &'a Calls<M>,
    required: &'a dyn Fn(usize) -> bool,
    seen: Vec<Vec<M::State>>,
}

impl<M: Model> ProcessOrderOracle<'_, M> {
    fn search(&mut self, placed: usize, state: &M::State) -> bool {
        let calls = self.calls;
        let required = self.required;
        let pending = |at: usize| placed >> at & 1 == 0;
        if (0..calls.len()).all(|at| !pending(at) || !required(at)) {
            return true;
        }
        if self.seen[placed].contains(state) {
            return false;
        }
        self.seen[placed].push(state.clone());
        (0..calls.len()).filter(|at| pending(*at)).any(|at| {
            let order_allows = |other: usize| {
                if pending(other) {
                    !required(other) || !precedes(&calls[other], &calls[at], other < at)
                } else {
                    !precedes(&calls[at], &calls[other], at < other)
                }
            };
            (0..calls.len()).all(order_allows)
                && self
                    .model
                    .step(state, &calls[at].input, calls[at].answer())
                    .is_some_and(|next| self.search(placed | 1 << at, &next))
        })
    }
}

fn is_linearizable<M: Model>(
    model: &M,
    calls: &Calls<M>,
    required: &dyn Fn(usize) -> bool,
) -> bool {
    let seen = vec![Vec::new(); 1 << calls.len()];
    ProcessOrderOracle { model, calls, required, seen }.search(0, &model.initial())
}

fn budget() -> Budget {
    Budget::new(Duration::from_mins(1), 1 << 30)
}

/// Compares the checker with the oracle on small random histories of one model.
fn compare_with_oracle<M: Model>(
    name: &str,
    mut make: impl FnMut(&mut StdRng, Vec<CoarseTiming>) -> (M, Calls<M>),
) {
    let cases = case_count(DEFAULT_CASES, LONG_CASES);
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => {
            let seed = seed.parse().expect("SIXBELLS_SEED is a number");
            seed..=seed
        }
        Err(_) => 0..=cases,
    };
    let mut found = [0_u64; 2];
    let one = seeds.end() == seeds.start();
    for seed in seeds {
        let mut rng = seeded_rng(seed);
        let crashes = [0.0, 0.0, 0.2][rng.random_range(0..3)];
        let clients = rng.random_range(2..=4);
        let count = rng.random_range(2..=9);
        let resolution = rng.random_range(1..=6);
        let slots = slots(&mut rng, clients, count, resolution, crashes);
        let (model, mut calls) = make(&mut rng, slots);
        if rng.random_bool(0.5) {
            let one = rng.random_range(0..count);
            let other = rng.random_range(0..count);
            if calls[one].output.is_some() && calls[other].output.is_some() {
                let answer = calls[one].output.clone();
                calls[one].output = std::mem::replace(&mut calls[other].output, answer);
            }
        }
        let replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --test procedures \
             coarse::{name}\n{calls:#?}"
        );
        let expected = is_linearizable(&model, &calls, &|at| calls[at].returned.is_some());
        found[usize::from(expected)] += 1;
        match check(&calls, &model, &mut budget()) {
            Verdict::Linearizable { .. } => assert!(expected, "missed violation; {replay}"),
            Verdict::Violation { explanation, .. } => {
                assert!(!expected, "false positive; {replay}");
                let named = |at: usize| explanation.culprits.contains(&at);
                let required = |at: usize| named(at) && calls[at].returned.is_some();
                let possible = is_linearizable(&model, &calls, &required);
                assert!(!possible, "{explanation}: bad counterexample; {replay}");
            }
            Verdict::Unknown { why } => {
                assert!(calls.iter().all(|call| call.returned.is_none()), "{why}; {replay}");
            }
        }
    }
    println!("{name}: {} illegal, {} legal", found[0], found[1]);
    assert!(one || found[1] > cases / 10, "too few valid histories");
}

/// Asserts that a long valid history is accepted. Unless `may_search` is set, the checker must not
/// fall back to a search, which could take exponential time.
fn check_long_history<M: Model>(
    may_search: bool,
    mut make: impl FnMut(&mut StdRng, Vec<CoarseTiming>) -> (M, Calls<M>),
) {
    let mut rng = seeded_rng(7);
    let count = case_count(10_000, 30_000);
    let slots = slots(&mut rng, 10, usize::try_from(count).expect("a small number"), 100, 0.001);
    let (model, calls) = make(&mut rng, slots);
    match check(&calls, &model, &mut budget()) {
        Verdict::Linearizable { witness } => {
            let searched = |method| matches!(method, Method::Search | Method::Frontier);
            assert!(may_search || !witness.orders.iter().any(|order| searched(order.method)));
        }
        other => panic!("{other:?}"),
    }
}

fn datum(at: usize) -> Datum {
    Datum::from(i32::try_from(at).expect("a small number"))
}

fn queue(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (Queue, Calls<Queue>) {
    let mut waiting = std::collections::VecDeque::new();
    let calls = valid_history::<Queue>(rng, slots, &mut |rng, at, effective| {
        if rng.random_bool(0.55) {
            waiting.extend(effective.then_some(datum(at)));
            return (QueueInput::Enqueue(datum(at)), None);
        }
        let front = if effective { waiting.pop_front() } else { None };
        (QueueInput::Dequeue, Some(front.map_or(QueueOutput::Empty, QueueOutput::Element)))
    });
    (Queue::new(), calls)
}

fn set(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (Set, Calls<Set>) {
    let mut elements = Vec::new();
    let long = slots.len() > 100;
    let calls = valid_history::<Set>(rng, slots, &mut |rng, at, effective| {
        if rng.random_bool(if long { 0.99 } else { 0.5 }) {
            elements.extend(effective.then_some(datum(at)));
            return (SetInput::Add(datum(at)), None);
        }
        (SetInput::Read, Some(SetOutput::all(elements.iter().copied())))
    });
    (Set::whole(), calls)
}

fn append(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (AppendList, Calls<AppendList>) {
    let mut elements = Vec::new();
    let long = slots.len() > 100;
    let mut model = AppendList::new();
    let calls = valid_history::<AppendList>(rng, slots, &mut |rng, at, effective| {
        let key = Datum::NIL;
        if rng.random_bool(if long { 0.99 } else { 0.5 }) {
            let element = Value::Int(i64::try_from(at).expect("a small number"));
            elements.extend(effective.then_some(element.clone()));
            let action = AppendAction::Append(model.element(&element));
            return (AppendInput { key, action }, None);
        }
        let seen = model.seen(&Value::Vector(elements.clone())).expect("a list");
        (AppendInput { key, action: AppendAction::Read }, Some(seen))
    });
    (model, calls)
}

fn mutex(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (Mutex, Calls<Mutex>) {
    let mut held = false;
    let calls = valid_history::<Mutex>(rng, slots, &mut |rng, _, effective| {
        let was_held = held;
        held ^= effective;
        // Occasionally emit the wrong operation. This can cause a violation unless the call
        // crashed.
        if was_held ^ rng.random_bool(0.05) {
            (MutexInput::Release, None)
        } else {
            (MutexInput::Acquire, None)
        }
    });
    (Mutex::new(), calls)
}

fn counter(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (Counter, Calls<Counter>) {
    let mut sum = 0;
    let calls = valid_history::<Counter>(rng, slots, &mut |rng, _, effective| {
        if rng.random_bool(0.5) {
            sum += if effective { 3 } else { 0 };
            return (CounterInput::Add(3), None);
        }
        (CounterInput::Read, Some(sum))
    });
    (Counter::new(), calls)
}

fn register(rng: &mut StdRng, slots: Vec<CoarseTiming>) -> (Register, Calls<Register>) {
    let mut current = Datum::NIL;
    let calls = valid_history::<Register>(rng, slots, &mut |rng, at, effective| {
        let written = datum(at);
        match rng.random_range(0..3) {
            0 => (RegisterInput::Read, Some(current)),
            1 => {
                current = if effective { written } else { current };
                (RegisterInput::Write(written), None)
            }
            _ => {
                let from = current;
                current = if effective { written } else { from };
                (RegisterInput::Cas(from, written), None)
            }
        }
    });
    (Register::with_cas(), calls)
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn queues() {
    compare_with_oracle("queues", queue);
    check_long_history(false, queue);
}

#[test]
fn sets() {
    compare_with_oracle("sets", set);
    check_long_history(false, set);
}

#[test]
fn lists() {
    compare_with_oracle("lists", append);
    check_long_history(false, append);
}

#[test]
fn locks() {
    compare_with_oracle("locks", mutex);
}

#[test]
fn counters() {
    compare_with_oracle("counters", counter);
    check_long_history(true, counter);
}

#[test]
fn registers() {
    compare_with_oracle("registers", register);
    check_long_history(false, register);
}
