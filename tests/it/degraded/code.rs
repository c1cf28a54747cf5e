//! Tests state machines whose `apply`, `query` or `tick` takes longer than the election timeout.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use sixbells::{
    At, Client, ClientConfig, Node, StateMachine, Table, Time,
    runtime::{AsyncRuntime, TokioRuntime},
    why::Cause,
};
use tempfile::TempDir;
use tracing::instrument::WithSubscriber;

use crate::support::{TcpCluster, eventually, logging, real_time, with_retries};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Slow(u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Add,
    Rebuild {
        ms: u64,
    },
    /// Blocks until [`IS_STUCK`] is cleared, or for a minute.
    GetStuck,
}

static IS_STUCK: AtomicBool = AtomicBool::new(false);

/// Simulates CPU-bound work by blocking the thread for `ms` milliseconds.
#[expect(clippy::disallowed_methods, reason = "simulates blocking application code on a real node")]
fn block_thread(ms: u64) {
    thread::sleep(Duration::from_millis(ms));
}

/// Blocks the thread while `condition` holds, but at most for a minute.
fn block_thread_while(condition: impl Fn() -> bool) {
    for _ in (0..6_000).take_while(|_| condition()) {
        block_thread(10);
    }
}

impl StateMachine for Slow {
    type Command = Command;
    type Response = u64;
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, command: Command) -> u64 {
        match command {
            Command::Add => {}
            Command::Rebuild { ms } => block_thread(ms),
            Command::GetStuck => {
                IS_STUCK.store(true, Ordering::Relaxed);
                block_thread_while(|| IS_STUCK.load(Ordering::Relaxed));
            }
        }
        self.0 += 1;
        self.0
    }

    fn query(&self, ms: u64) -> u64 {
        block_thread(ms);
        self.0
    }
}

/// Heartbeats must not wait for application code, or every slow command would cause an election.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn slow_command_or_query_causes_no_election() {
    let cluster = TcpCluster::<Slow>::start(3, real_time::cluster_config()).await;
    let nodes = Vec::from_iter(cluster.nodes.values());
    nodes[0].handle().write(Command::Add).await.unwrap();
    let is_leader = |node: &&Node<Slow>| node.status().leads_a_quorum(Duration::from_secs(1));
    eventually("a leader is elected", || nodes.iter().any(is_leader)).await;
    let leader = nodes.iter().copied().find(is_leader).unwrap();
    let (term, handle) = (leader.status().term, leader.handle());

    // A follower campaigns after at most 4 s: the lease plus the election timeout.
    handle.write(Command::Rebuild { ms: 5_000 }).await.unwrap();
    assert_eq!(handle.read(5_000).await, Ok(2));

    // The node now expects application code to block, and must also cope with concurrent calls.
    let (write, read) =
        tokio::join!(handle.write(Command::Rebuild { ms: 4_200 }), handle.read(3_600));
    assert!(write.is_ok() && read.is_ok(), "{write:?} {read:?}");

    for node in &nodes {
        assert_eq!(node.status().term, term, "no election took place");
    }

    let why = leader.why().await;
    let found = why.findings.iter().find(|found| found.cause == Cause::SlowCode);
    assert!(found.is_some_and(|found| found.summary.contains("took")), "{why}");
}

#[tokio::test]
async fn query_that_waits_for_slow_apply_is_not_reported() {
    let dir = TempDir::new().unwrap();
    let node = real_time::single_node::<Slow>(dir.path()).start().await.unwrap();
    let handle = node.handle();
    with_retries(async || handle.write(Command::Add).await).await;
    let before = handle.read_local(0).await;
    let read = async {
        // The query takes a moment, so that its warning would replace the one about `apply`.
        while handle.read_local(10).await == before {
            block_thread(10);
            tokio::task::yield_now().await;
        }
    };
    tokio::join!(handle.write(Command::Rebuild { ms: 500 }), read).0.unwrap();
    assert!(!node.status().to_string().contains("`query` took"), "{}", node.status());
}

/// A read that blocked its thread would stall the application's other tasks and its timeouts.
#[tokio::test]
async fn local_reads_wait_for_slow_apply_without_blocking_the_caller() {
    let dir = TempDir::new().unwrap();
    let builder = real_time::single_node::<Slow>(dir.path()).catch_panics(false);
    let node = builder.start().await.unwrap();
    let handle = node.handle();
    handle.write(Command::Add).await.unwrap();
    assert_eq!(handle.read_within(real_time::TIMEOUT, 0).await, Ok(1));

    let write = TokioRuntime::spawn(handle.write(Command::GetStuck));
    eventually("`apply` is stuck", || IS_STUCK.load(Ordering::Relaxed)).await;

    let mut reads = [
        handle.read_local(0).boxed(),
        handle.read_within(real_time::TIMEOUT, 0).boxed(),
        handle.read_with_age(0).map(|aged| Ok(aged?.answer)).boxed(),
    ];
    for read in &mut reads {
        let result = TokioRuntime::timeout(Duration::from_millis(20), read).await;
        assert!(result.is_err(), "the read blocked until `apply` returned: {result:?}");
    }

    IS_STUCK.store(false, Ordering::Relaxed);
    for read in reads {
        assert_eq!(read.await, Ok(2));
    }
    write.await.unwrap().unwrap();
}

