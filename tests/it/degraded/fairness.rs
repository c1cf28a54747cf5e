//! Tests that expensive or abandoned watches, reads and backups do not starve other requests.

use std::{
    assert_matches,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use serde::{Deserialize, Serialize};
use sixbells::{
    Client, ClientConfig, Config, Error, Mode, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    why::Cause,
};
use tempfile::TempDir;
use tokio::sync::Notify;

use crate::support::{Cluster, Hosts, TcpCluster, eventually, real_time, sleep_secs, with_retries};

/// Each command appends that many bytes. Every query returns the length.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Text(String);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Query {
    Free,
    /// Takes 20 ms on the paused clock. The number makes queries distinct.
    Costly(u8),
    /// Blocks its thread for half a second.
    Blocking,
}

static BLOCKED: AtomicUsize = AtomicUsize::new(0);
static BLOCKED_MAX: AtomicUsize = AtomicUsize::new(0);

impl StateMachine for Text {
    type Command = usize;
    type Response = ();
    type Query = Query;
    type Answer = usize;

    fn apply(&mut self, bytes: usize) {
        // Snapshots are compressed, so generate text that does not repeat.
        let mut word = 1_u64;
        let len = self.0.len() + bytes;
        while self.0.len() < len {
            word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17);
            self.0.push_str(&word.to_string());
        }
        self.0.truncate(len);
    }

    #[expect(clippy::disallowed_methods, reason = "simulates blocking application code")]
    fn query(&self, query: Query) -> usize {
        match query {
            Query::Free => {}
            Query::Costly(_) => {
                // The first poll advances the clock.
                tokio::time::advance(Duration::from_millis(20)).now_or_never();
            }
            Query::Blocking => {
                BLOCKED_MAX.fetch_max(BLOCKED.fetch_add(1, SeqCst) + 1, SeqCst);
                std::thread::sleep(Duration::from_millis(500));
                BLOCKED.fetch_sub(1, SeqCst);
            }
        }
        self.0.len()
    }
}

/// A state of this size needs two backup chunks.
const LARGE_STATE_BYTES: usize = 3 << 19;

/// Starts a single node whose state has `bytes` bytes.
async fn start_in_memory(bytes: usize) -> Cluster<Text> {
    let mut cluster = Cluster::on(Hosts::new(1, Config::default()));
    cluster.start_all().await;
    cluster.node(1).handle().write(bytes).await.unwrap();
    cluster
}

/// Starts a node, and a client whose long polls outlast the test.
async fn start_on_tcp() -> (TcpCluster<Text>, Client<Text>) {
    let cluster = TcpCluster::start(1, real_time::config()).await;
    with_retries(async || cluster.node(1).handle().read(Query::Free).await).await;
    let deadline = Duration::from_mins(10);
    let config = ClientConfig { deadline, attempt_timeout: deadline, ..ClientConfig::default() };
    let client = Client::connect(&cluster.addrs, config).await.unwrap();
    (cluster, client)
}

/// A round of evaluations takes about 10 s, so most long polls expire before their query's turn.
/// A round skips the queries that were evaluated after the last write before it, so three changes
/// can take six rounds.
#[tokio::test(start_paused = true)]
async fn every_watch_is_notified_when_evaluation_is_slow() {
    let cluster = start_in_memory(0).await;
    let node = cluster.node(1);
    let handle = node.handle();
    let events = [const { AtomicUsize::new(0) }; 30];
    let watches = (0..).zip(&events).map(async |(n, events)| {
        let mut watch = handle.watch(Query::Costly(n));
        loop {
            watch.next().await.unwrap();
            events.fetch_add(1, SeqCst);
        }
    });
    let writes = async {
        for _ in 0..60 {
            handle.write(1).await.unwrap();
            sleep_secs(1).await;
        }
    };
    TokioRuntime::select2(pin!(join_all(watches)), pin!(writes)).await;
    assert!(events.iter().all(|events| events.load(SeqCst) >= 4), "{events:?}");

    let why = node.why().await;
    let finding = why.findings.iter().find(|finding| finding.cause == Cause::SlowWatches);
    assert!(finding.is_some_and(|finding| finding.summary.contains("node 1")), "{why}");
    eventually("the warning expires", || node.status().warnings.is_empty()).await;
}

