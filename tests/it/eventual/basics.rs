//! Tests the basics of eventual mode, in which every node accepts writes and their order is agreed
//! later.

use std::{assert_matches, collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Error, StartError, StateMachine, Token,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, LogEngine, LogStore},
    transport::Kind,
};

use crate::support::{
    Account, EventualCluster, Hosts, IDS, Ledger, NodeStorage, TcpCluster, Wait, eventually,
    real_time,
};

#[tokio::test(start_paused = true)]
async fn write_on_any_node_replicates_to_all() {
    let cluster = EventualCluster::start(Config::default()).await;
    for id in IDS {
        cluster.pay(id, 10).await.unwrap();
    }
    cluster.converge().await;
    for id in IDS {
        assert_eq!(cluster.funds(id).await, 70);
        assert_eq!(cluster.nodes[&id].read_stable(&()).unwrap(), 70);
    }
}

/// Two partitioned replicas each accept a write with the same idempotency key. After the partition
/// heals, it takes effect only once on every replica.
#[tokio::test(start_paused = true)]
async fn retry_on_another_replica_is_applied_once() {
    let cluster = EventualCluster::start(Config::default()).await;
    cluster.pay(1, 1).await.unwrap();
    cluster.pay(3, 1).await.unwrap();
    cluster.converge().await;
    cluster.isolate(3);
    for id in [1, 3] {
        let handle = cluster.nodes[&id].handle();
        handle.write_once_checked("payment 7", 30).await.unwrap().unwrap();
    }
    cluster.network.heal();
    cluster.assert_converges_to(68).await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_crash_of_all_nodes() {
    let mut cluster = EventualCluster::start(Config::default()).await;
    cluster.isolate(3);
    for id in IDS {
        cluster.pay(id, 10).await.unwrap();
    }

    for id in IDS {
        cluster.shut_down(id).await;
        cluster.crash_storage(id);
    }

    cluster.network.heal();
    for id in IDS {
        cluster.start_node(id).await;
    }
    cluster.converge().await;
    assert_eq!(cluster.funds(2).await, 70);

    cluster.pay(2, 10).await.unwrap();
    cluster.converge().await;
    assert_eq!(cluster.funds(3).await, 60);
}

/// A new node accepts no writes until it has caught up from its peers.
#[tokio::test(start_paused = true)]
async fn replacement_joins_and_catches_up() {
    let mut cluster = EventualCluster::start(Config::default()).await;
    for id in IDS {
        cluster.pay(id, 10).await.unwrap();
    }
    cluster.converge().await;
    cluster.replace(3, 4).await;
    assert_eq!(cluster.pay(4, 10).await, Ok(60));
    cluster.assert_converges_to(60).await;
}

/// A client writes on one node and reads on another. With its session token, it either sees the
/// write or gets an error. Without the token, the read may be stale.
#[tokio::test(start_paused = true)]
async fn session_reads_its_own_writes_on_any_node() {
    let config = Config { request_timeout: Duration::from_millis(600), ..Config::default() };
    let cluster = EventualCluster::start(config).await;
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;
    cluster.isolate(3);

    let mut session = cluster.nodes[&1].session(Token::default());
    assert_eq!(session.read(()).await, Ok(90));
    assert_eq!(session.write(20).await, Ok(Ok(70)));

    let mut remote_session = cluster.nodes[&3].session(session.token().clone());
    assert_eq!(cluster.funds(3).await, 90, "without the token");
    let missing = remote_session.read(()).await.unwrap_err();
    assert!(missing.is_definite() && missing.to_string().contains("node 1"), "{missing}");
    assert_matches!(remote_session.write(1).await, Err(Error::NotYet(_)));

    cluster.network.heal();
    let mut wait = Wait::new("node 3 catches up");
    while remote_session.read(()).await != Ok(70) {
        wait.tick().await;
    }
    assert_eq!(
        remote_session.write(30).await,
        Ok(Ok(40)),
        "ordered after all that the session has seen"
    );
}

/// Requests that wait for the node to catch up with their session token must not pile up.
#[tokio::test(start_paused = true)]
async fn request_waiting_for_token_counts_against_in_flight_limit() {
    let request_timeout = Duration::from_millis(600);
    let config = Config { request_timeout, in_flight_max: 1, ..Config::default() };
    let cluster = EventualCluster::start(config).await;
    cluster.isolate(3);
    let mut session = cluster.nodes[&1].session(Token::default());
    session.write(10).await.unwrap().unwrap();
    let mut first = cluster.nodes[&3].session(session.token().clone());
    let mut second = cluster.nodes[&3].session(session.token().clone());
    let (waited, rejected) = tokio::join!(first.read(()), second.read(()));
    assert_matches!(waited, Err(Error::NotYet(_)));
    assert_matches!(rejected, Err(Error::Overloaded(_)));
}

/// Every write wakes the replication tasks. Collecting the backlog of an unreachable peer each time
/// costs more than the writes, and delays the timestamp ceiling until writes are rejected.
#[tokio::test(start_paused = true)]
async fn unreachable_peers_are_probed_instead_of_sent_the_backlog() {
    let mut cluster = EventualCluster::start(Config::default()).await;
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;
    for id in [2, 3] {
        cluster.shut_down(id).await;
    }
    for _ in 0..200 {
        cluster.pay(1, 0).await.unwrap();
    }
    let sent = |kind| cluster.traffic.requests(kind).len();
    let (syncs, probes) = (sent(Kind::Sync), sent(Kind::Probe));
    let probed_again = || sent(Kind::Probe) > probes + 5;
    eventually("the peers are probed on every heartbeat", probed_again).await;
    assert_eq!(sent(Kind::Sync), syncs, "unreachable peers get no sync requests");
}

/// A session reads while the node has applied a write but not fsynced it, and a crash then loses
/// the write. A token that included the write could never be satisfied, and one that omitted it
/// would not cover what the session saw. The read must therefore wait for the fsync, or fail.
#[tokio::test(start_paused = true)]
async fn session_never_observes_unsynced_writes() {
    let config = Config { request_timeout: Duration::from_millis(600), ..Config::default() };
    let mut cluster = EventualCluster::start(config).await;
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;
    let mut session = cluster.nodes[&1].session(Token::default());
    assert_eq!(session.read(()).await, Ok(90));

    cluster.storage[&1].log.pause();
    let paying = TokioRuntime::spawn({
        let handle = cluster.nodes[&1].handle();
        async move { handle.write(20).await }
    });
    let before: u64 = cluster.nodes[&2].status().have.values().sum();
    let is_applied = || cluster.nodes[&1].status().have.values().sum::<u64>() > before;
    eventually("the payment is applied but not fsynced", is_applied).await;
    assert_eq!(cluster.funds(1).await, 70);
    let waiting = session.read(()).await;

    let crashed = cluster.storage[&1].crash();
    cluster.restart_on(1, crashed).await;
    assert!(paying.await.unwrap().is_err_and(|error| !error.is_definite()));

    let mut elsewhere = cluster.nodes[&2].session(session.token().clone());
    assert_eq!(elsewhere.read(()).await, Ok(90), "the token refers to no lost write");
    assert_matches!(waiting, Err(Error::NotYet(_)));
}

/// Entries that are final and replicated to all members are purged. A member that needs them later
/// receives a snapshot.
#[tokio::test(start_paused = true)]
async fn log_is_purged_and_new_node_receives_snapshot() {
    let config = Config { snapshot_entries: 50, snapshot_chunk_bytes: 64, ..Config::default() };
    let mut cluster = EventualCluster::start(config).await;

    for n in 0..400 {
        cluster.pay(1 + n % 3, u64::from(n < 60)).await.unwrap();
    }
    cluster.converge().await;

    let logs = cluster.storage.values().map(|storage| storage.log.clone()).collect::<Vec<_>>();
    let purged = || logs.iter().all(|log| log.state().purged.is_some());
    eventually("every log is purged", purged).await;
    let funds = cluster.funds(1).await;

    cluster.replace(3, 4).await;
    cluster.pay(4, 0).await.unwrap();
    cluster.converge().await;

    cluster.shut_down(1).await;
    cluster.crash_storage(1);
    cluster.start_node(1).await;
    cluster.pay(1, 0).await.unwrap();
    cluster.assert_converges_to(funds).await;
}

/// A state whose snapshot is too large to be deleted in a single step.
#[derive(Clone, Serialize, Deserialize)]
struct Large(String);

impl Default for Large {
    fn default() -> Self {
        Self("7".repeat(9 << 20))
    }
}

impl StateMachine for Large {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

/// Large snapshots are deleted incrementally, and replacing one must start that deletion.
#[tokio::test(start_paused = true)]
async fn superseded_snapshots_are_deleted() {
    let mut hosts = Hosts::new(1, Config { snapshot_entries: 5, ..Config::default() });
    let node = hosts.start_eventual::<Large>(1).await;
    let names = || hosts.storage[&1].disk.names().unwrap();

    let mut snapshots = BTreeSet::new();
    let mut wait = Wait::new("three snapshots");
    while snapshots.len() < 3 {
        node.handle().write(()).await.unwrap();
        snapshots.extend(names().into_iter().filter(|name| name.starts_with("snapshot-")));
        wait.tick().await;
    }

    let is_superseded = |name: &String| name.contains("replaced");
    eventually("the superseded snapshots are deleted", || !names().iter().any(is_superseded)).await;
    assert_eq!(node.read_stable(&()).unwrap(), 9 << 20);
}

#[tokio::test(start_paused = true)]
async fn writes_continue_without_disk_space_for_snapshot() {
    let mut hosts = Hosts::new(1, Config { snapshot_entries: 5, ..Config::default() });
    let faults = hosts.use_faulty_disks();
    let node = hosts.start_eventual::<Account>(1).await;

    let write_until = async |done: &(dyn Fn() -> bool + Sync)| {
        let mut wait = Wait::new("a snapshot attempt");
        while !done() {
            node.handle().write(0).await.unwrap().unwrap();
            wait.tick().await;
        }
    };
    let disk = &hosts.storage[&1].disk;
    let has_snapshot = || disk.names().unwrap().iter().any(|name| name.starts_with("snapshot-"));

    faults.set_full(true);
    write_until(&|| faults.rejected_writes().len() > 2).await;
    assert!(!has_snapshot());

    faults.set_full(false);
    write_until(&has_snapshot).await;
}

/// No write becomes final while a member is unreachable, so the number of tentative writes is
/// limited. The error names the member that blocks finality.
#[tokio::test(start_paused = true)]
async fn writes_beyond_tentative_limit_are_rejected() {
    let config = Config { tentative_operations_max: 5, ..Config::default() };
    let cluster = EventualCluster::start(config).await;
    cluster.pay(1, 1).await.unwrap();
    cluster.converge().await;

    cluster.isolate(3);
    let handle = cluster.nodes[&1].handle();
    // The error may name node 2 at first, until node 3 is the member that is furthest behind.
    let mut wait = Wait::new("a rejection that names node 3");
    loop {
        wait.tick().await;
        let Err(rejected) = handle.write(1).await else { continue };
        assert!(rejected.is_definite(), "{rejected}");
        if rejected.to_string().contains("check that node 3 is reachable") {
            break;
        }
    }

    cluster.network.heal();
    cluster.converge().await;
    cluster.pay(1, 1).await.unwrap();
}

/// A node that cannot fsync can no longer guarantee durability.
#[tokio::test(start_paused = true)]
async fn failed_fsync_stops_node() {
    let cluster = EventualCluster::start(Config::default()).await;
    cluster.pay(1, 1).await.unwrap();
    cluster.storage[&1].log.fail_next_sync();
    let handle = cluster.nodes[&1].handle();
    let reason = cluster.nodes[&1].stopped().await;
    assert!(reason.contains("log"), "{reason}");
    assert_matches!(handle.write(1).await, Err(Error::Stopped(_)));
}

/// The two modes cannot interpret each other's logs.
#[tokio::test(start_paused = true)]
async fn strong_node_rejects_eventual_data_dir() {
    let cluster = EventualCluster::start(Config::default()).await;
    let disk = cluster.storage[&1].disk.clone();
    drop(cluster);

    let mut hosts = Hosts::new(1, Config::default());
    hosts.storage.insert(1, NodeStorage { disk, ..NodeStorage::default() });
    let error = hosts.try_start::<Ledger>(1).await.unwrap_err();

    assert_matches!(error, StartError::WrongIdentity { .. });
    assert!(error.to_string().contains("a node in eventual mode"), "{error}");
}

/// Uses real disks and TCP, with both log engines.
#[tokio::test]
async fn real_cluster_converges_after_restart() {
    for engine in [LogEngine::Sled, LogEngine::Wal] {
        let mut tcp = TcpCluster::<Account>::with_config(3, real_time::config());
        tcp.log_engine = engine;
        let start = |id| tcp.builder(id).start_eventual();
        let mut cluster = EventualCluster::new(Config::default());
        for id in IDS {
            cluster.nodes.insert(id, start(id).await.unwrap());
        }

        for id in IDS {
            cluster.pay(id, 10).await.unwrap();
        }
        cluster.converge().await;

        cluster.shut_down(2).await;
        cluster.pay(1, 10).await.unwrap();
        cluster.nodes.insert(2, start(2).await.unwrap());
        cluster.converge().await;
        assert_eq!(cluster.funds(2).await, 60);

        for node in cluster.nodes.values() {
            node.shutdown().await;
        }
    }
}
