//! Tests that the table file stays about as large as its contents, wherever the tables are and
//! whatever reads them.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::{Config, Node, Role, StateMachine, Table, plant::get_stuck};
use tempfile::TempDir;

use crate::support::{
    Cluster, Hosts, eventually,
    real_time::{self, single_node},
    sleep_secs, with_retries,
};

type Rows = Table<u64, String>;

/// The size of the row that [`Command::Churn`] rewrites.
const ROW_BYTES: usize = 200 << 10;

/// Blocks [`Command::BlockInScan`] while a test holds it.
static GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// How often [`Command::ReadForever`] has started.
static ENDLESS_READS: AtomicU32 = AtomicU32::new(0);

/// Cloning this state clones none of its tables.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Db {
    busy: Arc<Rows>,
    tenants: OrdMap<u32, Rows>,
    saved: OrdMap<u32, Rows>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Set(u32, String),
    Save,
    Churn,
    Hang,
    BlockInScan,
    ReadForever,
    /// Reads a table for five seconds, and then gives tenant 2 a row.
    Audit,
}

impl StateMachine for Db {
    type Command = Command;
    type Response = ();
    type Query = u32;
    /// A tenant's row, and its saved row.
    type Answer = [Option<String>; 2];

    fn apply(&mut self, command: Command) {
        match command {
            Command::Set(id, row) => drop(self.tenants.entry(id).or_default().insert(0, row)),
            Command::Save => self.saved = self.tenants.clone(),
            Command::Churn => drop(Arc::make_mut(&mut self.busy).insert(0, "x".repeat(ROW_BYTES))),
            Command::Hang => get_stuck(|_| Duration::MAX),
            Command::BlockInScan => self.busy.iter().for_each(|_| drop(GATE.blocking_lock())),
            Command::Audit => {
                for _ in 0..50 {
                    assert!(self.tenants[&1].contains_key(&0));
                    thread::park_timeout(Duration::from_millis(100));
                }
                self.apply(Command::Set(2, "audited".into()));
            }
            Command::ReadForever => {
                ENDLESS_READS.fetch_add(1, Relaxed);
                loop {
                    assert!(self.tenants[&1].contains_key(&0));
                    thread::park_timeout(Duration::from_millis(10));
                }
            }
        }
    }

    fn query(&self, id: u32) -> Self::Answer {
        [&self.tenants, &self.saved].map(|tenants| tenants.get(&id)?.get(&0))
    }
}

/// Three nodes whose files are on a real disk.
struct Deployment {
    cluster: Cluster<Db>,
    dir: TempDir,
}

impl Deployment {
    /// Starts the nodes, and flushes a row of tenant 1.
    async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let mut hosts = Hosts::new(3, Config::default());
        hosts.use_real_disks(dir.path());
        let mut this = Self { cluster: Cluster::on(hosts), dir };
        this.cluster.start_all().await;
        this.write(Command::Set(1, "one".into())).await;
        this.churn(1).await;
        this
    }

    async fn restart(&mut self) {
        for id in 1..=3 {
            self.cluster.shut_down(id).await;
        }
        self.cluster.start_all().await;
    }

    async fn write(&self, command: Command) {
        with_retries(async || self.cluster.node(1).handle().write(command.clone()).await).await;
    }

    /// Rewrites a row and flushes it on every node, `rounds` times.
    async fn churn(&self, rounds: u32) {
        for _ in 0..rounds {
            self.write(Command::Churn).await;
            for node in self.cluster.nodes.values() {
                with_retries(async || node.handle().read(0).await).await;
                node.snapshot().await.unwrap();
            }
        }
    }

    /// Asserts that 20 more flushes, which write over 4 MiB, leave the files as they are.
    async fn assert_files_stop_growing(&self) {
        self.churn(14).await;
        let before = self.file_lengths();
        self.churn(20).await;
        for (id, length) in self.file_lengths() {
            assert!(length <= before[&id], "node {id}: {} bytes became {length}", before[&id]);
        }
    }

    fn file_lengths(&self) -> BTreeMap<u64, u64> {
        let length = |id| fs::metadata(self.dir.path().join(format!("{id}/tables"))).unwrap().len();
        (1..=3).map(|id| (id, length(id))).collect()
    }
}

