//! Tests that a verdict does not count if the copy differs from the log.

use super::*;

async fn sleep_ms(ms: u64) {
    TokioRuntime::sleep(Duration::from_millis(ms)).await;
}

/// Sends `Push(2)` and `second` to a leader that has lost its quorum. The push passes its trial, and
/// Raft rejects it. The quorum returns during the trial of `second`, whose result this returns.
async fn write_after_rejected_push(second: Command) -> (Cluster<List>, Result<(), Error>) {
    // The followers are patient, so that the leader keeps its term.
    let mut cluster = Cluster::catching_panics().await;
    cluster.config.election_timeout = Duration::from_secs(3)..Duration::from_secs(4);
    for id in [2, 3] {
        let node = cluster.deploy(id).await;
        items(&node).await;
        cluster.nodes.insert(id, node);
    }
    set_apply_cost_hook(Some(|_| Duration::from_millis(400)));
    // After slow commands, one is a full batch, whose trial does not wait for the previous entry.
    for _ in 0..5 {
        cluster.at(1).write(Counted(0)).await.unwrap();
    }
    (1..=3).for_each(|id| cluster.isolate(id));
    sleep_ms(300).await;

    // The push is cancelled during its trial, so nothing retries it.
    let leader = cluster.at(1);
    TokioRuntime::timeout(Duration::from_millis(200), leader.write(Push(2))).await.unwrap_err();
    let heal = async {
        sleep_ms(220).await;
        cluster.network.heal();
    };
    let (result, ()) = join(leader.write(second), heal).await;

    set_apply_cost_hook(None);
    (cluster, result)
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_raft_rejected_hides_no_panic() {
    let (cluster, result) = write_after_rejected_push(Command::Require(2)).await;
    assert_panicked(result);
    cluster.assert_all_have(&[1]).await;
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_raft_rejected_causes_no_refusal() {
    let (cluster, result) = write_after_rejected_push(PushNew(2)).await;
    result.unwrap();
    cluster.assert_all_have(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn an_entry_is_tried_again_if_a_membership_change_takes_its_index() {
    let mut cluster = Cluster::catching_panics().await;
    let leader = cluster.at(1);
    cluster.start_empty_node(4).await;
    cluster.node(1).add_reader(4, addr(4)).await.unwrap();
    // The next entry gets an even index.
    while leader.write(Command::AtEvenIndex).await.is_ok() {}

    set_apply_cost_hook(Some(|_| Duration::from_millis(400)));
    let remove = async {
        sleep_ms(100).await;
        cluster.node(1).remove(4).await.unwrap();
    };
    let (result, ()) = join(leader.write(Command::AtEvenIndex), remove).await;

    set_apply_cost_hook(None);
    assert_panicked(result);
    cluster.nodes.remove(&4);
    cluster.assert_all_have(&[1]).await;
}

#[tokio::test(start_paused = true)]
async fn a_suspension_spares_the_command_after_which_others_have_panicked() {
    let cluster = Cluster::catching_panics().await;
    let leader = cluster.at(1);
    // Three copies of this length suspend the method.
    set_copy_cost_hook(Some(|_| Duration::from_millis(600)));

    let mut results = join_all((0..5).map(|_| leader.write(PushNew(2)))).await;

    assert_overloaded(results.remove(4), "suspended");
    results.remove(0).unwrap();
    results.into_iter().for_each(assert_panicked);
    cluster.assert_all_have(&[1, 2]).await;
}