/// A state machine whose `apply` holds the lock until [`RACE_IS_ON`] is cleared, or for a minute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Racing;

/// A query whose encoding waits until `apply` holds the lock. Its read has begun by then.
#[derive(Clone, Debug, Deserialize)]
struct RacingQuery;

static QUERY_IS_ENCODED: AtomicBool = AtomicBool::new(false);
static APPLY_HOLDS_LOCK: AtomicBool = AtomicBool::new(false);
static RACE_IS_ON: AtomicBool = AtomicBool::new(false);

impl Serialize for RacingQuery {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if RACE_IS_ON.load(Ordering::SeqCst) {
            QUERY_IS_ENCODED.store(true, Ordering::SeqCst);
            block_thread_while(|| !APPLY_HOLDS_LOCK.load(Ordering::SeqCst));
        }
        serializer.serialize_unit_struct("RacingQuery")
    }
}

impl StateMachine for Racing {
    type Command = ();
    type Response = ();
    type Query = RacingQuery;
    type Answer = ();

    fn apply(&mut self, (): ()) {
        APPLY_HOLDS_LOCK.store(true, Ordering::SeqCst);
        block_thread_while(|| RACE_IS_ON.load(Ordering::SeqCst));
        APPLY_HOLDS_LOCK.store(false, Ordering::SeqCst);
    }

    fn query(&self, _: RacingQuery) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_that_starts_during_a_local_read_does_not_block_the_caller() {
    let dir = TempDir::new().unwrap();
    let builder = real_time::single_node::<Racing>(dir.path()).catch_panics(false);
    let node = builder.start().await.unwrap();
    let handle = node.handle();
    handle.write(()).await.unwrap();

    RACE_IS_ON.store(true, Ordering::SeqCst);
    let write = handle.write(());
    let write = TokioRuntime::spawn(async {
        eventually("the read has begun", || QUERY_IS_ENCODED.load(Ordering::SeqCst)).await;
        write.await
    });
    let mut read = handle.read_local(RacingQuery).boxed();
    while !QUERY_IS_ENCODED.load(Ordering::SeqCst) {
        assert!((&mut read).now_or_never().is_none(), "the read blocked until `apply` returned");
    }

    RACE_IS_ON.store(false, Ordering::SeqCst);
    read.await.unwrap();
    write.await.unwrap().unwrap();
}

/// A state machine with slow queries that return how many queries have started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Scans;

static SCANS: AtomicU64 = AtomicU64::new(0);

impl StateMachine for Scans {
    type Command = ();
    type Response = ();
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, (): ()) {}

    fn query(&self, ms: u64) -> u64 {
        let count = SCANS.fetch_add(1, Ordering::Relaxed) + 1;
        block_thread(ms);
        count
    }
}

/// A client must not resend a query that is still running, or copies would pile up and none would
/// return in time.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn client_does_not_resend_slow_query() {
    let cluster = TcpCluster::<Scans>::start(2, real_time::stable_leader_config()).await;
    with_retries(async || cluster.node(1).handle().write(()).await).await;

    let config =
        ClientConfig { attempt_timeout: Duration::from_secs(3), ..real_time::client_config() };
    // Try both addresses, to cover both the leader and the follower.
    for (before, addr) in [0, 3].into_iter().zip(&cluster.addrs) {
        let client = Client::<Scans>::connect([addr], config.clone()).await.unwrap();
        assert_eq!(client.read(3_300).await, Ok(before + 1));
        assert_eq!(client.read_local(3_300).await, Ok(before + 2));
        assert_eq!(client.read_within(Duration::from_mins(1), 3_300).await, Ok(before + 3));
    }
}

/// A state machine with a table, whose query acts as a barrier. It returns true once the given
/// number of queries and commands have started, or false after a minute.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Meeting(Table<u64, ()>);

static STARTED_CALLS: AtomicU64 = AtomicU64::new(0);

impl StateMachine for Meeting {
    type Command = u64;
    type Response = ();
    type Query = u64;
    type Answer = bool;

    fn apply(&mut self, key: u64) {
        self.0.insert(key, ());
        STARTED_CALLS.fetch_add(1, Ordering::Relaxed);
    }

    fn query(&self, count: u64) -> bool {
        STARTED_CALLS.fetch_add(1, Ordering::Relaxed);
        block_thread(300);
        (0..6_000)
            .inspect(|_| block_thread(10))
            .any(|_| STARTED_CALLS.load(Ordering::Relaxed) >= count)
    }
}

