//! Tests operating a cluster in eventual mode: rolling upgrades, backups, removing lost members,
//! and mistyped addresses.

use std::{path::Path, time::Duration};

use sixbells::{
    ClientConfig, Config, Error, ErrorCode, EventualNode, Mode, Node, Refusal, Token,
    runtime::{AsyncRuntime, TokioRuntime},
    unreplicated_writes,
    why::Cause,
};
use tracing::{Level, instrument::WithSubscriber};

use crate::support::{
    Account, EventualCluster, Hosts, NodeStorage, PausedRuntime, TcpCluster, assert_refused_with,
    eventually, logging, real_time, retry_until_accepted,
};

fn hosts(size: u64) -> Hosts {
    Hosts::new(size, Config { state_hash_entries: 5, ..Config::default() })
}

/// Starts node `id` on host `host`, whatever its usual address is.
async fn start_on_host(
    hosts: &mut Hosts,
    host: u64,
    id: u64,
    peers: [(u64, &str); 2],
) -> EventualNode<Account> {
    let builder = Node::builder(id).peers(peers).config(hosts.config.clone());
    builder.start_eventual_with::<PausedRuntime>(hosts.environment(host)).await.unwrap()
}

/// Starts two separate clusters of two nodes, on hosts 1 to 4. The nodes have the given `ids`.
async fn start_two_clusters(hosts: &mut Hosts, ids: [u64; 4]) -> Vec<EventualNode<Account>> {
    let first = [(ids[0], "n1"), (ids[1], "n2")];
    let second = [(ids[2], "n3"), (ids[3], "n4")];
    let mut nodes = Vec::new();
    for (host, id) in (1..).zip(ids) {
        nodes.push(start_on_host(hosts, host, id, if host <= 2 { first } else { second }).await);
    }
    eventually("both clusters have an ID", || nodes.iter().all(|node| node.status().number != 0))
        .await;
    nodes
}

/// Starts node 1 from `backup`, on an empty disk.
async fn restore_node_1(hosts: &mut Hosts, backup: &Path) -> EventualNode<Account> {
    hosts.storage.insert(1, NodeStorage::default());
    let builder = hosts.builder(1).restore(backup);
    builder.start_eventual_with::<PausedRuntime>(hosts.environment(1)).await.unwrap()
}

