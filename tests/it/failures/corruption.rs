//! Tests corruption detection at startup. A node with corrupt data refuses to start and names the
//! file, but a state that an ordinary crash can leave behind is never reported as corruption.

use std::{assert_matches, io::Read};

use sixbells::{
    Config, StartError,
    storage::{Disk, LogStore, MemoryLog},
};

use crate::support::{Cluster, NodeStorage, eventually};

fn expect_corruption(result: Result<(), StartError>) -> String {
    match result {
        Err(StartError::Damaged(corruption)) => corruption.to_string(),
        other => panic!("expected corruption, found {other:?}"),
    }
}

/// Returns a cluster and the ID of a follower that built a snapshot and then crashed.
async fn cluster_with_crashed_follower() -> (Cluster, u64) {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    for key in 0..20 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    let follower = cluster.others(leader)[0];
    cluster.converged_value(0).await;
    cluster.node(follower).snapshot().await.unwrap();
    cluster.crash(follower).await;
    (cluster, follower)
}

/// A log that ends before a snapshot built from it has lost entries, and perhaps a vote. Raft's
/// safety depends on both being durable.
#[tokio::test(start_paused = true)]
async fn log_shorter_than_locally_built_snapshot_is_corruption() {
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let intact_log = cluster.storage[&node].log.clone();
    for kept in [0, 1, 10] {
        let log = MemoryLog::new();
        log.save_vote(intact_log.state().vote.unwrap(), Box::new(|_| {}));
        log.append(intact_log.read(0..kept, u64::MAX).unwrap(), Box::new(|_| {}));
        cluster.storage.get_mut(&node).unwrap().log = log;
        let message = expect_corruption(cluster.try_start_node(node).await);
        assert!(message.contains("the log ends at"), "{message}");
    }
    cluster.storage.get_mut(&node).unwrap().log = intact_log;
    cluster.start_node(node).await;
    assert_eq!(cluster.converged_value(19).await, 1, "the node starts with the intact log");
}

/// Entries are missing if the log starts after the end of the latest snapshot.
#[tokio::test(start_paused = true)]
async fn purged_log_without_snapshot_is_corruption() {
    let config = Config { snapshot_entries: 20, log_keep_entries: 2, ..Config::default() };
    let mut cluster = Cluster::start(1, config).await;
    cluster.leader().await;
    for key in 0..100 {
        cluster.increment(1, key, 1).await.unwrap();
    }
    eventually("purged", || cluster.status(1).purged.is_some_and(|id| id.index > 30)).await;
    cluster.crash(1).await;
    let disk = cluster.storage[&1].disk.clone();
    for name in disk.names().unwrap().iter().filter(|name| name.starts_with("snapshot-")) {
        disk.remove(name).unwrap();
    }
    let message = expect_corruption(cluster.try_start_node(1).await);
    assert!(message.contains("latest snapshot covers nothing"), "{message}");
}

/// Only corruption is repaired from peers. A repair would not help against the other errors.
#[tokio::test(start_paused = true)]
async fn bad_sector_in_snapshot_is_corruption_but_denied_access_is_not() {
    const EIO: i32 = 5;
    const EACCES: i32 = 13;
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let names = cluster.storage[&node].disk.names().unwrap();
    let snapshot = names.iter().find(|name| name.starts_with("snapshot-")).unwrap();
    let faults = cluster.use_faulty_disks();

    faults.fail_reads(snapshot, EACCES);
    let denied = cluster.try_start_node(node).await;
    assert_matches!(denied, Err(StartError::Io { .. }));

    faults.fail_reads(snapshot, EIO);
    let message = expect_corruption(cluster.try_start_node(node).await);
    assert!(message.contains(snapshot), "{message}");
}

