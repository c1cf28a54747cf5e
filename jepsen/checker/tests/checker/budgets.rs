//! Tests the time and memory budgets.
//!
//! Memory accounting includes the size of each state, and the deadline applies even within one
//! search step. A key that exhausts the budget must not hide a violation on another key.

use std::{assert_matches, time::Duration};

use sixbells_checker::budget::Budget;
use sixbells_checker::call::Call;
use sixbells_checker::datum::Datum;
use sixbells_checker::generate::Shape;
use sixbells_checker::history::pairing::pair_owned;
use sixbells_checker::history::{Clock, Operation};
use sixbells_checker::linearizable::{Verdict, check, check_operations};
use sixbells_checker::model::{
    HistoryModel, Keyed, KeyedInput, Queue, QueueInput, Register, RegisterInput, Spec,
};

/// Key 1 has forty concurrent calls, too many to search. Key 2 has a longer, sequential history
/// with one wrong result.
#[test]
fn intractable_key_does_not_hide_violation_on_another() {
    let mixed = |state: &u64, by: &u64| state.wrapping_mul(6_364_136_223_846_793_005) ^ by;
    let model = Spec::new(0, |state: &u64, input: &u64, output: Option<&u64>| {
        let next = if *input == 0 { *state } else { mixed(state, input) };
        output.is_none_or(|output| *output == next).then_some(next)
    });
    let call = |key: i32, process, input, output, invoked| Call {
        process,
        input: KeyedInput { key: Datum::from(key), input },
        output,
        invoked,
        returned: Some(invoked + 10),
        log_index: None,
    };
    let hard = (1..=40).map(|i| call(1, i, i, None, 0)).chain([call(1, 50, 0, Some(1), 20)]);
    let wrong =
        (0..60).map(|i| call(2, 60, 0, Some(0), 20 * i)).chain([call(2, 60, 0, Some(7), 1200)]);
    let calls: Vec<_> = hard.chain(wrong).collect();

    // The hard key would use up the memory of the first budget, and the steps of the second.
    let model = Keyed::of("numbers", model);
    let little_memory = Budget::new(Duration::MAX, 2 << 20);
    let few_steps = Budget::new(Duration::MAX, 1 << 30).steps(300_000);
    for budget in [little_memory, few_steps] {
        let verdict = check(&calls, &model, &mut budget.explaining_for(Duration::ZERO));
        let Verdict::Violation { explanation, .. } = verdict else { panic!("{verdict:?}") };
        assert!(explanation.culprits.iter().all(|call| *call > 40), "{explanation}");
    }
}

/// The search visits few states, but each holds a long queue.
#[test]
fn state_size_counts_against_memory_budget() {
    let enqueue = |at: u64| Call {
        process: 1,
        input: QueueInput::Enqueue(Datum::from(1)),
        output: None,
        invoked: 10 * at,
        returned: Some(10 * at + 5),
        log_index: None,
    };
    let calls: Vec<_> = (0..2000).map(enqueue).collect();
    let check_with =
        |bytes| check(&calls, &Queue::new(), &mut Budget::new(Duration::from_mins(1), bytes));
    assert_matches!(check_with(1 << 30), Verdict::Linearizable { .. });
    let Verdict::Unknown { why } = check_with(4 << 20) else {
        panic!("the budget was not enforced")
    };
    assert!(why.contains("memory budget of 4 MiB"), "{why}");
}

/// All calls are concurrent and return in reverse order, so even finding the candidates for one
/// step is slow. The test does not measure time: a regression makes it hang.
#[test]
#[ignore = "slow: run by .ci/run"]
fn time_budget_interrupts_single_search_step() {
    const LENGTH: u32 = 400_000;
    let call = |at: u32| Call {
        process: u64::from(at),
        input: RegisterInput::Write(Datum::from(i32::try_from(at / 2).expect("a small number"))),
        output: None::<Datum>,
        invoked: 0,
        returned: Some(u64::from(LENGTH - at)),
        log_index: None,
    };
    let calls: Vec<_> = (0..LENGTH).map(call).collect();
    let mut budget = Budget::new(Duration::from_millis(200), 1 << 30);
    let verdict = check(&calls, &Register::plain(), &mut budget);
    assert_matches!(verdict, Verdict::Unknown { .. });
}

/// Key 1 is checked first, but key 2 has the earlier violation.
#[test]
fn known_violation_is_reported_without_time_to_find_the_earliest() {
    let bad_read = |key: i32, invoked| Call {
        process: invoked,
        input: KeyedInput { key: Datum::from(key), input: RegisterInput::Read },
        output: Some(Datum::from(7)),
        invoked,
        returned: Some(invoked + 1),
        log_index: None,
    };
    let calls = [bad_read(1, 90), bad_read(2, 10)];
    for (seconds, culprit) in [(0, 0), (60, 1)] {
        let mut budget = crate::budget().explaining_for(Duration::from_secs(seconds));
        let verdict = check(&calls, &Keyed::kv(), &mut budget);
        let Verdict::Violation { explanation, .. } = verdict else { panic!("{verdict:?}") };
        assert_eq!(explanation.culprits, [culprit]);
    }
}

/// Checks within a number of steps, which unlike a time limit does not depend on the machine.
fn check_in_steps(mut model: impl HistoryModel, operations: &[Operation], steps: u64) -> Verdict {
    let budget = Budget::new(Duration::MAX, 200 << 20).explaining_for(Duration::ZERO);
    let budget = &mut budget.steps(steps);
    check_operations(&mut model, operations, Clock::Nanoseconds, &[], budget).expect("a history")
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn stale_read_among_repeated_values_and_many_timeouts_is_found() {
    let shape = Shape {
        values: Some(20),
        mix: [40, 40, 20],
        crash: 0.1,
        stale: true,
        seed: 66,
        ..Shape::default()
    };
    let (_, operations) = pair_owned(shape.events().expect("valid settings")).expect("pairs");
    let verdict = check_in_steps(Register::with_cas(), &operations, 20_000_000);
    assert_matches!(verdict, Verdict::Violation { .. });
}
