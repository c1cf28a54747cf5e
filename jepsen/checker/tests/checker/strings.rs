//! Compares the string model (get, put and append) with a brute-force oracle.

use std::assert_matches;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::history::{Clock, Operation, Value};
use sixbells_checker::linearizable::{Method, Verdict, check_operations};
use sixbells_checker::model::Text;

use crate::{budget, case_count, operation};

/// Generates a history of a correct store. Each call's invocation and return are within `spread`
/// ticks of its linearization point.
fn valid_history(
    rng: &mut SmallRng,
    count: u64,
    spread: u64,
    string: impl Fn(&mut SmallRng, u64) -> String,
) -> Vec<Operation> {
    let mut state = String::new();
    let mut all = Vec::new();
    for number in 0..count {
        let f = ["get", "get", "append", "append", "put"][rng.random_range(0..5)];
        let written = string(rng, number);
        match f {
            "put" => state.clone_from(&written),
            "append" => state += &written,
            _ => {}
        }
        let value = Value::from(if f == "get" { state.clone() } else { written });
        let before = rng.random_range(0..=spread);
        let after = rng.random_range(0..=spread);
        let returned = (!rng.random_ratio(1, 12)).then_some(spread + number + after);
        all.push(operation(number, f, value, spread + number - before, returned));
    }
    all.sort_by_key(|operation| operation.invoked);
    all.iter_mut().enumerate().for_each(|(index, operation)| operation.index = index);
    all
}

/// The oracle: tries every order of the remaining operations, starting from `state`.
fn is_linearizable(state: &str, remaining: &[&Operation]) -> bool {
    let may_be_next = |at: usize| {
        let next = remaining[at];
        let is_blocked =
            remaining.iter().any(|other| other.returned.is_some_and(|end| end < next.invoked));
        let string = next.value.to_name();
        let after = match next.f.as_str() {
            "put" => string,
            "append" => format!("{state}{string}"),
            _ if string == state => string,
            _ => return false,
        };
        !is_blocked && is_linearizable(&after, &[&remaining[..at], &remaining[at + 1..]].concat())
    };
    remaining.iter().all(|operation| operation.returned.is_none())
        || (0..remaining.len()).any(may_be_next)
}

fn check_strings(operations: &[Operation]) -> Verdict {
    check_operations(&mut Text::new(), operations, Clock::Nanoseconds, &[], &mut budget()).unwrap()
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn string_model_matches_oracle() {
    let mut valid = 0;
    let mut refuted = 0;
    for seed in 0..case_count(10_000, 200_000) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        // Cover unique strings, strings that are prefixes of others, and repeated or empty strings.
        let string = |rng: &mut SmallRng, number: u64| match seed % 4 {
            0 | 1 => format!("<{number}>"),
            2 => (number * 3).to_string(),
            _ => ["", "a", "b", "ab"][rng.random_range(0..4)].to_owned(),
        };
        let count = rng.random_range(2..9);
        let spread = rng.random_range(0..4);
        let mut all = valid_history(rng, count, spread, string);
        for _ in 0..rng.random_range(0..4) {
            let mut any = || rng.random_range(0..all.len());
            let at = any();
            let one = any();
            let other = any();
            let is_joined = any() % 2 == 0;
            if all[at].f == "get" {
                let tail = if is_joined { all[other].value.to_name() } else { String::new() };
                all[at].value = Value::from(all[one].value.to_name() + &tail);
            }
        }
        let expected = is_linearizable("", &all.iter().collect::<Vec<_>>());
        match check_strings(&all) {
            Verdict::Linearizable { .. } => {
                assert!(expected, "seed {seed}: {all:#?}");
                valid += 1;
            }
            Verdict::Violation { explanation, method } => {
                assert!(!expected, "seed {seed}: {}: {all:#?}", explanation.sentence);
                assert!(seed % 4 > 1 || method == Method::Procedure, "seed {seed}: {method:?}");
                // The counterexample must hold even if the outcome of every other operation is
                // unknown.
                for operation in &mut all {
                    if !explanation.culprits.contains(&operation.index) {
                        operation.returned = None;
                    }
                }
                let rest: Vec<_> =
                    all.iter().filter(|o| o.f != "get" || o.returned.is_some()).collect();
                assert!(!is_linearizable("", &rest), "seed {seed}: {explanation:?}: {all:#?}");
                refuted += 1;
            }
            Verdict::Unknown { why } => {
                assert!(all.iter().all(|o| o.returned.is_none()), "seed {seed}: {why}");
            }
        }
    }
    assert!(valid > 500 && refuted > 500, "{valid} valid, {refuted} invalid");
}

/// A search would have to try every subset of the concurrent appends.
#[test]
fn a_hundred_clients_on_one_string_need_no_search() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let mut all = valid_history(rng, 20_000, 100, |_, number| format!("v{number}"));
    let Verdict::Linearizable { witness } = check_strings(&all) else {
        panic!("expected a valid history")
    };
    assert_eq!(witness.methods().into_keys().collect::<Vec<_>>(), [Method::Procedure]);
    let is_read = |operation: &&mut Operation| operation.f == "get" && operation.returned.is_some();
    let mut reads = all.iter_mut().filter(is_read).skip(500);
    let old = reads.next().unwrap().value.clone();
    reads.last().unwrap().value = old;
    assert_matches!(check_strings(&all), Verdict::Violation { method: Method::Procedure, .. });
}