/// Defines one version of a shop. Version 2 charges a fee and adds the `Gift` command.
macro_rules! shop {
    ($release:ident $number:literal { $($field:ident)? } $($gift:ident)?) => {
        mod $release {
            use serde::{Deserialize, Serialize};
            use sixbells::{At, StateMachine};

            #[derive(Clone, Debug, Default, Serialize, Deserialize)]
            pub(super) struct Shop {
                pub(super) sum: u64,
                $(#[serde(default)] $field: u64,)?
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Command {
                Buy(u64),
                $($gift(u64),)?
            }

            impl StateMachine for Shop {
                const RELEASE: u32 = $number;
                type Command = Command;
                type Response = u64;
                type Query = ();
                type Answer = u64;

                fn since(command: &Command) -> u32 {
                    match command {
                        Command::Buy(_) => 0,
                        $(Command::$gift(_) => $number,)?
                    }
                }

                fn apply(&mut self, command: Command) -> u64 {
                    self.apply_at(command, &At::default())
                }

                fn apply_at(&mut self, command: Command, at: &At) -> u64 {
                    match command {
                        Command::Buy(price) => self.sum += price + u64::from(at.release() >= 2),
                        $(Command::$gift(price) => {
                            self.sum += price;
                            self.$field += 1;
                        })?
                    }
                    self.sum
                }

                fn query(&self, (): ()) -> u64 {
                    self.sum
                }
            }
        }
    };
}

shop!(first 1 {});
shop!(second 2 { gifts } Gift);

/// During a rolling upgrade, a new command must not reach nodes that cannot decode it, and the new
/// fee must not be charged for earlier purchases.
#[tokio::test(start_paused = true)]
async fn upgrade_takes_effect_at_one_point_in_final_order() {
    let mut hosts = hosts(3);
    let node1 = hosts.start_eventual::<first::Shop>(1).await;
    let old_nodes = [node1, hosts.start_eventual(2).await, hosts.start_eventual(3).await];

    for node in &old_nodes {
        for _ in 0..4 {
            node.handle().write(first::Command::Buy(10)).await.unwrap();
        }
    }
    eventually("all writes are final", || old_nodes.iter().all(|n| n.status().stable >= 12)).await;

    let [node1, node2, node3] = old_nodes;
    node1.shutdown().await;
    let node1 = hosts.start_eventual::<second::Shop>(1).await;
    let error = node1.handle().write(second::Command::Gift(5)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::OlderRelease, "release 2");

    node1.handle().write(second::Command::Buy(10)).await.unwrap();
    node2.handle().write(first::Command::Buy(10)).await.unwrap();
    node2.shutdown().await;
    node3.shutdown().await;
    let (node2, node3) =
        (hosts.start_eventual(2).await, hosts.start_eventual::<second::Shop>(3).await);

    eventually("all nodes run version 2", || node1.status().release == 2).await;
    node1.handle().write(second::Command::Gift(5)).await.unwrap();
    node3.handle().write(second::Command::Buy(10)).await.unwrap();

    let all = [node1, node2, node3];
    eventually("all writes are final", || {
        let first = all[0].status().stable;
        all.iter().all(|n| n.status().tentative == 0 && n.status().stable == first)
    })
    .await;
    for node in &all {
        assert_eq!(node.read_stable(&()).unwrap(), 140 + 5 + 11, "one fee, and one gift");
        assert_eq!(node.status().fault, None);
    }
}

/// A mistyped address that points into another cluster with the same name must not mix their data.
#[tokio::test(start_paused = true)]
async fn clusters_with_same_name_do_not_mix() {
    let mut hosts = hosts(4);
    let mut nodes = start_two_clusters(&mut hosts, [1, 2, 1, 2]).await;
    nodes[0].handle().write(7).await.unwrap().unwrap();

    nodes.remove(0).shutdown().await;
    let misconfigured = start_on_host(&mut hosts, 1, 1, [(1, "n1"), (2, "n4")]).await;

    misconfigured.handle().write(1).await.unwrap().unwrap();
    let why = misconfigured.why().await;
    assert_eq!(why.findings[0].cause, Cause::TwoClusters, "{why}");
    // Leave enough time for replication, in case the clusters wrongly accept each other.
    TokioRuntime::sleep(Duration::from_millis(300)).await;
    assert_eq!(nodes[2].handle().read(()).await, Ok(100), "no write leaks into the other cluster");
}

/// An operator adds a member whose address belongs to another cluster. If that cluster adopted the
/// new member list, its other nodes would consider themselves removed and stop.
#[tokio::test(start_paused = true)]
async fn membership_of_another_cluster_is_not_adopted() {
    let nodes = start_two_clusters(&mut hosts(4), [1, 3, 2, 4]).await;

    nodes[0].add(2, "n3").await.unwrap();
    eventually("the membership change is replicated", || nodes[1].status().members.len() == 3)
        .await;

    // Wait for two handshake attempts, which are a second apart.
    TokioRuntime::sleep(Duration::from_millis(2_500)).await;
    for node in &nodes[2..] {
        assert_eq!((node.status().fault, node.status().members.len()), (None, 2));
    }
}

/// Concurrent backups must not share a temporary file.
#[tokio::test(start_paused = true)]
async fn concurrent_backups_both_succeed() {
    let (dir, cluster) =
        (tempfile::tempdir().unwrap(), EventualCluster::start(Config::default()).await);
    cluster.pay(1, 30).await.unwrap();
    cluster.converge().await;
    let backup = |name: &str| cluster.nodes[&1].backup(dir.path().join(name));
    for _ in 0..20 {
        let (first, second) = tokio::join!(backup("one"), backup("other"));
        assert_eq!(first.unwrap(), second.unwrap());
    }
}

/// An operator restores a backup but forgets to wipe one node. That node must not silently bring
/// back the state from before the restore.
#[tokio::test(start_paused = true)]
async fn restored_node_rejects_peer_with_old_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("account.backup");
    let mut hosts = hosts(2);
    let node1 = hosts.start_eventual::<Account>(1).await;
    let node2 = hosts.start_eventual::<Account>(2).await;

    node1.handle().write(1).await.unwrap().unwrap();
    eventually("all writes are final", || {
        node1.read_stable(&()) == Ok(99) && node2.status().number != 0
    })
    .await;
    node1.backup(&file).await.unwrap();

    node2.handle().write(50).await.unwrap().unwrap();
    node1.shutdown().await;
    let node1 = restore_node_1(&mut hosts, &file).await;

    assert!(node1.handle().write(1).await.unwrap_err().to_string().contains("another cluster"));
    assert!(matches!(node1.handle().read(()).await, Err(Error::Unavailable(_))));
    assert_eq!(node1.status().have.len(), 1, "it has only the backup");
    let why = node1.why().await;
    assert_eq!(why.findings[0].cause, Cause::TwoClusters);
    assert!(why.findings[0].next.contains("from before the restore"), "{why}");
}

/// Node 2 meets the restored node, and must not copy the state from before the restore from node 3.
#[tokio::test(start_paused = true)]
async fn restore_is_not_undone_through_a_wiped_node() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("account.backup");
    let mut cluster = EventualCluster::start_paused().await;
    cluster.pay(1, 1).await.unwrap();
    cluster.converge().await;
    cluster.nodes[&1].backup(&file).await.unwrap();
    cluster.pay(1, 50).await.unwrap();
    cluster.converge().await;

    for id in [1, 2, 3] {
        cluster.shut_down(id).await;
    }
    cluster.storage.insert(2, NodeStorage::default());
    cluster.start_node(2).await;
    cluster.start_node(3).await;
    cluster.traffic.delays.lock().unwrap().insert((1, 2), Duration::from_millis(200));
    let restored = restore_node_1(&mut cluster, &file).await;
    eventually("node 3 refuses node 2", || cluster.nodes[&2].status().fault.is_some()).await;
    assert!(cluster.nodes[&2].status().have.is_empty());

    cluster.restart_on(3, NodeStorage::default()).await;
    cluster.restart(2).await;
    assert_eq!(cluster.pay(2, 1).await, Ok(98));
    eventually("the restored node has the write", || restored.read_stable(&()) == Ok(98)).await;
}

