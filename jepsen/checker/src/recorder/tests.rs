//! Tests of the typed recorder: concurrency, panics, cancellation and timestamp adjustment.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::linearizable::Verdict;
use crate::model::Spec;

fn counter() -> impl Model<Input = (), Output = u64> {
    Spec::new(0, |count: &u64, (): &(), output: Option<&u64>| {
        output.is_none_or(|output| output == count).then_some(count + 1)
    })
}

fn verdict(recorder: &Recorder<(), u64>) -> Verdict {
    check(&recorder.calls(), &counter(), &mut Budget::new(ASSERT_TIME, ASSERT_BYTES))
}

/// A snapshot taken during recording must never contain a read without the write that it observed.
#[test]
fn concurrent_snapshots_are_consistent() {
    let recorder = Recorder::new();
    let number = AtomicU64::new(0);
    let done = AtomicBool::new(false);
    std::thread::scope(|threads| {
        let clients: Vec<_> = (0..8).map(|_| recorder.client()).collect();
        let workers = clients.into_iter().map(|mut client| {
            let number = &number;
            threads.spawn(move || {
                for _ in 0..200 {
                    client.call((), || number.fetch_add(1, Ordering::Relaxed));
                }
            })
        });
        let workers: Vec<_> = workers.collect();
        let observer = threads.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                if !recorder.calls().is_empty() {
                    assert!(!matches!(verdict(&recorder), Verdict::Violation { .. }));
                }
            }
        });
        workers.into_iter().for_each(|thread| thread.join().unwrap());
        done.store(true, Ordering::Relaxed);
        observer.join().unwrap();
    });
    let calls = recorder.calls();
    assert_eq!(calls.len(), 1600);
    assert!(calls.windows(2).all(|pair| pair[0].invoked < pair[1].invoked));
    assert!(calls.iter().all(|call| call.returned.is_some_and(|end| end > call.invoked)));
    recorder.assert_linearizable(&counter());
}

#[test]
fn unknown_outcome_starts_new_process() {
    let recorder = Recorder::new();
    let mut one = recorder.client();
    let mut other = recorder.client();
    drop(one.invoke(()));
    one.invoke(()).info();
    let _forgotten = one.invoke(());
    one.invoke(()).fail();
    one.invoke(()).ok(3);
    one.invoke(()).ok_at(4, 17);
    let _in_flight = other.invoke(());
    let calls = recorder.calls();
    let seen: Vec<_> = calls.iter().map(|call| (call.process, call.output)).collect();
    let expected = [(0, None), (2, None), (3, None), (4, Some(3)), (4, Some(4)), (1, None)];
    assert_eq!(seen, expected);
    assert_eq!(calls[4].log_index, Some(17));
    assert!(calls[3].returned < Some(calls[4].invoked));
    recorder.assert_linearizable(&counter());
}

#[test]
fn panic_records_unknown_outcome() {
    let recorder = Recorder::new();
    let mut client = recorder.client();
    let panicked = std::thread::scope(|threads| {
        let call = || client.call((), || std::panic::panic_any("the power is out"));
        threads.spawn(call).join()
    });
    assert!(panicked.is_err());
    recorder.client().call((), || 1);
    assert_eq!(recorder.calls()[0].returned, None);
    recorder.assert_linearizable(&counter());
}

#[test]
fn only_definite_errors_are_failures() {
    let recorder = Recorder::new();
    let mut client = recorder.client();
    for error in ["refused", "timed out"] {
        let result = client.try_call((), || Err(error), |error| *error == "refused");
        assert_eq!(result, Err(error));
    }
    assert_eq!(client.try_call((), || Ok::<_, ()>(1), |()| false), Ok(1));
    let outputs: Vec<_> = recorder.calls().into_iter().map(|call| call.output).collect();
    assert_eq!(outputs, [None, Some(1)]);
}

/// A client stays usable after a timeout cancels one of its calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_async_call_has_unknown_outcome() {
    let recorder = Recorder::new();
    let number = Arc::new(AtomicU64::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut client = recorder.client();
        let number = Arc::clone(&number);
        tasks.spawn(async move {
            for round in 0..20 {
                let request = async {
                    let call = client.invoke(());
                    let output = number.fetch_add(1, Ordering::Relaxed);
                    if round % 10 == 3 {
                        std::future::pending::<()>().await;
                    }
                    call.ok(output);
                };
                let _cancelled = tokio::time::timeout(Duration::from_millis(5), request).await;
            }
        });
    }
    tasks.join_all().await;
    let calls = recorder.calls();
    assert_eq!(calls.iter().filter(|call| call.returned.is_none()).count(), 8);
    recorder.assert_linearizable(&counter());
}

#[test]
#[should_panic(expected = "not linearizable: ")]
fn lost_update_fails_assertion() {
    let recorder = Recorder::new();
    recorder.client().call((), || 0);
    recorder.client().call((), || 0);
    recorder.assert_linearizable(&counter());
}

#[test]
#[should_panic(expected = "almost nothing to check: only 1 of 1001 operations succeeded")]
fn assertion_needs_enough_successes() {
    let recorder = Recorder::new();
    let mut client = recorder.client();
    client.call((), || 0);
    for _ in 0..1000 {
        client.invoke(()).fail();
    }
    recorder.assert_linearizable(&counter());
}

#[test]
#[should_panic(expected = "almost nothing to check: no operation changed the state")]
fn assertion_needs_a_change_of_state() {
    let recorder = Recorder::new();
    recorder.client().call((), || 0);
    recorder
        .assert_linearizable(&Spec::new(0, |count: &u64, (): &(), _: Option<&u64>| Some(*count)));
}

/// Timestamps must agree with the logical clock, even if a thread is preempted between reading
/// them.
#[test]
fn timestamps_follow_logical_clock() {
    let timestamp = |logical, nanos| EventTime { logical, nanos };
    let entry = |process, invoked, returned| JournalEntry {
        process,
        input: (),
        invoked,
        response: Some(RecordedResponse { output: 0, returned, log_index: None }),
    };
    // The first call was preempted after it returned, and the last one before it started.
    let entries = vec![
        entry(0, timestamp(0, 10), timestamp(0, 900)),
        entry(1, timestamp(1, 20), timestamp(1, 30)),
        entry(2, timestamp(2, 5), timestamp(2, 40)),
    ];
    let times: Vec<_> =
        into_ordered_calls(entries).iter().map(|call| (call.invoked, call.returned)).collect();
    assert_eq!(times, [(10, Some(30)), (31, Some(32)), (33, Some(40))]);
}
