//! Tests that a command that outlasts `request_timeout` is kept out of the log.

use std::{assert_matches, io, mem};

use super::{Command::EndlessIfOdd, *};

const RAN_TOO_LONG: &str = "ran for longer than";

#[tokio::test]
async fn a_command_whose_trial_does_not_end_is_refused() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<List>(1).await;
    node.handle().write(Push(1)).await.unwrap();
    let _blocked = GATE.lock().await;

    node.handle().write(Command::Block).await.unwrap_err();
    assert_overloaded(node.handle().write(Command::Block).await, RAN_TOO_LONG);
    node.handle().write(Push(2)).await.unwrap();

    let mut changes = node.handle().changes(0);
    for item in [1, 2] {
        assert_eq!(changes.next().await.unwrap().command, Push(item));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_alone_is_blocked_hands_over() {
    let cluster = Cluster::catching_panics().await;
    set_apply_cost_hook(Some(|node| if node == 1 { Duration::MAX } else { Duration::ZERO }));

    cluster.at(3).write(Push(9)).await.unwrap_err();
    sleep_secs(1).await;
    cluster.at(3).write(Push(2)).await.unwrap();

    set_apply_cost_hook(None);
    cluster.assert_all_have(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_command_that_is_slow_everywhere_is_applied_in_the_end() {
    let cluster = Cluster::catching_panics().await;
    set_apply_cost_hook(Some(|_| Duration::from_secs(7)));
    // Each of the three leaders refuses it once.
    for _ in 0..10 {
        if cluster.at(1).write_once_checked("slow", Push(2)).await.is_ok() {
            break;
        }
        sleep_secs(1).await;
    }
    set_apply_cost_hook(None);
    cluster.assert_all_have(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_slow_command_gets_stuck_at_most_once_per_voter() {
    const COST: Duration = Duration::from_millis(4_500);
    let timeout = Duration::from_secs(1);
    let config = Config { request_timeout: timeout, append_timeout: timeout, ..Config::default() };
    let cluster = Cluster::catching_panics_on(Hosts::new(3, config)).await;
    set_apply_cost_hook(Some(|_| COST));

    // The stuck trials overlap. The command then runs in one more trial, and is applied.
    let started = Now::now();
    while cluster.at(1).write_once_checked("slow", Push(2)).await.is_err() {
        assert!(started.elapsed() < 4 * COST);
        TokioRuntime::sleep(Duration::from_millis(100)).await;
    }

    set_apply_cost_hook(None);
    cluster.assert_all_have(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_stuck_call_that_ends_in_a_panic_raises_no_limit() {
    let cluster = Cluster::catching_panics().await;
    for _ in 0..2 {
        lead_with(cluster.node(1)).await;
        cluster.at(1).write(Command::PanicAfter7Secs).await.unwrap_err();
        sleep_secs(1).await;
        assert!(cluster.status(1).warnings.concat().contains("has outlasted"));
        sleep_secs(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_command_pauses_writes_once() {
    let cluster = Cluster::catching_panics().await;

    let (result, pauses) = join(cluster.at(1).write(EndlessIfOdd(9)), cluster.write_pauses()).await;

    result.unwrap_err();
    let limit = Config::default().request_timeout + Duration::from_secs(1);
    assert_matches!(pauses[..], [pause] if pause < limit, "{pauses:?}");
    cluster.assert_all_have(&[1]).await;
    let why = cluster.node(3).why().await;
    assert_eq!(why.findings[0].cause, Cause::StuckCall, "{why}");
    assert!(why.findings[0].summary.contains("`EndlessIfOdd` on node 1"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_stuck_leader_hands_over_to_a_voter_with_the_setting() {
    let mut cluster = Cluster::catching_panics().await;
    cluster.restart_without_trials(2).await;
    cluster.assert_all_have(&[1]).await;

    cluster.at(1).write(EndlessIfOdd(9)).await.unwrap_err();

    eventually("another node leads", || cluster.status(2).leader.is_some_and(|id| id != 1)).await;
    assert_eq!(cluster.status(2).leader, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_blocked_due_leaves_two_threads_at_most() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<List>(1).await;
    node.handle().write(Push(HANGS_DUE)).await.unwrap();
    node.handle().write(Command::PanicInTick(1_000)).await.unwrap();
    IS_DUE_BLOCKED.store(true, Ordering::Relaxed);

    for item in 1..=4 {
        node.handle().write(Push(item)).await.unwrap_err();
    }

    assert_eq!(DUE_THREADS.load(Ordering::Relaxed), 2);
    assert!(node.why().await.to_string().contains("`due` on node 1"));
}

#[tokio::test(start_paused = true)]
async fn two_stuck_calls_suspend_their_method_but_no_other() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<List>(1).await;
    let handle = node.handle();
    handle.write(Push(1)).await.unwrap();

    handle.write(EndlessIfOdd(9)).await.unwrap_err();
    handle.write(EndlessIfOdd(2)).await.unwrap();
    handle.write(EndlessIfOdd(11)).await.unwrap_err();

    assert_overloaded(handle.write(EndlessIfOdd(4)).await, "other calls of this method are stuck");
    handle.write(Push(3)).await.unwrap();
    assert_eq!(items(&node).await, [1, 2, 3]);
}

#[test]
fn a_blocked_log_writer_does_not_prolong_the_pause() {
    static LOG_GATE: Mutex<()> = Mutex::new(());
    struct BlockedPipe;
    impl io::Write for BlockedPipe {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            if String::from_utf8_lossy(line).contains("has outlasted") {
                // Block only the task. This runtime lacks the watchdog that keeps timers running.
                tokio::task::block_in_place(|| drop(LOG_GATE.lock()));
            }
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let log = logging::isolated(tracing_subscriber::fmt().with_writer(|| BlockedPipe));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .on_thread_start(move || mem::forget(tracing::dispatcher::set_default(&log)))
        .enable_all()
        .build()
        .unwrap();
    let _blocked = LOG_GATE.lock().unwrap();

    runtime.block_on(async {
        let mut hosts = Hosts::new(1, Config::default());
        let node = hosts.start::<List>(1).await;
        node.handle().write(Push(1)).await.unwrap();
        node.handle().write(EndlessIfOdd(9)).await.unwrap_err();
        node.handle().write(Push(2)).await.unwrap();
        assert!(node.status().warnings.concat().contains("`EndlessIfOdd`"));
    });
}