/// A round of evaluations takes about 10 s, and starts with the query of the absent watch.
#[tokio::test(start_paused = true)]
async fn watch_between_two_polls_keeps_its_turn() {
    let cluster = start_in_memory(0).await;
    let handle = cluster.node(1).handle();

    let others = (1..30).map(async |n| {
        let mut watch = handle.watch(Query::Costly(n));
        loop {
            watch.next().await.unwrap();
        }
    });

    let absent = async {
        let mut watch = handle.watch(Query::Costly(0));
        assert_eq!(watch.next().await, Ok(0));
        assert!(TokioRuntime::timeout(Duration::from_mins(1), watch.next()).await.is_err());
        handle.write(1).await.unwrap();
        sleep_secs(1).await;
        let event = TokioRuntime::timeout(Duration::from_secs(3), watch.next()).await;
        assert_eq!(event.ok(), Some(Ok(1)));
    };

    TokioRuntime::select2(pin!(join_all(others)), pin!(absent)).await;
}

/// The node is not told that a feed was dropped, and a connection has slots for 4,096 requests.
#[tokio::test]
async fn dropped_change_feeds_do_not_stall_their_client() {
    let (mut cluster, client) = start_on_tcp().await;
    let mut watch = client.watch(Query::Free);
    assert_eq!(watch.next().await, Ok(0));
    let position = watch.position();

    let churn = async {
        for _ in 0..11 {
            let mut feeds: Vec<_> = (0..400).map(|_| client.changes(position)).collect();
            let mut polls: Vec<_> = feeds.iter_mut().map(|feed| Box::pin(feed.next())).collect();
            assert!(polls.iter_mut().all(|poll| poll.now_or_never().is_none()));
            // This read follows the polls on the connection, so the node has received them all.
            let read = TokioRuntime::timeout(Duration::from_secs(30), client.read(Query::Free));
            assert_eq!(read.await.ok(), Some(Ok(0)));
        }
        client.write(1).await.unwrap();
    };

    assert_eq!(tokio::join!(watch.next(), churn).0, Ok(1), "a live watch is unaffected");
    cluster.shut_down(1).await;
}

/// Each slow query occupies a thread, so the limit of 32 must also apply without a read barrier.
#[tokio::test]
async fn slow_bounded_staleness_reads_are_limited() {
    let (mut cluster, client) = start_on_tcp().await;
    let max_age = Duration::from_mins(10);
    client.read_within(max_age, Query::Free).await.unwrap();

    let reads = join_all((0..64).map(|_| client.read_within(max_age, Query::Blocking))).await;
    assert!(reads.iter().all(Result::is_ok), "{reads:?}");
    // Queries that start before the node notices the stall need no permit.
    assert!(BLOCKED_MAX.load(SeqCst) <= 48, "{BLOCKED_MAX:?} queries ran at once");
    cluster.shut_down(1).await;
}

fn backup_client(hosts: &Hosts, mode: Mode) -> Client<Text> {
    // With latency, a download is interrupted between two requests, instead of inside the node.
    hosts.network.delay(Duration::from_millis(1));
    hosts.connect("client", ClientConfig { mode, ..ClientConfig::default() }, &[1])
}

/// Starts a backup, and abandons it after the first chunk.
async fn abandon_backup(hosts: &Hosts) {
    let client = backup_client(hosts, Mode::Strong);
    let dir = TempDir::new().unwrap();
    let started = Notify::new();
    tokio::select! {
        biased;
        () = started.notified() => {}
        result = client.backup(dir.path().join("backup"), |_, _| started.notify_one()) => {
            panic!("the backup ended early: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn abandoned_backups_do_not_block_the_next() {
    let cluster = start_in_memory(LARGE_STATE_BYTES).await;

    for _ in 0..4 {
        abandon_backup(&cluster).await;
    }

    let dir = TempDir::new().unwrap();
    let client = backup_client(&cluster, Mode::Strong);
    client.backup(dir.path().join("backup"), |_, _| {}).await.unwrap();
}

/// A backup counts towards the limit while its snapshot is still being taken.
#[tokio::test(start_paused = true)]
async fn simultaneous_backups_respect_the_limit() {
    let cluster = start_in_memory(LARGE_STATE_BYTES).await;
    let backups =
        (0..8).map(|_| TokioRuntime::timeout(Duration::from_secs(4), abandon_backup(&cluster)));
    assert_eq!(join_all(backups).await.iter().flatten().count(), 4);
}

#[tokio::test(start_paused = true)]
async fn idle_backup_expires_in_eventual_mode() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start_eventual::<Text>(1).await;
    node.handle().write(LARGE_STATE_BYTES).await.unwrap();
    // Only final writes are backed up.
    sleep_secs(5).await;

    let client = backup_client(&hosts, Mode::Eventual);
    let dir = TempDir::new().unwrap();
    let started = Notify::new();
    let mut backup = pin!(client.backup(dir.path().join("backup"), |_, _| started.notify_one()));

    tokio::select! {
        () = started.notified() => sleep_secs(70).await,
        result = &mut backup => panic!("the backup ended early: {result:?}"),
    }

    let result = backup.await;
    assert_matches!(result, Err(Error::Unavailable(_)));
}
