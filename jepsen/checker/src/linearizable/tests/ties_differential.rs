//! Differential tests of tied timestamps against a brute-force oracle.
//!
//! The histories include chains of ties, ties across objects, and ties that end in a crashed call.
//! Replay one seed with `SIXBELLS_SEED=7 cargo test -p sixbells-checker
//! ties_differential`. Set `SIXBELLS_LONG=1` to check many more histories.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::budget::Budget;
use crate::call::Call;
use crate::datum::Datum;
use crate::linearizable::erased::TypedHistory;
use crate::linearizable::frontier::{Frontier, SearchResult};
use crate::linearizable::machine::{ClassifiedCalls, Machine, classify_register_ops};
use crate::linearizable::partition;
use crate::linearizable::register_op::RegisterOp;
use crate::linearizable::wgl::DepthFirstSearch;
use crate::linearizable::{Verdict, check, ties, verify};
use crate::model::{Keyed, KeyedInput, Model, Register, RegisterInput, Spec};
use crate::test_scale::case_count;

/// The number of histories to check by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_HISTORIES: u64 = 5_000;
const LONG_HISTORIES: u64 = 60_000;

type KvCalls = Vec<Call<KeyedInput<RegisterInput>, Datum>>;

fn call(
    process: u64,
    key: i32,
    input: RegisterInput,
    observed: Option<i32>,
    span: (u64, Option<u64>),
) -> KvCalls {
    let input = KeyedInput { key: Datum::from(key), input };
    let (invoked, returned) = span;
    let output = Some(Datum::from(observed));
    vec![Call { process, input, output, invoked, returned, log_index: None }]
}

fn read(process: u64, key: i32, observed: Option<i32>, from: u64, to: u64) -> KvCalls {
    call(process, key, RegisterInput::Read, observed, (from, Some(to)))
}

fn write(process: u64, key: i32, value: i32, from: u64, to: Option<u64>) -> KvCalls {
    call(process, key, RegisterInput::Write(Datum::from(value)), None, (from, to))
}

fn budget() -> Budget {
    Budget::new(Duration::from_secs(30), 1 << 30)
}

/// Whether `one` must precede `other`. `earlier` is whether it comes first in the history.
fn precedes<I, O>(one: &Call<I, O>, other: &Call<I, O>, earlier: bool) -> bool {
    let in_process_order = earlier && one.process == other.process;
    one.returned.is_some_and(|end| end < other.invoked || in_process_order && end == other.invoked)
}

/// The oracle for one object: tries every order, with memoization. `done` is a bitmask of the calls
/// linearized so far.
fn brute_force(calls: &KvCalls, done: u32, state: Datum, seen: &mut BTreeSet<(u32, u64)>) -> bool {
    let remaining = |index: usize| done >> index & 1 == 0;
    if (0..calls.len()).all(|index| !remaining(index) || calls[index].returned.is_none()) {
        return true;
    }
    seen.insert((done, state.bits()))
        && (0..calls.len()).filter(|index| remaining(*index)).any(|index| {
            let first = |other: usize| precedes(&calls[other], &calls[index], other < index);
            let blocked = (0..calls.len()).any(|other| remaining(other) && first(other));
            let Call { input, .. } = &calls[index];
            let next = Register::with_cas().step(&state, &input.input, calls[index].answer());
            !blocked && next.is_some_and(|next| brute_force(calls, done | 1 << index, next, seen))
        })
}

fn oracle_accepts(calls: &KvCalls) -> bool {
    let keys: BTreeSet<Datum> = calls.iter().map(|call| call.input.key).collect();
    keys.iter().all(|key| {
        let of_key = calls.iter().filter(|call| call.input.key == *key).cloned();
        brute_force(&of_key.collect(), 0, Datum::NIL, &mut BTreeSet::new())
    })
}

