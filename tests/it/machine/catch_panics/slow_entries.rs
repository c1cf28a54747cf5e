//! Tests entries whose commands together outlast half of `request_timeout`.

use super::*;

/// Returns a cluster whose next commands share an entry, because cheap ones have widened the window.
async fn cluster_with_a_wide_window() -> Cluster<List> {
    let cluster = Cluster::catching_panics().await;
    cluster.at(3).write_many(vec![Counted(5); 100]).await;
    cluster
}

/// The trial takes 6.4 s, which is longer than `request_timeout`.
#[tokio::test(start_paused = true)]
async fn a_panic_late_in_a_slow_batch_stops_no_node() {
    let cluster = Cluster::catching_panics().await;
    set_apply_cost_hook(Some(|_| Duration::from_millis(400)));

    cluster.at(1).write_many((2..17).map(Push).chain([Buggy(99)])).await;
    cluster.at(1).write(Push(17)).await.unwrap();

    cluster.assert_all_have(&[1, 17]).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_entry_of_many_callers_is_logged_only_as_far_as_it_was_tried() {
    let cluster = cluster_with_a_wide_window().await;
    let leader = cluster.at(1);
    set_apply_cost_hook(Some(|_| Duration::from_millis(400)));

    join_all((2..40).map(Push).chain([Buggy(99)]).map(|command| leader.write(command))).await;
    sleep_secs(1).await;
    set_apply_cost_hook(None);

    // This would panic if the copy of the state had the item of a rejected command.
    leader.write(PushNew(39)).await.unwrap();
    // Seven commands outlast half of the request timeout.
    cluster.assert_all_have(&Vec::from_iter((1..=8).chain([39]))).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_slow_entry_tries_its_first_commands_once_and_the_others_never() {
    let cluster = cluster_with_a_wide_window().await;
    let leader = cluster.at(1);
    set_apply_cost_hook(Some(|_| Duration::from_secs(2)));

    let mut results = join_all((700..704).map(|number| leader.write(Counted(number)))).await;
    sleep_secs(20).await;

    assert_eq!(Vec::from_iter((700..704).map(trials_of)), [1, 1, 0, 0]);
    assert_overloaded(results.pop().unwrap(), "earlier in its log entry");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_rejection_is_not_blamed_on_an_earlier_stuck_call() {
    let cluster = cluster_with_a_wide_window().await;
    let leader = cluster.at(1);
    leader.write(Command::EndlessIfOdd(9)).await.unwrap_err();
    sleep_secs(30).await;
    lead_with(cluster.node(1)).await;
    leader.write_many(vec![Counted(5); 1_000]).await;
    set_apply_cost_hook(Some(|_| Duration::from_secs(2)));

    let mut results = join_all((2..6).map(|item| leader.write(Push(item)))).await;
    assert_overloaded(results.pop().unwrap(), "earlier in its log entry");
}

/// The second trial is slow, and skips the command that made its successor panic in the first.
#[tokio::test(start_paused = true)]
async fn a_panic_that_needed_a_rejected_command_is_not_reported() {
    static IS_SLOW: AtomicBool = AtomicBool::new(false);
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<List>(1).await;
    let handle = node.handle();
    handle.write_many(vec![Counted(5); 100]).await;
    set_copy_cost_hook(Some(|_| {
        IS_SLOW.store(true, Ordering::Relaxed);
        Duration::ZERO
    }));
    set_apply_cost_hook(Some(|_| {
        let is_slow = IS_SLOW.load(Ordering::Relaxed) && trials_of(800) < 2;
        Duration::from_secs(if is_slow { 3 } else { 0 })
    }));

    let commands = [Counted(800), Push(7), PushNew(7)];
    let mut results = join_all(commands.map(|command| handle.write(command))).await;

    assert_eq!(results.remove(0), Ok(()));
    for result in results {
        assert_overloaded(result, "earlier in its log entry");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_hands_over_despite_many_calls_from_one_process() {
    let cluster = cluster_with_a_wide_window().await;
    let client = cluster.client::<List>();
    client.write(Counted(5)).await.unwrap();
    set_apply_cost_hook(Some(|node| Duration::from_millis(if node == 1 { 600 } else { 0 })));

    let started = Now::now();
    let writes = join_all((0..64).map(|_| client.write(Counted(5))));
    let has_new_leader = || cluster.status(2).leader.is_some_and(|id| id != 1);
    join(writes, async {
        eventually("another node leads", has_new_leader).await;
        assert!(started.elapsed() < Duration::from_secs(7), "{:?}", started.elapsed());
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_batch_is_never_shortened() {
    let cluster = cluster_with_a_wide_window().await;
    set_apply_cost_hook(Some(|_| Duration::from_secs(1)));

    cluster.at(1).write_many((2..6).map(Push)).await;
    sleep_secs(10).await;

    cluster.assert_all_have(&[1, 2, 3, 4, 5]).await;
}
