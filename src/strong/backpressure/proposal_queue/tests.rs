//! Tests of how the proposal queue forms batches and distributes outcomes.

use std::assert_matches;

use super::*;
use crate::{command::proposal::ProposalKind, handle::leadership_backend::LeaderTaskRun};

fn proposal(n: u64, bytes: usize) -> Proposal {
    let origin = ProposalKind::Session { session_id: 1, sequence: n, retry_floor: 0 };
    Proposal::new(u128::from(n), origin, &vec![0; bytes])
}

fn submit(queue: &Arc<ProposalQueue>, numbers: &[u64]) -> oneshot::Receiver<WriteResult> {
    queue.submit(numbers.iter().map(|n| proposal(*n, 8)).collect(), 0)
}

fn request_ids(batch: &InflightBatch) -> Vec<u128> {
    batch.encode(None).proposals().map(|proposal| proposal.request_id()).collect()
}

const ID: LogId = LogId { term: 1, index: 7 };

/// A window that these tests do not fill.
const WIDE: usize = 1_000;

/// A lone proposal is released immediately. Those that arrive while it is in flight form one batch.
#[test]
fn waiting_proposals_are_batched_in_order() {
    let queue = Arc::new(ProposalQueue::default());
    let mut lone = submit(&queue, &[1]);
    let first = queue.next_batch(false, WIDE).unwrap();
    let (mut pair, mut last) = (submit(&queue, &[3, 4]), submit(&queue, &[5]));
    assert!(queue.next_batch(false, WIDE).is_none(), "a batch is in flight");
    assert_eq!(request_ids(&first), [1]);
    first.complete(Ok((ID, vec![Outcome::Opened(1)])));
    let rest = queue.next_batch(false, WIDE).unwrap();
    assert_eq!(request_ids(&rest), [3, 4, 5]);
    let mut flushed = submit(&queue, &[6]);
    let early = queue.next_batch(true, WIDE).unwrap();
    assert_eq!(request_ids(&early), [6], "a flush does not wait");
    rest.complete(Ok((ID, (3..6).map(Outcome::Opened).collect())));
    let opened = |numbers: &[u64]| numbers.iter().copied().map(Outcome::Opened).collect();
    for (receiver, expected) in [(&mut lone, &[1][..]), (&mut pair, &[3, 4]), (&mut last, &[5])] {
        assert_eq!(receiver.try_recv().unwrap(), Ok((ID, opened(expected))));
    }
    assert_eq!(flushed.try_recv(), Err(oneshot::error::TryRecvError::Empty), "still pending");
}

#[test]
fn cut_spares_the_first_command_and_divides_no_batch() {
    let queue = Arc::new(ProposalQueue::default());
    let _timer = queue.submit_timestamped(Vec::new(), 0);
    let mut independent = submit(&queue, &[1, 2]);
    let batch = Proposals::AllOrNone([3, 4, 5].into_iter().map(|n| proposal(n, 8)).collect());
    let (_, mut batch) = queue.enqueue(batch, Timestamp::IfEnabled, None, 0, None);
    let _last = submit(&queue, &[6]);
    let mut entry = queue.next_batch(false, WIDE).unwrap();
    entry.reserve_tick_position(ClusterVersion::LEGACY);

    let cuts = Vec::from_iter((0..=6).map(|running| entry.next_cut(running)));
    assert_eq!(cuts, [Some(2), Some(2), Some(3), Some(6), Some(6), Some(6), None]);

    entry.cut_short(2, ClusterVersion::LEGACY);
    assert_eq!(request_ids(&entry), [0, 1, 0, 0, 0, 0, 0]);
    let no_time = Outcome::Refused(TrialRefusal::NoTime);
    assert_eq!(batch.try_recv().unwrap().unwrap().1[..], vec![no_time.clone(); 3]);

    entry.complete(Ok((ID, vec![Outcome::NoResult; 7])));
    let (_, outcomes) = independent.try_recv().unwrap().unwrap();
    assert_eq!(outcomes[..], [Outcome::NoResult, no_time]);
}

