//! Tests high-latency networks, such as links between regions or through a tunnel.

use std::time::Duration;

use sixbells::{
    Config,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
};

use crate::support::{Cluster, eventually, sleep_secs};

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

/// A 150 ms round trip exceeds the heartbeat interval. If a heartbeat timed out when the next one
/// is due, the lease would never be renewed and the cluster would stay unavailable.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn cluster_serves_when_round_trip_exceeds_heartbeat_interval() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.network.delay(Duration::from_millis(75));
    let leader = cluster.leader().await;
    let term = cluster.status(leader).term;
    cluster.increment(leader, 7, 0).await.unwrap();
    for n in 1..=23 {
        let started = TokioInstant::now();
        assert_eq!(cluster.increment(leader, 7, 1).await, Ok(n));
        assert!(started.elapsed() < Duration::from_millis(400), "{:?}", started.elapsed());
        assert_eq!(cluster.node(leader).handle().read(7).await, Ok(n));
    }
    sleep_secs(60).await;
    assert_eq!(cluster.status(leader).term, term, "no election took place");
    assert_eq!(cluster.status(leader).warnings, Vec::<String>::new());
}

/// With high latency, both survivors often campaign before receiving each other's vote request. The
/// tie must be broken quickly.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn high_latency_does_not_cause_repeated_split_votes() {
    for _ in 0..8 {
        let mut cluster = Cluster::start(3, Config::default()).await;
        cluster.network.delay(Duration::from_millis(75));
        let leader = cluster.leader().await;
        cluster.increment(leader, 7, 1).await.unwrap();
        cluster.converged_value(7).await;
        cluster.crash(leader).await;
        let (next, crashed_at) = (*cluster.nodes.keys().next().unwrap(), TokioInstant::now());
        assert_eq!(cluster.increment(next, 7, 1).await, Ok(2));
        assert!(crashed_at.elapsed() < Duration::from_secs(3), "{:?}", crashed_at.elapsed());
    }
}

/// If the round trip exceeds `election_timeout.start`, only a configuration change can help.
#[tokio::test(start_paused = true)]
async fn excessive_latency_warning_names_election_timeout() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    cluster.network.delay(Duration::from_millis(200));
    eventually("a node warns about the latency", || {
        let mut warnings = cluster.nodes.values().flat_map(|node| node.status().warnings);
        warnings.any(|text| text.contains("Config::election_timeout") && text.contains("400 ms"))
    })
    .await;
    cluster.network.delay(Duration::from_millis(1));
    cluster.leader().await;
    eventually("the warnings clear", || {
        cluster.nodes.values().all(|node| node.status().warnings.is_empty())
    })
    .await;
}

/// Raising the election timeout, as the warning suggests, makes the slow network usable.
#[tokio::test(start_paused = true)]
async fn slow_network_works_with_longer_election_timeout() {
    let config = Config {
        election_timeout: Duration::from_millis(1200)..Duration::from_millis(2000),
        ..Config::default()
    };
    let cluster = Cluster::start(3, config).await;
    cluster.network.delay(Duration::from_millis(200));
    let leader = cluster.leader().await;
    for n in 1..=10 {
        assert_eq!(cluster.increment(leader, 7, 1).await, Ok(n));
    }
}

/// If the second append overtook the first, the follower would reject it.
#[tokio::test(start_paused = true)]
async fn falling_latency_does_not_reorder_appends() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 0).await.unwrap();
    cluster.converged_value(7).await;

    cluster.network.delay(Duration::from_millis(60));
    let results = tokio::join!(cluster.increment(leader, 7, 1), async {
        TokioRuntime::sleep(Duration::from_millis(10)).await;
        cluster.network.delay(Duration::ZERO);
        cluster.increment(leader, 7, 1).await
    });

    assert_eq!(results, (Ok(1), Ok(2)));
    sleep_secs(1).await;
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(3));
}
