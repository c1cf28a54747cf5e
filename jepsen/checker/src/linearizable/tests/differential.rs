//! Differential tests of the register algorithms and both searches against a brute-force oracle.
//!
//! Every other test trusts the checker, so the checker needs an independent reference. Replay one
//! seed with `SIXBELLS_SEED=7 cargo test -p sixbells-checker differential`. Set `SIXBELLS_LONG=1`
//! to check many more histories.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::budget::Budget;
use crate::call::Call;
use crate::linearizable::erased::{CallSpan, ErasedHistory, TypedHistory};
use crate::linearizable::frontier::{Frontier, SearchResult};
use crate::linearizable::machine::{ClassifiedCalls, Machine, TimedCall, classify_register_ops};
use crate::linearizable::object::NEVER;
use crate::linearizable::register::{self, RegisterResult};
use crate::linearizable::register_op::{NO_VALUE, RegisterOp};
use crate::linearizable::verify;
use crate::linearizable::wgl::DepthFirstSearch;
use crate::linearizable::{precheck, shrink};
use crate::model::Spec;
use crate::test_scale::case_count;

/// The number of histories to check by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_HISTORIES: u64 = 2_500;
const LONG_HISTORIES: u64 = 200_000;

/// The oracle: tries every permutation that respects real time, without memoization. `done` is a
/// bitmask of the calls linearized so far.
fn brute_force(ops: &[RegisterOp], done: u32, state: u64) -> bool {
    let remaining = |index: usize| done >> index & 1 == 0;
    if (0..ops.len()).all(|index| !remaining(index) || !ops[index].is_completed()) {
        return true;
    }
    (0..ops.len()).filter(|index| remaining(*index)).any(|index| {
        let RegisterOp { observes, writes, invoked, .. } = ops[index];
        let blocked = (0..ops.len()).any(|other| remaining(other) && ops[other].returned < invoked);
        let fits = observes == NO_VALUE || observes == state;
        let next = if writes == NO_VALUE { state } else { writes };
        !blocked && fits && brute_force(ops, done | 1 << index, next)
    })
}

/// Generates a random linearizable register history.
fn random_history(rng: &mut SmallRng, unique: bool) -> Vec<RegisterOp> {
    let clients = rng.random_range(2..=6);
    let values = rng.random_range(1..5_u64);
    let crash_rate = [0.0, 0.1, 0.3, 0.5][rng.random_range(0..4)];
    let mut attempts = Vec::new();
    for _ in 0..clients {
        let mut now = rng.random_range(0..6_u64);
        for _ in 0..rng.random_range(1..=10 / clients) {
            let returned = now + rng.random_range(0..8);
            attempts.push((rng.random_range(now..=returned), now, returned));
            now = returned + rng.random_range(1..4);
        }
    }
    attempts.sort_unstable();
    let mut state = 0;
    let mut ops = Vec::new();
    for (unique_value, (_, invoked, returned)) in (11..).zip(attempts) {
        let written = if unique { unique_value } else { rng.random_range(0..values) };
        let kind = rng.random_range(0..10);
        let expected = if rng.random_bool(0.7) { state } else { rng.random_range(0..values) };
        let (observes, writes) = match kind {
            0..5 => (state, NO_VALUE),
            5..8 => (NO_VALUE, written),
            _ => (expected, written),
        };
        let crashed = rng.random_bool(crash_rate);
        let succeeds = observes == NO_VALUE || observes == state;
        if !crashed && !succeeds {
            continue;
        }
        if writes != NO_VALUE && succeeds && (!crashed || rng.random_bool(0.5)) {
            state = writes;
        }
        let returned = if crashed { NEVER } else { returned + 1 };
        if !(crashed && writes == NO_VALUE) {
            ops.push(RegisterOp { observes, writes, invoked: invoked + 1, returned });
        }
    }
    ops
}

