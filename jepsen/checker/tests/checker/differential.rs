//! Differential tests of the linearizability checker.
//!
//! The rest of the test kit trusts the checker, so we compare it with an independent brute-force
//! oracle on thousands of small random histories.
//!
//! `SIXBELLS_SEED=7 cargo test -p sixbells-checker --test checker differential` replays one seed.

use std::{assert_matches, time::Duration};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Clock, Operation, Outcome, Value};
use sixbells_checker::linearizable::{Verdict, check_operations};
use sixbells_checker::model::Register;

use crate::{RegisterOp, ScheduledOp, budget, case_count, operation};

/// The number of random histories by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_CASES: u64 = 4_000;
const LONG_CASES: u64 = 200_000;

/// An operation with its invocation time, return time (`None` if it crashed) and process.
type OracleOp = (RegisterOp, u64, Option<u64>, u64);

/// The oracle: tries every permutation that respects real-time order, without memoization. The
/// operations of one process keep their order in `ops`, even at equal timestamps. `done` is a
/// bitmask of the operations already linearized.
fn is_linearizable(ops: &[OracleOp], done: u32, state: Option<i64>) -> bool {
    let pending = |i: usize| done >> i & 1 == 0;
    if (0..ops.len()).all(|i| !pending(i) || ops[i].2.is_none()) {
        return true;
    }
    (0..ops.len()).filter(|i| pending(*i)).any(|i| {
        let blocked = (0..ops.len()).any(|j| {
            let earlier = j < i && ops[j].3 == ops[i].3;
            pending(j) && ops[j].2.is_some_and(|at| at < ops[i].1 || earlier)
        });
        let after = match ops[i].0 {
            RegisterOp::Read(value) => (state == value).then_some(state),
            RegisterOp::Write(value) => Some(value),
            RegisterOp::Cas(from, to) => (state == from).then_some(to),
        };
        !blocked && after.is_some_and(|after| is_linearizable(ops, done | 1 << i, after))
    })
}

/// Returns the time at which the shortest invalid prefix ends, by trying every prefix.
fn first_invalid_time(ops: &[OracleOp]) -> Option<u64> {
    let is_invalid = |time: &u64| {
        let invoked = ops.iter().filter(|op| op.1 <= *time);
        let prefix = invoked.map(|op| (op.0, op.1, op.2.filter(|at| at <= time), op.3));
        !is_linearizable(&prefix.collect::<Vec<_>>(), 0, None)
    };
    let mut returns: Vec<u64> = ops.iter().filter_map(|op| op.2).collect();
    returns.sort_unstable();
    returns.into_iter().find(is_invalid)
}

/// Generates a history of a correct register, with crashed clients, failed compare-and-sets,
/// repeated values and equal timestamps.
fn random_history(rng: &mut SmallRng, length: u64) -> Vec<Operation> {
    let clients = rng.random_range(2..=5);
    let values = if rng.random_bool(0.7) { 3 } else { 1000 };
    let crashes = [0.05, 0.2, 0.5][rng.random_range(0..3)];
    let mut attempts = Vec::new();
    for process in 0..clients {
        let mut now = rng.random_range(0..6);
        for _ in 0..rng.random_range(1..=length / clients) {
            let returned = now + rng.random_range(0..8);
            let point = rng.random_range(now..=returned);
            let mut value = || Some(rng.random_range(0..values));
            let one = value();
            let other = value();
            let op = match rng.random_range(0..10) {
                0..5 => RegisterOp::Read(None),
                5..8 => RegisterOp::Write(one),
                _ => RegisterOp::Cas(one.filter(|one| *one > 0), other),
            };
            attempts.push(ScheduledOp { process, invoked: now, point, returned, op });
            now = returned + rng.random_range(0..3);
        }
    }
    attempts.sort_by_key(|attempt| attempt.point);
    let mut state = None;
    let mut operations: Vec<Operation> = Vec::new();
    let mut next_process = 100;
    for ScheduledOp { process, invoked, returned, op, .. } in attempts {
        let crashed = rng.random_bool(crashes);
        let happens = !crashed || rng.random_bool(0.5);
        let returned = (!crashed).then_some(returned);
        let mut cas_failed = false;
        let (f, value) = match op {
            RegisterOp::Read(_) => ("read", Value::from(state)),
            RegisterOp::Write(value) => ("write", Value::from(value)),
            RegisterOp::Cas(from, to) => {
                // Aim at the current value often enough that some succeed.
                let from = if rng.random_bool(0.6) { state } else { from };
                cas_failed = state != from;
                ("cas", Value::pair(from, to))
            }
        };
        match op {
            RegisterOp::Write(value) | RegisterOp::Cas(_, value) if happens && !cas_failed => {
                state = value;
            }
            _ => {}
        }
        let mut operation = operation(process, f, value, invoked, returned);
        if cas_failed && !crashed {
            operation.outcome = Outcome::Fail;
        }
        if crashed {
            operation.process = next_process;
            next_process += 1;
        }
        operations.push(operation);
    }
    operations
}

