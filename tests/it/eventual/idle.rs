//! Tests that an idle node's log stays bounded, although the node keeps logging its clock.

use std::time::Duration;

use sixbells::{
    Config,
    storage::{Disk, LogStore},
};

use crate::support::{EventualCluster, IDS, sleep_secs};

/// A node purges its log at 256 entries, and may log a few more before it notices.
const LOG_ENTRIES_MAX: usize = 256 + 16;

/// Long enough to log more than that, at about one entry a second.
const IDLE_SECS: u64 = 280;

/// Rare heartbeats make idle time cheap to simulate.
fn config() -> Config {
    Config {
        heartbeat: Duration::from_millis(900),
        election_timeout: Duration::from_secs(3)..Duration::from_secs(4),
        snapshot_entries: 100,
        ..Config::default()
    }
}

fn assert_logs_are_short(cluster: &EventualCluster) {
    for (id, storage) in &cluster.storage {
        let entries = storage.log.read(0..u64::MAX, u64::MAX).unwrap().len();
        assert!(entries <= LOG_ENTRIES_MAX, "node {id} has {entries} entries");
    }
}

async fn restart_all(cluster: &mut EventualCluster) {
    for id in IDS {
        cluster.restart(id).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn log_without_operations_is_purged_without_a_snapshot() {
    let mut cluster = EventualCluster::start(config()).await;

    sleep_secs(IDLE_SECS).await;

    assert_logs_are_short(&cluster);
    let files = cluster.storage[&1].disk.names().unwrap();
    assert!(!files.iter().any(|name| name.starts_with("snapshot")), "{files:?}");

    restart_all(&mut cluster).await;
    cluster.pay(1, 10).await.unwrap();
    cluster.assert_converges_to(90).await;
}

#[tokio::test(start_paused = true)]
async fn one_write_does_not_pin_the_log_of_nodes_that_restart_often() {
    let mut cluster = EventualCluster::start(config()).await;
    cluster.pay(1, 10).await.unwrap();

    // No single run logs `snapshot_entries` entries.
    for _ in 0..4 {
        restart_all(&mut cluster).await;
        sleep_secs(IDLE_SECS / 4).await;
    }

    assert_logs_are_short(&cluster);
    restart_all(&mut cluster).await;
    cluster.assert_converges_to(90).await;
}
