//! Tests which queries the registry hands out for evaluation.

use std::iter;

use super::*;

const CURSOR: WatchCursor = WatchCursor { position: 1, result_hash: 1 };

type Events = oneshot::Receiver<Result<WatchEvent, Error>>;

fn register(watches: &WatchRegistry, query: &str, key: u64) -> Events {
    let (sender, receiver) = oneshot::channel();
    let watcher = Watcher { cursor: CURSOR, poll: 0, sender };
    watches.register(&query.to_owned().into(), watcher, || vec![key]);
    receiver
}

/// Evaluates what `next` hands out at `position`, with unchanged results, and returns the queries.
fn evaluate(
    watches: &WatchRegistry,
    position: u64,
    next: impl FnMut() -> Option<Evaluation>,
) -> Vec<Bytes> {
    let mut queries = Vec::new();
    for evaluation in iter::from_fn(next).filter(|evaluation| !evaluation.watchers.is_empty()) {
        queries.push(evaluation.query.clone());
        watches.park(evaluation, Some(WatchCursor { position, ..CURSOR }));
    }
    queries
}

/// Returns a registry in which each query has its key and a watcher, and has been evaluated.
fn watching(queries: &[(&str, u64)]) -> (WatchRegistry, Vec<Events>) {
    let watches = WatchRegistry::default();
    let events = queries.iter().map(|(query, key)| register(&watches, query, *key)).collect();
    assert_eq!(evaluate(&watches, 1, || watches.next_due()).len(), queries.len());
    (watches, events)
}

#[test]
fn query_is_forgotten_once_it_stays_unwatched() {
    let (watches, events) = watching(&[("q", 7)]);
    watches.prune(&mut Pass::new(0));
    watches.prune(&mut Pass::new(0));
    drop(events);
    watches.prune(&mut Pass::new(0));
    assert!(!watches.is_idle(), "the watcher may be about to poll again");
    watches.prune(&mut Pass::new(0));
    assert!(watches.is_idle());
    assert!(watches.queries.lock().by_key.is_empty());
}

#[test]
fn pruning_visits_all_queries_in_batches() {
    let watches = WatchRegistry::default();
    for n in 0..2 * PRUNE_BATCH + 1 {
        drop(register(&watches, &n.to_string(), 7));
    }
    for _ in 0..2 {
        let mut pass = Pass::new(0);
        assert_eq!([(); 3].map(|()| watches.prune(&mut pass)), [true, true, false]);
    }
    assert!(watches.is_idle());
}

#[test]
fn renewed_poll_needs_no_evaluation_after_pruning() {
    let (watches, events) = watching(&[("q", 7)]);
    drop(events);
    watches.prune(&mut Pass::new(0));
    let _renewed = register(&watches, "q", 7);
    watches.prune(&mut Pass::new(0));
    assert!(watches.next_due().is_none());
}

/// Closed watchers must not accumulate on a node that receives no writes.
#[test]
fn closed_watchers_are_pruned_without_writes() {
    let (watches, _events) = watching(&[("q", 7)]);
    for _ in 0..1_000 {
        drop(register(&watches, "q", 7));
    }
    let queries = watches.queries.lock();
    let watchers = &queries.groups[&Bytes::from("q")].watchers;
    assert!(watchers.len() < 10, "{} are left", watchers.len());
    assert!(watchers.iter().any(|watcher| !watcher.sender.is_closed()));
}

#[test]
fn wake_between_two_polls_is_not_missed() {
    let (watches, events) = watching(&[("q", 7)]);
    drop(events);
    watches.wake(&[7], 2);
    assert!(evaluate(&watches, 2, || watches.next_woken()).is_empty());

    let _renewed = register(&watches, "q", 7);
    assert_eq!(evaluate(&watches, 2, || watches.next_woken()), ["q"]);
}

#[test]
fn key_of_many_queries_does_not_delay_other_keys() {
    let (watches, _events) = watching(&[("a", 7), ("b", 7), ("c", 7), ("d", 8), ("e", 9)]);
    watches.wake(&[7, 8], 2);
    assert_eq!(evaluate(&watches, 2, || watches.next_woken()), ["a", "d", "b", "c"]);

    let mut round = Pass::new(2);
    assert_eq!(evaluate(&watches, 2, || watches.next_in_round(&mut round)), ["e"]);
}

#[test]
fn wake_during_a_pass_reaches_the_queries_behind_it() {
    let (watches, _events) = watching(&[("a", 7), ("b", 7)]);
    watches.wake(&[7], 2);
    let mut first = watches.next_woken();
    assert_eq!(evaluate(&watches, 2, || first.take()), ["a"]);

    watches.wake(&[7], 3);
    assert_eq!(evaluate(&watches, 3, || watches.next_woken()), ["b", "a"]);
}

#[test]
fn watcher_that_registers_during_an_evaluation_gets_its_result() {
    let (watches, _events) = watching(&[("q", 7)]);
    let evaluation = watches.next_in_round(&mut Pass::new(2)).unwrap();
    let _newcomer = register(&watches, "q", 7);
    watches.park(evaluation, Some(WatchCursor { position: 2, result_hash: 2 }));
    assert_eq!(evaluate(&watches, 2, || watches.next_due()), ["q"]);
}

#[test]
fn result_that_missed_a_poll_goes_to_the_next_one() {
    let (watches, _events) = watching(&[("q", 7)]);
    let mut evaluation = watches.next_in_round(&mut Pass::new(2)).unwrap();
    let cursor = WatchCursor { position: 2, result_hash: 2 };
    let event = WatchEvent { cursor, query_result: "slow".into() };
    evaluation.missed = Some(Ok(event.clone()));
    watches.park(evaluation, Some(cursor));

    assert_eq!(register(&watches, "q", 7).try_recv(), Ok(Ok(event)));
    assert!(watches.next_due().is_none());
}