/// Replaces the result of one read with a random value from the history, or with nil.
fn inject_stale_read(rng: &mut SmallRng, operations: &mut [Operation]) {
    let written: Vec<Value> = operations.iter().map(|o| o.value.clone()).collect();
    let reads = operations.iter_mut().filter(|o| o.f == "read" && o.returned.is_some());
    let mut reads: Vec<_> = reads.collect();
    if reads.is_empty() {
        return;
    }
    let at = rng.random_range(0..reads.len());
    let stale = rng.random_range(0..written.len());
    if let Some(read) = reads.get_mut(at) {
        let stale = written[stale].clone();
        read.value = if stale.as_pair().is_some() { Value::Nil } else { stale };
    }
}

/// Converts operations to oracle input, each with its index in the history. Drops failed operations
/// and crashed reads, which cannot affect the verdict.
fn to_oracle_ops(operations: &[Operation]) -> Vec<(usize, OracleOp)> {
    let mut oracle_ops = Vec::new();
    for (at, o) in operations.iter().enumerate() {
        let register = |value: &Value| match value {
            Value::Int(number) => Some(*number),
            _ => None,
        };
        let op = match (&*o.f, o.outcome) {
            (_, Outcome::Fail) | ("read", Outcome::Info) => continue,
            ("read", _) => RegisterOp::Read(register(&o.value)),
            ("write", _) => RegisterOp::Write(register(&o.value)),
            _ => {
                let (from, to) = o.value.as_pair().unwrap();
                RegisterOp::Cas(register(from), register(to))
            }
        };
        oracle_ops.push((at, (op, o.invoked, o.returned, o.process)));
    }
    oracle_ops
}

/// The checker agrees with the oracle, and each counterexample is a violation on its own.
///
/// Unlike the differential test in `linearizable`, this covers failed operations, crashed reads,
/// equal timestamps within a process, and the mapping between operations and calls.
#[test]
fn checker_matches_brute_force_oracle() {
    let count = case_count(DEFAULT_CASES, LONG_CASES);
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => {
            let seed = seed.parse().unwrap();
            seed..seed + 1
        }
        Err(_) => 0..count,
    };
    let mut invalid = 0;
    let mut explained = 0;
    for seed in seeds {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut operations = random_history(&mut rng, 11);
        if rng.random_bool(0.7) {
            inject_stale_read(&mut rng, &mut operations);
        }
        operations.sort_by_key(|operation| operation.invoked);
        // Some tools group a history by process rather than sorting it by time.
        if seed % 8 == 0 {
            operations.sort_by_key(|operation| operation.process);
        }
        operations.iter_mut().enumerate().for_each(|(at, operation)| operation.index = at);
        let oracle_input = to_oracle_ops(&operations);
        let replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --test checker differential\n\
             {oracle_input:#?}"
        );
        let all: Vec<OracleOp> =
            oracle_input.iter().map(|(_, oracle_input)| *oracle_input).collect();
        let expected = is_linearizable(&all, 0, None);
        let mut model = Register::with_cas();
        let mut budget = budget();
        let clock = Clock::Nanoseconds;
        match check_operations(&mut model, &operations, clock, &[], &mut budget).unwrap() {
            Verdict::Linearizable { .. } => assert!(expected, "missed violation; {replay}"),
            Verdict::Violation { explanation, .. } => {
                assert!(!expected, "false positive; {replay}");
                invalid += 1;
                explained += usize::from(!explanation.sentence.starts_with("no order"));
                let culprits =
                    oracle_input.iter().filter(|(at, _)| explanation.culprits.contains(at));
                let core: Vec<OracleOp> = culprits.map(|(_, oracle_input)| *oracle_input).collect();
                assert!(
                    !is_linearizable(&core, 0, None),
                    "{explanation}: bad counterexample; {replay}"
                );
                let end = first_invalid_time(&all);
                let mut reads = core.iter().filter(|op| matches!(op.0, RegisterOp::Read(_)));
                assert!(
                    core.iter().any(|op| op.2 == end) && reads.all(|read| read.2 <= end),
                    "{explanation}: not the earliest violation; {replay}"
                );
            }
            Verdict::Unknown { why } => {
                assert!(
                    all.iter().all(|(_, _, returned, _)| returned.is_none()),
                    "{why}; {replay}"
                );
            }
        }
    }
    println!("{invalid} invalid histories, {explained} explained by an argument");
    // The comparison is only meaningful if valid and invalid histories are both common.
    assert!(std::env::var("SIXBELLS_SEED").is_ok() || (count / 10..count / 2).contains(&invalid));
}

/// Covers histories with more operations than a machine word has bits. They are too long for the
/// oracle, but are valid by construction, whichever operations crashed.
#[test]
fn long_histories_of_correct_register_are_valid() {
    for seed in 0..300 {
        let mut operations = random_history(&mut SmallRng::seed_from_u64(seed), 400);
        operations.sort_by_key(|operation| operation.invoked);
        let mut budget = Budget::new(Duration::from_mins(1), 1 << 28);
        let mut model = Register::with_cas();
        let clock = Clock::Nanoseconds;
        let found = check_operations(&mut model, &operations, clock, &[], &mut budget).unwrap();
        assert_matches!(found, Verdict::Linearizable { .. }, "seed {seed}: {found:?}");
    }
}
