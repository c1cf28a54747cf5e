//! Tests that conflicting writes leave little behind once their notices are acknowledged.

use std::{assert_matches, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, ErrorCode, EventualNode, ReceiptId, Settled, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogStore,
};

use crate::support::{
    EventualCluster, Hosts, assert_refused_with, real_time, sleep_secs, tar, with_retries,
};

const MIB: usize = 1 << 20;
const COMMAND_BYTES: usize = MIB / 2;

/// Responds to each text with its revision number, so that all concurrent writes conflict.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Revisions(u64);

impl StateMachine for Revisions {
    type Command = String;
    type Response = u64;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _text: String) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) {}
}

/// Makes node 3 revoke `count` large writes, and returns their receipts.
async fn revoke(cluster: &EventualCluster<Revisions>, count: usize) -> Vec<ReceiptId> {
    cluster.isolate(3);
    cluster.nodes[&1].handle().write(String::new()).await.unwrap();
    sleep_secs(1).await;

    let mut receipts = Vec::new();
    for _ in 0..count {
        let text = " ".repeat(COMMAND_BYTES);
        receipts.push(cluster.nodes[&3].write_with_receipt(text).await.unwrap().id());
    }

    cluster.network.heal();
    cluster.converge().await;
    receipts
}

/// Acknowledges all notices after `number`, and returns the last number.
async fn consume(node: &EventualNode<Revisions>, mut number: u64) -> u64 {
    let mut notices = node.revoked_answers(number);
    while let Ok(notice) = TokioRuntime::timeout(Duration::from_secs(1), notices.next()).await {
        let notice = notice.unwrap();
        assert_eq!(notice.command.len(), COMMAND_BYTES);
        number = notice.number;
    }
    number
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn acknowledged_notices_lose_their_commands_but_stay_revoked() {
    let config = Config { snapshot_bytes: MIB as u64, ..Config::default() };
    let mut cluster = EventualCluster::<Revisions>::on(Hosts::new(3, config));
    cluster.start_all().await;
    for node in cluster.nodes.values() {
        with_retries(async || node.handle().write(String::new()).await).await;
        cluster.converge().await;
    }

    // The consumer keeps up with 24 MiB of revoked commands.
    let mut receipts = Vec::new();
    let mut last_number = 0;
    for _ in 0..6 {
        receipts.extend(revoke(&cluster, 8).await);
        last_number = consume(&cluster.nodes[&3], last_number).await;
    }

    // Only the node that delivered the notices keeps any commands, and only the latest 8 MiB. It
    // purges its log at four times that size.
    for (id, limit) in [(1, 9 * MIB), (2, 9 * MIB), (3, 36 * MIB)] {
        let records = cluster.storage[&id].log.read(0..u64::MAX, u64::MAX).unwrap();
        let bytes: usize = records.iter().map(|record| record.payload.len()).sum();
        assert!(bytes < limit, "node {id} has a log of {bytes} bytes");
    }

    // After a restart, every receipt is still revoked, and unacknowledged notices are complete.
    receipts.extend(revoke(&cluster, 2).await);
    cluster.restart(3).await;
    let node = &cluster.nodes[&3];
    for receipt in receipts {
        let outcome = node.settled(receipt).await;
        assert_matches!(outcome, Ok(Settled::Revoked(Some(_))));
    }
    assert_eq!(consume(node, last_number).await, last_number + 2);

    // A consumer that starts over learns that it has missed notices.
    let error = node.revoked_answers(0).next().await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NoLongerKept, "resume from");
}

/// The fixture's node has acknowledged 80 large notices, and has purged its log since. It is the only
/// remaining member.
#[tokio::test]
async fn released_log_with_dropped_commands_is_readable() {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/8bd3e31/notices.tar.gz");
    let dir = tempfile::tempdir().unwrap();
    tar::unpack(archive, dir.path());
    let receipts = std::fs::read(dir.path().join("receipts.json")).unwrap();
    let receipts: Vec<ReceiptId> = serde_json::from_slice(&receipts).unwrap();

    let builder = real_time::builder::<Revisions>(1).data_dir(dir.path().join("notices"));
    let node = builder.peers([(1, "127.0.0.1:0")]).start_eventual().await.unwrap();

    assert_eq!(receipts.len(), 80);
    for receipt in receipts {
        assert_matches!(node.settled(receipt).await, Ok(Settled::Revoked(Some(_))));
    }
    let last_dropped = 703_232_362_348_351;
    assert!(node.revoked_answers(last_dropped - 1).next().await.is_err());
    let oldest_kept = node.revoked_answers(last_dropped).next().await.unwrap();
    assert_eq!(oldest_kept.command.len(), COMMAND_BYTES);
    node.shutdown().await;
}

/// Like [`Revisions`], but with small commands and large responses.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Reports(u64);

impl StateMachine for Reports {
    type Command = ();
    type Response = String;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) -> String {
        self.0 += 1;
        self.0.to_string() + &" ".repeat(MIB)
    }

    fn query(&self, (): ()) {}
}

/// Responses outlive their commands, so old ones must not count against the rereadable notices.
#[tokio::test(start_paused = true)]
async fn latest_notices_can_be_read_again_after_many_large_responses() {
    let mut cluster = EventualCluster::<Reports>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    let node = &cluster.nodes[&3];
    with_retries(async || node.handle().write(()).await).await;
    cluster.converge().await;

    cluster.isolate(3);
    cluster.nodes[&1].handle().write(()).await.unwrap();
    sleep_secs(1).await;
    for _ in 0..12 {
        node.handle().write(()).await.unwrap();
    }
    cluster.network.heal();

    let mut notices = node.revoked_answers(0);
    let mut numbers = Vec::new();
    for _ in 0..12 {
        numbers.push(notices.next().await.unwrap().number);
    }

    // Eleven notices are acknowledged, and the latest seven of them fit in 8 MiB.
    assert_eq!(node.revoked_answers(numbers[3]).next().await.unwrap().number, numbers[4]);
    let error = node.revoked_answers(numbers[2]).next().await.unwrap_err();
    assert_eq!(error.resume_from(), Some(numbers[3]), "{error}");
}
