//! Tests disks that are slow or stalled but report no error.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, join_all, select};
use sixbells::{
    Config, ErrorCode, Role,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
};

use crate::support::{Cluster, Command, assert_refused, eventually, sleep_secs, with_retries};

const FSYNC_LATENCY: Duration = Duration::from_millis(1_300);

/// Runs `scenario` while every fsync on `members` takes [`FSYNC_LATENCY`].
async fn with_slow_syncs<T>(
    cluster: &Cluster,
    members: &[u64],
    scenario: impl Future<Output = T>,
) -> T {
    let slow = join_all(members.iter().map(async |id| {
        let log = &cluster.storage[id].log;
        loop {
            log.pause();
            while log.waiting() == 0 {
                TokioRuntime::sleep(Duration::from_millis(1)).await;
            }
            TokioRuntime::sleep(FSYNC_LATENCY).await;
            log.resume();
        }
    }));
    match select(pin!(slow), pin!(scenario)).await {
        Either::Left(_) => panic!("the delay loops never finish"),
        Either::Right((output, _)) => output,
    }
}

async fn start_warm_cluster(config: Config) -> (Cluster, u64) {
    let cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    sleep_secs(2).await;
    (cluster, leader)
}

/// Followers must confirm leadership for a read without waiting for a pending fsync.
#[tokio::test(start_paused = true)]
async fn read_does_not_wait_for_follower_fsync() {
    let (cluster, leader) = start_warm_cluster(Config::default()).await;
    let reads = async {
        for _ in 0..10 {
            TokioRuntime::sleep(FSYNC_LATENCY / 12).await;
            let read = cluster.node(leader).handle().read(7);
            assert_eq!(TokioRuntime::timeout(FSYNC_LATENCY / 100, read).await.ok(), Some(Ok(1)));
        }
    };
    let scenario = async { tokio::join!(cluster.increment(leader, 7, 1), reads).0 };
    assert_eq!(with_slow_syncs(&cluster, &cluster.others(leader), scenario).await, Ok(2));
}

/// Slow fsyncs, including those for log purges, must not make the leader lose its quorum.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn slow_fsyncs_on_all_members_cause_no_election() {
    let purging = Config { snapshot_entries: 5, log_keep_entries: 2, ..Config::default() };
    let (cluster, leader) = start_warm_cluster(purging).await;
    let before = cluster.status(leader);
    let writers = join_all((0..4).map(async |writer| {
        TokioRuntime::sleep(FSYNC_LATENCY / 4 * writer).await;
        for _ in 0..12 {
            cluster.increment(leader, 7, 1).await.unwrap();
        }
    }));
    with_slow_syncs(&cluster, &[1, 2, 3], writers).await;
    let after = cluster.status(leader);
    assert!(after.purged > before.purged, "{after}");
    assert_eq!((after.term, cluster.node(leader).handle().read(7).await), (before.term, Ok(49)));
}

/// The transfer must report success even though the old leader cannot persist the new term.
#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_transfers_leadership() {
    let (cluster, leader) = start_warm_cluster(Config::default()).await;
    cluster.storage[&leader].log.pause();
    let target = cluster.others(leader)[0];
    assert_eq!(cluster.node(leader).transfer_leadership(target).await, Ok(()));
    assert_eq!(cluster.status(target).role, Role::Leader);
}

/// A stalled disk must not keep the process from exiting on SIGTERM.
#[tokio::test(start_paused = true)]
async fn node_with_stalled_disk_shuts_down() {
    for is_leader in [true, false] {
        let (mut cluster, leader) = start_warm_cluster(Config::default()).await;
        let id = if is_leader { leader } else { cluster.others(leader)[0] };
        cluster.storage[&id].log.pause();
        cluster.increment(leader, 7, 1).await.unwrap();
        let node = cluster.nodes.remove(&id).unwrap();
        assert!(TokioRuntime::timeout(Duration::from_secs(6), node.shutdown()).await.is_ok());
        assert_eq!(cluster.increment(cluster.leader().await, 7, 1).await, Ok(3));
    }
}

/// The stalled member cannot acknowledge entries, so the removal would be stuck halfway.
#[tokio::test(start_paused = true)]
async fn removal_is_rejected_if_quorum_needs_stalled_member() {
    let (cluster, leader) = start_warm_cluster(Config::default()).await;
    let [stalled, healthy] = cluster.others(leader)[..] else { panic!() };
    cluster.storage[&stalled].log.pause();
    cluster.increment(leader, 7, 1).await.unwrap();
    eventually("the stall is detected", || !cluster.node(stalled).ready().is_ok()).await;
    sleep_secs(1).await;
    assert_refused(&cluster.node(leader).remove(healthy).await.unwrap_err(), ErrorCode::NotNow);
}

/// An election must complete even if persisting a vote takes longer than the election timeout.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn leader_is_elected_when_fsync_exceeds_election_timeout() {
    for (slow, crashes) in [(2, true), (1, true), (3, false)] {
        let (mut cluster, leader) = start_warm_cluster(Config::default()).await;
        let mut members = cluster.others(leader);

        if slow == 1 {
            // Only the fast node has the last entry, so it needs the slow node's vote.
            cluster.isolate(members[0]);
            cluster.increment(leader, 8, 1).await.unwrap();
        }
        if crashes {
            cluster.crash(leader).await;
            cluster.network.heal();
        }
        members.push(leader);

        let scenario = async {
            if !crashes {
                // Ignore the result, because the election may outlast the transfer's timeout.
                drop(cluster.node(leader).transfer_leadership(members[0]).await);
            }
            let handle = cluster.node(members[1]).handle();
            with_retries(async || handle.write_once_checked("k", Command::Add(7, 1)).await).await
        };
        let started = <TokioRuntime as AsyncRuntime>::Instant::now();

        assert_eq!(with_slow_syncs(&cluster, &members[..slow], scenario).await, 2);
        assert!(started.elapsed() < 15 * FSYNC_LATENCY, "{slow} slow: {:?}", started.elapsed());
    }
}
