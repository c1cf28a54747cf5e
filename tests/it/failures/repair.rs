//! Tests real nodes that detect corruption at startup and repair it from their peers.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sixbells::{Config, Node, StartError, StateMachine};

use crate::support::{TcpCluster, eventually, real_time, wait_for_why, with_retries};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(Vec<String>);

impl StateMachine for Notes {
    type Command = String;
    type Response = ();
    type Query = ();
    type Answer = Vec<String>;

    fn apply(&mut self, note: String) {
        self.0.push(note);
    }

    fn query(&self, (): ()) -> Vec<String> {
        self.0.clone()
    }
}

fn note(n: u64) -> String {
    format!("this is note {n:02}")
}

/// Prepares three stopped nodes, each with notes 0 to 9 in its snapshot and 10 to 19 in its log.
async fn prepare(mut cluster: TcpCluster<Notes>, purge_log: bool) -> TcpCluster<Notes> {
    cluster.config.log_keep_entries = if purge_log { 1 } else { 1_000 };
    let nodes = cluster.start_together().await;

    for n in 0..20 {
        let handle = nodes[&1].handle();
        with_retries(async || handle.write_once_checked(note(n), note(n)).await).await;
        for node in nodes.values().filter(|_| n % 10 == 9) {
            with_retries(async || node.handle().read(()).await).await;
            if n == 9 {
                node.snapshot().await.unwrap();
                // Whatever the retention, a member purges the start of its log.
                let is_purged =
                    || node.status().purged.is_some_and(|id| id.index > 1 || !purge_log);
                eventually("the log is purged as configured", is_purged).await;
            }
        }
    }

    join_all(nodes.values().map(Node::shutdown)).await;
    cluster
}

impl TcpCluster<Notes> {
    /// Starts the nodes concurrently, because a corrupt node needs its peers in order to start.
    async fn start_together(&self) -> BTreeMap<u64, Node<Notes>> {
        let started = (1..=3).map(async |id| (id, self.builder(id).start().await.unwrap()));
        join_all(started).await.into_iter().collect()
    }

    fn files(&self, dir: &str) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(self.path(dir)).unwrap().map(|file| file.unwrap().path())
    }

    fn flip_in_log(&self, id: u64, n: u64) {
        let text = note(n).into_bytes();
        let found = self.files(&format!("{id}/wal/log")).find_map(|file| {
            let bytes = fs::read(&file).unwrap();
            Some((file, bytes.windows(text.len()).rposition(|part| part == text)?))
        });
        let (file, offset) = found.unwrap();
        flip_bit(&file, |_| offset);
    }

    fn flip_in_snapshot(&self, id: u64) {
        let is_snapshot =
            |file: &PathBuf| file.file_name().unwrap().to_str().unwrap().starts_with("snap");
        flip_bit(&self.files(&id.to_string()).filter(is_snapshot).max().unwrap(), |length| {
            length - 20
        });
    }

    /// Starts node 1 and returns the corruption error that it is expected to fail with.
    async fn startup_error(&self) -> String {
        let config = Config { request_timeout: Duration::from_millis(500), ..Config::default() };
        match self.builder(1).config(config).start().await {
            Err(StartError::Damaged(corruption)) => corruption.to_string(),
            other => panic!("{other:?}"),
        }
    }
}

fn flip_bit(file: &PathBuf, offset: impl FnOnce(usize) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let offset = offset(bytes.len());
    bytes[offset] ^= 4;
    fs::write(file, bytes).unwrap();
}

async fn assert_has_all_notes(node: &Node<Notes>) {
    let notes = with_retries(async || node.handle().read(()).await).await;
    assert_eq!(notes, (0..20).map(note).collect::<Vec<_>>());
}