#[test]
fn refusal_withdraws_only_the_panics_after_it() {
    use TrialRefusal::{MethodStuck, Panicked, Withdrawn};

    let queue = Arc::new(ProposalQueue::default());
    let mut result = submit(&queue, &[1, 2, 3]);
    let mut entry = queue.next_batch(false, WIDE).unwrap();
    for (offset, refusal) in [(0, Panicked), (2, Panicked), (1, MethodStuck)] {
        entry.refuse(offset, refusal, ClusterVersion::LEGACY);
    }

    entry.complete(Ok((ID, vec![Outcome::NoResult; 3])));
    let (_, outcomes) = result.try_recv().unwrap().unwrap();
    assert_eq!(outcomes[..], [Panicked, MethodStuck, Withdrawn].map(Outcome::Refused));
}

/// A submission stays in one batch even if it exceeds the batch size.
#[test]
fn submission_is_never_split_and_full_batch_does_not_wait() {
    let queue = Arc::new(ProposalQueue::default());
    let half = BATCH_BYTES / 2 + 1;
    let _receivers: Vec<_> = (0..4).map(|n| queue.submit(vec![proposal(n, half)], 0)).collect();
    let mut in_flight = Vec::new();
    for n in 0..3 {
        let full = queue.next_batch(false, WIDE).unwrap();
        assert_eq!(request_ids(&full), [n], "two do not fit");
        in_flight.push(full);
    }
    assert!(queue.next_batch(false, WIDE).is_none(), "the remainder is not a full batch");
    assert_eq!(request_ids(&queue.next_batch(true, WIDE).unwrap()), [3], "a flush does not wait");
    let _more_than_full = queue.submit(vec![proposal(8, half), proposal(9, half)], 0);
    drop(queue.submit(vec![proposal(10, half)], 0));
    drop(in_flight);
    assert_eq!(request_ids(&queue.next_batch(false, WIDE).unwrap()), [8, 9]);
    assert!(queue.next_batch(true, WIDE).is_none(), "an abandoned submission is dropped");
}

