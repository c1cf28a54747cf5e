//! Tests that every kind of call leaves a failed node in time, even if its caller keeps cancelling.

use std::time::Duration;

use futures_util::future::join_all;
use sixbells::{
    Changes, Client, ClientConfig, Config, Error, Refusal, Watch,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    transport::Kind,
};
use tempfile::TempDir;

use crate::support::{Cluster, Command, Ledger, Traffic, addr, sleep_secs};

/// The counter that changes after the fault.
const WATCHED: u64 = 0;

const SILENCE_LIMIT: Duration = Duration::from_secs(3);
const QUORUM_LIMIT: Duration = Duration::from_secs(6);

/// How long a caller waits before it cancels its call and makes another. The first never cancels.
const PATIENCES: [Duration; 4] = [ms(60_000), ms(100), ms(900), ms(1_400)];

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Write,
    WriteMany,
    Read,
    ReadWithin,
    ReadLocal,
    Watch,
    Feed,
    Backup,
    Status,
}

const CALLS: [Call; 9] = [
    Call::Write,
    Call::WriteMany,
    Call::Read,
    Call::ReadWithin,
    Call::ReadLocal,
    Call::Watch,
    Call::Feed,
    Call::Backup,
    Call::Status,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    SilentHost,
    /// Requests still arrive, but the node sends nothing.
    FrozenProcess,
    NoQuorum,
    ClientCut,
    /// As `ClientCut`, and the first follower's calls to the leader time out.
    FollowerCallsDropped,
    /// As `ClientCut`, and the first follower's calls to the leader are refused.
    FollowerCallsRefused,
}

const FAULTS: [Fault; 6] = [
    Fault::SilentHost,
    Fault::FrozenProcess,
    Fault::NoQuorum,
    Fault::ClientCut,
    Fault::FollowerCallsDropped,
    Fault::FollowerCallsRefused,
];

impl Fault {
    /// Injects the fault at the leader, which is the first of `nodes`. `links` is the traffic
    /// between the nodes.
    fn inject(self, cluster: &Cluster, nodes: &[u64], links: &Traffic) {
        let leader = nodes[0];
        match self {
            Fault::SilentHost => {
                cluster.isolate(leader);
                cut_client_from(cluster, leader);
            }
            Fault::FrozenProcess => {
                cluster.isolate(leader);
                cluster.network.cut(&addr(leader), "client");
            }
            Fault::NoQuorum => cluster.isolate(leader),
            Fault::ClientCut => cut_client_from(cluster, leader),
            Fault::FollowerCallsDropped => {
                cut_client_from(cluster, leader);
                links.dropped.lock().unwrap().insert((nodes[1], leader));
            }
            Fault::FollowerCallsRefused => {
                cut_client_from(cluster, leader);
                links.blocked.lock().unwrap().insert((nodes[1], leader));
            }
        }
    }

    fn limit(self, call: Call) -> Duration {
        match self {
            Fault::SilentHost | Fault::FrozenProcess | Fault::ClientCut => SILENCE_LIMIT,
            Fault::NoQuorum => QUORUM_LIMIT,
            // A backup waits for each of the two nodes in turn.
            _ if matches!(call, Call::Backup) => SILENCE_LIMIT + QUORUM_LIMIT,
            Fault::FollowerCallsDropped | Fault::FollowerCallsRefused => QUORUM_LIMIT,
        }
    }
}

fn cut_client_from(cluster: &Cluster, node: u64) {
    cluster.network.isolate("client", &[&addr(node)]);
}

fn connect(cluster: &Cluster, nodes: &[u64], traffic: &Traffic) -> Client<Ledger> {
    let transport = cluster.network.client::<TokioRuntime>("client", "sixbells");
    let transport = traffic.record(transport);
    let addrs = nodes.iter().copied().map(addr);
    Client::with_transport::<TokioRuntime>(transport, addrs, ClientConfig::default()).unwrap()
}

/// Starts three nodes, and returns their IDs with the leader's first.
async fn start_cluster() -> (Cluster, Vec<u64>) {
    let (cluster, nodes, _) = start_recorded_cluster().await;
    (cluster, nodes)
}

/// Like [`start_cluster`], but also returns the traffic between the nodes.
async fn start_recorded_cluster() -> (Cluster, Vec<u64>, Traffic) {
    let mut cluster = Cluster::new(3, Config::default());
    let links = cluster.record_traffic();
    cluster.start_all().await;

    let leader = cluster.leader().await;
    cluster.increment(leader, WATCHED, 0).await.unwrap();
    let nodes = [vec![leader], cluster.others(leader)].concat();
    (cluster, nodes, links)
}