/// Every node is corrupt, but an intact copy of each item exists, so the cluster must recover.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn three_corrupt_nodes_repair_each_other() {
    let cluster = prepare(TcpCluster::new(3), true).await;

    cluster.flip_in_log(1, 12);
    cluster.flip_in_log(1, 19);
    cluster.flip_in_log(2, 15);
    cluster.flip_in_snapshot(2);
    cluster.flip_in_snapshot(3);
    let nodes = cluster.start_together().await;

    let warnings = nodes[&3].status().warnings.concat();
    assert!(warnings.contains("was repaired at startup"), "{warnings}");
    join_all(nodes.values().map(assert_has_all_notes)).await;
    join_all(nodes.values().map(Node::shutdown)).await;

    // The repair is durable: each node can now start without its peers.
    for id in 1..=3 {
        cluster.builder(id).start().await.unwrap().shutdown().await;
    }
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn repair_names_unreachable_peers_and_succeeds_when_one_returns() {
    let cluster = prepare(TcpCluster::new(3), true).await;

    cluster.flip_in_log(1, 12);
    let message = cluster.startup_error().await;
    assert!(message.contains("wal/log") && message.contains(&cluster.addrs[2]), "{message}");
    let _other = cluster.builder(2).start().await.unwrap();
    assert_has_all_notes(&cluster.builder(1).start().await.unwrap()).await;
}

/// With an older snapshot, the node would replay entries that its build was not checked against.
#[tokio::test]
async fn replacement_covers_as_much_as_the_corrupt_snapshot() {
    let cluster = prepare(TcpCluster::new(3), false).await;
    let nodes = cluster.start_together().await;
    assert_has_all_notes(&nodes[&1]).await;
    nodes[&1].snapshot().await.unwrap();
    let covered = nodes[&1].status().snapshot;
    assert_has_all_notes(&nodes[&2]).await;
    nodes[&1].shutdown().await;

    cluster.flip_in_snapshot(1);
    let repaired = cluster.builder(1).start().await.unwrap();

    assert_has_all_notes(&repaired).await;
    assert!(repaired.status().snapshot >= covered, "{}", repaired.status());
}

/// The peers have purged the corrupt entry. While the repair is running, `why` advises keeping the
/// disk. The final error advises replacing the node, because another restart cannot help.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn unrepairable_node_is_reported_by_error_and_why() {
    let cluster = prepare(TcpCluster::new(3), true).await;

    let others = join_all([2, 3].map(async |id| cluster.builder(id).start().await.unwrap())).await;
    for node in &others {
        with_retries(async || node.handle().write_once_checked("more", note(20)).await).await;
        with_retries(async || node.handle().read(()).await).await;
        node.snapshot().await.unwrap();
        let applied = node.status().snapshot.unwrap().index;
        eventually("the log is purged as configured", || {
            node.status().purged.is_some_and(|id| id.index + 6 > applied)
        })
        .await;
    }

    cluster.flip_in_log(1, 10);
    let finding = wait_for_why(
        async || others[0].why().await,
        |why| matches!(real_time::findings(why)[..], [only] if only.next.contains("keep the corrupt disk")),
    );
    let config = Config { request_timeout: Duration::from_secs(2), ..Config::default() };
    let (_, started) = tokio::join!(finding, cluster.builder(1).config(config).start());

    let error = started.unwrap_err().to_string();
    assert!(
        error.contains("does not contain the entries") && error.contains("Replace this node"),
        "{error}"
    );
}

/// Another cluster has entries with the same terms and indexes, but they must not be used.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn repair_rejects_data_from_another_cluster() {
    let cluster = prepare(TcpCluster::new(3), true).await;
    let mut other = TcpCluster::new(3);
    other.addrs.clone_from(&cluster.addrs);
    let other = prepare(other, true).await;
    let foreign_nodes =
        join_all([2, 3].map(async |id| other.builder(id).start().await.unwrap())).await;
    eventually("the other cluster is ready", || {
        foreign_nodes.iter().all(|node| node.ready().is_ok())
    })
    .await;

    cluster.flip_in_snapshot(1);
    assert!(cluster.startup_error().await.contains("another cluster"));

    cluster.flip_in_log(1, 12);
    assert!(cluster.startup_error().await.contains("another cluster"));
}