#[tokio::test(start_paused = true)]
async fn eventual_backup_restores_into_both_modes() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("account.backup");
    let cluster = EventualCluster::start(Config::default()).await;
    cluster.pay(1, 30).await.unwrap();
    cluster.pay(2, 1).await.unwrap();
    cluster.converge().await;
    cluster.nodes[&2].backup(&file).await.unwrap();
    drop(cluster);

    let mut pair = hosts(2);
    let node1 = restore_node_1(&mut pair, &file).await;
    let node2 = pair.start_eventual::<Account>(2).await;
    assert_eq!(node2.handle().read(()).await, Ok(69), "the read waits for the restored state");
    node2.handle().write(9).await.unwrap().unwrap();
    eventually("all writes are final", || node1.read_stable(&()) == Ok(60)).await;

    let mut single = Hosts::new(1, Config::default());
    let strong = single.builder::<Account>(1).restore(&file);
    let strong = strong.start_on(single.environment(1)).await.unwrap();
    assert_eq!(strong.handle().read(()).await, Ok(69));
}

/// A restored cluster has none of the old operation IDs, so waiting for them is pointless.
#[tokio::test(start_paused = true)]
async fn token_from_before_a_restore_fails_without_retries() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("account.backup");
    let old = EventualCluster::start_paused().await;
    old.pay(1, 30).await.unwrap();
    let mut session = old.nodes[&1].session(Token::default());
    session.read(()).await.unwrap();
    let token = session.token().clone();
    old.converge().await;
    old.nodes[&1].backup(&file).await.unwrap();
    drop((session, old));
    TokioRuntime::sleep(Duration::from_secs(2)).await;

    let mut cluster = EventualCluster::new(Config::default());
    let restored = restore_node_1(&mut cluster, &file).await;
    cluster.nodes.insert(1, restored);
    cluster.start_all().await;
    cluster.pay(2, 1).await.unwrap();
    eventually("the write is final", || cluster.nodes[&1].read_stable(&()) == Ok(69)).await;

    let config = ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() };
    let client = cluster.client("customer", config, &[1]);
    for mut session in [cluster.nodes[&1].session(token.clone()), client.session(token)] {
        // The clock is paused, so only a wait or a backoff can exceed this.
        let read = TokioRuntime::timeout(Duration::from_millis(1), session.read(())).await;
        // A client adds the timestamp of its own last write, which must become final first.
        let write = TokioRuntime::timeout(Duration::from_secs(1), session.write(1)).await;

        for error in [read.unwrap().unwrap_err(), write.unwrap().unwrap_err()] {
            assert!(matches!(error, Error::NotYet(_)) && !error.is_retryable(), "{error}");
            assert_eq!((error.refusal(), error.http_status()), (Some(Refusal::Gone), 410));
            assert!(error.to_string().starts_with("the session cannot continue"), "{error}");
        }
    }
    assert_eq!(client.session(Token::default()).read(()).await, Ok(69));
}

