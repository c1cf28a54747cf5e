//! Tests watches and the change feed, through both handles and clients.

use std::{
    assert_matches,
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures_util::future::{Either, join_all, select};
use serde::{Deserialize, Serialize};
use sixbells::{
    Change, Client, ClientConfig, Config, Error, ErrorCode, MemoryCluster, Node, Refusal,
    StateMachine, Watch,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{
    Cluster, Command, Hosts, Ledger, TcpCluster, addr, assert_refused, assert_refused_with,
    eventually, sleep_secs, with_retries,
};

const KEY: u64 = 7;

/// Waits for the next event for 30 s, and returns whether that wait timed out.
async fn next_times_out(watch: &mut Watch<Ledger>) -> bool {
    TokioRuntime::timeout(Duration::from_secs(30), watch.next()).await.is_err()
}

/// Consumes events until the value is `last`, asserting that the values strictly increase.
async fn wait_for_value(watch: &mut Watch<Ledger>, last: i64) {
    let mut before = i64::MIN;
    while before != last {
        let next = with_retries(async || watch.next().await).await;
        assert!(next > before, "{next} after {before}");
        before = next;
    }
}

/// A watch fires only when the result of its query changes.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn watch_yields_current_value_then_changes() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, KEY, 1).await.unwrap();
    let follower = cluster.others(leader)[0];
    let remote = cluster.client::<Ledger>();
    let watches = [cluster.node(follower).handle().watch(KEY), remote.watch(KEY)];

    for mut watch in watches {
        let current = cluster.increment(leader, KEY, 0).await.unwrap();
        assert_eq!(watch.next().await, Ok(current));
        cluster.increment(leader, KEY + 1, 1).await.unwrap();
        assert!(
            next_times_out(&mut watch).await,
            "a change to another key must not fire the watch"
        );

        for n in 1..=3 {
            assert_eq!(cluster.increment(leader, KEY, 1).await, Ok(current + n));
            assert_eq!(watch.next().await, Ok(current + n));
        }

        for _ in 0..5 {
            cluster.increment(leader, KEY, 1).await.unwrap();
        }
        wait_for_value(&mut watch, current + 8).await;
        assert!(next_times_out(&mut watch).await);
    }
}

/// After a failover, a lagging node must not send an older value than the watcher has already seen.
#[tokio::test(start_paused = true)]
async fn watch_survives_failover_and_never_goes_backwards() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let behind = cluster.others(leader)[0];
    cluster.isolate(behind);
    let mut watch = cluster.client::<Ledger>().watch(KEY);
    let sum = cluster.increment(leader, KEY, 5).await.unwrap();
    wait_for_value(&mut watch, sum).await;

    // The node that was isolated must catch up before it serves the watch.
    cluster.crash(leader).await;
    cluster.network.heal();
    let next = cluster.leader().await;
    with_retries(async || cluster.increment(next, KEY, 1).await).await;
    let sum = cluster.converged_value(KEY).await;
    wait_for_value(&mut watch, sum).await;
}

/// The first node in the list is unresponsive. Going back to it for every poll would delay events.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn watch_sticks_to_responsive_node() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    cluster.node(2).transfer_leadership(2).await.unwrap();
    cluster.network.cut(&addr(1), "client");
    let mut watch = cluster.client::<Ledger>().watch(KEY);
    assert_eq!(watch.next().await, Ok(0));
    for sum in 1..=30 {
        sleep_secs(1).await;
        cluster.increment(2, KEY, 1).await.unwrap();
        let event = TokioRuntime::timeout(Duration::from_millis(500), watch.next()).await;
        assert_eq!(event.ok(), Some(Ok(sum)));
    }
}

/// A watch on a node without a quorum would otherwise wait forever.
#[tokio::test(start_paused = true)]
async fn isolated_node_fails_its_watches() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let mut watch = cluster.client::<Ledger>().watch(KEY);
    let mut local_watch = cluster.node(leader).handle().watch(KEY);
    assert_eq!((watch.next().await, local_watch.next().await), (Ok(0), Ok(0)));
    // The client can still reach the isolated leader.
    cluster.isolate(leader);
    let result = local_watch.next().await;
    assert_matches!(result, Err(Error::Unavailable(_)));
    let others = cluster.others(leader);
    let written = with_retries(async || {
        let written =
            cluster.nodes[&others[0]].handle().write_once_checked("k", Command::Add(KEY, 1));
        written.await
    });
    written.await;
    wait_for_value(&mut watch, 1).await;
}

