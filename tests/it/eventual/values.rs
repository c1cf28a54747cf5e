//! Tests eventual mode with large commands, and with responses whose encoding varies.

#![expect(clippy::disallowed_types, reason = "the tests need a random iteration order")]

use std::{collections::HashSet, sync::Arc};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Environment, Error, EventualNode, Node, StateMachine, storage::LogStore,
    transport::memory::MemoryNetwork,
};

use crate::support::{
    cluster::{NodeStorage, eventually, sleep_secs},
    eventual_cluster::{ADDRS, PausedRuntime},
    recording_transport::{RecordingTransport, Traffic},
};

const LARGE: usize = 16 << 10;

/// Counts the words in each text, and responds with the distinct ones.
#[derive(Clone, Default, Serialize, Deserialize)]
struct WordCount(usize);

impl StateMachine for WordCount {
    type Command = String;
    type Response = HashSet<String>;
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, text: String) -> HashSet<String> {
        let words: HashSet<_> = text.split_ascii_whitespace().map(String::from).collect();
        self.0 += words.len();
        words
    }

    fn query(&self, (): ()) -> usize {
        self.0
    }
}

/// The network and disks of a two-member cluster.
#[derive(Default)]
struct Pair {
    config: Config,
    network: MemoryNetwork,
    traffic: Traffic,
    storage: [NodeStorage; 2],
}

impl Pair {
    async fn start_node(&self, index: usize) -> EventualNode<WordCount> {
        let id = index as u64 + 1;
        let network = self.network.clone();
        let traffic = self.traffic.clone();
        let environment = Environment {
            disk: Arc::new(self.storage[index].disk.clone()),
            log: Arc::new(self.storage[index].log.clone()),
            transport: Box::new(move |identity| {
                let transport = network.node::<PausedRuntime>(ADDRS[index], identity);
                Arc::new(RecordingTransport::new(transport, &traffic, None).with_caller(id))
            }),
        };

        let builder = Node::builder(id).peers((1..=2).zip(ADDRS)).config(self.config.clone());
        builder.start_eventual_with::<PausedRuntime>(environment).await.unwrap()
    }

    /// Starts both nodes, and opens their sessions.
    async fn start(&self) -> [EventualNode<WordCount>; 2] {
        let nodes = [self.start_node(0).await, self.start_node(1).await];
        for node in &nodes {
            node.handle().write(String::new()).await.unwrap();
        }
        wait_until_final(&nodes).await;
        nodes
    }

    /// Returns a cluster that allows 50 tentative writes, or four large ones.
    fn with_small_limits() -> Self {
        let log_keep_bytes = 4 * LARGE as u64;
        let config = Config { tentative_operations_max: 50, log_keep_bytes, ..Config::default() };
        Self { config, ..Self::default() }
    }

    fn block(&self, links: &[(u64, u64)]) {
        *self.traffic.blocked.lock().unwrap() = links.iter().copied().collect();
    }
}

async fn wait_until_final(nodes: &[EventualNode<WordCount>; 2]) {
    eventually("all writes are final", || {
        let [one, other] = nodes.each_ref().map(EventualNode::status);
        one.have == other.have && one.tentative + other.tentative == 0
    })
    .await;
}

/// Writes commands of `size` bytes until even a pause does not help. Returns how many succeeded.
async fn write_until_overloaded(node: &EventualNode<WordCount>, size: usize) -> usize {
    let write = async || node.handle().write(" ".repeat(size)).await;
    for accepted in 0..100 {
        if write().await.is_ok() {
            continue;
        }
        sleep_secs(1).await;
        if let Err(error) = write().await {
            assert!(matches!(error, Error::Overloaded(_)), "{error}");
            return accepted;
        }
    }
    panic!("the node accepts writes without a limit");
}

#[tokio::test(start_paused = true)]
async fn unreplicated_writes_are_limited_by_count_and_by_size() {
    let pair = Pair::with_small_limits();
    let nodes = pair.start().await;
    for (size, limit) in [(128, 50), (LARGE, 4)] {
        pair.block(&[(1, 2)]);
        assert_eq!(write_until_overloaded(&nodes[0], size).await, limit);
        pair.block(&[]);
        wait_until_final(&nodes).await;
    }
}

#[tokio::test(start_paused = true)]
async fn size_limit_never_reduces_the_number_of_small_writes() {
    let mut pair = Pair::with_small_limits();
    pair.config.log_keep_bytes = 0;
    let nodes = pair.start().await;
    pair.block(&[(1, 2), (2, 1)]);
    assert_eq!(write_until_overloaded(&nodes[0], 900).await, 50);
}

#[tokio::test(start_paused = true)]
async fn partition_heals_although_both_sides_are_at_the_limit() {
    let pair = Pair::with_small_limits();
    let nodes = pair.start().await;
    pair.block(&[(1, 2), (2, 1)]);
    for node in &nodes {
        assert_eq!(write_until_overloaded(node, LARGE).await, 4);
    }

    pair.block(&[]);
    wait_until_final(&nodes).await;
    nodes[0].handle().write(" ".repeat(LARGE)).await.unwrap();
}

/// Node 2 stores every write, but finalizes none, because it cannot verify the restarted node 1.
#[tokio::test(start_paused = true)]
async fn member_that_cannot_finalize_holds_back_its_peers() {
    let pair = Pair::with_small_limits();
    let mut nodes = pair.start().await;
    pair.block(&[(2, 1)]);
    nodes[0].shutdown().await;
    nodes[0] = pair.start_node(0).await;
    let accepted = write_until_overloaded(&nodes[0], LARGE).await;
    assert!(accepted <= 4 * 4, "{accepted}");

    pair.block(&[]);
    wait_until_final(&nodes).await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_bytes_bounds_the_log() {
    let snapshot_bytes = 8 * LARGE as u64;
    let config = Config { snapshot_entries: u64::MAX, snapshot_bytes, ..Config::default() };
    let pair = Pair { config, ..Pair::default() };
    let nodes = pair.start().await;

    for _ in 0..2 {
        for _ in 0..8 {
            nodes[0].handle().write(" ".repeat(LARGE)).await.unwrap();
        }
        sleep_secs(1).await;
        for storage in &pair.storage {
            let records = storage.log.read(0..u64::MAX, u64::MAX).unwrap();
            let bytes: usize = records.iter().map(|record| record.payload.len()).sum();
            assert!(bytes < LARGE, "the log has {bytes} bytes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_restarts_although_its_responses_contain_a_hash_set() {
    // The log holds a short response in full, and only the hash of a long one.
    for words in [20, 200] {
        let pair = Pair::default();
        let nodes = pair.start().await;
        let text = (0..words).map(|word| format!("{word} ")).collect();
        nodes[0].handle().write(text).await.unwrap();
        wait_until_final(&nodes).await;

        nodes[0].shutdown().await;
        assert_eq!(pair.start_node(0).await.read_stable(&()), Ok(words));
    }
}

#[tokio::test(start_paused = true)]
async fn node_at_either_limit_reports_that_it_rejects_writes() {
    let pair = Pair::with_small_limits();
    let nodes = pair.start().await;
    for size in [128, LARGE] {
        pair.block(&[(1, 2)]);
        write_until_overloaded(&nodes[0], size).await;
        let why = nodes[0].why().await;
        assert_eq!(why.who_leads(), "Not every node accepts writes");
        assert!(why.to_string().contains("Node 1 is rejecting writes"), "{why}");
        assert!(!why.to_string().contains("will soon"), "{why}");

        pair.block(&[]);
        wait_until_final(&nodes).await;
        assert!(nodes[0].status().accepts_writes());
    }
}
