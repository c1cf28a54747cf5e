//! Tests eventual mode with large commands, and with responses whose encoding varies.

#![expect(clippy::disallowed_types, reason = "the tests need a random iteration order")]

use std::{assert_matches, collections::HashSet};

use serde::{Deserialize, Serialize};
use sixbells::{Config, Error, EventualNode, StateMachine, storage::LogStore};

use crate::support::{EventualCluster, Hosts, sleep_secs};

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

type Pair = EventualCluster<WordCount>;

/// Starts two nodes, and opens their sessions.
async fn start_pair(config: Config) -> Pair {
    let mut pair = Pair::on(Hosts::new(2, config));
    pair.start_all().await;
    for node in pair.nodes.values() {
        node.handle().write(String::new()).await.unwrap();
    }
    pair.converge().await;
    pair
}

/// Allows 50 tentative writes, or four large ones.
fn small_limits() -> Config {
    Config { tentative_operations_max: 50, log_keep_bytes: 4 * LARGE as u64, ..Config::default() }
}

/// Blocks the RPCs of exactly these (caller, target) pairs.
fn block(pair: &Pair, links: &[(u64, u64)]) {
    *pair.traffic.blocked.lock().unwrap() = links.iter().copied().collect();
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
            assert_matches!(error, Error::Overloaded(_));
            return accepted;
        }
    }
    panic!("the node accepts writes without a limit");
}

#[tokio::test(start_paused = true)]
async fn unreplicated_writes_are_limited_by_count_and_by_size() {
    let pair = start_pair(small_limits()).await;
    for (size, limit) in [(128, 50), (LARGE, 4)] {
        block(&pair, &[(1, 2)]);
        assert_eq!(write_until_overloaded(&pair.nodes[&1], size).await, limit);
        block(&pair, &[]);
        pair.converge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn size_limit_never_reduces_the_number_of_small_writes() {
    let pair = start_pair(Config { log_keep_bytes: 0, ..small_limits() }).await;
    block(&pair, &[(1, 2), (2, 1)]);
    assert_eq!(write_until_overloaded(&pair.nodes[&1], 900).await, 50);
}

#[tokio::test(start_paused = true)]
async fn partition_heals_although_both_sides_are_at_the_limit() {
    let pair = start_pair(small_limits()).await;
    block(&pair, &[(1, 2), (2, 1)]);
    for node in pair.nodes.values() {
        assert_eq!(write_until_overloaded(node, LARGE).await, 4);
    }

    block(&pair, &[]);
    pair.converge().await;
    pair.nodes[&1].handle().write(" ".repeat(LARGE)).await.unwrap();
}

/// Node 2 stores every write, but finalizes none, because it cannot verify the restarted node 1.
#[tokio::test(start_paused = true)]
async fn member_that_cannot_finalize_holds_back_its_peers() {
    let mut pair = start_pair(small_limits()).await;

    block(&pair, &[(2, 1)]);
    pair.restart(1).await;
    let accepted = write_until_overloaded(&pair.nodes[&1], LARGE).await;
    assert!(accepted <= 4 * 4, "{accepted}");

    block(&pair, &[]);
    pair.converge().await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_bytes_bounds_the_log() {
    let snapshot_bytes = 8 * LARGE as u64;
    let config = Config { snapshot_entries: u64::MAX, snapshot_bytes, ..Config::default() };
    let pair = start_pair(config).await;

    for _ in 0..2 {
        for _ in 0..8 {
            pair.nodes[&1].handle().write(" ".repeat(LARGE)).await.unwrap();
        }
        sleep_secs(1).await;
        for storage in pair.storage.values() {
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
        let mut pair = start_pair(Config::default()).await;
        let text = (0..words).map(|word| format!("{word} ")).collect();
        pair.nodes[&1].handle().write(text).await.unwrap();
        pair.converge().await;

        pair.restart(1).await;
        assert_eq!(pair.nodes[&1].read_stable(&()), Ok(words));
    }
}

#[tokio::test(start_paused = true)]
async fn node_at_either_limit_reports_that_it_rejects_writes() {
    let pair = start_pair(small_limits()).await;
    for size in [128, LARGE] {
        block(&pair, &[(1, 2)]);
        write_until_overloaded(&pair.nodes[&1], size).await;
        let why = pair.nodes[&1].why().await;
        assert_eq!(why.who_leads(), "Not every node accepts writes");
        assert!(why.to_string().contains("Node 1 is rejecting writes"), "{why}");
        assert!(!why.to_string().contains("will soon"), "{why}");

        block(&pair, &[]);
        pair.converge().await;
        assert!(pair.nodes[&1].status().accepts_writes());
    }
}