/// Applies a random mutation that may break linearizability: changes an observed value, moves a
/// return earlier, or moves an invocation later.
fn mutate(rng: &mut SmallRng, ops: &mut [RegisterOp]) {
    if ops.is_empty() {
        return;
    }
    let written: Vec<u64> = ops.iter().map(|op| op.writes).collect();
    let index = rng.random_range(0..ops.len());
    match rng.random_range(0..4) {
        0 | 1 => {
            let observers = ops.iter_mut().filter(|op| op.observes != NO_VALUE);
            let mut observers: Vec<_> = observers.collect();
            if !observers.is_empty() {
                let which = rng.random_range(0..observers.len());
                let seen = written[rng.random_range(0..written.len())];
                observers[which].observes = if seen == NO_VALUE { 0 } else { seen };
            }
        }
        2 if ops[index].is_completed() => ops[index].returned = ops[index].invoked,
        _ if ops[index].is_completed() => ops[index].invoked = ops[index].returned,
        _ => {}
    }
}

fn seeds(count: u64) -> std::ops::Range<u64> {
    match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => {
            let seed: u64 = seed.parse().unwrap();
            seed..seed + 1
        }
        Err(_) => 0..count,
    }
}

fn budget() -> Budget {
    Budget::new(Duration::from_secs(30), 1 << 30)
}

type StepFn = fn(&u64, &(u64, u64), Option<&u64>) -> Option<u64>;

/// Returns a register model that hides its structure, which forces the general algorithms. A
/// completed call's observed value is its output, so that shrinking can discard it.
fn opaque_model() -> Spec<u64, (u64, u64), u64, StepFn> {
    fn step(state: &u64, &(expects, writes): &(u64, u64), observed: Option<&u64>) -> Option<u64> {
        let fits = [Some(&expects), observed]
            .into_iter()
            .flatten()
            .all(|o| [NO_VALUE, *state].contains(o));
        fits.then_some(if writes == NO_VALUE { *state } else { writes })
    }
    let step: StepFn = step;
    Spec::new(0, step).reading(|(_, writes): &(u64, u64)| *writes == NO_VALUE)
}

/// Returns whether a search found a linearization, and asserts that any linearization is valid.
fn verified_verdict(outcome: &SearchResult, ops: &[RegisterOp], name: &str, replay: &str) -> bool {
    match outcome {
        SearchResult::Order(order) => {
            assert!(
                verify::register_order(order, ops, &BTreeMap::new(), 0),
                "{name}: invalid linearization {order:?}; {replay}"
            );
            true
        }
        SearchResult::Refuted { .. } => false,
        SearchResult::Unfinished | SearchResult::OverCapacity => panic!("{name} gave up; {replay}"),
    }
}

fn run_frontier(machine: Machine<'_>, calls: &[TimedCall]) -> SearchResult {
    let tie_predecessors = BTreeMap::new();
    let mut frontier = Frontier::new(machine, calls, &tie_predecessors);
    loop {
        match frontier.attempt(u64::MAX, &mut budget()).unwrap() {
            SearchResult::Unfinished => {}
            outcome => return outcome,
        }
    }
}

fn run_depth_first(machine: Machine<'_>, calls: &[TimedCall]) -> SearchResult {
    DepthFirstSearch::new(machine, calls, BTreeMap::new()).attempt(u64::MAX, &mut budget()).unwrap()
}

