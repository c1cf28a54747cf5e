//! Tests a node that restarts under its old ID with an empty disk. It has lost its votes and the
//! entries that it acknowledged, so it must not count toward any quorum. Also tests a node whose
//! data directory is deleted while it runs.

use std::{assert_matches, sync::Arc};

use sixbells::{
    ClientConfig, Config, Error, Role,
    storage::Disk,
    transport::{Message, RpcError},
    why::Cause,
};

use crate::support::{
    Call, Cluster, Command, Ledger, NodeStorage, addr, eventually, intercept, sleep_secs,
    wait_for_finding,
};

/// An injected bug: a call that does not verify the peer's disk ID.
async fn ignore_disk_id(mut call: Call) -> Result<Message, RpcError> {
    call.to.disk = None;
    call.send().await
}

/// Commits a write on the leader and one follower while the other follower is isolated. Then wipes
/// the first follower and crashes the leader, so that neither running node has the write.
///
/// Returns the cluster, the crashed leader, and the follower that was isolated.
async fn wipe_follower_and_crash_leader(check_disks: bool) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3, Config::default());
    if !check_disks {
        cluster.wrap_transport = Arc::new(|_, inner| intercept(inner, ignore_disk_id));
    }
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let (wiped, behind) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.isolate(behind);
    assert_eq!(cluster.increment(leader, 1, 100).await, Ok(101), "acknowledged");
    cluster.crash(wiped).await;
    cluster.crash(leader).await;
    cluster.network.heal();
    cluster.storage.insert(wiped, NodeStorage::default());
    cluster.start_node(wiped).await;
    sleep_secs(60).await;
    (cluster, leader, behind)
}

/// No leader is elected until the old leader returns, so the write survives.
#[tokio::test(start_paused = true)]
async fn wiped_node_cannot_vote() {
    let (mut cluster, old, behind) = wipe_follower_and_crash_leader(true).await;
    assert_ne!(cluster.status(behind).role, Role::Leader);
    assert_matches!(cluster.increment(behind, 1, 1).await, Err(Error::Unavailable(_)));
    cluster.start_node(old).await;
    assert_eq!(cluster.leader().await, old, "only the old leader has the write");
    assert_eq!(cluster.node(behind).handle().read(1).await, Ok(101));
    let wiped = cluster.others(old).into_iter().find(|id| *id != behind).unwrap();
    sleep_secs(10).await;
    let status = cluster.status(wiped);
    assert!(
        status.applied.is_none() && status.voters.is_empty(),
        "the wiped node rejoined: {status}"
    );
}

/// The control for the previous test: without the disk ID check, the scenario does lose the write.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn acknowledged_write_is_lost_without_disk_id_check() {
    let (cluster, _old, behind) = wipe_follower_and_crash_leader(false).await;
    assert_eq!(cluster.status(behind).role, Role::Leader);
    assert_eq!(cluster.node(behind).handle().read(1).await, Ok(1), "101 was acknowledged");
}

/// The leader and a wiped node do not form a quorum.
#[tokio::test(start_paused = true)]
async fn wiped_node_cannot_acknowledge_entries() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let (wiped, dead) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.increment(leader, 1, 1).await.unwrap();

    cluster.crash(wiped).await;
    cluster.crash(dead).await;
    cluster.storage.insert(wiped, NodeStorage::default());
    cluster.start_node(wiped).await;
    let error = cluster.increment(leader, 1, 1).await.unwrap_err();
    assert_eq!(cluster.status(wiped).last_log_index, None, "after {error}");

    cluster.start_empty_node(4).await;
    cluster.start_node(dead).await;
    let leader = cluster.leader().await;
    cluster.node(leader).replace(wiped, 4, addr(4)).await.expect("the wiped node can be replaced");
    cluster.increment(leader, 1, 1).await.unwrap();
}