fn has_warning(node: &Node<Db>, text: &str) -> bool {
    node.status().warnings.iter().any(|warning| warning.contains(text))
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn tables_that_cloning_misses_do_not_make_the_file_grow() {
    let mut deployment = Deployment::start().await;
    deployment.restart().await;
    deployment.assert_files_stop_growing().await;
}

#[tokio::test(start_paused = true)]
async fn nodes_restart_after_a_map_of_tables_is_cloned_within_the_state() {
    let mut deployment = Deployment::start().await;
    for id in 2..40 {
        deployment.write(Command::Set(id, format!("old {id}"))).await;
    }
    deployment.write(Command::Save).await;
    deployment.write(Command::Set(2, "new".into())).await;
    deployment.churn(2).await;
    assert_eq!(deployment.file_lengths().len(), 3);
    deployment.restart().await;

    for node in deployment.cluster.nodes.values() {
        for id in 2..40 {
            let old = Some(format!("old {id}"));
            let current = if id == 2 { Some("new".into()) } else { old.clone() };
            assert_eq!(with_retries(async || node.handle().read(id).await).await, [current, old]);
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn stuck_trial_does_not_make_the_file_grow() {
    let deployment = Deployment::start().await;
    let leader = deployment.cluster.node(deployment.cluster.leader().await);
    leader.handle().write(Command::Hang).await.unwrap_err();
    eventually("the leader hands over", || leader.status().role != Role::Leader).await;
    // A timer discards the former leader's next copy, and flushes do not advance the paused clock.
    sleep_secs(2).await;

    deployment.assert_files_stop_growing().await;
    assert!(!has_warning(leader, "table file"));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn kept_clone_stays_readable_and_raises_a_warning_until_it_is_dropped() {
    let deployment = Deployment::start().await;
    let node = deployment.cluster.node(1);
    let kept = node.read_with(|db| Rows::clone(&db.busy)).await.unwrap();

    deployment.churn(14).await;
    eventually("the node warns", || has_warning(node, "table file of node 1 has doubled")).await;
    sleep_secs(6).await;
    assert!(!has_warning(deployment.cluster.node(2), "table file"));
    assert_eq!(kept.get(&0).unwrap().len(), ROW_BYTES);

    drop(kept);
    eventually("the warning clears", || !has_warning(node, "table file")).await;
}

/// Starts a node on real threads, with flushed tables and a short limit for its trials.
async fn start_impatient_node(dir: &TempDir) -> Node<Db> {
    let config = Config { request_timeout: Duration::from_secs(2), ..real_time::config() };
    let node = single_node(dir).config(config).start().await.unwrap();
    with_retries(async || node.handle().write(Command::Set(1, "one".into())).await).await;
    churn(&node).await;
    node
}

async fn churn(node: &Node<Db>) {
    with_retries(async || node.handle().write(Command::Churn).await).await;
    with_retries(async || node.snapshot().await).await;
}

const STUCK: &str = "has outlasted";

#[tokio::test]
async fn node_with_a_stuck_trial_restarts_within_its_process() {
    let dir = TempDir::new().unwrap();
    let node = start_impatient_node(&dir).await;
    let _blocked = GATE.lock().await;
    node.handle().write(Command::BlockInScan).await.unwrap_err();
    eventually("the trial is abandoned", || has_warning(&node, STUCK)).await;
    node.shutdown().await;
    drop(node);

    let node = single_node::<Db>(&dir).start().await.unwrap();
    assert_eq!(node.handle().read(1).await.unwrap()[0].as_deref(), Some("one"));
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn call_whose_tables_expire_may_be_retried_and_is_not_blamed_for_a_panic() {
    let dir = TempDir::new().unwrap();
    let node = start_impatient_node(&dir).await;

    for _ in 0..2 {
        node.handle().write(Command::ReadForever).await.unwrap_err();
        eventually("the trial is abandoned", || has_warning(&node, STUCK)).await;
        for _ in 0..20 {
            churn(&node).await;
        }
        eventually("the call ends", || !has_warning(&node, STUCK)).await;
    }

    assert_eq!(ENDLESS_READS.load(Relaxed), 2);
    assert!(!has_warning(&node, "panicked"));
    node.shutdown().await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn slow_call_whose_tables_expire_succeeds_on_a_retry() {
    let dir = TempDir::new().unwrap();
    let node = start_impatient_node(&dir).await;
    let is_audited = async || with_retries(async || node.handle().read(2).await).await[0].is_some();

    // The limit is 2 s at first, and at least doubles after each attempt.
    for _ in 0..3 {
        if is_audited().await {
            break;
        }
        drop(node.handle().write(Command::Audit).await);
        // The first write waits for the trial. If that is abandoned, the others make it expire.
        churn(&node).await;
        while has_warning(&node, STUCK) {
            churn(&node).await;
        }
    }

    assert!(is_audited().await);
    node.shutdown().await;
}
