//! Tests disk failures, state machine panics, overload and oversized requests.

use std::assert_matches;

use futures_util::future::{join, join_all};
use sixbells::{Config, Error, Role};

use crate::support::{Cluster, Command, eventually, sleep_secs};

/// Without `catch_panics`, a command that panics in `apply` is already committed, so it stops every
/// node that learns of the commit, including the next leader. The cluster stays down until the
/// command is skipped or a fix is deployed. The last node may never learn of the commit, but it has
/// no quorum.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn state_machine_panic_stops_every_leader() {
    let mut cluster = Cluster::start_without_trials(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.converged_value(1).await;

    let panicked = cluster.node(leader).handle().write(Command::Panic).await.unwrap_err();
    assert!(!panicked.is_definite(), "the command is in the log: {panicked}");
    sleep_secs(30).await;

    let mut stopped = 0;
    for id in 1..=3 {
        let status = cluster.status(id);
        if status.role != Role::Stopped {
            assert_ne!(status.role, Role::Leader, "{status}");
            continue;
        }
        stopped += 1;
        assert!(!cluster.node(id).stopped().await.is_empty());
        let fault = status.fault.expect("the status includes the reason");
        assert!(fault.contains("panic"), "{fault}");
        let handle = cluster.node(id).handle();
        assert_matches!(handle.read(1).await, Err(Error::Stopped(_)));
        assert_matches!(
            handle.read_local(1).await,
            Err(Error::Stopped(_)),
            "the state is poisoned"
        );
        assert_matches!(handle.write(Command::Add(1, 1)).await, Err(Error::Stopped(_)));
    }
    assert!(stopped >= 2, "a majority stops, so no leader can be elected");

    cluster.power_cut();
    for id in 1..=3 {
        match cluster.try_start_node(id).await {
            Err(error) => assert!(error.to_string().contains("panic"), "{error}"),
            Ok(()) => sleep_secs(5).await,
        }
    }
    sleep_secs(30).await;
    for node in cluster.nodes.values() {
        assert_ne!(node.status().role, Role::Leader, "the command is still in the log");
    }
}

/// When fsync fails on a single-node cluster, the write is not durable anywhere. The node must stop
/// instead of retrying, because a second fsync could falsely report success.
#[tokio::test(start_paused = true)]
async fn failed_fsync_stops_node_without_acknowledging() {
    let mut cluster = Cluster::start(1, Config::default()).await;
    cluster.leader().await;
    cluster.increment(1, 1, 1).await.unwrap();

    cluster.storage[&1].log.fail_next_sync();
    let errors = join_all((0..10).map(|_| cluster.increment(1, 1, 1))).await;

    assert!(errors.iter().all(|result| matches!(result, Err(e) if !e.is_definite())), "{errors:?}");
    let reason = cluster.node(1).stopped().await;
    assert!(reason.contains("sync failed"), "{reason}");
    assert_eq!(cluster.status(1).role, Role::Stopped);

    cluster.crash(1).await;
    cluster.start_node(1).await;
    assert_eq!(cluster.increment(1, 1, 1).await, Ok(2), "only the acknowledged write survives");
}

/// The leader stops, the other two nodes take over, and no acknowledged write is lost.
#[tokio::test(start_paused = true)]
async fn cluster_survives_leader_disk_failure() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let other = cluster.others(leader)[0];
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.storage[&leader].log.fail_next_sync();
    let results = join_all((0..10).map(|_| cluster.increment(leader, 1, 1))).await;
    let acknowledged = results.iter().filter(|result| result.is_ok()).count();
    cluster.node(leader).stopped().await;
    let sum = cluster.increment(other, 1, 0).await.unwrap();
    assert!(sum > i64::try_from(acknowledged).unwrap(), "{acknowledged} were acknowledged: {sum}");
    assert_matches!(cluster.increment(leader, 1, 1).await, Err(Error::Stopped(_)));
    cluster.crash(leader).await;
    cluster.start_node(leader).await;
    assert_eq!(cluster.converged_value(1).await, sum);
}

/// Leaders and followers both check the size limit before a request has any effect.
#[tokio::test(start_paused = true)]
async fn oversized_requests_are_rejected() {
    let limit = 3;
    let cluster = Cluster::start(3, Config { command_bytes_max: limit, ..Config::default() }).await;
    cluster.leader().await;
    for id in 1..=3 {
        let handle = cluster.node(id).handle();
        let command = handle.write(Command::Add(1, 1)).await.unwrap_err();
        let keyed = handle.write_once_checked("key", Command::Add(1, 1)).await.unwrap_err();
        let query = handle.read(1).await.unwrap_err();
        let local = handle.read_local(1).await.unwrap_err();
        for error in [command, keyed, query, local] {
            assert!(matches!(error, Error::TooLarge(_)) && error.is_definite(), "{error}");
        }
        assert_eq!(cluster.status(id).sessions, 0, "not even a session was opened");
    }
}

