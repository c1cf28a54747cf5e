//! A snapshot: a follower catches up although the leader has purged the entries that it needs.

use sixbells::{Config, transport::Kind};

use crate::support::{Cluster, eventually};

#[tokio::test(start_paused = true)]
async fn lagging_follower_catches_up_from_snapshot_and_log() {
    // With the default limits, this would take more than a million entries.
    let config = Config {
        snapshot_entries: 50,
        log_keep_entries: 10,
        snapshot_chunk_bytes: 256,
        ..Config::default()
    };
    let mut cluster = Cluster::new(3, config);
    let traffic = cluster.record_traffic();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let (lagging, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);

    // A follower is cut off after five writes. The leader takes snapshots and purges its log.
    for key in 0..5 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    cluster.isolate(lagging);
    for key in 0..220 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    let is_purged = || cluster.status(leader).purged.is_some_and(|id| id.index > 100);
    eventually("the entries that the follower needs are purged", is_purged).await;

    // The follower returns. It gets the snapshot in chunks, and the later entries from the log.
    let chunks_before = traffic.requests(Kind::Snapshot).len();
    cluster.network.heal();
    assert_eq!(cluster.converged_value(219).await, 1);
    assert!(traffic.requests(Kind::Snapshot).len() > chunks_before + 2);
    assert!(cluster.status(lagging).applied > cluster.status(lagging).snapshot);

    // It counts toward the quorum again, and the installed snapshot survives a crash. Counter 0
    // was incremented twice before.
    cluster.crash(other).await;
    assert_eq!(cluster.increment(lagging, 0, 1).await, Ok(3));
    cluster.crash(lagging).await;
    cluster.start_node(lagging).await;
    assert_eq!(cluster.converged_value(0).await, 3);
}
