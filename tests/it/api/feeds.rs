//! Tests that a change feed gives up only on a change that is lost, and that a watch misses nothing.

#![expect(clippy::disallowed_types, reason = "an application may return a hash set")]

use std::{
    collections::{BTreeSet, HashSet},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sixbells::{
    At, Changes, Config, Error, MemoryCluster, Refusal, StateMachine, Time,
    runtime::{AsyncRuntime, TokioRuntime},
};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Desk {
    count: u64,
    alarm: Option<Time>,
}

/// Compares equal to every other job, as in a heap of jobs with one priority.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Job(u64);

impl PartialEq for Job {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[sixbells::state_machine]
impl Desk {
    pub(crate) fn add(&mut self, _padding: Bytes) -> u64 {
        self.count += 1;
        self.count
    }

    pub(crate) fn unserializable(&mut self) -> SystemTime {
        SystemTime::UNIX_EPOCH - Duration::from_secs(1)
    }

    pub(crate) fn set_alarm(&mut self, at: &At) {
        self.alarm = Some(at.time() + Duration::from_millis(100));
    }

    pub(crate) fn has_alarm(&self) -> bool {
        self.alarm.is_some()
    }

    pub(crate) fn next_job(&self) -> Job {
        Job(self.count)
    }

    pub(crate) fn labels(&self) -> HashSet<u8> {
        (0..50).collect()
    }

    fn due(&self) -> Option<Time> {
        self.alarm
    }

    fn tick(&mut self, _: &At) {
        self.alarm = None;
    }
}

async fn start() -> (MemoryCluster<Desk>, DeskHandle) {
    let cluster = MemoryCluster::start().await.unwrap();
    let desk = cluster.client().into();
    (cluster, desk)
}

/// Makes the nodes forget their changes, by restarting them together from new snapshots.
async fn restart_from_snapshots(cluster: &mut MemoryCluster<Desk>, nodes: &[u64]) {
    for node in nodes {
        cluster.node(*node).read_with(|_| ()).await.unwrap();
        cluster.node(*node).snapshot().await.unwrap();
    }
    nodes.iter().for_each(|node| cluster.stop(*node));
    for node in nodes {
        cluster.restart(*node).await.unwrap();
    }
    cluster.leader().await.unwrap();
}

/// Returns the position of the next change, and retries as a consumer would.
async fn next_position<S: StateMachine>(changes: &mut Changes<S>) -> Result<u64, Error> {
    let retries = async {
        loop {
            match changes.next().await {
                Err(error) if error.is_retryable() => {
                    TokioRuntime::sleep(Duration::from_millis(100)).await;
                }
                result => return result.map(|change| change.position),
            }
        }
    };
    TokioRuntime::timeout(Duration::from_mins(2), retries).await.expect("the feed makes progress")
}

/// Returns a cluster in which only node 3 has the one change, and is cut off.
async fn start_with_change_on_isolated_node() -> MemoryCluster<Desk> {
    let (mut cluster, desk) = start().await;
    desk.add(Bytes::new()).await.unwrap();
    cluster.node(3).read_with(|_| ()).await.unwrap();
    cluster.isolate(3);
    cluster.leader().await.unwrap();
    restart_from_snapshots(&mut cluster, &[1, 2]).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn feed_waits_for_a_briefly_unreachable_node() {
    let cluster = start_with_change_on_isolated_node().await;
    let mut feeds = [cluster.client().changes(0), cluster.node(1).handle().changes(0)];
    for changes in &mut feeds {
        let error = changes.next().await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    }

    cluster.heal();
    for changes in &mut feeds {
        next_position(changes).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn feed_gives_up_on_a_dead_node_and_says_where_to_resume() {
    let cluster = start_with_change_on_isolated_node().await;
    let desk = DeskHandle::from(cluster.client());
    desk.add(Bytes::new()).await.unwrap();

    for handle in [cluster.client().into(), cluster.node(1).handle()] {
        let error = next_position(&mut handle.changes(0)).await.unwrap_err();
        assert_eq!(error.refusal(), Some(Refusal::Gone), "{error}");
        let change = handle.changes(error.resume_from().unwrap()).next().await.unwrap();
        assert_eq!(change.response, DeskResponse::Add(2));
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_that_has_seen_every_command_survives_timers_and_a_restart() {
    let (mut cluster, desk) = start().await;
    desk.set_alarm().await.unwrap();
    let position = next_position(&mut cluster.client().changes(0)).await.unwrap();
    let mut has_alarm = desk.has_alarm().watch();
    while has_alarm.next().await.unwrap() {}

    restart_from_snapshots(&mut cluster, &[1, 2, 3]).await;
    desk.add(Bytes::new()).await.unwrap();
    next_position(&mut cluster.client().changes(position)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn gone_resumes_at_the_oldest_retained_change() {
    let cluster = MemoryCluster::<Desk>::start_with(|node| {
        node.config(Config { feed_keep_bytes: 35_000, ..Config::default() })
    });
    let cluster = cluster.await.unwrap();
    for _ in 0..10 {
        DeskHandle::from(cluster.client()).add(vec![0; 10_000].into()).await.unwrap();
    }
    join_all((1..=3).map(|node| cluster.node(node).read_with(|_| ()))).await;

    for handle in [cluster.client().into(), cluster.node(1).handle()] {
        let oldest = handle.changes(0).next().await.unwrap_err().resume_from().unwrap();
        assert_eq!(handle.changes(oldest).next().await.unwrap().response, DeskResponse::Add(8));
    }
}

#[tokio::test(start_paused = true)]
async fn change_without_a_response_can_be_skipped() {
    let (cluster, desk) = start().await;
    assert_eq!(desk.unserializable().await.unwrap_err().was_applied(), Some(true));
    desk.add(Bytes::new()).await.unwrap();

    let error = cluster.client().changes(0).next().await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::Gone), "{error}");
    let change = cluster.client().changes(error.resume_from().unwrap()).next().await.unwrap();
    assert_eq!(change.response, DeskResponse::Add(1));
}

#[tokio::test(start_paused = true)]
async fn feed_retains_a_burst_of_large_commands() {
    let (cluster, desk) = start().await;
    let padding = Bytes::from(vec![0; 1_000_000]);
    let written = join_all((0..24).map(async |_| desk.add(padding.clone()).await.unwrap())).await;

    let mut changes = cluster.client().changes(0);
    for count in BTreeSet::from_iter(written) {
        assert_eq!(changes.next().await.unwrap().response, DeskResponse::Add(count));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn watch_ignores_eq_and_the_order_of_hash_sets() {
    let (_cluster, desk) = start().await;
    let mut jobs = desk.next_job().watch();
    let mut labels = desk.labels().watch();
    assert_eq!(jobs.next().await.unwrap().0, 0);
    labels.next().await.unwrap();

    desk.add(Bytes::new()).await.unwrap();
    let limit = Duration::from_secs(30);
    assert_eq!(TokioRuntime::timeout(limit, jobs.next()).await.unwrap().unwrap().0, 1);
    TokioRuntime::timeout(limit, labels.next()).await.unwrap_err();
}