/// Generates a random history with many ties. As in Jepsen, a client gets a new process ID after a
/// crashed call.
fn random_history(rng: &mut SmallRng) -> KvCalls {
    let clients = rng.random_range(2..=6);
    let keys = rng.random_range(1..=2);
    let values = rng.random_range(2..5);
    let length = rng.random_range(1..5);
    let crash_rate = [0.0, 0.2, 0.5][rng.random_range(0..3)];
    let mut calls = Vec::new();
    for client in 0..clients {
        let mut now = rng.random_range(0..3);
        let mut process = client;
        for number in 0..rng.random_range(1..=14 / clients) {
            let returned = now + rng.random_range(0..length);
            let crashed = rng.random_bool(crash_rate);
            let mut value = || rng.random_range(0..values);
            let key = value() % keys;
            let one = value();
            let other = value();
            let span = (now, (!crashed).then_some(returned));
            let observed = Some(one).filter(|one| *one > 0);
            let input = match rng.random_range(0..8) {
                0..3 => RegisterInput::Read,
                3..6 => RegisterInput::Write(Datum::from(other)),
                _ => RegisterInput::Cas(Datum::from(observed), Datum::from(other)),
            };
            let sort_key = (now, number, rng.random_range(0..100));
            calls.extend(
                call(process, key, input, observed, span).into_iter().map(|c| (sort_key, c)),
            );
            process += if crashed { 100 } else { 0 };
            now = returned + [0, 0, 1][rng.random_range(0..3)];
        }
    }
    calls.sort_by_key(|(sort_key, _)| *sort_key);
    calls.into_iter().map(|(_, call)| call).collect()
}

