//! Tests of the operations that a batch omits.

use super::safety::{NOW, accept, nodes};
use crate::{eventual::protocol::batch::OverdueTimer, status::eventual::VersionVector};

const NONE_STAGED: VersionVector = VersionVector::new();

#[test]
fn operation_waits_for_those_that_its_batch_omits() {
    let [mut one, mut two, mut three] = nodes(100);
    let first = accept(&mut two, NOW).unwrap();
    let foreign = accept(&mut one, NOW).unwrap();
    two.receive(vec![foreign.clone()]).unwrap();
    let second = accept(&mut two, NOW).unwrap();
    let batch = two.batch_for(3, usize::MAX, 0, &NONE_STAGED);
    assert_eq!(batch.operations, [first.clone(), second.clone()]);
    assert_eq!(three.ready_count(&batch.dependencies, None), Some(1));
    three.receive(vec![foreign.clone()]).unwrap();
    assert_eq!(three.ready_count(&batch.dependencies, None), None);

    let overdue = two.batch_for(3, usize::MAX, 2, &NONE_STAGED);
    assert_eq!(overdue.operations, [first, foreign, second]);
    assert_eq!(overdue.dependencies, []);
}

/// The receiver may drop its stage at any time, so a batch must name what it builds on.
#[test]
fn staged_operations_are_omitted_as_dependencies() {
    let [mut one, mut two, three] = nodes(100);
    let foreign = accept(&mut one, NOW).unwrap();
    two.receive(vec![foreign.clone()]).unwrap();
    let own = accept(&mut two, NOW).unwrap();
    let staged = VersionVector::from([(foreign.author, foreign.sequence)]);

    let batch = two.batch_for(3, usize::MAX, u64::MAX, &staged);

    assert_eq!(batch.operations, [own]);
    assert_eq!(three.ready_count(&batch.dependencies, Some(&staged)), None);
    assert_eq!(three.ready_count(&batch.dependencies, None), Some(0));
}

#[test]
fn operation_is_overdue_only_after_the_whole_delay() {
    let mut timer = OverdueTimer::new(100);
    let mut overdue_after = |event: fn(&mut OverdueTimer, i64, u64), sent_ms, durable_count| {
        event(&mut timer, sent_ms, durable_count);
        timer.overdue_count()
    };
    assert_eq!(overdue_after(OverdueTimer::on_reconnect, 0, 5), 5);
    assert_eq!(overdue_after(OverdueTimer::on_response, 100, 7), 5);
    assert_eq!(overdue_after(OverdueTimer::on_response, 199, 8), 5);
    assert_eq!(overdue_after(OverdueTimer::on_response, 200, 9), 7);
    assert_eq!(overdue_after(OverdueTimer::on_reconnect, 201, 10), 10);
}

#[test]
fn omission_resumes_after_a_suspension() {
    let mut timer = OverdueTimer::new(100);
    timer.suspend_omission(0);
    timer.on_response(1_599, 5);
    assert_eq!(timer.overdue_count(), u64::MAX);
    timer.on_response(1_600, 6);
    assert_eq!(timer.overdue_count(), 0);
}

#[test]
fn operations_of_a_silent_member_are_passed_on_at_once() {
    let [mut one, mut two, mut three] = nodes(100);
    let foreign = accept(&mut one, NOW).unwrap();
    two.receive(vec![foreign.clone()]).unwrap();
    two.arrivals.mark_durable(1);
    three.peers_mut().record_direct_request(1, 10);
    three.peers_mut().record_direct_request(2, 20);
    for (since_ms, expected) in [(10, vec![]), (11, vec![foreign])] {
        two.peers_mut().set_wanted_members(3, three.peers().silent_members(since_ms));
        assert_eq!(
            two.batch_for(3, usize::MAX, 0, &NONE_STAGED).operations,
            expected,
            "since {since_ms}"
        );
    }
}