/// Runs every applicable algorithm, and returns each one's name and verdict.
fn all_verdicts(ops: &[RegisterOp], replay: &str) -> Vec<(&'static str, bool)> {
    let mut verdicts = Vec::new();
    match register::decide_unique(ops, 0, &BTreeMap::new()) {
        Some(RegisterResult::Order(_)) => verdicts.push(("zones", true)),
        Some(_) => verdicts.push(("zones", false)),
        None => assert!(!is_unique(ops), "zones gave up; {replay}"),
    }
    match register::decide_repeated(ops, 0, &BTreeMap::new(), &mut budget()).unwrap().0 {
        RegisterResult::Order(_) => verdicts.push(("registers", true)),
        RegisterResult::Refuted { .. } | RegisterResult::Contradiction(_) => {
            verdicts.push(("registers", false));
        }
    }
    let ClassifiedCalls { effects, calls } = classify_register_ops(ops, 0);
    let result = run_frontier(Machine::for_register(effects.clone()), &calls);
    verdicts.push(("frontier", verified_verdict(&result, ops, "frontier", replay)));
    let result = run_depth_first(Machine::for_register(effects), &calls);
    verdicts.push(("search", verified_verdict(&result, ops, "search", replay)));
    let model = opaque_model();
    let history = to_calls(ops);
    let (typed, _) = TypedHistory::new(&history, &model).unwrap();
    let (mut states, ClassifiedCalls { effects, calls }) =
        typed.state_space(&to_call_spans(ops), None);
    let result = run_frontier(Machine::for_model(effects, &mut *states), &calls);
    verdicts.push(("opaque frontier", verified_verdict(&result, ops, "opaque frontier", replay)));
    let (mut states, ClassifiedCalls { effects, calls }) =
        typed.state_space(&to_call_spans(ops), None);
    let result = run_depth_first(Machine::for_model(effects, &mut *states), &calls);
    verdicts.push(("opaque search", verified_verdict(&result, ops, "opaque search", replay)));
    verdicts
}

/// Whether the written values differ from each other and from the initial value.
fn is_unique(ops: &[RegisterOp]) -> bool {
    let written = ops.iter().map(|op| op.writes).filter(|value| *value != NO_VALUE);
    let mut values: Vec<u64> = written.chain([0]).collect();
    values.sort_unstable();
    values.windows(2).all(|pair| pair[0] != pair[1])
}

/// Converts register operations into calls of the [`opaque_model`].
fn to_calls(ops: &[RegisterOp]) -> Vec<Call<(u64, u64), u64>> {
    let call = |(process, op): (u64, &RegisterOp)| {
        let RegisterOp { observes, writes, invoked, returned } = *op;
        let (input, output) = if op.is_completed() {
            ((NO_VALUE, writes), Some(observes))
        } else {
            ((observes, writes), None)
        };
        let returned = op.is_completed().then_some(returned);
        Call { process, input, output, invoked, returned, log_index: None }
    };
    (0..).zip(ops).map(call).collect()
}

fn to_call_spans(ops: &[RegisterOp]) -> Vec<CallSpan> {
    let placed = |(call, op): (u32, &RegisterOp)| {
        let RegisterOp { invoked, returned, .. } = *op;
        CallSpan { call, invoked, returned }
    };
    (0..).zip(ops).map(placed).collect()
}

/// Asserts that the oracle also rejects each reported counterexample on its own.
fn assert_counterexamples_fail(ops: &[RegisterOp], replay: &str) {
    let assert_fails = |counterexample: &[u32], name: &str| {
        let subset: Vec<RegisterOp> =
            counterexample.iter().map(|index| ops[*index as usize]).collect();
        assert!(!subset.is_empty(), "{name}: empty counterexample; {replay}");
        assert!(
            !brute_force(&subset, 0, 0),
            "{name}: the core is linearizable: {subset:?}; {replay}"
        );
    };
    if let Some(RegisterResult::Contradiction(counterexample)) =
        register::decide_unique(ops, 0, &BTreeMap::new())
    {
        assert_fails(&counterexample, "zones");
    }
    if let Some(counterexample) = precheck::find_violation(ops, 0) {
        assert_fails(&counterexample, "obvious");
    }
    if let RegisterResult::Refuted { until } =
        register::decide_repeated(ops, 0, &BTreeMap::new(), &mut budget()).unwrap().0
    {
        assert_fails(
            &shrink::register_history(ops, 0, &BTreeMap::new(), until, &mut budget()),
            "registers",
        );
    }
}

