//! Tests cluster time and state machine timers (`due` and `tick`).

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sixbells::{
    At, Config, ErrorCode, Node, StateMachine, Time,
    runtime::{AsyncRuntime, Runtime, TokioRuntime},
};

use crate::support::{
    Cluster, Hosts, Wait, assert_refused_with, eventually, real_time, sleep_secs, with_retries,
};

/// The active leases with their expiry times, and the number of leases that have expired.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Leases {
    held: BTreeMap<String, Time>,
    ended: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Take(String, Duration);

impl StateMachine for Leases {
    type Command = Take;
    /// When the command was applied, or `None` if the lease is already held.
    type Response = Option<Time>;
    type Query = ();
    type Answer = (usize, u64);

    fn apply(&mut self, command: Take) -> Option<Time> {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, Take(name, length): Take, at: &At) -> Option<Time> {
        if self.held.contains_key(&name) {
            return None;
        }
        self.held.insert(name, at.time() + length);
        Some(at.time())
    }

    fn due(&self) -> Option<Time> {
        self.held.values().min().copied()
    }

    fn tick(&mut self, at: &At) {
        let before = self.held.len();
        self.held.retain(|_, end| *end > at.time());
        self.ended += (before - self.held.len()) as u64;
    }

    fn query(&self, (): ()) -> (usize, u64) {
        (self.held.len(), self.ended)
    }
}

async fn start(dir: &Path) -> Node<Leases> {
    let node = real_time::single_node(dir).start().await.unwrap();
    with_retries(async || node.handle().read(()).await).await;
    node
}

fn wall_time() -> Time {
    Time::from_millis(u64::try_from(TokioRuntime::wall().as_millis()).unwrap())
}

fn acquire(name: &str, ms: u64) -> Take {
    Take(name.into(), Duration::from_millis(ms))
}

/// Timers fire on their own, so an application needs no polling task to expire leases.
#[tokio::test]
async fn lease_expires_without_client_writes() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let leases = node.handle();
    leases.write(acquire("long", 3_600_000)).await.unwrap().unwrap();
    assert_eq!(leases.write(acquire("long", 150)).await, Ok(None));

    let acquired_at = leases.write(acquire("a", 150)).await.unwrap().unwrap();
    let mut wait = Wait::new("the short lease expires");
    while leases.read_local(()).await != Ok((1, 1)) {
        wait.tick().await;
    }
    let again = leases.write(acquire("b", 0)).await.unwrap().unwrap();
    assert!(again >= acquired_at + Duration::from_millis(150), "{acquired_at:?}, {again:?}");
    node.shutdown().await;
}

/// A pending timer must not cause log writes before it is due.
#[tokio::test]
async fn nothing_is_logged_while_nothing_is_due() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    node.handle().write(acquire("a", 3_600_000)).await.unwrap();
    let before = node.status().last_log_index;
    TokioRuntime::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(node.status().last_log_index, before);
    node.shutdown().await;
}

/// A lease that expires while the node is down must not appear to be held after the restart.
#[tokio::test]
async fn timer_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let acquired_at = node.handle().write(acquire("a", 50)).await.unwrap().unwrap();
    let long_acquired_at = node.handle().write(acquire("b", 3_600_000)).await.unwrap().unwrap();
    assert!(acquired_at <= long_acquired_at);

    node.shutdown().await;
    TokioRuntime::sleep(Duration::from_millis(50)).await;
    let node = start(dir.path()).await;

    let after = node.handle().write(acquire("a", 0)).await.unwrap().expect("the lease has expired");
    assert!(after >= acquired_at + Duration::from_millis(50), "{acquired_at:?}, {after:?}");
    assert_eq!(
        node.handle().write(acquire("b", 0)).await,
        Ok(None),
        "the one-hour lease is still held"
    );
    node.shutdown().await;
}

/// Cluster time and pending timers are restored from a snapshot.
#[tokio::test]
async fn timer_is_restored_from_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let acquired_at = node.handle().write(acquire("a", 1_000)).await.unwrap().unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    let node = start(dir.path()).await;
    let restored = node.handle().read_local(()).await;
    // On a busy machine, the restart can outlast the lease.
    let is_due = wall_time() >= acquired_at + Duration::from_secs(1);
    assert!(restored == Ok((1, 0)) || is_due, "{restored:?}");

    let mut wait = Wait::new("the timer fires");
    while node.handle().read_local(()).await != Ok((0, 1)) {
        wait.tick().await;
    }
    node.shutdown().await;
}

/// Eventual mode cannot agree on the position in the order at which a timer fires.
#[tokio::test]
async fn timers_are_rejected_in_eventual_mode() {
    let dir = tempfile::tempdir().unwrap();
    let node = real_time::single_node::<Leases>(dir.path());
    let node = node.start_eventual().await.unwrap();
    let acquired_at = with_retries(async || node.handle().write(acquire("a", 50)).await).await;

    let minute = Duration::from_mins(1);
    assert!(
        acquired_at > Some(wall_time() - minute),
        "expected the operation's timestamp: {acquired_at:?}"
    );

    let error = node.handle().write(acquire("b", 50)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Misconfigured, "only strong mode");

    let why = node.why().await;
    assert_eq!(why.who_leads(), "Not every node accepts writes");
    assert!(why.to_string().contains("has set a timer"), "{why}");
    assert!(!node.ready().is_ok());
    node.shutdown().await;
}

/// A state machine whose timer is always due. It counts its ticks.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Restless {
    next: Time,
    rung: u64,
}

impl StateMachine for Restless {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, (): ()) {}

    fn due(&self) -> Option<Time> {
        Some(self.next)
    }

    fn tick(&mut self, at: &At) {
        self.next = at.time();
        self.rung += 1;
    }

    fn query(&self, (): ()) -> u64 {
        self.rung
    }
}

