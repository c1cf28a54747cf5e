//! Tests that a follower with a snapshot from a later term no longer listens to a deposed leader.

use std::{
    io,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use sixbells::{
    Config, Environment, Role,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, FlushCallback, LogId, LogState, LogStore, MemoryLog, Record, Vote},
    transport::{Kind, RpcError},
};

use crate::support::{Cluster, Ledger, addr, eventually, intercept, sleep_secs};

/// Copies the snapshot of node `from` to the stopped node `to`, as a repair does.
fn copy_snapshot(cluster: &Cluster, from: u64, to: u64) {
    let source = &cluster.storage[&from].disk;
    let name = source.names().unwrap().into_iter().rfind(|name| name.starts_with("snapshot-"));
    let name = name.unwrap();
    let mut copy = cluster.storage[&to].disk.create(&name.replace("built", "received")).unwrap();
    io::copy(&mut source.open(&name).unwrap(), &mut copy).unwrap();
    copy.sync().unwrap();
}

/// The snapshot supersedes entries that the follower has acknowledged to the deposed leader. That
/// must not look like a rolled-back disk.
#[tokio::test(start_paused = true)]
async fn repaired_follower_is_not_stopped_by_deposed_leader() {
    let mut cluster = Cluster::start(5, Config::default()).await;
    let deposed = cluster.leader().await;
    cluster.increment(deposed, 1, 1).await.unwrap();
    cluster.converged_value(1).await;
    let others = cluster.others(deposed);
    let (follower, majority) = (others[0], &others[1..]);

    for node in majority {
        cluster.network.isolate(&addr(*node), &[&addr(deposed), &addr(follower)]);
    }
    for _ in 0..5 {
        let write = cluster.increment(deposed, 2, 1);
        assert!(TokioRuntime::timeout(Duration::from_millis(10), write).await.is_err());
    }
    let find_successor =
        || majority.iter().copied().find(|node| cluster.status(*node).role == Role::Leader);
    eventually("the majority has a leader", || find_successor().is_some()).await;
    let successor = find_successor().unwrap();
    cluster.node(successor).handle().read(1).await.unwrap();
    cluster.node(successor).snapshot().await.unwrap();

    cluster.crash(follower).await;
    copy_snapshot(&cluster, successor, follower);
    cluster.start_node(follower).await;
    eventually("the deposed leader reaches the follower", || {
        cluster.status(deposed).term == cluster.status(successor).term
            || cluster.status(follower).fault.is_some()
    })
    .await;

    assert_eq!(cluster.status(follower).fault, None);
    cluster.network.heal();
    assert_eq!(cluster.converged_value(1).await, 1);
}

/// The follower decides by its log whether the snapshot must be durable before Raft sees it. A
/// deposed leader that could still append would invalidate that decision.
#[tokio::test(start_paused = true)]
async fn follower_accepts_senders_term_before_it_inspects_its_log_for_a_snapshot() {
    let config = Config { log_keep_entries: 0, ..Config::default() };
    let mut cluster = Cluster::new(3, config);
    let hides_term = Arc::new(AtomicBool::new(false));
    let is_hidden = hides_term.clone();
    cluster.wrap_transport = Arc::new(move |node, inner| {
        let is_hidden = is_hidden.clone();
        intercept(inner, move |call| {
            let reveals_term = match call.request.kind {
                Kind::Append | Kind::Vote | Kind::Transfer => call.to.addr == addr(3),
                Kind::PreVote => node == 3,
                _ => false,
            };
            let is_lost = reveals_term && is_hidden.load(Relaxed);
            async move {
                if is_lost {
                    let reason = "dropped";
                    return Err(RpcError::lost(&call.to, reason));
                }
                call.send().await
            }
        })
    });
    cluster.start_all().await;
    cluster.node(cluster.leader().await).transfer_leadership(1).await.unwrap();
    cluster.increment(1, 1, 1).await.unwrap();
    cluster.converged_value(1).await;

    // Node 3 misses an election, and first hears from the new leader through its snapshot.
    cluster.crash(3).await;
    hides_term.store(true, Relaxed);
    cluster.node(1).transfer_leadership(2).await.unwrap();
    for _ in 0..5 {
        cluster.increment(2, 1, 1).await.unwrap();
    }
    sleep_secs(10).await;
    cluster.node(2).snapshot().await.unwrap();
    let snapshot = cluster.status(2).snapshot.unwrap();

    let log = WatchedLog::new(cluster.storage[&3].log.clone(), snapshot.index);
    let term_at_read = log.term_at_read.clone();
    let environment = Environment { log: Arc::new(log), ..cluster.environment(3) };
    let follower = cluster.builder::<Ledger>(3).start_on(environment).await.unwrap();
    eventually("the snapshot is installed", || follower.status().applied >= Some(snapshot)).await;

    assert_eq!(term_at_read.get(), Some(&snapshot.term));
}

/// A log that records the term of its vote when the entry at `index` is first looked up.
#[derive(Debug)]
struct WatchedLog {
    log: MemoryLog,
    index: u64,
    term_at_read: Arc<OnceLock<u64>>,
}

impl WatchedLog {
    fn new(log: MemoryLog, index: u64) -> Self {
        Self { log, index, term_at_read: Arc::default() }
    }
}

impl LogStore for WatchedLog {
    fn state(&self) -> LogState {
        self.log.state()
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        if range.start == self.index {
            self.term_at_read.get_or_init(|| self.state().vote.unwrap().term);
        }
        self.log.read(range, bytes_max)
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        self.log.read_recent(range, bytes_max)
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.log.append(records, done);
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
