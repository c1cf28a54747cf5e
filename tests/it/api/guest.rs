//! Tests that sixbells can share a process: its runtimes, metrics, panic hook and working directory.

use std::{
    assert_matches, env,
    pin::Pin,
    process,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Error, EventualNode, Handle,
    runtime::{AsyncRuntime, Runtime as _, TokioRuntime},
    will_catch_panic,
};
use tokio::runtime::{Builder, Runtime};

use crate::support::{
    Cluster, Command, Hosts, Ledger, TcpCluster, eventually, real_time, sleep_secs,
};

const ADD: Command = Command::Add(1, 1);
const MINUTE: Duration = Duration::from_mins(1);

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Runs `call` on a runtime of its own, which then ends.
async fn on_other_runtime<T: Send + 'static>(call: impl Future<Output = T> + Send + 'static) -> T {
    TokioRuntime::blocking(|| new_runtime().block_on(call)).await.unwrap()
}

/// A call that was polled once on a runtime that never runs, as if its thread were blocked.
struct Stalled<F> {
    _call: Pin<Box<F>>,
    runtime: Option<Runtime>,
}

impl<F: Future> Stalled<F> {
    fn new(call: F) -> Self {
        let runtime = new_runtime();
        let mut call = Box::pin(call);
        let entered = runtime.enter();
        assert!(call.as_mut().now_or_never().is_none());
        drop(entered);
        Self { _call: call, runtime: Some(runtime) }
    }
}