/// Cancels and repeats `call` until it completes. Returns `None` if that takes longer than `limit`.
async fn complete_within<T>(
    limit: Duration,
    patience: Duration,
    mut call: impl AsyncFnMut() -> T,
) -> Option<T> {
    let started = <TokioRuntime as AsyncRuntime>::Instant::now();
    while started.elapsed() < limit {
        tokio::select! {
            biased;
            () = TokioRuntime::sleep(patience.min(limit - started.elapsed())) => {}
            result = call() => return Some(result),
        }
    }
    None
}

/// Makes one kind of call. It has its own client, so that it cannot learn from other calls.
struct Caller {
    call: Call,
    client: Client<Ledger>,
    watch: Watch<Ledger>,
    feed: Changes<Ledger>,
    /// Each call writes to a new counter, which reveals a command that is applied twice.
    keys: Vec<u64>,
    dir: TempDir,
}

impl Caller {
    async fn new(call: Call, client: Client<Ledger>) -> Self {
        client.write(Command::Padding(String::new())).await.unwrap();
        let mut watch = client.watch(WATCHED);
        watch.next().await.unwrap();
        let feed = client.changes(watch.position());
        Self { call, client, watch, feed, keys: Vec::new(), dir: TempDir::new().unwrap() }
    }

    fn next_command(&mut self) -> Command {
        let key = 1_000 * (self.call as u64 + 1) + self.keys.len() as u64;
        self.keys.push(key);
        Command::Add(key, 1)
    }

    async fn call(&mut self) -> Result<(), Error> {
        let client = self.client.clone();
        match self.call {
            Call::Write => client.write(self.next_command()).await.map(drop),
            Call::WriteMany => {
                let results = client.write_many([self.next_command(), self.next_command()]).await;
                results.into_iter().try_for_each(|result| result.map(drop))
            }
            Call::Read => client.read(WATCHED).await.map(drop),
            Call::ReadWithin => client.read_within(Duration::ZERO, WATCHED).await.map(drop),
            Call::ReadLocal => client.read_local(WATCHED).await.map(drop),
            Call::Watch => self.watch.next().await.map(drop),
            Call::Feed => {
                while !matches!(self.feed.next().await?.command, Command::Add(WATCHED, 1)) {}
                Ok(())
            }
            Call::Backup => client.backup(self.dir.path().join("b"), |_, _| {}).await.map(drop),
            Call::Status => client.status().await.map(drop),
        }
    }
}