/// The founder with the lowest ID bootstraps the cluster. If it did so again after being
/// wiped, two clusters would accept writes.
#[tokio::test(start_paused = true)]
async fn wiped_first_node_does_not_bootstrap_second_cluster() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 7).await.unwrap();

    for id in 1..=3 {
        cluster.crash(id).await;
    }

    cluster.storage.insert(1, NodeStorage::default());
    cluster.start_node(1).await;
    sleep_secs(10).await;
    assert!(cluster.status(1).voters.is_empty(), "node 1 cannot bootstrap without its peers");

    cluster.start_node(2).await;
    sleep_secs(10).await;
    assert!(cluster.status(1).voters.is_empty(), "node 2 already belongs to a cluster");

    cluster.start_node(3).await;
    assert_ne!(cluster.leader().await, 1);
    assert_eq!(cluster.increment(2, 1, 1).await, Ok(8));
    assert_eq!(cluster.status(1).voters.len(), 0);
    assert_matches!(cluster.increment(1, 1, 1).await, Err(Error::Unavailable(_)));
}

async fn start_with_monitored_disks() -> Cluster {
    // A node monitors only a disk that reports its free space, as a real one does.
    let mut cluster = Cluster::new(3, Config::default());
    cluster.use_faulty_disks().report_free(1 << 40);
    cluster.start_all().await;
    cluster.increment(1, 1, 1).await.unwrap();
    eventually("all are ready", || cluster.nodes.values().all(|node| node.ready().is_ok())).await;
    cluster.node(cluster.leader().await).transfer_leadership(1).await.unwrap();
    cluster
}

/// Deletes the data directories of the nodes `ids`, and waits until they have noticed.
async fn delete_directories(cluster: &Cluster, ids: &[u64]) {
    for id in ids {
        let disk = &cluster.storage[id].disk;
        for name in disk.names().unwrap() {
            disk.remove(&name).unwrap();
        }
    }
    let has_noticed =
        |id: &u64| cluster.status(*id).warnings.iter().any(|it| it.contains("deleted"));
    eventually("the nodes have noticed", || ids.iter().all(has_noticed)).await;
}

/// The node must stay alive, because its memory may hold the last copy of the data.
#[tokio::test(start_paused = true)]
async fn deleted_data_directory_fails_readiness_but_not_liveness() {
    let cluster = start_with_monitored_disks().await;
    delete_directories(&cluster, &[2]).await;

    assert!(!cluster.node(2).ready().is_ok());
    let why = wait_for_finding(async || cluster.node(1).why().await, "backup").await;
    assert_eq!(why.findings[0].cause, Cause::LostDisk);
    assert!(why.findings[0].summary.contains("data directory of node 2"), "{why}");
    assert!(cluster.node(2).alive().is_ok() && cluster.node(1).ready().is_ok());
    assert_eq!(cluster.increment(1, 1, 1).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn follower_whose_directory_was_deleted_does_not_count_towards_a_write() {
    let mut cluster = start_with_monitored_disks().await;
    delete_directories(&cluster, &[2]).await;
    cluster.crash(3).await;

    assert_matches!(cluster.increment(1, 1, 1).await, Err(_));
}

#[tokio::test(start_paused = true)]
async fn leader_whose_directory_was_deleted_makes_way() {
    let cluster = start_with_monitored_disks().await;
    delete_directories(&cluster, &[1]).await;

    eventually("another node leads", || cluster.status(2).leader.is_some_and(|id| id != 1)).await;
    assert_eq!(cluster.increment(2, 1, 1).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn client_moves_on_from_a_node_whose_directory_was_deleted() {
    for deleted in [1, 2] {
        let cluster = start_with_monitored_disks().await;
        delete_directories(&cluster, &[deleted]).await;

        let client = cluster.connect::<Ledger>("client", ClientConfig::default(), &[deleted, 3]);
        assert_eq!(client.write(Command::Add(1, 1)).await, Ok(2), "node {deleted}");
        assert_eq!(client.read(1).await, Ok(2), "node {deleted}");
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_whose_directories_were_deleted_reject_writes_but_serve_backups() {
    let mut cluster = start_with_monitored_disks().await;
    delete_directories(&cluster, &[1, 2, 3]).await;
    let dir = tempfile::tempdir().unwrap();

    for id in [1, 2] {
        assert_matches!(cluster.increment(id, 1, 1).await, Err(Error::Unavailable(_)));
        cluster.node(id).backup(dir.path().join("backup")).await.unwrap();
    }

    // The others can still elect a leader.
    cluster.crash(1).await;
    let leader = cluster.leader().await;
    cluster.node(leader).backup(dir.path().join("backup")).await.unwrap();
}