impl<F> Stalled<F> {
    fn end_runtime(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl<F> Drop for Stalled<F> {
    fn drop(&mut self) {
        self.end_runtime();
    }
}

async fn finishes<T>(call: impl Future<Output = T> + Send) -> T {
    TokioRuntime::timeout(MINUTE, call).await.expect("another call holds this one up")
}

#[tokio::test]
async fn client_outlives_the_runtimes_that_use_it() {
    let cluster = TcpCluster::<Ledger>::start(1, real_time::config()).await;
    let client = cluster.client().await;
    for sum in 1..=2 {
        let client = client.clone();
        assert_eq!(
            finishes(on_other_runtime(async move { client.write(ADD).await })).await,
            Ok(sum)
        );
    }
    assert_eq!(client.write(ADD).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn client_repeats_a_discovery_whose_runtime_has_ended() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.network.delay(Duration::from_millis(1));
    let client = cluster.client::<Ledger>();
    let mut first = Stalled::new(client.write(ADD));
    first.end_runtime();
    assert_eq!(client.write(ADD).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn reads_at_a_distant_leader_outlive_the_runtime_of_the_first() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.network.delay(Duration::from_millis(20));
    sleep_secs(10).await;
    let leader = cluster.node(cluster.leader().await).handle();
    leader.write(ADD).await.unwrap();

    let mut first = Stalled::new(leader.read(1));
    first.end_runtime();
    assert_eq!(leader.read(1).await, Ok(1));
}

/// The first write negotiates the cluster version, and a node's first opens its session.
#[tokio::test(start_paused = true)]
async fn stalled_first_write_holds_up_no_other() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    for id in [leader, cluster.others(leader)[0]] {
        let handle = cluster.node(id).handle();
        let _first = Stalled::new(handle.write(ADD));
        finishes(handle.write(ADD)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn neglected_write_does_not_block_those_that_wait_for_the_session() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 2, 1).await.unwrap();
    let client = Handle::from(cluster.client::<Ledger>());
    client.read(1).await.unwrap();

    let [mut opener, mut neglected, mut last] = [(); 3].map(|()| client.write(ADD).boxed());
    for write in [&mut opener, &mut neglected, &mut last] {
        assert!(write.now_or_never().is_none());
    }
    assert_eq!((opener.await, last.await), (Ok(1), Ok(2)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn neglected_operations_hold_up_no_other() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.network.delay(Duration::from_millis(1));
    let node = cluster.node(cluster.leader().await);
    node.handle().write(ADD).await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let operation = |kind| -> BoxFuture<'_, ()> {
        match kind {
            0 => node.why().map(drop).boxed(),
            1 => node.remove(77).map(Result::unwrap).boxed(),
            2 => node.backup(&backup).map(|backup| drop(backup.unwrap())).boxed(),
            _ => node.while_leading(|_| async {}).boxed(),
        }
    };
    for kind in 0..4 {
        for polls in 1..6 {
            let mut neglected = operation(kind);
            for _ in 0..polls {
                if (&mut neglected).now_or_never().is_some() {
                    break;
                }
                sleep_secs(1).await;
            }
            // A leader task starts under the lock of membership changes.
            finishes(operation(if kind == 3 { 1 } else { kind })).await;
            sleep_secs(1).await;
        }
    }
}

#[tokio::test]
async fn eventual_member_is_served_after_the_runtime_that_added_it_has_ended() {
    let cluster = TcpCluster::<Ledger>::new(1);
    let first = cluster.builder(1).start_eventual().await.unwrap();
    let address = real_time::free_ports(1).remove(0);
    let second = cluster
        .builder(2)
        .peers([(1, &cluster.addrs[0]), (2, &address)])
        .start_eventual()
        .await
        .unwrap();

    let first = on_other_runtime(async move { first.add(2, address).await.map(|()| first) }).await;
    let first: EventualNode<Ledger> = first.unwrap();
    first.handle().write(ADD).await.unwrap();
    finishes(async {
        while second.handle().read_local(1).await != Ok(1) {
            TokioRuntime::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs(u64);

#[sixbells::state_machine]
impl Jobs {
    pub(crate) fn put(&mut self) {
        self.0 += 1;
    }

    #[waits_for(ready)]
    pub(crate) fn take(&mut self) -> bool {
        let has_job = self.0 > 0;
        self.0 -= u64::from(has_job);
        has_job
    }

    pub(crate) fn ready(&self) -> u64 {
        self.0
    }
}

/// Returns whether a waiter on another runtime gets a job, behind one that is stalled.
async fn take_behind_a_stalled_waiter(jobs: JobsHandle, ends_runtime: bool) -> Result<bool, Error> {
    let mut first = Stalled::new(jobs.take().wait(10 * MINUTE).into_future());
    if ends_runtime {
        first.end_runtime();
    }

    let waiter = jobs.clone();
    finishes(on_other_runtime(async move {
        let mut take = waiter.take().wait(10 * MINUTE).into_future().boxed();
        assert!((&mut take).now_or_never().is_none());
        waiter.put().await?;
        take.await
    }))
    .await
}

#[tokio::test]
async fn waiter_gets_its_turn_behind_one_on_a_stalled_or_ended_runtime() {
    let cluster = TcpCluster::<Jobs>::start(3, real_time::cluster_config()).await;
    let leader = cluster.leader().await;
    let handles = [leader, leader % 3 + 1].map(|id| cluster.node(id).handle());
    for handle in handles.into_iter().chain([cluster.client().await.into()]) {
        let jobs = JobsHandle::from(handle);
        // A client's connections stay on the runtime of its first call.
        jobs.put().await.unwrap();
        jobs.take().await.unwrap();
        for ends_runtime in [false, true] {
            assert_eq!(take_behind_a_stalled_waiter(jobs.clone(), ends_runtime).await, Ok(true));
        }
    }
}

/// Returns the lines of `page` that have a value of the metric `name`.
fn series<'a>(page: &'a str, name: &str) -> Vec<&'a str> {
    page.lines().filter_map(|line| line.strip_prefix("sixbells_")?.strip_prefix(name)).collect()
}

#[tokio::test(start_paused = true)]
async fn gauges_describe_the_node_that_serves_them() {
    let mut leaderless = Cluster::new(3, Config::default());
    leaderless.start_node(1).await;
    let healthy = Cluster::start(3, Config::default()).await;
    let leader = healthy.node(healthy.leader().await);
    let mut hosts = Hosts::new(2, Config::default());
    let eventual = hosts.start_eventual::<Ledger>(1).await;
    let _peer = hosts.start_eventual::<Ledger>(2).await;
    eventually("the leader is ready", || leader.ready().is_ok()).await;
    sleep_secs(3).await;

    let pages = [leaderless.node(1).metrics(), leader.metrics(), eventual.metrics()];
    let values = |name| pages.each_ref().map(|page| series(page, name).concat());
    let counts = |name| pages.each_ref().map(|page| series(page, name).len());
    assert_eq!(values("raft_has_leader"), [" 0", " 1", ""]);
    assert_eq!(values("raft_term"), [" 0", &format!(" {}", leader.status().term), ""]);
    assert_eq!(values("ready"), [" 0", " 1", " 1"]);
    assert_eq!(values("memory_low"), [" 0"; 3]);
    assert_eq!(counts("raft_replication_lag_entries{peer="), [0, 3, 0]);
    assert_eq!(counts("eventual_promise_age_seconds{peer=\"2\"}"), [0, 0, 1]);
    assert_eq!(counts("start_time_seconds"), [1; 3]);
}

/// Reports what a panic hook would learn from `will_catch_panic`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Probe;

/// Counts the synthetic values of schema detection for which a hook would have ended the process.
static UNCAUGHT_SAMPLES: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "String")]
struct Seat(String);

impl From<String> for Seat {
    fn from(text: String) -> Self {
        UNCAUGHT_SAMPLES.fetch_add(u64::from(text != "3/4" && !will_catch_panic()), Relaxed);
        Self(text)
    }
}

#[sixbells::state_machine]
impl Probe {
    pub(crate) fn in_apply(&mut self, _seat: Seat) {
        assert!(will_catch_panic());
    }

    pub(crate) fn in_query(&self) -> bool {
        will_catch_panic()
    }

    pub(crate) fn fail(&self) {
        panic!("the query panics as the test requested");
    }
}

#[tokio::test(start_paused = true)]
async fn panic_hook_can_tell_which_panics_are_caught() {
    let mut hosts = Hosts::new(1, Config::default());
    let strong = hosts.start::<Probe>(1).await;
    let eventual = EventualNode::<Probe>::in_memory().await.unwrap();

    for probe in [strong.handle(), eventual.handle()].map(ProbeHandle::from) {
        probe.in_apply(Seat("3/4".into())).await.unwrap();
        assert_eq!(probe.in_query().local().await, Ok(true));
        probe.fail().local().await.unwrap_err();
        assert!(!will_catch_panic(), "the application's own panics are not caught");
    }
    assert_eq!(UNCAUGHT_SAMPLES.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn error_for_a_large_command_suggests_bytes() {
    let cluster = Cluster::start(1, Config::default()).await;
    let command = Command::Padding("x".repeat(cluster.config.command_bytes_max));
    let error = cluster.node(1).handle().write(command).await.unwrap_err();
    assert_matches!(&error, Error::TooLarge(text) if text.text.contains("`bytes::Bytes`"));
    assert!(error.to_string().contains("`command_bytes_max`"), "{error}");
}

#[tokio::test]
async fn relative_data_dir_survives_a_change_of_directory() {
    const IS_CHILD: &str = "GUEST_TEST_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        let node = real_time::single_node::<Ledger>("data").start().await.unwrap();
        env::set_current_dir("other").unwrap();
        node.handle().write(ADD).await.unwrap();
        finishes(node.snapshot()).await.unwrap();

        let leave = |_, _| env::set_current_dir(env::temp_dir()).unwrap();
        return drop(finishes(node.backup_with("backup", leave)).await.unwrap());
    }

    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("other")).unwrap();
    let mut child = process::Command::new(env::current_exe().unwrap());
    child.arg("relative_data_dir_survives").env(IS_CHILD, "1").current_dir(dir.path());
    let output = child.output().unwrap();
    assert!(output.status.success() && dir.path().join("data").exists(), "{output:?}");
    assert!(dir.path().join("other/backup").exists());
}

#[tokio::test(start_paused = true)]
async fn neglected_shutdown_does_not_hold_up_another() {
    let mut cluster = Cluster::<Ledger>::on(Hosts::new(1, Config::default()));
    cluster.start_all().await;

    let mut neglected = Box::pin(cluster.node(1).shutdown());
    assert!(neglected.as_mut().now_or_never().is_none());
    finishes(cluster.node(1).shutdown()).await;
    assert_matches!(cluster.node(1).handle().write(ADD).await, Err(Error::Stopped(_)));
}