/// Injects `fault` at the leader, and describes the calls that fail or are late. The clients are
/// configured with `listed` addresses.
async fn failed_calls(fault: Fault, patience: Duration, listed: usize) -> Vec<String> {
    let (cluster, nodes, links) = start_recorded_cluster().await;
    let mut callers = Vec::new();
    for call in CALLS {
        let client = connect(&cluster, &nodes[..listed], &Traffic::default());
        callers.push(Caller::new(call, client).await);
    }

    fault.inject(&cluster, &nodes, &links);
    let calls = join_all(callers.iter_mut().map(async |caller| {
        complete_within(fault.limit(caller.call), patience, async || caller.call().await).await
    }));
    let (results, written) = tokio::join!(calls, cluster.increment(nodes[2], WATCHED, 1));
    written.unwrap();

    let mut failed = Vec::new();
    for (Caller { call, keys, .. }, result) in callers.into_iter().zip(results) {
        let cell = format!("{call:?}, {fault:?}, cancelled after {patience:?}");
        for key in keys {
            let applied = cluster.node(nodes[2]).handle().read(key).await.unwrap();
            assert!(applied <= 1, "{cell}: applied {applied} times");
        }
        if result != Some(Ok(())) {
            failed.push(format!("{cell}: {result:?}"));
        }
    }
    failed
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn every_call_leaves_a_failed_node() {
    let mut failed = Vec::new();
    for fault in FAULTS {
        for patience in PATIENCES {
            failed.extend(failed_calls(fault, patience, 3).await);
        }
    }
    assert!(failed.is_empty(), "{} cells failed: {failed:#?}", failed.len());
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_move_to_discovered_members() {
    for fault in [Fault::SilentHost, Fault::NoQuorum] {
        assert_eq!(failed_calls(fault, ms(100), 1).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_first_call_gets_past_a_silent_address() {
    let (cluster, nodes) = start_cluster().await;
    cut_client_from(&cluster, nodes[0]);
    let client = connect(&cluster, &nodes, &Traffic::default());
    let read = complete_within(SILENCE_LIMIT, ms(100), async || client.read(WATCHED).await);
    assert_eq!(read.await, Some(Ok(0)));
}

/// Each call comes after the verdict on the leader has expired.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn infrequent_cancelled_calls_leave_a_silent_node() {
    let (cluster, nodes) = start_cluster().await;
    let client = connect(&cluster, &nodes, &Traffic::default());
    client.write(Command::Add(1, 1)).await.unwrap();
    cut_client_from(&cluster, nodes[0]);

    for call in 0..5 {
        let written = TokioRuntime::timeout(ms(100), client.write(Command::Add(1, 1))).await;
        assert!(call < 2 || matches!(written, Ok(Ok(_))), "call {call}: {written:?}");
        sleep_secs(5).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn handle_watch_and_feed_fail_without_a_quorum() {
    for patience in PATIENCES {
        let (cluster, nodes) = start_cluster().await;
        let handle = cluster.node(nodes[1]).handle();
        let mut unstarted = handle.watch(WATCHED);
        let mut watch = handle.watch(WATCHED);
        watch.next().await.unwrap();
        let mut feed = handle.changes(watch.position());

        let limit = ms(1_000) + QUORUM_LIMIT;
        let errors = tokio::join!(
            complete_within(limit, patience, async || watch.next().await.unwrap_err()),
            complete_within(limit, patience, async || feed.next().await.unwrap_err()),
            async {
                sleep_secs(1).await;
                cluster.isolate(nodes[1]);
                let first = async || unstarted.next().await.unwrap_err();
                complete_within(QUORUM_LIMIT, patience, first).await
            },
        );
        for error in <[_; 3]>::from(errors) {
            assert!(error.as_ref().is_some_and(Error::is_retryable), "{patience:?}: {error:?}");
        }

        let again = TokioRuntime::timeout(ms(1_000), watch.next()).await;
        assert!(again.is_err(), "a caller that retries at once must not spin");
        cluster.network.heal();
        cluster.increment(nodes[0], WATCHED, 1).await.unwrap();
        assert_eq!(watch.next().await, Ok(1));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn writes_are_forwarded_only_while_the_leader_is_unreachable() {
    let (cluster, nodes) = start_cluster().await;
    let traffic = Traffic::default();
    let client = connect(&cluster, &nodes, &traffic);
    let count_forwarded_writes = async || {
        let before = traffic.requests(Kind::Admin).len();
        for _ in 0..10 {
            let write = TokioRuntime::timeout(ms(100), client.write(Command::Add(1, 1)));
            write.await.expect("no write waits for the leader").unwrap();
            TokioRuntime::sleep(ms(500)).await;
        }
        traffic.requests(Kind::Admin).len() - before
    };
    assert_eq!(count_forwarded_writes().await, 0);

    cut_client_from(&cluster, nodes[0]);
    client.write(Command::Add(1, 1)).await.unwrap();
    assert_eq!(count_forwarded_writes().await, 10);

    cluster.network.heal();
    count_forwarded_writes().await;
    assert_eq!(count_forwarded_writes().await, 0);
    assert_eq!(client.read(1).await, Ok(41));
}

#[tokio::test(start_paused = true)]
async fn idle_watches_share_probes_and_keep_their_node() {
    let (cluster, nodes) = start_cluster().await;
    let traffic = Traffic::default();
    let client = connect(&cluster, &nodes, &traffic);
    // Dropping a watch would send a further request.
    let _watches = join_all((0..100).map(async |n| {
        TokioRuntime::sleep(ms(10 * n)).await;
        let mut watch = client.watch(WATCHED);
        watch.next().await.unwrap();
        TokioRuntime::timeout(ms(7_000), watch.next()).await.unwrap_err();
        watch
    }))
    .await;

    let (probes, polls): (Vec<_>, Vec<_>) =
        traffic.requests(Kind::Status).into_iter().partition(|request| request.body.is_empty());
    assert!(probes.len() <= 16, "{} probes in 8 s", probes.len());
    assert_eq!(polls.len(), 300, "the first result and two long polls for each watch");
}

#[tokio::test(start_paused = true)]
async fn feed_is_gone_although_most_listed_addresses_are_retired() {
    let (mut cluster, nodes) = start_cluster().await;
    cluster.converged_value(WATCHED).await;
    for node in &nodes {
        cluster.node(*node).snapshot().await.unwrap();
    }
    cluster.power_cut();
    cluster.start_all().await;
    cluster.increment(1, WATCHED, 1).await.unwrap();
    cluster.network.isolate("client", &[&addr(9)]);

    for patience in PATIENCES {
        let mut feed = connect(&cluster, &[1, 7, 8, 9], &Traffic::default()).changes(0);
        let refusal = async || feed.next().await.unwrap_err().refusal();
        let refusal = complete_within(QUORUM_LIMIT, patience, refusal).await;
        assert_eq!(refusal, Some(Some(Refusal::Gone)), "{patience:?}");
    }
}