/// Loading a snapshot with a flipped bit would make this node's state diverge.
#[tokio::test(start_paused = true)]
async fn bit_flip_in_snapshot_is_reported_with_file_name() {
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let disk = cluster.storage[&node].disk.clone();
    let name = disk.names().unwrap().into_iter().find(|name| name.starts_with("snap")).unwrap();
    let mut good = Vec::new();
    disk.open(&name).unwrap().read_to_end(&mut good).unwrap();
    for bit in [0, good.len() * 4, good.len() * 8 - 1] {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        disk.create(&name).unwrap().write_all(&bad).unwrap();
        let message = expect_corruption(cluster.try_start_node(node).await);
        assert!(message.contains(&name), "bit {bit}: {message}");
    }
    disk.create(&name).unwrap().write_all(&good).unwrap();
    cluster.start_node(node).await;
    assert_eq!(cluster.converged_value(19).await, 1);
}

/// The power fails after a received snapshot is renamed into place, but before the log is purged.
/// The log then legitimately ends well before the snapshot.
#[tokio::test(start_paused = true)]
async fn crash_between_snapshot_install_and_purge_is_not_corruption() {
    let config = Config { snapshot_entries: 20, log_keep_entries: 2, ..Config::default() };
    let mut cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    let lagging = cluster.others(leader)[0];
    for key in 0..5 {
        cluster.increment(leader, key, 1).await.unwrap();
    }

    cluster.isolate(lagging);
    for key in 0..100 {
        cluster.increment(leader, key, 1).await.unwrap();
    }
    eventually("purged", || cluster.status(leader).purged.is_some_and(|id| id.index > 30)).await;

    cluster.storage[&lagging].log.pause();
    let disk = cluster.storage[&lagging].disk.clone();
    let received = || disk.names().unwrap().iter().any(|name| name.ends_with("-received"));
    cluster.network.heal();
    eventually("the snapshot is received", received).await;
    cluster.crash(lagging).await;
    let log_state = cluster.storage[&lagging].log.state();
    assert!(
        log_state.purged.is_none() && log_state.last.is_some_and(|id| id.index < 20),
        "{log_state:?}"
    );

    cluster.start_node(lagging).await;
    assert_eq!(cluster.converged_value(99).await, 1);
    cluster.crash(lagging).await;
    cluster.start_node(lagging).await;
    cluster.node(lagging).snapshot().await.unwrap();
    cluster.crash(lagging).await;
    cluster.start_node(lagging).await;
    cluster.increment(leader, 99, 1).await.unwrap();
    assert_eq!(cluster.converged_value(99).await, 2);
}

/// A crash while writing or receiving a snapshot leaves a partial temporary file.
#[tokio::test(start_paused = true)]
async fn partial_snapshot_files_are_removed_at_startup() {
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let disk = cluster.storage[&node].disk.clone();
    disk.create("temporary-from-1").unwrap().write_all(b"half").unwrap();
    disk.create("temporary-built").unwrap().write_all(b"half").unwrap();
    cluster.start_node(node).await;
    let files = disk.names().unwrap();
    assert!(!files.iter().any(|name| name.starts_with("temporary-")), "{files:?}");
    assert_eq!(cluster.converged_value(19).await, 1);
}

/// A log without an identity file could belong to any node, so it cannot be trusted.
#[tokio::test(start_paused = true)]
async fn log_without_identity_is_rejected() {
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let NodeStorage { log, .. } = cluster.storage[&node].clone();
    cluster.storage.insert(node, NodeStorage { log, ..NodeStorage::default() });
    let error = cluster.try_start_node(node).await.unwrap_err();
    assert_matches!(error, StartError::Foreign { .. });
}

#[tokio::test(start_paused = true)]
async fn corrupt_marker_fails_the_start_unless_it_is_optional() {
    let (mut cluster, node) = cluster_with_crashed_follower().await;
    let disk = cluster.storage[&node].disk.clone();
    for file in ["diverged", "restoring", "skip-pledge", "skipped"] {
        disk.create(file).unwrap().write_all(b"corrupt").unwrap();
        let message = expect_corruption(cluster.try_start_node(node).await);
        assert!(message.contains(file), "{message}");
        disk.remove(file).unwrap();
    }

    for file in ["attempt", "fenced", "moved", "panicked", "state-hash"] {
        disk.create(file).unwrap().write_all(b"corrupt").unwrap();
    }
    cluster.start_node(node).await;
    cluster.increment(node, 19, 1).await.unwrap();
    assert_eq!(cluster.converged_value(19).await, 2);
}
