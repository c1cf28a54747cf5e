//! Tests that a panic in a background task stops the node, so that its process can be restarted.

use std::{
    future::pending,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use sixbells::{
    Config, Role, StopReason,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{FlushCallback, LogId, LogState, LogStore, MemoryLog, Record, Vote},
    transport::{Kind, Lane},
};
use tracing::{
    Level,
    dispatcher::{self, DefaultGuard},
};

use crate::support::{Call, Cluster, EventualCluster, Hosts, intercept, logging, with_retries};

/// Holds the ID of the node that panics next, or 0.
#[derive(Clone, Debug, Default)]
struct Trigger(Arc<AtomicU64>);

impl Trigger {
    fn arm(&self, node: u64) {
        self.0.store(node, SeqCst);
    }

    fn panic_if_armed(&self, node: u64) {
        assert!(self.0.compare_exchange(node, 0, SeqCst, SeqCst).is_err(), "injected panic");
    }

    /// Returns a trigger for the task that makes the next matching call.
    fn on_call(hosts: &mut Hosts, matches: fn(&Call) -> bool) -> Self {
        let trigger = Self::default();
        let shared = trigger.clone();
        hosts.wrap_transport = Arc::new(move |node, transport| {
            let trigger = shared.clone();
            intercept(transport, move |call| {
                if matches(&call) {
                    trigger.panic_if_armed(node);
                }
                async move { call.send().await }
            })
        });
        trigger
    }
}

/// Panics in `append`, which openraft calls from its main task.
#[derive(Debug)]
struct PanickingLog {
    log: MemoryLog,
    node: u64,
    trigger: Trigger,
}

impl LogStore for PanickingLog {
    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.trigger.panic_if_armed(self.node);
        self.log.append(records, done);
    }

    fn state(&self) -> LogState {
        self.log.state()
    }

    fn read(&self, range: Range<u64>, max: u64) -> io::Result<Vec<Record>> {
        self.log.read(range, max)
    }

    fn read_recent(&self, range: Range<u64>, max: u64) -> Option<Vec<Record>> {
        self.log.read_recent(range, max)
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.log.save_vote(vote, done);
    }

    fn save_committed(&self, committed: LogId) {
        self.log.save_committed(committed);
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.log.truncate_after(last, done);
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.log.purge(upto, done);
    }
}

async fn assert_panicked(run: impl Future<Output = Result<(), StopReason>> + Send) {
    let stopped = TokioRuntime::timeout(Duration::from_secs(20), run).await;
    let reason = stopped.expect("the node kept running").unwrap_err();
    assert!(reason.to_string().contains("a background task panicked"), "{reason}");
    assert!(reason.restart_helps());
}

/// Makes the leader panic during a write. It must stop, and return after a restart.
async fn assert_leader_stops(mut cluster: Cluster, trigger: &Trigger) {
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.increment(follower, 1, 1).await.unwrap();
    trigger.arm(leader);
    let _any_outcome = cluster.increment(follower, 2, 1).await;

    let node = cluster.node(leader);
    assert_panicked(async {
        node.stopped().await;
        assert!(!node.alive().is_ok());
        assert_eq!(node.status().role, Role::Stopped);
        node.run_until(pending::<()>()).await
    })
    .await;

    with_retries(async || cluster.increment(follower, 1, 1).await).await;
    cluster.crash(leader).await;
    cluster.start_node(leader).await;
    assert_eq!(cluster.converged_value(1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_main_raft_task_stops_the_node() {
    let mut cluster = Cluster::new(3, Config::default());
    let trigger = Trigger::default();
    for node in 1..=3 {
        let mut environment = cluster.environment(node);
        let log = cluster.storage[&node].log.clone();
        environment.log = Arc::new(PanickingLog { log, node, trigger: trigger.clone() });
        let started = cluster.builder(node).start_on(environment).await.unwrap();
        cluster.nodes.insert(node, started);
    }
    assert_leader_stops(cluster, &trigger).await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_replication_task_stops_the_node() {
    let mut cluster = Cluster::new(3, Config::default());
    let trigger = Trigger::on_call(&mut cluster, |call| call.lane == Lane::Log);
    cluster.start_all().await;
    assert_leader_stops(cluster, &trigger).await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_maintenance_tick_stops_the_node() {
    let mut cluster = Cluster::new(3, Config::default());
    let trigger = Trigger::on_call(&mut cluster, |call| call.request.kind == Kind::Probe);
    cluster.start_all().await;
    assert_leader_stops(cluster, &trigger).await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_eventual_replication_stops_the_node() {
    let mut cluster = EventualCluster::new(Config::default());
    let trigger = Trigger::on_call(&mut cluster, |call| call.request.kind == Kind::Sync);
    cluster.start_all().await;
    trigger.arm(1);
    assert_panicked(cluster.nodes[&1].run_until(pending::<()>())).await;
    cluster.pay(2, 1).await.unwrap();
}

/// Makes every warning on this thread panic, as a subscriber does whose pipe is closed.
fn close_log() -> DefaultGuard {
    let log = tracing_subscriber::fmt().with_max_level(Level::WARN);
    let log = log.with_writer(|| -> io::Sink { panic!("the log's pipe is closed") });
    dispatcher::set_default(&logging::isolated(log))
}

#[tokio::test(start_paused = true)]
async fn node_stops_although_logging_panics() {
    let mut cluster = Cluster::new(3, Config::default());
    let trigger = Trigger::on_call(&mut cluster, |call| call.request.kind == Kind::Probe);
    cluster.start_all().await;
    let leader = cluster.leader().await;

    let _closed = close_log();
    trigger.arm(leader);

    assert_panicked(cluster.node(leader).run_until(pending::<()>())).await;
}

#[tokio::test(start_paused = true)]
async fn eventual_node_stops_although_logging_panics() {
    let mut cluster = EventualCluster::new(Config::default());
    let trigger = Trigger::on_call(&mut cluster, |call| call.request.kind == Kind::Sync);
    cluster.start_all().await;

    let _closed = close_log();
    trigger.arm(1);

    assert_panicked(cluster.nodes[&1].run_until(pending::<()>())).await;
}
