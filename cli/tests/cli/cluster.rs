//! A cluster on loopback for the CLI to connect to.

use std::{
    collections::BTreeMap,
    iter,
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering::Relaxed},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use sixbells::{Builder, Config, Node, StateMachine};
use tempfile::TempDir;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Empty;

impl StateMachine for Empty {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) {}
    fn query(&self, (): ()) {}
}

pub(crate) struct Cluster {
    pub(crate) addrs: BTreeMap<u64, String>,
    pub(crate) nodes: BTreeMap<u64, Node<Empty>>,
    dir: TempDir,
}

impl Cluster {
    pub(crate) fn new(size: usize) -> Self {
        // Stay below the ephemeral ports, which a connection could take while a node is down.
        static NEXT_PORT: AtomicU16 = AtomicU16::new(3_400);
        let addrs = iter::repeat_with(|| format!("127.0.0.1:{}", NEXT_PORT.fetch_add(1, Relaxed)));
        let addrs = (1..).zip(addrs.filter(|addr| TcpListener::bind(addr).is_ok()).take(size));
        Self { addrs: addrs.collect(), nodes: BTreeMap::new(), dir: TempDir::new().unwrap() }
    }

    pub(crate) async fn start(size: usize) -> Self {
        let mut cluster = Self::new(size);
        for id in 1..=size as u64 {
            cluster.start_node(id).await;
        }
        cluster.wait_for_ready(size).await;
        cluster
    }

    pub(crate) fn builder(&self, id: u64) -> Builder<Empty> {
        self.builder_of(id)
    }

    pub(crate) fn builder_of<S: StateMachine>(&self, id: u64) -> Builder<S> {
        // A busy machine must not cause an election.
        let election_timeout = Duration::from_millis(1_500)..Duration::from_millis(2_000);
        let heartbeat = Duration::from_millis(400);
        Node::builder(id)
            .config(Config { heartbeat, election_timeout, ..Config::default() })
            .peers(self.addrs.clone())
            .data_dir(self.dir.path().join(id.to_string()))
    }

    pub(crate) async fn start_node(&mut self, id: u64) {
        self.nodes.insert(id, self.builder(id).start().await.unwrap());
    }

    /// Stops a node, and waits until `ready` nodes remain ready.
    pub(crate) async fn stop(&mut self, id: u64, ready: usize) {
        self.nodes.remove(&id).unwrap().shutdown().await;
        self.wait_for_ready(ready).await;
    }

    /// Asks for diagnoses as the CLI does, because nodes cache them briefly.
    async fn wait_for_ready(&self, count: usize) {
        for node in self.nodes.values() {
            eventually(async || {
                let why = node.why().await;
                let ready = why.reports.iter().filter(|report| report.readiness.is_ok());
                ready.count() == count && why.leader().is_some() == (count > 0)
            })
            .await;
        }
    }
}

pub(crate) async fn eventually(condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) fn sixbells(args: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Asserts the command's exit code, and returns what it printed.
#[track_caller]
pub(crate) fn assert_exit(child: Child, code: i32) -> String {
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}