/// On an overloaded machine, a watch may wake up too late to confirm the quorum before its
/// deadline. That must not be mistaken for a loss of quorum.
#[tokio::test(start_paused = true)]
async fn watch_survives_process_pause() {
    let cluster = Cluster::start(1, Config::default()).await;
    let leader = cluster.leader().await;
    let mut watch = cluster.node(leader).handle().watch(KEY);
    assert_eq!(watch.next().await, Ok(0));
    let pause_then_write = async {
        sleep_secs(1).await;
        tokio::time::advance(2 * Config::default().request_timeout).await;
        sleep_secs(1).await;
        cluster.increment(leader, KEY, 1).await
    };
    assert_eq!(tokio::join!(watch.next(), pause_then_write), (Ok(1), Ok(1)));
}

/// A command that was retried must appear in the change feed exactly once.
#[tokio::test(start_paused = true)]
async fn change_feed_yields_each_command_once_in_order() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let leader_handle = cluster.node(leader).handle();
    let (mut watch, mut received) = (leader_handle.watch(KEY), Vec::new());
    assert_eq!(watch.next().await, Ok(0));

    for n in 1..=5 {
        assert_eq!(leader_handle.write_once_checked([n], Command::Add(KEY, 1)).await, Ok(n.into()));
        assert_eq!(leader_handle.write_once_checked([n], Command::Add(KEY, 1)).await, Ok(n.into()));
    }

    let unpack = |change: Change<Ledger>| {
        assert_matches!(change.command, Command::Add(KEY, 1));
        (change.position, change.response)
    };
    for handle in [leader_handle, cluster.node(cluster.others(leader)[0]).handle()] {
        let mut changes = handle.changes(watch.position());
        received = Vec::new();
        for n in 1..=5 {
            received.push(unpack(changes.next().await.unwrap()));
            assert_eq!(received.last().unwrap().1, n);
        }
    }

    // Resume after the third change, on another node after a failover.
    let mut changes = cluster.client::<Ledger>().changes(received[2].0);
    cluster.crash(leader).await;
    let next = cluster.leader().await;
    with_retries(async || {
        cluster.nodes[&next].handle().write_once_checked("6", Command::Add(KEY, 1)).await
    })
    .await;

    for n in 4..=6 {
        assert_eq!(unpack(with_retries(async || changes.next().await).await).1, n);
    }
}

/// A consumer that was offline for too long must learn that it missed changes.
#[tokio::test(start_paused = true)]
async fn change_feed_rejects_expired_or_foreign_position() {
    let mut cluster = Cluster::start(1, Config::default()).await;
    cluster.leader().await;
    cluster.increment(1, KEY, 1).await.unwrap();
    cluster.node(1).snapshot().await.unwrap();

    cluster.crash(1).await;
    cluster.start_node(1).await;
    cluster.leader().await;
    let mut watch = cluster.node(1).handle().watch(KEY);
    assert_eq!(with_retries(async || watch.next().await).await, 1);

    for mut old in [cluster.node(1).handle().changes(0), cluster.client::<Ledger>().changes(0)] {
        let error = old.next().await.unwrap_err();
        assert_refused(&error, ErrorCode::NoLongerKept);
        assert_eq!(error.refusal(), Some(Refusal::Gone));
    }

    // A consumer whose position comes from an earlier cluster must get an error. Otherwise, it
    // would silently skip all changes up to that position.
    for mut foreign in
        [cluster.node(1).handle().changes(1 << 40), cluster.client::<Ledger>().changes(1 << 40)]
    {
        let error = foreign.next().await.unwrap_err();
        assert_refused_with(&error, ErrorCode::NoLongerKept, "another cluster");
        assert_eq!(error.refusal(), Some(Refusal::Gone));
    }

    cluster.increment(1, KEY, 1).await.unwrap();
    assert_eq!(
        cluster.client::<Ledger>().changes(watch.position()).next().await.unwrap().response,
        2
    );
}

