//! Tests snapshots and log compaction, including followers that need entries that were purged.

use std::{assert_matches, sync::Arc, time::Duration};

use futures_util::future::join;
use sixbells::{
    Config, Error,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
};

use crate::support::{Cluster, Command, DiskFaults, FaultyDisk, eventually, real_time, sleep_secs};

fn small_log_config() -> Config {
    Config {
        snapshot_entries: 50,
        log_keep_entries: 10,
        snapshot_chunk_bytes: 256,
        ..Config::default()
    }
}

async fn write_keys(cluster: &Cluster, node: u64, keys: std::ops::Range<u64>) {
    for key in keys {
        cluster.increment(node, key, 1).await.unwrap();
    }
}

/// Without compaction, the log would fill the disk and make restarts slow.
#[tokio::test(start_paused = true)]
async fn entry_count_triggers_snapshot_and_purge() {
    let mut cluster = Cluster::start(3, small_log_config()).await;
    let leader = cluster.leader().await;
    write_keys(&cluster, leader, 0..300).await;

    for id in 1..=3 {
        eventually("a recent snapshot exists and the log is purged", || {
            let status = cluster.status(id);
            let purged = status.purged.map_or(0, |id| id.index);
            status.snapshot.is_some_and(|id| id.index > 200) && purged > 150
        })
        .await;
        let files = cluster.storage[&id].disk.names().unwrap();
        let kept = files.iter().filter(|name| name.starts_with("snapshot-")).count();
        assert_eq!(kept, 1, "older snapshots are deleted: {files:?}");
    }

    cluster.power_cut();
    cluster.start_all().await;
    assert_eq!(cluster.increment(2, 0, 1).await, Ok(2));
    assert_eq!(cluster.increment(2, 299, 1).await, Ok(2));
    assert_eq!(cluster.converged_value(299).await, 2);
}

/// One entry can hold a thousand commands. With only an entry limit, the log could reach gigabytes
/// before the first snapshot, and a restart would have to read all of it.
#[tokio::test(start_paused = true)]
async fn applied_bytes_trigger_snapshot() {
    let config = Config { snapshot_entries: u64::MAX, snapshot_bytes: 4_000, ..small_log_config() };
    let mut cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    write_keys(&cluster, leader, 0..20).await;
    assert_eq!(cluster.status(leader).snapshot, None, "under 2,000 bytes");
    write_keys(&cluster, leader, 20..300).await;
    for id in 1..=3 {
        eventually("a snapshot exists and the log is purged", || {
            let status = cluster.status(id);
            status.snapshot.is_some_and(|id| id.index > 100) && status.purged.is_some()
        })
        .await;
    }

    cluster.power_cut();
    cluster.start_all().await;
    assert_eq!(cluster.increment(2, 299, 1).await, Ok(2));
}

/// A slow disk makes about three times as many entries, which must not triple the snapshots too.
#[tokio::test(start_paused = true)]
async fn large_state_waits_for_three_times_as_many_entries() {
    let config = Config { snapshot_entries: 10, snapshot_bytes: 1_000, ..small_log_config() };
    let cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    let keys = (0..3_000_u64).map(|key| key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let commands = Vec::from_iter(keys.map(|key| Command::Add(key, 1)));
    cluster.node(leader).handle().write_many(commands).await;
    cluster.node(leader).snapshot().await.unwrap();
    let requested = cluster.status(leader).snapshot;

    write_keys(&cluster, leader, 0..25).await;
    assert_eq!(cluster.status(leader).snapshot, requested);
    write_keys(&cluster, leader, 25..31).await;
    eventually("the next snapshot", || cluster.status(leader).snapshot > requested).await;
}

/// With large entries, `log_keep_entries` alone could retain gigabytes for every restart to read.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn retained_log_is_limited_by_bytes() {
    let config = Config { log_keep_entries: 10_000, log_keep_bytes: 2_000, ..small_log_config() };
    let mut cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    write_keys(&cluster, leader, 0..300).await;
    for id in 1..=3 {
        eventually("the log is purged", || {
            let status = cluster.status(id);
            status
                .purged
                .is_some_and(|purged| purged.index > 100 && Some(purged) <= status.snapshot)
        })
        .await;
    }
    cluster.power_cut();
    cluster.start_all().await;
    assert_eq!(cluster.increment(2, 299, 1).await, Ok(2));
}

/// A manual snapshot works on any node, even without new entries, and is durable on return.
#[tokio::test(start_paused = true)]
async fn manual_snapshot_is_durable() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    write_keys(&cluster, leader, 0..20).await;
    cluster.converged_value(0).await;
    for id in 1..=3 {
        for _round in 0..2 {
            cluster.node(id).snapshot().await.unwrap();
            assert_eq!(cluster.status(id).snapshot, cluster.status(id).applied);
        }
    }
    cluster.power_cut();
    cluster.start_all().await;
    cluster.leader().await;
    assert!((1..=3).all(|id| cluster.status(id).snapshot.is_some()), "snapshots survive a restart");
    assert_eq!(cluster.increment(leader, 19, 1).await, Ok(2));
}

async fn cluster_with_faulty_disks(config: Config) -> (Cluster, DiskFaults) {
    let mut cluster = Cluster::new(3, config);
    let faults = cluster.use_faulty_disks();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    (cluster, faults)
}