/// Runs each search separately on a single object. A verdict is `None` if the frontier search
/// ignored a crashed call's tie and so returned an invalid linearization. The checker discards such
/// a result, and [`assert_verdict`] covers what it does instead.
fn search_verdicts(calls: &KvCalls, replay: &str) -> [(&'static str, Option<bool>); 2] {
    let model = Keyed::kv();
    let (typed, partitions) = TypedHistory::new(calls, &model).unwrap();
    let call_indexes =
        partitions.objects().next().map_or(&[][..], |object| partitions.calls_of(object));
    let ranks = ties::rank(&partition::times(&typed, call_indexes));
    let op = |(index, (from, to)): (&u32, &(u64, u64))| {
        let Call { input, .. } = &calls[*index as usize];
        let effect = model.effect(input, calls[*index as usize].answer()).unwrap();
        let returned = calls[*index as usize].returned.map(|_| *to);
        RegisterOp::new(effect, *from, returned).unwrap_or(RegisterOp::NO_OP)
    };
    let ops: Vec<RegisterOp> = call_indexes.iter().zip(&ranks.spans).map(op).collect();
    let tie_predecessors = ranks.tie_predecessors;
    assert!(ops.is_sorted_by_key(|op| op.invoked), "not sorted by invocation; {replay}");
    let has_crashed_tie =
        tie_predecessors.keys().any(|second| !ops[*second as usize].is_completed());
    let initial = Datum::NIL.bits();
    let to_verdict = |name, outcome: SearchResult| match outcome {
        SearchResult::Order(order)
            if verify::register_order(&order, &ops, &tie_predecessors, initial) =>
        {
            Some(true)
        }
        SearchResult::Order(_) if has_crashed_tie && name == "frontier" => None,
        SearchResult::Refuted { .. } => Some(false),
        other => panic!("{name}: {other:?}; {replay}"),
    };
    let ClassifiedCalls { effects, calls: timed } = classify_register_ops(&ops, initial);
    let mut frontier =
        Frontier::new(Machine::for_register(effects.clone()), &timed, &tie_predecessors);
    let mut bfs = SearchResult::Unfinished;
    while bfs == SearchResult::Unfinished {
        bfs = frontier.attempt(u64::MAX, &mut budget()).unwrap();
    }
    let mut search =
        DepthFirstSearch::new(Machine::for_register(effects), &timed, tie_predecessors.clone());
    let dfs = search.attempt(u64::MAX, &mut budget()).unwrap();
    [("frontier", to_verdict("frontier", bfs)), ("search", to_verdict("search", dfs))]
}

type RegisterStepFn = fn(&Datum, &RegisterInput, Option<&Datum>) -> Option<Datum>;

/// Returns a register model that hides its structure, which forces the general algorithms.
fn opaque_model() -> Keyed<Spec<Datum, RegisterInput, Datum, RegisterStepFn>> {
    let step: RegisterStepFn =
        |state, input, observed| Register::with_cas().step(state, input, observed);
    let reads = |input: &RegisterInput| matches!(input, RegisterInput::Read);
    Keyed::of("opaque", Spec::new(Datum::NIL, step).reading(reads))
}

/// Asserts the expected verdict, and that the oracle rejects any counterexample on its own.
fn assert_verdict<M>(calls: &KvCalls, model: &M, expected: bool, replay: &str)
where
    M: Model<Input = KeyedInput<RegisterInput>, Output = Datum>,
{
    match check(calls, model, &mut budget()) {
        Verdict::Linearizable { .. } => assert!(expected, "missed a violation; {replay}"),
        Verdict::Violation { explanation, .. } => {
            assert!(!expected, "false violation; {replay}");
            let mut mentioned = explanation.culprits.clone();
            mentioned.sort_unstable();
            let counterexample: KvCalls =
                mentioned.iter().map(|index| calls[*index].clone()).collect();
            assert!(
                !oracle_accepts(&counterexample),
                "{explanation}: counterexample is linearizable; {replay}"
            );
        }
        Verdict::Unknown { why } => {
            let any_completed = calls.iter().any(|call| call.returned.is_some());
            assert!(!any_completed, "{why}; {replay}");
        }
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn tied_timestamps_agree_with_brute_force() {
    let count = case_count(DEFAULT_HISTORIES, LONG_HISTORIES);
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => seed.parse().unwrap()..=seed.parse().unwrap(),
        Err(_) => 0..=count,
    };
    let mut counts = [0, 0];
    for seed in seeds {
        let calls = random_history(&mut SmallRng::seed_from_u64(seed));
        let replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker ties_differential -- --ignored\n\
             {calls:#?}"
        );
        let expected = oracle_accepts(&calls);
        counts[usize::from(expected)] += 1;
        assert_verdict(&calls, &Keyed::kv(), expected, &replay);
        if seed % 4 == 0 {
            assert_verdict(&calls, &opaque_model(), expected, &replay);
        }
        for key in calls.iter().map(|call| call.input.key).collect::<BTreeSet<Datum>>() {
            let of_key: KvCalls =
                calls.iter().filter(|call| call.input.key == key).cloned().collect();
            let expected = oracle_accepts(&of_key);
            for (name, actual) in search_verdicts(&of_key, &replay) {
                assert!(actual.is_none_or(|actual| actual == expected), "{name}; {replay}");
            }
        }
    }
    println!("{} illegal, {} legal", counts[0], counts[1]);
    // The test is only meaningful if the generator produces both valid and invalid histories.
    let single_seed = std::env::var("SIXBELLS_SEED").is_ok();
    assert!(single_seed || counts.iter().all(|counts| *counts > count / 10));
}

/// Returns the checker's verdict, after asserting that the oracle agrees.
fn is_linearizable(calls: &[KvCalls]) -> bool {
    let calls = calls.concat();
    let result = check(&calls, &Keyed::kv(), &mut budget());
    let valid = matches!(result, Verdict::Linearizable { .. });
    assert!(valid || matches!(result, Verdict::Violation { .. }), "{result:?}");
    assert_eq!(valid, oracle_accepts(&calls), "{result:?}");
    valid
}

/// Two crashed writes are invoked in the tick in which process 1's read returns. The read may
/// observe process 2's write, but not process 1's own, even though that comes first in the history.
#[test]
fn read_may_observe_crashed_write_from_same_tick() {
    let observed = read(1, 1, Some(7), 0, 5);
    assert!(is_linearizable(&[observed.clone(), write(1, 1, 8, 5, None), write(2, 1, 7, 5, None)]));
    assert!(!is_linearizable(&[observed, write(1, 1, 7, 5, None), write(2, 1, 8, 5, None)]));
}

/// Two calls on one object stay tied if the process accesses another object in between, within the
/// same tick.
#[test]
fn process_order_holds_across_objects_in_one_tick() {
    let calls = [write(1, 1, 7, 0, Some(5)), write(1, 2, 1, 5, Some(5)), read(1, 1, None, 5, 9)];
    assert!(!is_linearizable(&calls));
}

/// A crashed call does not reset process order: earlier calls still precede later ones.
#[test]
fn process_order_holds_across_crashed_call() {
    let calls = [write(1, 1, 7, 0, Some(5)), write(1, 1, 8, 5, None), read(1, 1, None, 5, 9)];
    assert!(!is_linearizable(&calls));
}

/// Process 1's write cannot be absorbed by process 2's first write, because it must follow process
/// 1's read. That read needs both of process 2's writes, although no call observes the first.
#[test]
fn unobserved_tied_write_is_not_pruned() {
    let first = write(2, 1, 1, 3, Some(3));
    let second = write(2, 1, 4, 3, Some(3));
    let calls = [read(1, 1, Some(4), 3, 3), first, write(1, 1, 3, 3, Some(3)), second].concat();
    let verdicts = search_verdicts(&calls, "");
    assert!(
        oracle_accepts(&calls) && verdicts.iter().all(|(_, verdicts)| *verdicts == Some(true)),
        "{verdicts:?}"
    );
}

/// A write that is tied to an earlier read cannot substitute for an identical crashed write.
#[test]
fn blocked_write_does_not_replace_identical_crashed_write() {
    let observed = [read(1, 1, Some(1), 0, 5), write(1, 1, 1, 5, Some(9)), write(3, 1, 1, 0, None)];
    let other = [write(2, 1, 2, 0, Some(5)), write(2, 1, 3, 5, Some(9))];
    let calls = [observed.concat(), other.concat()].concat();
    let verdicts = search_verdicts(&calls, "");
    assert!(
        oracle_accepts(&calls) && verdicts.iter().all(|(_, verdicts)| *verdicts == Some(true)),
        "{verdicts:?}"
    );
}

#[test]
fn process_order_holds_for_large_process_ids() {
    let process = 1 << 40;
    assert!(!is_linearizable(&[write(process, 1, 7, 0, Some(5)), read(process, 1, None, 5, 9)]));
}

/// The value 7 is written and replaced before process 2's first read returns, so both of process
/// 1's reads must fit in between. The second reuses the slot of process 3's read, so the search
/// examines it before the first and has to rescan.
#[test]
fn tied_reads_both_observe_transient_value() {
    let other = [write(3, 1, 3, 0, Some(1)), read(3, 1, Some(3), 2, 4)];
    let first = [read(2, 1, Some(8), 2, 5), read(1, 1, Some(7), 2, 5)];
    let change = RegisterInput::Cas(Datum::from(7), Datum::from(8));
    let changes = [write(4, 1, 7, 3, Some(9)), call(5, 1, change, None, (3, Some(9)))];
    let second = [read(1, 1, Some(7), 5, 9), read(2, 1, Some(8), 5, 9)];
    let calls = [other.concat(), first.concat(), changes.concat(), second.concat()].concat();
    let verdicts = search_verdicts(&calls, "");
    assert!(
        oracle_accepts(&calls) && verdicts.iter().all(|(_, verdicts)| *verdicts == Some(true)),
        "{verdicts:?}"
    );
}

/// A read must not observe its own process's later crashed write. The frontier search ignores that
/// tie, so its linearization must be rejected. The other writes slow the depth-first search down,
/// so that the frontier search finishes first.
#[test]
fn read_cannot_observe_own_later_crashed_write() {
    let own = [read(1, 1, Some(7), 0, 5), write(1, 1, 7, 5, None)].concat();
    let busy =
        (2..11).flat_map(|index| write(index, 1, i32::try_from(index).unwrap() + 10, 0, Some(5)));
    let again = write(2, 1, 30, 5, Some(9));
    let calls: KvCalls = busy.chain(own).chain(again).collect();
    assert!(!is_linearizable(&[calls]));
}
