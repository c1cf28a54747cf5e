//! Tests how much the leader logs while a follower is down.

use sixbells::Config;
use tracing::{Level, dispatcher};

use crate::support::{
    cluster::{Cluster, sleep_secs},
    logging,
};

#[tokio::test(start_paused = true)]
async fn stopped_follower_causes_few_warnings_even_under_reads() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.crash(cluster.others(leader)[0]).await;
    cluster.increment(leader, 1, 1).await.unwrap();

    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(Level::WARN);
    let log = logging::isolated(log.with_writer(file.reopen().unwrap()));
    let _guard = dispatcher::set_default(&log);

    // Each linearizable read triggers a heartbeat.
    for _ in 0..10 {
        for _ in 0..20 {
            cluster.node(leader).handle().read(1).await.unwrap();
        }
        sleep_secs(1).await;
    }

    let log = std::fs::read_to_string(file.path()).unwrap();
    let warnings = log.lines().filter(|line| line.contains("openraft")).count();
    println!("{warnings} warnings in 10 s");
    assert!((1..100).contains(&warnings), "{warnings} warnings");
}