/// Writing a large snapshot is slow. If it blocked commands, every snapshot would be an outage.
#[tokio::test]
async fn writes_continue_while_snapshot_is_built() {
    let (cluster, faults) = cluster_with_faulty_disks(real_time::stable_leader_config()).await;
    let leader = cluster.leader().await;

    faults.stall_syncs();
    let meanwhile = async {
        faults.wait_for_blocked_sync().await;
        for n in 2..50 {
            assert_eq!(cluster.increment(leader, 1, 1).await, Ok(n));
        }
        assert_eq!(cluster.node(leader).handle().read(1).await, Ok(49));
        faults.resume_syncs();
    };

    let (taken, ()) = join(cluster.node(leader).snapshot(), meanwhile).await;
    taken.unwrap();
    let status = cluster.status(leader);
    assert!(status.snapshot.is_some() && status.snapshot < status.applied, "{status}");
}

/// A request that arrives during a build must trigger a second snapshot instead of waiting forever.
#[tokio::test]
async fn snapshot_requested_during_build_is_taken_next() {
    let (cluster, faults) = cluster_with_faulty_disks(real_time::stable_leader_config()).await;
    let leader = cluster.leader().await;

    faults.stall_syncs();
    let second = async {
        faults.wait_for_blocked_sync().await;
        cluster.increment(leader, 1, 1).await.unwrap();
        let open = async {
            tokio::task::yield_now().await;
            faults.resume_syncs();
        };
        join(cluster.node(leader).snapshot(), open).await.0
    };

    let both = join(cluster.node(leader).snapshot(), second);
    let (first, second) =
        TokioRuntime::timeout(Duration::from_mins(1), both).await.expect("both return");
    first.unwrap();
    second.unwrap();
    assert_eq!(cluster.status(leader).snapshot, cluster.status(leader).applied);
}

/// A snapshot needs far more disk space than the log. Running out of space for it must not stop the
/// node, which would then fail again after every restart.
#[tokio::test(start_paused = true)]
async fn writes_continue_without_disk_space_for_snapshot() {
    let (cluster, faults) = cluster_with_faulty_disks(small_log_config()).await;
    let leader = cluster.leader().await;

    faults.set_full(true);
    write_keys(&cluster, leader, 0..300).await;
    for id in 1..=3 {
        let rejected = cluster.node(id).snapshot().await;
        assert_matches!(&rejected, Err(Error::Overloaded(reason)) if reason.text.contains("temporary-"));
        assert_eq!(cluster.status(id).snapshot, None);
        let names = cluster.storage[&id].disk.names().unwrap();
        assert!(!names.iter().any(|name| name.contains("temporary")), "{names:?}");
    }

    faults.set_full(false);
    write_keys(&cluster, leader, 300..400).await;
    for id in 1..=3 {
        let taken = || cluster.status(id).snapshot.is_some_and(|last| last.index > 300);
        eventually("a snapshot is taken once there is space", taken).await;
    }
}

/// A follower without space for an incoming snapshot must warn, and the transfer must back off
/// instead of being repeated every few seconds.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn snapshot_transfer_backs_off_when_follower_disk_is_full() {
    let faults = DiskFaults::default();
    let mut cluster = Cluster::new(3, small_log_config());
    let small_disk = faults.clone();
    cluster.wrap_disk = Box::new(move |id, disk| match id {
        3 => Arc::new(FaultyDisk(disk, small_disk.clone())),
        _ => Arc::new(disk),
    });
    cluster.start_all().await;
    if cluster.leader().await == 3 {
        cluster.node(3).transfer_leadership(1).await.unwrap();
    }

    cluster.isolate(3);
    write_keys(&cluster, 1, 0..220).await;
    faults.set_full(true);
    cluster.network.heal();

    let warned = || cluster.status(3).warnings.iter().any(|w| w.contains("temporary-from-"));
    eventually("the warning names the file", warned).await;
    sleep_secs(60).await;
    // The follower also tries snapshots of its own, which would free the space of its log.
    let files = faults.rejected_writes();
    let tries = files.iter().filter(|name| name.starts_with("temporary-from-")).count();
    assert!((4..9).contains(&tries), "{tries} tries in a minute: {files:?}");
    // It waits 10 s between attempts, each of which makes two failed writes.
    let own_tries = (files.len() - tries) / 2;
    assert!((1..=7).contains(&own_tries), "{own_tries} snapshots in a minute: {files:?}");

    faults.set_full(false);
    sleep_secs(60).await;
    assert_eq!(cluster.converged_value(219).await, 1);
    assert!(cluster.status(3).warnings.is_empty());
}

#[tokio::test(start_paused = true)]
async fn new_member_gets_a_current_snapshot_and_a_lagging_one_the_log() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let [follower, lagging] = cluster.others(leader)[..] else { unreachable!() };
    cluster.increment(leader, 0, 1).await.unwrap();
    cluster.converged_value(0).await;
    cluster.shut_down(lagging).await;
    for id in [leader, follower] {
        cluster.node(id).snapshot().await.unwrap();
    }
    cluster.increment(leader, 0, 1).await.unwrap();
    let acknowledged = cluster.status(leader).applied;

    cluster.start_empty_node(4).await;
    cluster.node(leader).add(4, "n4").await.unwrap();
    cluster.start_node(lagging).await;

    assert_eq!(cluster.converged_value(0).await, 2);
    assert!(cluster.status(4).snapshot >= acknowledged);
    assert_eq!(cluster.status(lagging).snapshot, None);
    eventually("a follower purges too", || cluster.status(follower).purged.is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_take_a_snapshot_adds_no_member() {
    let mut cluster = Cluster::new(3, Config::default());
    let disks = cluster.use_faulty_disks();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 0, 1).await.unwrap();
    cluster.use_faulty_disks();
    cluster.start_empty_node(4).await;

    disks.set_full(true);
    let error = cluster.node(leader).add(4, "n4").await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("cannot take a snapshot"), "{error}");
    assert!(cluster.status(leader).learners.is_empty());

    disks.set_full(false);
    cluster.node(leader).add(4, "n4").await.unwrap();
    assert_eq!(cluster.converged_value(0).await, 1);
}