/// While stalled disks make requests pile up, a request over the limit fails immediately with a
/// definite error.
#[tokio::test(start_paused = true)]
async fn request_beyond_in_flight_limit_is_rejected() {
    let cluster = Cluster::start(3, Config { in_flight_max: 5, ..Config::default() }).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 0).await.unwrap();
    cluster.storage.values().for_each(|storage| storage.log.pause());
    let release = async {
        sleep_secs(1).await;
        let error = cluster.increment(leader, 1, 1).await.unwrap_err();
        assert!(matches!(error, Error::Overloaded(_)) && error.is_definite(), "{error}");
        cluster.storage.values().for_each(|storage| storage.log.resume());
    };
    let (admitted, ()) =
        join(join_all((0..5).map(|_| cluster.increment(leader, 1, 1))), release).await;
    assert!(admitted.iter().all(Result::is_ok), "{admitted:?}");
    assert_eq!(cluster.increment(leader, 1, 0).await, Ok(5), "requests are admitted again");
}

/// A stall is not a failure: the node keeps running, and pending writes complete when the disk
/// recovers.
#[tokio::test(start_paused = true)]
async fn stalled_disk_delays_writes_without_losing_them() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.storage.values().for_each(|storage| storage.log.pause());
    let unknown = cluster.increment(leader, 1, 10).await.unwrap_err();
    assert!(!unknown.is_definite(), "{unknown}");
    cluster.storage.values().for_each(|storage| storage.log.resume());
    eventually("the leader has no fault", || cluster.status(leader).fault.is_none()).await;
    let leader = cluster.leader().await;
    assert_eq!(
        cluster.increment(leader, 1, 1).await,
        Ok(12),
        "the write that timed out was applied"
    );
    assert_eq!(cluster.converged_value(1).await, 12);
}

/// A handle must not keep serving requests after its node is dropped or shut down.
#[tokio::test(start_paused = true)]
async fn handle_fails_after_node_stops() {
    let mut cluster = Cluster::start(1, Config::default()).await;
    cluster.leader().await;
    let (after_drop, after_shutdown) = (cluster.node(1).handle(), cluster.node(1).handle());
    cluster.increment(1, 1, 1).await.unwrap();
    drop(cluster.nodes.remove(&1));
    assert_matches!(after_drop.write(Command::Add(1, 1)).await, Err(Error::Stopped(_)));
    assert_matches!(after_drop.read(1).await, Err(Error::Stopped(_)));
    drop(after_drop);
    drop(after_shutdown);

    cluster.start_node(1).await;
    cluster.leader().await;
    let after_shutdown = cluster.node(1).handle();
    cluster.shut_down(1).await;
    assert_matches!(after_shutdown.write(Command::Add(1, 1)).await, Err(Error::Stopped(_)));
    assert_matches!(after_shutdown.read(1).await, Err(Error::Stopped(_)));
}

/// Following the warning of the survivor with the shorter log would lose acknowledged writes.
#[tokio::test(start_paused = true)]
async fn only_a_sole_survivor_offers_its_own_recovery_setting() {
    let mut cluster = Cluster::start(5, Config::default()).await;
    cluster.increment(1, 1, 1).await.unwrap();
    cluster.converged_value(1).await;
    cluster.node(1).transfer_leadership(2).await.unwrap();
    cluster.crash(1).await;
    cluster.increment(2, 1, 1).await.unwrap();

    for lost in 3..=5 {
        cluster.crash(lost).await;
    }
    cluster.start_node(1).await;

    let warnings = |cluster: &Cluster, id| cluster.status(id).warnings.join("\n");
    for id in [1, 2] {
        eventually("the node warns", || warnings(&cluster, id).contains("quorum lost")).await;
        assert!(!warnings(&cluster, id).contains("SIXBELLS_RECOVER="), "node {id}");
    }
    let why = cluster.node(1).why().await.to_string();
    assert!(why.contains("restart node 2 with SIXBELLS_RECOVER=3,4,5@"), "{why}");

    cluster.crash(1).await;
    let has_setting = || warnings(&cluster, 2).contains("SIXBELLS_RECOVER=1,3,4,5@");
    eventually("the sole survivor offers its setting", has_setting).await;
}