/// A node that catches up from a snapshot must not leave a gap in its change feed.
#[tokio::test(start_paused = true)]
async fn change_feed_backfills_from_peer() {
    let config = Config { snapshot_entries: 5, log_keep_entries: 0, ..Config::default() };
    let mut cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    let behind = cluster.others(leader)[0];
    let last = 40;
    let add = async |n| assert_eq!(cluster.increment(leader, KEY, 1).await, Ok(n));
    let mut changes = cluster.node(behind).handle().changes(0);
    add(1).await;
    assert_eq!(changes.next().await.unwrap().response, 1);

    cluster.isolate(behind);
    let missed = cluster.status(behind).last_log_index;
    for n in 2..last {
        add(n).await;
    }
    let purged = || cluster.status(leader).purged.map(|id| id.index);
    eventually("the missed entries are purged", || purged() > missed.map(|index| index + 1)).await;

    cluster.network.heal();
    for n in 2..last {
        assert_eq!(with_retries(async || changes.next().await).await.response, n);
    }

    // After the backfill, the feed continues with the node's own changes.
    add(last).await;
    assert_eq!(with_retries(async || changes.next().await).await.response, last);

    // After a restart, the node retains fewer changes than its peers and must backfill again.
    cluster.crash(behind).await;
    cluster.start_node(behind).await;
    let mut changes = cluster.node(behind).handle().changes(0);
    for n in 1..=last {
        assert_eq!(with_retries(async || changes.next().await).await.response, n);
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_fails_watches_and_change_feeds() {
    let cluster = Cluster::start(1, Config::default()).await;
    let leader = cluster.leader().await;
    let mut watch = cluster.node(leader).handle().watch(KEY);
    let mut changes = cluster.node(leader).handle().changes(0);
    watch.next().await.unwrap();
    let shutdown = async {
        sleep_secs(1).await;
        cluster.node(leader).shutdown().await;
    };
    let (event, change, ()) = tokio::join!(watch.next(), changes.next(), shutdown);
    assert_matches!(event, Err(Error::Stopped(_)));
    assert_matches!(change, Err(Error::Stopped(_)));
}

static QUERY_COUNTS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// A counter that records how often it is queried. `TEST` gives each test its own count.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Asked<const TEST: usize>(u64);

impl<const TEST: usize> StateMachine for Asked<TEST> {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, n: u64) {
        self.0 += n;
    }

    fn query(&self, (): ()) -> u64 {
        QUERY_COUNTS[TEST].fetch_add(1, Ordering::Relaxed);
        self.0
    }
}

/// Ten thousand watchers of one query must not cost ten thousand evaluations per write.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn identical_watch_queries_are_evaluated_once() {
    const WATCHERS: usize = 10_000;
    const WRITES: u64 = 50;
    let dir = tempfile::tempdir().unwrap();
    // Use a long timeout, because this test is not about speed.
    let config = Config { request_timeout: Duration::from_mins(2), ..Config::default() };
    let node = Node::<Asked<0>>::builder(1).peers([(1, "127.0.0.1:0")]).data_dir(dir.path());
    let node = node.config(config).start().await.unwrap();
    let handle = node.handle();
    with_retries(async || handle.read(()).await).await;

    let mut watches: Vec<_> = (0..WATCHERS).map(|_| handle.watch(())).collect();
    for watch in &mut watches {
        assert_eq!(watch.next().await, Ok(0));
    }

    let before = QUERY_COUNTS[0].load(Ordering::Relaxed);
    let all = join_all(watches.iter_mut().map(Watch::next));
    let writes = async {
        for _ in 0..WRITES {
            handle.write(0).await.unwrap();
        }
        handle.write(1).await.unwrap();
    };
    let (events, ()) = tokio::join!(all, writes);

    assert_eq!(events.into_iter().find(|events| *events != Ok(1)), None);
    let queries = QUERY_COUNTS[0].load(Ordering::Relaxed) - before;
    // Allow for evaluations when the watchers register, as well as after each write.
    assert!((1..=3 * WRITES).contains(&queries), "{queries} queries for {WRITES} writes");
    node.shutdown().await;
}