/// A scan must not block writes, even before the table's first checkpoint. Scans that a client
/// sends together must run concurrently.
#[tokio::test]
async fn scan_blocks_neither_writes_nor_other_scans() {
    let mut cluster = TcpCluster::<Meeting>::new(1);
    // A trial would count each command twice.
    cluster.start_all(&|builder| builder.catch_panics(false)).await;
    let client = cluster.client().await;
    client.write(1).await.unwrap();

    let write = async {
        eventually("the scan has started", || STARTED_CALLS.load(Ordering::Relaxed) == 2).await;
        client.write(2).await
    };
    assert_eq!(tokio::join!(client.read(3), write), (Ok(true), Ok(())));
    assert_eq!(tokio::join!(client.read(5), client.read(5)), (Ok(true), Ok(true)));
}

/// A state machine that schedules a slow `tick` after every command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Untidy(bool);

impl StateMachine for Untidy {
    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = bool;

    fn apply(&mut self, _command: Command) {
        self.0 = true;
    }

    fn due(&self) -> Option<Time> {
        self.0.then(Time::default)
    }

    fn tick(&mut self, _at: &At) {
        block_thread(300);
        self.0 = false;
    }

    fn query(&self, (): ()) -> bool {
        self.0
    }
}

/// The warning must not blame `apply` or the command that happens to follow the tick.
#[tokio::test]
async fn slow_tick_warning_names_tick() {
    let dir = TempDir::new().unwrap();
    let node = real_time::single_node::<Untidy>(dir.path()).start().await.unwrap();
    with_retries(async || node.handle().write(Command::Add).await).await;
    let slow = || node.status().warnings.into_iter().find(|warning| warning.contains("took"));
    eventually("the node warns", || slow().is_some()).await;
    assert!(slow().unwrap().starts_with("`tick` took"), "{}", node.status());
}

/// A state machine whose slow commands and queries are strings, which are encoded like variants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Tokens;

impl StateMachine for Tokens {
    type Command = String;
    type Response = ();
    type Query = String;
    type Answer = ();

    fn apply(&mut self, _token: String) {
        block_thread(300);
    }

    fn query(&self, _token: String) {
        block_thread(300);
    }
}

/// The admin port shows the warnings to anyone who can reach it.
#[tokio::test]
async fn slow_call_warning_shows_no_value() {
    let dir = TempDir::new().unwrap();
    let node = real_time::single_node::<Tokens>(dir.path()).start().await.unwrap();
    let warns_of = |method: &str| node.status().warnings.iter().any(|it| it.starts_with(method));

    with_retries(async || node.handle().write("hunter2".into()).await).await;
    eventually("the node warns of the command", || warns_of("`apply` took")).await;
    assert!(!node.status().to_string().contains("hunter2"), "{}", node.status());

    node.handle().read("hunter2".into()).await.unwrap();
    eventually("the node warns of the query", || warns_of("`query` took")).await;
    assert!(!node.status().to_string().contains("hunter2"), "{}", node.status());
}

/// A state machine whose `apply` blocks on each node that has run the query `true`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Gated {
    /// With a table, shutdown waits for the state lock.
    rows: Table<u64, ()>,
    #[serde(skip)]
    is_gated: Arc<AtomicBool>,
}

static IS_GATE_OPEN: AtomicBool = AtomicBool::new(false);

/// Blocks until the gate is open. Opens it after a minute, so that a failing test ends.
fn wait_at_gate() {
    for _ in (0..600).take_while(|_| !IS_GATE_OPEN.load(Ordering::Relaxed)) {
        block_thread(100);
    }
    IS_GATE_OPEN.store(true, Ordering::Relaxed);
}

impl StateMachine for Gated {
    type Command = u64;
    type Response = ();
    type Query = bool;
    type Answer = ();

    fn apply(&mut self, key: u64) {
        if self.is_gated.load(Ordering::Relaxed) {
            wait_at_gate();
        }
        self.rows.insert(key, ());
    }

    fn query(&self, is_gated: bool) {
        self.is_gated.store(is_gated, Ordering::Relaxed);
    }
}

/// Unlike a simulated cost, a real call holds the state lock and a worker thread.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn blocked_leader_steps_down_and_shuts_down_despite_blocked_log() {
    let mut cluster = TcpCluster::<Gated>::start(3, real_time::config()).await;
    let mut nodes = Vec::from_iter(std::mem::take(&mut cluster.nodes).into_values());
    with_retries(async || nodes[0].handle().write(1).await).await;

    let leader = with_retries(async || {
        let leader =
            nodes.iter().position(|node| node.status().leads_a_quorum(Duration::from_secs(1)));
        leader.ok_or(sixbells::Error::NotLeader { leader: None })
    })
    .await;

    let blocked = nodes.remove(leader);
    blocked.snapshot().await.unwrap();
    blocked.handle().read_local(true).await.unwrap();
    with_retries(async || nodes[0].handle().write(2).await).await;

    let blocked_log = tracing_subscriber::fmt().with_writer(|| {
        wait_at_gate();
        std::io::sink()
    });
    blocked.shutdown().with_subscriber(logging::isolated(blocked_log)).await;
    assert!(!IS_GATE_OPEN.swap(true, Ordering::Relaxed), "the write or the shutdown waited");
}
