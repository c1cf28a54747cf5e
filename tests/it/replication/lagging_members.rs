//! Tests lagging members: how much log the leader retains for them, and when a learner is promoted.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, join_all, select};
use sixbells::{
    Config,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogId,
};

use crate::support::{Cluster, SlowLink, addr, eventually};

async fn cluster_with_slow_link(config: Config) -> (Cluster, SlowLink) {
    let link = SlowLink::default();
    let mut cluster = Cluster::new(3, config);
    cluster.use_link(&link);
    cluster.start_all().await;
    (cluster, link)
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// A follower on a slow link acknowledges every batch, but late. The leader must not retain the
/// whole backlog for it, which would eventually fill the disk.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn slow_follower_does_not_cause_unbounded_log_growth() {
    const KEEP_ENTRIES: u64 = 50;
    let config = Config {
        snapshot_entries: KEEP_ENTRIES,
        log_keep_entries: KEEP_ENTRIES,
        append_bytes_max: 4_000,
        ..Config::default()
    };
    let (cluster, link) = cluster_with_slow_link(config).await;
    let leader = cluster.leader().await;
    let slow = cluster.others(leader)[0];
    link.set_bandwidth(addr(slow), 2_000);

    let (mut max_retained, mut max_lag) = (0, 0);
    for _ in 0..1_500 {
        join_all((0..10).map(|key| cluster.increment(leader, key, 1))).await;
        let (status, follower) = (cluster.status(leader), cluster.status(slow));
        max_retained = max_retained.max(index(status.applied) - index(status.purged));
        max_lag = max_lag.max(index(status.applied) - index(follower.applied));
    }

    assert!(max_lag > 15 * KEEP_ENTRIES, "the follower should lag far behind: {max_lag}");
    // The leader retains four times the usual amount for a lagging follower, plus whatever is
    // written before that follower's next response.
    assert!(max_retained < 12 * KEEP_ENTRIES, "{max_retained} entries");

    link.set_bandwidth(addr(slow), 200_000);
    eventually("the node has caught up", || {
        cluster.status(slow).applied == cluster.status(leader).applied
    })
    .await;
    assert_eq!(cluster.converged_value(9).await, 1_500);
}

/// A learner must catch up with the current log, not just with the log as it was when the learner
/// was added. Otherwise, one more failure would block writes until the new voter has caught up.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn learner_is_promoted_only_when_caught_up_under_load() {
    let (mut cluster, link) = cluster_with_slow_link(Config::default()).await;
    let leader = cluster.leader().await;
    for key in 0..500 {
        cluster.increment(leader, key, 1).await.unwrap();
    }

    cluster.start_empty_node(4).await;
    link.set_bandwidth(addr(4), 20_000);
    let writes = async {
        for key in 0..=u64::MAX {
            cluster.increment(leader, key, 1).await.unwrap();
            TokioRuntime::sleep(Duration::from_millis(20)).await;
        }
    };

    let added = pin!(cluster.node(leader).add(4, addr(4)));
    match select(added, pin!(writes)).await {
        Either::Left((added, _)) => added.unwrap(),
        Either::Right(_) => unreachable!(),
    }

    let lag = index(cluster.status(leader).applied) - index(cluster.status(4).applied);
    assert!(cluster.status(leader).voters.contains_key(&4));
    assert!(lag < 100, "the new voter lags by {lag} entries");
}

/// A learner must count as caught up even if its round-trip time exceeds the election timeout.
#[tokio::test(start_paused = true)]
async fn high_latency_learner_is_promoted() {
    let (mut cluster, link) = cluster_with_slow_link(Config::default()).await;
    let leader = cluster.leader().await;
    link.set_latency(addr(4), Duration::from_millis(300));
    cluster.start_empty_node(4).await;
    cluster.node(leader).add(4, addr(4)).await.unwrap();
    assert!(cluster.status(leader).voters.contains_key(&4));
}

/// Each step of the search for a follower's match index is a replication stream, and is followed by
/// an empty one. openraft must not take the empty stream for a failure and back off.
#[tokio::test(start_paused = true)]
async fn new_leader_catches_up_a_follower_without_backing_off() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    cluster.node(cluster.leader().await).transfer_leadership(1).await.unwrap();
    cluster.converged_value(0).await;
    cluster.network.isolate(&addr(3), &[&addr(1)]);
    for _ in 0..10 {
        cluster.increment(1, 0, 1).await.unwrap();
    }

    // Without node 1, the write commits only once node 3 has caught up.
    cluster.node(1).transfer_leadership(2).await.unwrap();
    cluster.crash(1).await;
    let write = TokioRuntime::timeout(Duration::from_millis(100), cluster.increment(2, 0, 1)).await;
    assert_eq!(write.expect("replication has backed off"), Ok(11));
}
