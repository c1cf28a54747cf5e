//! The harness shared by all models: many small random histories, and a few large ones.
//!
//! Both the procedure and the oracle decide each small history. A linearization from the procedure
//! must replay on the model, and a counterexample must hold whether or not the other calls took
//! effect. The procedure may decline to decide only if its preconditions do not hold.

use rand::rngs::StdRng;
use sixbells_checker::linearizable::{Contradiction, Decision, Piece};
use sixbells_checker::model::Model;

use crate::history::{TestCall, object, seeded_rng};
use crate::oracle;

/// A generated history and its model.
pub(crate) struct TestCase<M: Model> {
    pub(crate) model: M,
    pub(crate) calls: Vec<TestCall<M::Input, M::Output>>,
    /// Whether the history meets the preconditions of the procedure.
    pub(crate) must_decide: bool,
}

/// Counts the procedure's verdicts.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) legal: usize,
    pub(crate) illegal: usize,
    pub(crate) undecided: usize,
    pub(crate) largest_counterexample: usize,
}

impl Tally {
    /// Asserts that valid and invalid histories are both common, and undecided ones rare. Otherwise
    /// agreement with the oracle would prove little.
    pub(crate) fn assert_balanced(&self) {
        let Self { legal, illegal, undecided, .. } = self;
        let all = legal + illegal + undecided;
        assert!(legal * 8 > all && illegal * 8 > all && undecided * 20 < all, "{self:?}");
    }
}

/// Compares the procedure with the oracle on many small random histories.
pub(crate) fn compare_with_oracle<M: Model>(
    generate: impl Fn(&mut StdRng) -> TestCase<M>,
) -> Tally {
    let first: u64 =
        std::env::var("SIXBELLS_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    let mut tally = Tally::default();
    for seed in first..first + case_count(DEFAULT_CASES, LONG_CASES) {
        let case = generate(&mut seeded_rng(seed));
        if let Err(error) = check_case(&case, &mut tally) {
            let calls = object(&case.calls).calls;
            let calls: Vec<String> = calls.iter().map(|call| format!("  {call:?}")).collect();
            panic!(
                "{error}\n{}\nreplay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --test \
                 procedures",
                calls.join("\n")
            );
        }
    }
    tally
}

fn check_case<M: Model>(case: &TestCase<M>, tally: &mut Tally) -> Result<(), String> {
    let object = object(&case.calls);
    let possible = oracle::is_linearizable(&case.model, &object.calls);
    match case.model.decide(&object) {
        None if case.must_decide => Err("no decision, though the preconditions hold".to_owned()),
        None => {
            tally.undecided += 1;
            Ok(())
        }
        Some(Decision::Order(order)) => {
            tally.legal += 1;
            oracle::check_order(&case.model, &object.calls, &order)
        }
        Some(Decision::Contradiction(contradiction)) if possible => {
            Err(format!("false positive: {contradiction:?}"))
        }
        Some(Decision::Contradiction(contradiction)) => {
            tally.illegal += 1;
            tally.largest_counterexample =
                tally.largest_counterexample.max(contradiction.calls.len());
            let Contradiction { calls, argument } = &contradiction;
            let mentioned = argument.iter().flat_map(|piece| match piece {
                Piece::Text(_) => Vec::new(),
                Piece::Subject(call) | Piece::Noun(call) => vec![*call],
                Piece::Gap(one, other) => vec![*one, *other],
            });
            for call in mentioned {
                if !calls.contains(&call) {
                    return Err(format!(
                        "the explanation cites an unlisted call: {contradiction:?}"
                    ));
                }
            }
            let required = |call: usize| {
                object.calls[call].happened() && calls.iter().any(|shown| *shown as usize == call)
            };
            if oracle::is_linearizable_with(&case.model, &object.calls, &required) {
                Err(format!("the counterexample is incomplete: {contradiction:?}"))
            } else {
                Ok(())
            }
        }
    }
}

/// Asserts that the model's own algorithm decides a history, and that the verdict matches `legal`.
pub(crate) fn assert_decides<M: Model>(case: &TestCase<M>, legal: bool) {
    let object = object(&case.calls);
    let decision = case.model.decide(&object).expect("the preconditions hold");
    match decision {
        Decision::Order(order) => {
            assert!(legal, "the violation was not found");
            oracle::check_order(&case.model, &object.calls, &order).expect("the order replays");
        }
        Decision::Contradiction(contradiction) => {
            assert!(!legal, "there is no violation, but {contradiction:?}");
        }
    }
}

/// The number of random histories per procedure by default, and with `SIXBELLS_LONG=1`.
const DEFAULT_CASES: u64 = 6_000;
const LONG_CASES: u64 = 240_000;

/// Chooses the number of random histories: the second argument if `SIXBELLS_LONG=1`, otherwise the
/// first.
pub(crate) fn case_count(default_cases: u64, long_cases: u64) -> u64 {
    match std::env::var("SIXBELLS_LONG") {
        Ok(long) if long == "1" => long_cases,
        _ => default_cases,
    }
}
