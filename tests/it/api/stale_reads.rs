//! Tests bounded-staleness reads (`read_within`) and reads that report their age (`read_with_age`).

use std::time::Duration;

use futures_util::FutureExt;
use sixbells::{
    ClientConfig, Config,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{Cluster, Ledger, sleep_secs};

/// Longer than any test takes, because a node also measures the age on the real wall clock.
const MAX_AGE: Duration = Duration::from_hours(1);

/// A follower needs no contact with the leader while its state is within the staleness bound.
#[tokio::test(start_paused = true)]
async fn read_within_is_served_locally_until_bound_expires() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.increment(leader, 7, 1).await.unwrap();
    let handle = cluster.node(follower).handle();
    let remote = cluster.connect::<Ledger>("client", ClientConfig::default(), &[follower, leader]);
    assert_eq!(
        handle.read_within(MAX_AGE, 7).await,
        Ok(1),
        "the read includes the acknowledged write"
    );

    cluster.isolate(follower);
    cluster.increment(leader, 7, 1).await.unwrap();
    tokio::time::advance(MAX_AGE - Duration::from_secs(10)).await;
    sleep_secs(8).await;
    assert_eq!(handle.read_within(MAX_AGE, 7).await, Ok(1), "the bound expires in 2 s");
    assert_eq!(remote.read_within(MAX_AGE, 7).await, Ok(1), "the nearest node serves the read");
    sleep_secs(3).await;
    let too_stale = handle.read_within(MAX_AGE, 7).await;
    assert!(too_stale.is_err(), "the bound expired 1 s ago: {too_stale:?}");
    assert_eq!(handle.read_within(2 * MAX_AGE, 7).await, Ok(1));
    assert_eq!(remote.read_within(MAX_AGE, 7).await, Ok(2), "the client fails over");
}

/// An isolated node can still serve stale data, and the caller learns how stale it may be.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn isolated_node_serves_read_with_age_immediately() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let remote = cluster.connect::<Ledger>("client", ClientConfig::default(), &[follower]);
    let local = cluster.node(follower).handle();
    cluster.increment(leader, 7, 1).await.unwrap();

    for seconds in [0, 60] {
        sleep_secs(5).await;
        if seconds > 0 {
            cluster.isolate(follower);
            cluster.increment(leader, 7, 1).await.unwrap();
            sleep_secs(seconds).await;
        }
        let both = async { [local.read_with_age(7).await, remote.read_with_age(7).await] };
        for aged in TokioRuntime::timeout(Duration::from_millis(50), both).await.unwrap() {
            let aged = aged.unwrap();
            assert_eq!((aged.answer, aged.age.map(|age| age.as_secs())), (1, Some(seconds)));
        }
    }

    cluster.crash(follower).await;
    cluster.start_node(follower).await;
    assert_eq!(cluster.node(follower).handle().read_with_age(7).await.unwrap().age, None);
}

/// A loop of reads that complete without yielding would starve other tasks.
#[tokio::test(start_paused = true)]
async fn local_reads_yield_to_other_tasks() {
    let cluster = Cluster::start(1, Config::default()).await;
    let handle = cluster.node(cluster.leader().await).handle();
    handle.read_within(MAX_AGE, 7).await.unwrap();
    assert!(handle.read_within(MAX_AGE, 7).now_or_never().is_none());
    assert!(handle.read_local(7).now_or_never().is_none());
    assert!(handle.read_with_age(7).now_or_never().is_none());
}