/// When openraft stops, it drops its batches. Callers must neither hang nor get a definite error.
#[test]
fn dropped_submissions_close_their_channels() {
    let queue = Arc::new(ProposalQueue::default());
    let mut first = submit(&queue, &[1]);
    drop(queue.next_batch(false, WIDE).unwrap());
    assert_eq!(first.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    let mut waiting = submit(&queue, &[2]);
    queue.close();
    let mut late = submit(&queue, &[3]);
    for receiver in [&mut waiting, &mut late] {
        assert_eq!(receiver.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
    assert!(queue.next_batch(false, WIDE).is_none());
}

/// A leader task that has ended must not interleave its writes with those of the next task.
#[test]
fn write_from_ended_leader_task_is_rejected() {
    let queue = Arc::<ProposalQueue>::default();
    let epoch = LeaderTaskRun::new(3);
    let term_guard = epoch.term_guard();
    let write =
        || queue.enqueue(vec![proposal(1, 8)], Timestamp::IfEnabled, Some(&term_guard), 0, None).1;
    let mut in_time = write();
    drop(epoch);
    assert_matches!(write().try_recv(), Ok(Err(Error::NotLeader { .. })));
    assert!(in_time.try_recv().is_err(), "the earlier write is still queued");
    assert_eq!(queue.next_batch(true, WIDE).unwrap().required_term(), Some(3));
}

const SECOND: u64 = 1_000_000;

/// Submits a command that arrives at `now_us` and expires two seconds later.
fn write(queue: &ProposalQueue, n: u64, now_us: u64) -> oneshot::Receiver<WriteResult> {
    let expires_us = Some(now_us + 2 * SECOND);
    queue.enqueue(vec![proposal(n, 8)], Timestamp::IfEnabled, None, now_us, expires_us).1
}

fn is_rejected(receiver: &mut oneshot::Receiver<WriteResult>) -> bool {
    matches!(receiver.try_recv(), Ok(Err(Error::Overloaded(_))))
}

/// Returns a queue whose window of two commands is full, and the batch that fills it.
fn full_queue() -> (Arc<ProposalQueue>, InflightBatch) {
    let queue = Arc::<ProposalQueue>::default();
    let _receiver = submit(&queue, &[1, 2]);
    let batch = queue.next_batch(true, 2).unwrap();
    (queue, batch)
}

#[test]
fn full_window_delays_writes_without_rejecting_them() {
    let (queue, batch) = full_queue();
    let mut writes: Vec<_> = (3..100).map(|n| write(&queue, n, 0)).collect();

    assert!(queue.next_batch(true, 2).is_none());
    assert_eq!(queue.state(), QueueState::Held(Limit::Commands));
    assert_eq!(queue.sweep(SECOND), Pressure::Stalled);
    assert!(!writes.iter_mut().any(is_rejected));

    drop(batch);
    assert_eq!(request_ids(&queue.next_batch(false, 2).unwrap()), [3]);
}

#[test]
fn write_expires_behind_one_that_has_more_time() {
    let (queue, _batch) = full_queue();
    let enqueue = |n, expires_us| {
        queue.enqueue(vec![proposal(n, 8)], Timestamp::IfEnabled, None, 0, Some(expires_us))
    };
    let (patient, _receiver) = enqueue(3, 9 * SECOND);
    let (hasty, mut receiver) = enqueue(4, SECOND);

    queue.sweep(SECOND);

    assert!(is_rejected(&mut receiver));
    assert!(queue.was_dequeued(hasty) && !queue.was_dequeued(patient));
}

/// Sweeps just after a command has completed.
fn sweep_after_progress(queue: &ProposalQueue, now_us: u64) -> Pressure {
    queue.lock().window.completed += 1;
    queue.sweep(now_us)
}

#[test]
fn shedding_keeps_half_a_window_of_writes_and_all_internal_proposals() {
    let (queue, _batch) = full_queue();
    let open = || {
        let open = Proposal::new(9, ProposalKind::OpenSession { sessions_max: 1 }, &[]);
        queue.enqueue(vec![open], Timestamp::IfEnabled, None, 0, Some(0)).1
    };
    let mut internal = vec![open(), queue.submit_timestamped(Vec::new(), 0)];
    let mut writes = [0, 1, 2, 3, 4, 4].map(|second| write(&queue, 3, second * SECOND));

    assert_eq!(queue.sweep(2 * SECOND), Pressure::Stalled);
    assert_eq!(queue.sweep(3 * SECOND), Pressure::Stalled, "expiries in a stall prove nothing");
    assert_ne!(sweep_after_progress(&queue, 4 * SECOND), Pressure::Shedding);
    assert_eq!(sweep_after_progress(&queue, 5 * SECOND), Pressure::Shedding);
    internal.push(open());

    assert_eq!(writes.each_mut().map(is_rejected), [true, true, true, true, true, false]);
    assert!(is_rejected(&mut write(&queue, 4, 5 * SECOND)));
    assert!(!internal.iter_mut().any(is_rejected));
    assert!(!is_rejected(&mut write(&queue, 5, 6 * SECOND)), "shedding has ended");
}

#[test]
fn fenced_and_internal_proposals_keep_their_order_and_start_every_other_batch() {
    let (queue, batch) = full_queue();
    let _writes = [3, 4, 5, 6].map(|n| write(&queue, n, 0));
    let run = LeaderTaskRun::new(3);
    let guard = run.term_guard();
    let _fenced =
        queue.enqueue(vec![proposal(10, 8)], Timestamp::IfEnabled, Some(&guard), 0, Some(SECOND));
    let _internal = submit(&queue, &[11]);
    let _next_start = queue.submit_leader_task_start(proposal(12, 0), &guard, 0);

    queue.sweep(0);
    drop(batch);

    let batches = std::iter::from_fn(|| queue.next_batch(true, 2));
    assert_eq!(Vec::from_iter(batches.flat_map(|it| request_ids(&it))), [3, 10, 4, 11, 5, 12, 6]);
}
