//! Tests how a verdict shows the operation that no order gets past.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::budget::Budget;
use sixbells_checker::call::Call;
use sixbells_checker::linearizable::{Verdict, check};
use sixbells_checker::model::Spec;

/// An append of the record `id` that returns its `offset` in a log, or times out.
fn append(id: u64, offset: Option<u64>, invoked: u64, returned: u64) -> Call<u64, u64> {
    Call {
        process: id,
        input: id,
        output: offset,
        invoked,
        returned: offset.and(Some(returned)),
        log_index: None,
    }
}

fn check_log(calls: &[Call<u64, u64>], budget: &mut Budget) -> Verdict {
    let model = Spec::new((0, 0), |(length, _): &(u64, u64), id: &u64, offset: Option<&u64>| {
        offset.is_none_or(|offset| offset == length).then_some((length + 1, *id))
    })
    .with_reason(|(length, _), _, _| Some(format!("the next offset is {length}")));
    check(calls, &model, budget)
}

fn unlimited() -> Budget {
    Budget::new(Duration::MAX, 1 << 28).explaining_for(Duration::MAX)
}

#[test]
fn large_counterexample_is_shown_by_its_end() {
    // Only all eleven calls together exceed the limit.
    let model =
        Spec::new(0, |count: &u64, _: &u64, _: Option<&u64>| (*count < 10).then_some(count + 1));
    let calls: Vec<_> =
        (0..11).map(|id| Call { input: 0, ..append(id, Some(0), 10 * id, 10 * id + 15) }).collect();

    let verdict = check(&calls, &model, &mut unlimited());
    let Verdict::Violation { explanation, .. } = verdict else { panic!("{verdict:?}") };
    let [overlapping, stuck, heading, .., last] = &explanation.operations[..] else {
        panic!("{explanation:?}")
    };
    assert!(overlapping.starts_with("process 9 ") && stuck.starts_with("process 10 "));
    assert!(explanation.sentence.starts_with(stuck), "{explanation}");
    assert!(heading.starts_with("the longest valid order"), "{heading}");
    assert_eq!(last, &format!("  10. {overlapping} => 10"));
    assert_eq!(explanation.culprits.len(), 11);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn wrong_result_is_blamed_among_concurrent_calls() {
    let first = std::env::var("SIXBELLS_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + crate::case_count(200, 5000) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut calls: Vec<_> = (0..6)
            .map(|id| {
                append(
                    id,
                    Some(id),
                    3 + id - rng.random_range(0..3),
                    3 + id + rng.random_range(0..3),
                )
            })
            .collect();
        let end = rng.random_range(3..12);
        calls.push(append(9, Some(99), end - rng.random_range(0..3), end));
        let fitting = calls[..6].iter().take_while(|call| call.invoked <= end).count();

        let replay = format!("replay with SIXBELLS_SEED={seed}");
        let Verdict::Violation { explanation, .. } = check_log(&calls, &mut unlimited()) else {
            panic!("{replay}")
        };
        let reason = format!("the model says \"the next offset is {fitting}\"");
        let sentence = explanation.sentence;
        assert!(
            sentence.starts_with("process 9 ") && sentence.ends_with(&reason),
            "{sentence}; {replay}"
        );
    }
}

#[test]
fn unknown_verdict_names_the_call_at_which_the_search_is_stuck() {
    let mut calls: Vec<_> = (100..120).map(|id| append(id, None, 0, 0)).collect();
    calls.extend((0..60).map(|id| append(id, Some(id), 10 * id, 10 * id + 5)));
    calls[70].output = Some(49);

    let verdict = check_log(&calls, &mut unlimited().steps(50_000));
    let Verdict::Unknown { why } = verdict else { panic!("{verdict:?}") };
    assert!(why.contains("is stuck where process 50 did 50 -> 49"), "{why}");
}
