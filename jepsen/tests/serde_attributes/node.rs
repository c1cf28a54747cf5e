//! Runs a single node in either mode, and captures the log of the whole process.

use std::{
    fs, io,
    path::Path,
    sync::{LazyLock, Mutex},
    time::Duration,
};

use sixbells::{Builder, Config, EventualNode, Handle, Node, StartError, StateMachine};
use tracing::Level;
use tracing_subscriber::{filter::Targets, prelude::*};

use crate::registry::{Case, old};

static LOG: LazyLock<Mutex<String>> = LazyLock::new(|| {
    let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| LogWriter);
    let filter = Targets::new().with_target("sixbells::", Level::INFO);
    tracing_subscriber::registry().with(layer).with(filter).init();
    Mutex::default()
});

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap().push_str(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts capturing the log. Every test must call this first, because some warnings appear once.
pub(crate) fn capture_log() {
    LazyLock::force(&LOG);
}

/// Counts the log lines that contain all of `parts`.
pub(crate) fn log_lines(parts: &[&str]) -> usize {
    let log = LOG.lock().unwrap();
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
}

pub(crate) fn builder<S: StateMachine>(dir: &Path) -> Builder<S> {
    capture_log();
    let heartbeat = Duration::from_millis(10);
    let config = Config {
        heartbeat,
        election_timeout: 3 * heartbeat..6 * heartbeat,
        request_timeout: Duration::from_mins(5),
        snapshot_entries: 16,
        ..Config::default()
    };
    Node::builder(1).peers([(1, "127.0.0.1:1")]).listen("127.0.0.1:0").config(config).data_dir(dir)
}

pub(crate) enum AnyNode<S: StateMachine> {
    Strong(Node<S>),
    Eventual(EventualNode<S>),
}

impl<S: StateMachine<Query = (), Answer = String>> AnyNode<S> {
    pub(crate) async fn start(case: &Case, dir: &Path) -> Result<Self, StartError> {
        if case.is_eventual {
            builder(dir).start_eventual().await.map(Self::Eventual)
        } else {
            builder(dir).start().await.map(Self::Strong)
        }
    }

    pub(crate) fn handle(&self) -> Handle<S> {
        match self {
            Self::Strong(node) => node.handle(),
            Self::Eventual(node) => node.handle(),
        }
    }

    /// Reads the item or the error, and shuts the node down.
    pub(crate) async fn into_item(self) -> String {
        let item = self.handle().read(()).await.unwrap_or_else(|error| error.to_string());
        match self {
            Self::Strong(node) => node.shutdown().await,
            Self::Eventual(node) => node.shutdown().await,
        }
        item
    }
}

impl AnyNode<old::Registry> {
    /// Has the node save its state, and returns whether it could.
    pub(crate) async fn snapshot(&self, dir: &Path) -> bool {
        let node = match self {
            Self::Strong(node) => return node.snapshot().await.is_ok(),
            Self::Eventual(node) => node,
        };

        // Eventual mode takes a snapshot only after enough writes.
        while !node.status().warnings.concat().contains("snapshot") {
            let mut names = fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name());
            if names.any(|name| name.to_string_lossy().starts_with("snapshot-")) {
                return true;
            }
            node.handle().write(old::Command::Ping).await.unwrap();
        }
        false
    }
}