/// Whether the history is linearizable when only the calls in `intact` stay intact. Other reads are
/// dropped, and other writes are passed through `relax`.
fn brute_force_relaxed(
    ops: &[RegisterOp],
    intact: &[u32],
    relax: fn(&RegisterOp) -> RegisterOp,
) -> bool {
    let relaxed = (0_u32..).zip(ops).filter_map(|(index, op)| match op.is_read() {
        _ if intact.contains(&index) => Some(*op),
        true => None,
        false => Some(relax(op)),
    });
    brute_force(&relaxed.collect::<Vec<RegisterOp>>(), 0, 0)
}

/// Asserts that a shrunk counterexample holds regardless of the other calls' outcomes, and that
/// each of its calls is necessary.
fn assert_sound_and_minimal(ops: &[RegisterOp], replay: &str) {
    let no_ties = BTreeMap::new();
    let as_crashed = |op: &RegisterOp| RegisterOp { returned: NEVER, ..*op };
    let as_crashed_without_output = |op: &RegisterOp| {
        if op.is_completed() {
            RegisterOp { observes: NO_VALUE, returned: NEVER, ..*op }
        } else {
            *op
        }
    };
    let assert_minimal =
        |counterexample: &[u32], name: &str, relax: fn(&RegisterOp) -> RegisterOp| {
            let shown: Vec<&RegisterOp> =
                counterexample.iter().map(|index| &ops[*index as usize]).collect();
            let possible = brute_force_relaxed(ops, counterexample, relax);
            assert!(!possible, "{name}: other calls can explain {shown:#?}; {replay}");
            for removed in counterexample.iter().filter(|_| counterexample.len() > 1) {
                let rest: Vec<u32> =
                    counterexample.iter().copied().filter(|index| index != removed).collect();
                let needed = brute_force_relaxed(ops, &rest, relax);
                assert!(needed, "{name}: counterexample is not minimal: {shown:#?}; {replay}");
            }
        };
    let registers = register::decide_repeated(ops, 0, &no_ties, &mut budget()).unwrap().0;
    if let RegisterResult::Refuted { until } = registers {
        let counterexample = shrink::register_history(ops, 0, &no_ties, until, &mut budget());
        assert_minimal(&counterexample, "registers", as_crashed);
    }
    let model = opaque_model();
    let history = to_calls(ops);
    let (typed, _) = TypedHistory::new(&history, &model).unwrap();
    let counterexample =
        shrink::model_history(&typed, &to_call_spans(ops), &no_ties, NEVER, &mut budget());
    assert_minimal(&counterexample, "opaque", as_crashed_without_output);
}

#[test]
fn all_algorithms_agree_with_brute_force() {
    let mut legal = 0;
    let mut illegal = 0;
    let mut by_zones = 0_u64;
    let count = case_count(DEFAULT_HISTORIES, LONG_HISTORIES);
    for seed in seeds(count) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let unique = rng.random_bool(0.4);
        let mut ops = random_history(&mut rng, unique);
        for _ in 0..rng.random_range(0..5) {
            mutate(&mut rng, &mut ops);
        }
        ops.sort_by_key(|op| op.invoked);
        let replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker differential -- --include-ignored\n{ops:#?}"
        );
        let expected = brute_force(&ops, 0, 0);
        for (name, found) in all_verdicts(&ops, &replay) {
            assert_eq!(found, expected, "{name}; {replay}");
            by_zones += u64::from(name == "zones");
        }
        if expected {
            legal += 1;
        } else {
            illegal += 1;
        }
        if !expected {
            assert_counterexamples_fail(&ops, &replay);
            if seed % 16 == 0 {
                assert_sound_and_minimal(&ops, &replay);
            }
        }
    }
    println!("{legal} legal, {illegal} illegal, {by_zones} by zones");
    // The test is only meaningful if the generator produces both valid and invalid histories.
    let all_seeds = std::env::var("SIXBELLS_SEED").is_err();
    assert!(!all_seeds || (illegal > count / 6 && legal > count / 5 && by_zones > count / 10));
}