/// A watcher renews its long poll every few seconds. That must not re-evaluate the query if the
/// state has not changed.
#[tokio::test(start_paused = true)]
async fn idle_watches_do_not_reevaluate_query() {
    const WATCHERS: u64 = 100;
    let node = Hosts::new(1, Config::default()).start::<Asked<1>>(1).await;
    let handle = node.handle();
    with_retries(async || handle.read(()).await).await;

    let watch = async |n| {
        // Stagger the watchers, so that they do not renew their polls together.
        TokioRuntime::sleep(Duration::from_millis(10 * n)).await;
        let mut watch = handle.watch(());
        assert_eq!(watch.next().await, Ok(0));
        watch.next().await
    };

    let write = async {
        sleep_secs(2).await;
        let before = QUERY_COUNTS[1].load(Ordering::Relaxed);
        sleep_secs(60).await;
        let queries = QUERY_COUNTS[1].load(Ordering::Relaxed) - before;
        handle.write(1).await.unwrap();
        queries
    };

    let (events, queries) = tokio::join!(join_all((0..WATCHERS).map(watch)), write);
    assert!(events.into_iter().all(|events| events == Ok(1)));
    assert!(queries < 10, "{queries} queries in a minute without a change");
}

/// Calls `next` until it succeeds, and cancels each call after 50 ms.
async fn next_despite_cancellation<T>(mut next: impl AsyncFnMut() -> Result<T, Error>) -> T {
    for _ in 0..200 {
        let tick = pin!(TokioRuntime::sleep(Duration::from_millis(50)));
        if let Either::Left((result, _)) = select(pin!(next()), tick).await {
            return result.unwrap();
        }
    }
    panic!("no call completed");
}

/// A `select!` loop with a frequent tick cancels every call before its response arrives.
#[tokio::test(start_paused = true)]
async fn client_feeds_progress_if_calls_are_cancelled_within_a_round_trip() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, KEY, 1).await.unwrap();
    cluster.network.delay(Duration::from_millis(60));
    let client = cluster.client::<Ledger>();

    let mut watch = client.watch(KEY);
    assert_eq!(next_despite_cancellation(async || watch.next().await).await, 1);
    let mut changes = client.changes(watch.position());
    cluster.increment(leader, KEY, 1).await.unwrap();

    assert_eq!(next_despite_cancellation(async || watch.next().await).await, 2);
    let change = next_despite_cancellation(async || changes.next().await).await;
    assert_eq!(change.position, watch.position());
}

/// Has a query that takes as many milliseconds as its value, and a command with a large response.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Costly(u64);

#[sixbells::state_machine]
impl Costly {
    pub(crate) fn set(&mut self, millis: u64) {
        self.0 = millis;
    }

    pub(crate) fn produce(&mut self, mebibytes: usize) -> bytes::Bytes {
        vec![0; mebibytes << 20].into()
    }

    #[expect(clippy::disallowed_methods, reason = "stands for a long scan")]
    pub(crate) fn get(&self) -> u64 {
        std::thread::sleep(Duration::from_millis(self.0));
        self.0
    }
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn watch_delivers_a_result_that_outlasts_its_poll() {
    let mut cluster = TcpCluster::<Costly>::new(3);
    cluster.start_all(&|builder| builder).await;
    let client = Client::<Costly>::connect(&cluster.addrs, ClientConfig::default()).await.unwrap();
    let mut watch = CostlyHandle::from(client).get().watch();
    assert_eq!(with_retries(async || watch.next().await).await, 0);

    // A node holds a poll for 4 s.
    CostlyHandle::from(cluster.client().await).set(4_200).await.unwrap();
    let next = async {
        loop {
            match watch.next().await {
                Err(error) if error.is_retryable() => {}
                result => return result,
            }
        }
    };
    assert_eq!(TokioRuntime::timeout(Duration::from_mins(1), next).await.ok(), Some(Ok(4_200)));
}

#[tokio::test(start_paused = true)]
async fn change_that_is_too_large_to_send_can_be_skipped() {
    let cluster = MemoryCluster::<Costly>::start().await.unwrap();
    let costly = CostlyHandle::from(cluster.node(cluster.leader().await.unwrap()).handle());
    costly.produce(33).await.unwrap();
    costly.set(0).await.unwrap();

    let error = cluster.client().changes(0).next().await.map(drop).unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::Gone), "{error}");
    let next = cluster.client().changes(error.resume_from().unwrap()).next().await.unwrap();
    assert_matches!(next.command, CostlyCommand::Set { millis: 0 });
}