/// Operators need to find out which acknowledged writes were lost by removing a node.
#[tokio::test]
async fn unreplicated_writes_of_removed_node_are_listed() {
    let cluster = TcpCluster::<Account>::with_config(3, real_time::config());
    let start = async |id| cluster.builder(id).start_eventual().await.unwrap();
    let (node1, node2, node3) = (start(1).await, start(2).await, start(3).await);
    node3.handle().write(1).await.unwrap().unwrap();
    eventually("the write is final everywhere", || {
        let statuses = [&node1, &node2, &node3].map(|node| node.status());
        statuses.iter().all(|status| status.have == statuses[2].have && status.tentative == 0)
    })
    .await;

    node1.shutdown().await;
    node2.shutdown().await;
    node3.handle().write(50).await.unwrap().unwrap();
    drop(node3);

    let (node1, node2) = (start(1).await, start(2).await);
    // At first, node 3 was reachable too recently, or node 2 has not responded yet.
    retry_until_accepted(async || node1.remove(3).await).await;
    node2.handle().write(2).await.unwrap().unwrap();

    let removed = start(3).await;
    let reason = removed.stopped().await;
    assert!(reason.contains("node 3 was removed") && reason.contains("unreplicated"), "{reason}");
    removed.shutdown().await;

    let unreplicated = unreplicated_writes(cluster.path("3")).unwrap();
    assert_eq!(unreplicated.len(), 1, "{unreplicated:?}");
    assert_eq!(unreplicated[0].command::<Account>(), Ok(50));
    assert_eq!(unreplicated[0].response::<Account>(), Ok(Some(Ok(49))));
    assert!(unreplicated[0].to_string().contains(" 50  response:"), "{}", unreplicated[0]);
    assert!(unreplicated_writes(cluster.path("")).is_err());
}

#[tokio::test(start_paused = true)]
async fn requested_shutdown_logs_no_warning() {
    let mut cluster = EventualCluster::start_paused().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(Level::INFO);
    let log = logging::isolated(log.with_writer(file.reopen().unwrap()));
    cluster.nodes.remove(&1).unwrap().shutdown().with_subscriber(log).await;
    let text = std::fs::read_to_string(file.path()).unwrap();
    assert!(text.contains("shut down") && !text.contains("WARN"), "{text}");
}

/// The new node gets no writes while node 1 is down.
#[tokio::test(start_paused = true)]
async fn new_node_refuses_to_take_an_empty_backup() {
    let mut cluster = EventualCluster::start_paused().await;
    cluster.pay(1, 10).await.unwrap();
    cluster.converge().await;
    cluster.replace_member(3, 4).await;
    cluster.shut_down(1).await;
    cluster.start_node(4).await;
    let dir = tempfile::TempDir::new().unwrap();
    let path = dir.path().join("backup");
    let error = cluster.nodes[&4].backup(&path).await.unwrap_err();
    assert!(error.to_string().contains("back up another member"), "{error}");

    cluster.start_node(1).await;
    cluster.converge().await;
    let backup = cluster.nodes[&4].backup(&path).await.unwrap();
    assert_eq!(backup.last.index, cluster.final_count(2));
}