/// A `tick` that never clears its timer must not make the leader append as fast as it can fsync.
#[tokio::test]
async fn always_due_timer_fires_at_most_every_10_ms() {
    let dir = tempfile::tempdir().unwrap();
    let node = real_time::single_node::<Restless>(dir.path());
    let started = TokioRuntime::wall();
    let node = node.start().await.unwrap();

    let mut wait = Wait::new("50 ticks");
    let count = loop {
        match node.handle().read_local(()).await {
            Ok(count @ 50..) => break count,
            _ => wait.tick().await,
        }
    };

    let elapsed = TokioRuntime::wall() - started;
    assert!(
        elapsed >= Duration::from_millis(9) * (count - 1).try_into().unwrap(),
        "{count} times in {elapsed:?}"
    );
    node.shutdown().await;
}

#[test]
fn time_converts_from_system_time_and_saturates() {
    let mut time = Time::from(UNIX_EPOCH + Duration::from_micros(5_999));
    time += Duration::from_secs(1);
    assert_eq!(time.as_millis(), 1_005);

    time += Duration::MAX;
    assert_eq!(time.as_millis(), u64::MAX);
    assert_eq!(Time::from(UNIX_EPOCH - Duration::from_secs(1)).as_millis(), 0);
}

/// Records the `At::order` of every call. Each command sets a timer that is due at once.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Journal {
    orders: Vec<u64>,
    due: Option<Time>,
}

impl StateMachine for Journal {
    const RELEASE: u32 = 1;
    type Command = u64;
    /// The command, and the time at which it was applied.
    type Response = (u64, Time);
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, command: u64) -> (u64, Time) {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, command: u64, at: &At) -> (u64, Time) {
        self.orders.push(at.order());
        self.due = Some(at.time());
        (command, at.time())
    }

    fn due(&self) -> Option<Time> {
        self.due
    }

    fn tick(&mut self, at: &At) {
        self.orders.push(at.order());
        self.due = None;
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.orders.clone()
    }
}

/// Starts three nodes, and waits until all of them are ready.
async fn start_journals() -> Cluster<Journal> {
    let mut cluster = Cluster::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    eventually("the nodes are ready", || cluster.nodes.values().all(|node| node.ready().is_ok()))
        .await;
    cluster
}

/// Applications use `At::order` as an ID, so a shared one would overwrite a row.
#[tokio::test(start_paused = true)]
async fn tick_and_command_never_share_an_order() {
    let cluster = start_journals().await;
    let journal = cluster.node(cluster.leader().await).handle();
    cluster.network.delay(Duration::from_millis(20));

    // The leader knows of the timer when it proposes the next command.
    for command in 0..5 {
        assert_eq!(journal.write(command).await.unwrap().0, command);
    }

    // The leader knows of no timer, because the command that sets one is still in flight.
    TokioRuntime::sleep(Duration::from_secs(1)).await;
    let pipelined = (0..5).map(async |command| {
        TokioRuntime::sleep(Duration::from_millis(5 * command)).await;
        assert_eq!(journal.write(command).await.unwrap().0, command);
    });
    join_all(pipelined).await;

    for node in cluster.nodes.values() {
        let orders = node.handle().read(()).await.unwrap();
        assert!(orders.len() >= 19, "a tick follows every command: {orders:?}");
        assert!(orders.is_sorted_by(|earlier, later| earlier < later), "{orders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_command_has_a_time_after_a_restart_with_a_member_down() {
    let started = wall_time();
    let mut cluster = start_journals().await;
    // The members exchange their schemas at each maintenance tick.
    sleep_secs(3).await;

    join_all(cluster.nodes.values().map(Node::shutdown)).await;
    cluster.power_cut();
    cluster.start_node(1).await;
    cluster.start_node(2).await;

    let journal = cluster.node(1).handle();
    let (_, time) = with_retries(async || journal.write_once_checked("first", 1).await).await;
    assert!(time >= started, "{time}");
    assert_eq!(cluster.status(1).release, Journal::RELEASE);

    let mut wait = Wait::new("the timer fires");
    while journal.read(()).await.unwrap().len() < 2 {
        wait.tick().await;
    }
}

/// The power fails before the survivors have learned anything about node 3.
#[tokio::test(start_paused = true)]
async fn first_command_has_a_time_while_a_founder_is_down() {
    let started = wall_time();
    let mut cluster = Cluster::<Leases>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    eventually("the cluster forms", || (1..=2).all(|id| cluster.status(id).applied.is_some()))
        .await;
    cluster.power_cut();
    cluster.start_node(1).await;
    cluster.start_node(2).await;

    let leases = cluster.node(1).handle();
    let time =
        with_retries(async || leases.write_once_checked("first", acquire("a", 1_000)).await).await;
    assert!(time >= Some(started), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn timer_follows_the_paused_clock() {
    let node = Node::<Leases>::in_memory().await.unwrap();
    node.handle().write(acquire("a", 30_000)).await.unwrap();

    sleep_secs(29).await;
    assert_eq!(node.handle().read(()).await, Ok((1, 0)));
    sleep_secs(2).await;
    assert_eq!(node.handle().read(()).await, Ok((0, 1)));
}

/// Otherwise a timer would fire late by however long the test had run.
#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "real time must pass while the clock is paused")]
async fn real_time_does_not_move_the_paused_wall_clock() {
    // Reading the clocks takes time too, which can only add to a reading.
    let read_wall = || (0..100).map(|_| TokioRuntime::wall()).min().unwrap();
    let before = read_wall();

    std::thread::sleep(Duration::from_millis(100));

    assert!(read_wall().abs_diff(before) < Duration::from_millis(50));
}
