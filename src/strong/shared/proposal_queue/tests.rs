//! Tests of how the proposal queue forms batches and distributes outcomes.

use super::*;
use crate::{command::proposal::ProposalKind, handle::leadership::LeaderTaskRun};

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

/// A lone proposal is released immediately. Those that arrive while it is in flight form one batch.
#[test]
fn waiting_proposals_are_batched_in_order() {
    let queue = Arc::new(ProposalQueue::default());
    let mut lone = submit(&queue, &[1]);
    let first = queue.next_batch(false).unwrap();
    let (mut pair, mut last) = (submit(&queue, &[3, 4]), submit(&queue, &[5]));
    assert!(queue.next_batch(false).is_none(), "a batch is in flight");
    assert_eq!(request_ids(&first), [1]);
    first.complete(Ok((ID, vec![Outcome::Opened(1)])));
    let rest = queue.next_batch(false).unwrap();
    assert_eq!(request_ids(&rest), [3, 4, 5]);
    let mut flushed = submit(&queue, &[6]);
    let early = queue.next_batch(true).unwrap();
    assert_eq!(request_ids(&early), [6], "a flush does not wait");
    rest.complete(Ok((ID, (3..6).map(Outcome::Opened).collect())));
    let opened = |numbers: &[u64]| numbers.iter().copied().map(Outcome::Opened).collect::<Vec<_>>();
    for (receiver, expected) in [(&mut lone, &[1][..]), (&mut pair, &[3, 4]), (&mut last, &[5])] {
        assert_eq!(receiver.try_recv().unwrap(), Ok((ID, opened(expected))));
    }
    assert_eq!(flushed.try_recv(), Err(oneshot::error::TryRecvError::Empty), "still pending");
}

/// A submission stays in one batch even if it exceeds the batch size.
#[test]
fn submission_is_never_split_and_full_batch_does_not_wait() {
    let queue = Arc::new(ProposalQueue::default());
    let half = BATCH_BYTES / 2 + 1;
    let _receivers: Vec<_> = (0..4).map(|n| queue.submit(vec![proposal(n, half)], 0)).collect();
    let mut in_flight = Vec::new();
    for n in 0..3 {
        let full = queue.next_batch(false).unwrap();
        assert_eq!(request_ids(&full), [n], "two do not fit");
        in_flight.push(full);
    }
    assert!(queue.next_batch(false).is_none(), "the remainder is not a full batch");
    assert_eq!(request_ids(&queue.next_batch(true).unwrap()), [3], "a flush does not wait");
    let _more_than_full = queue.submit(vec![proposal(8, half), proposal(9, half)], 0);
    drop(queue.submit(vec![proposal(10, half)], 0));
    drop(in_flight);
    assert_eq!(request_ids(&queue.next_batch(false).unwrap()), [8, 9]);
    assert!(queue.next_batch(true).is_none(), "an abandoned submission is dropped");
}

/// When openraft stops, it drops its batches. Callers must neither hang nor get a definite error.
#[test]
fn dropped_submissions_close_their_channels() {
    let queue = Arc::new(ProposalQueue::default());
    let mut first = submit(&queue, &[1]);
    drop(queue.next_batch(false).unwrap());
    assert_eq!(first.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    let mut waiting = submit(&queue, &[2]);
    queue.close();
    let mut late = submit(&queue, &[3]);
    for receiver in [&mut waiting, &mut late] {
        assert_eq!(receiver.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
    assert!(queue.next_batch(false).is_none());
}

/// A leader task that has ended must not interleave its writes with those of its successor.
#[test]
fn write_from_ended_leader_task_is_rejected() {
    let queue = Arc::<ProposalQueue>::default();
    let epoch = LeaderTaskRun::new(3);
    let term_guard = epoch.term_guard();
    let write =
        || queue.enqueue(vec![proposal(1, 8)], Timestamp::IfEnabled, Some(&term_guard), 0).1;
    let mut in_time = write();
    drop(epoch);
    assert!(matches!(write().try_recv(), Ok(Err(Error::NotLeader { .. }))));
    assert!(in_time.try_recv().is_err(), "the earlier write is still queued");
    assert_eq!(queue.next_batch(true).unwrap().required_term(), Some(3));
}
