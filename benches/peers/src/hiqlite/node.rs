//! The child process that runs one hiqlite node, when started with `--hiqlite-node`.
//!
//! It runs each load command on stdin through the embedded client, prints its [`Status`] for any
//! other line, and exits when stdin closes. Only addresses, the directory, secrets and the fsync
//! policy are configured. No log subscriber is installed.
//!
//! # Durability
//!
//! By default, hiqlite syncs every 200 ms, after acknowledging a write. For a fair comparison, this
//! node uses `LogSync::Immediate`. According to the source of `hiqlite-wal` 0.15.1 (`writer.rs`),
//! an append then invokes openraft's callback only after a blocking `msync`. openraft 0.9.25
//! (`append_to_log`) waits for that callback on both leaders and followers, so an acknowledged
//! write is durable on a majority. A full log file is synced before the next is started, and a vote
//! is synced before the reply.
//!
//! Each append is synced separately, and openraft 0.9 appends a leader's entries one at a time. The
//! database is not synced, but is rebuilt from the last snapshot and the log after a crash.

use std::path::PathBuf;

use ::hiqlite::{Client, LogSync, Node, NodeConfig, start_node};
use anyhow::Context;
use sixbells_gauge::handle_load_command;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::HiqliteClient;

/// A fixed secret for these loopback-only nodes. hiqlite requires at least 16 characters.
pub(super) const SECRET: &str = "of-nodes-on-loopback";

/// The prefix that identifies status lines on stdout.
const MARK: &str = "status ";

/// The settings of one node process.
#[derive(Debug, PartialEq)]
pub(super) struct Spec {
    pub(super) id: u64,
    pub(super) rafts: Vec<String>,
    pub(super) apis: Vec<String>,
    pub(super) dir: PathBuf,
}

impl Spec {
    /// Encodes the settings as one argument. The directory is last, because it may contain spaces.
    pub(super) fn line(&self) -> String {
        let Self { id, rafts, apis, dir } = self;
        format!("{id} {} {} {}", rafts.join(","), apis.join(","), dir.display())
    }

    fn parse(line: &str) -> anyhow::Result<Self> {
        let mut parts = line.splitn(4, ' ');
        let mut next = || parts.next().context("the node's specification is too short");
        let addrs = |list: &str| list.split(',').map(str::to_owned).collect();
        Ok(Self {
            id: next()?.parse()?,
            rafts: addrs(next()?),
            apis: addrs(next()?),
            dir: next()?.into(),
        })
    }

    fn config(&self) -> anyhow::Result<NodeConfig> {
        let nodes = (1..).zip(self.rafts.iter().zip(&self.apis)).map(|(id, (raft, api))| Node {
            id,
            addr_raft: raft.clone(),
            addr_api: api.clone(),
        });
        let dir = self.dir.to_str().context("the directory's name is not UTF-8")?;
        Ok(NodeConfig {
            node_id: self.id,
            nodes: nodes.collect(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: dir.to_owned().into(),
            wal_sync: LogSync::Immediate,
            secret_raft: SECRET.into(),
            secret_api: SECRET.into(),
            ..NodeConfig::default()
        })
    }
}

/// A node's view of its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Status {
    /// The leader's ID, or 0 if it is unknown.
    pub(super) leader: u64,
    /// The number of voters, which starts at one and grows as the other nodes join.
    pub(super) voters: usize,
    /// The last applied log index.
    pub(super) applied: u64,
}

impl Status {
    async fn of(client: &Client) -> anyhow::Result<Self> {
        let metrics = client.metrics_db().await?;
        metrics.running_state?;
        Ok(Self {
            leader: metrics.current_leader.unwrap_or(0),
            voters: metrics.membership_config.voter_ids().count(),
            applied: metrics.last_applied.map_or(0, |entry| entry.index),
        })
    }

    fn line(self) -> String {
        format!("{MARK}{} {} {}", self.leader, self.voters, self.applied)
    }

    /// Parses a status line. Returns `None` for other output, such as the progress that hiqlite
    /// prints while it restores a database.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut numbers = line.strip_prefix(MARK)?.split(' ');
        Some(Self {
            leader: numbers.next()?.parse().ok()?,
            voters: numbers.next()?.parse().ok()?,
            applied: numbers.next()?.parse().ok()?,
        })
    }
}

/// Runs the node that `line` specifies, until stdin closes.
///
/// # Errors
/// Fails if the node cannot start, or its Raft instance stops.
pub(crate) async fn serve(line: &str) -> anyhow::Result<()> {
    let spec = Spec::parse(line)?;
    std::fs::create_dir_all(&spec.dir)?;
    let mut start = Box::pin(start_node(spec.config()?));
    let mut requests = BufReader::new(tokio::io::stdin()).lines();
    let mut client = None;
    // Startup takes seconds, so serve status requests and watch for EOF in the meantime.
    loop {
        tokio::select! {
            started = &mut start, if client.is_none() => client = Some(started?),
            request = requests.next_line() => match (request?, &client) {
                (None, _) => return Ok(()),
                (Some(_), None) => println!("{}", Status::default().line()),
                (Some(line), Some(client)) => println!("{}", handle_command(client, &line).await?),
            },
        }
    }
}

async fn handle_command(client: &Client, line: &str) -> anyhow::Result<String> {
    match handle_load_command(HiqliteClient::Steady(client.clone()), line).await? {
        Some(reply) => Ok(reply),
        None => Ok(Status::of(client).await?.line()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_said_between_the_processes_survives() {
        let addrs = |port: u16| (port..port + 3).map(|n| format!("127.0.0.1:{n}")).collect();
        let dir = "/a directory/2".into();
        let spec = Spec { id: 2, rafts: addrs(1), apis: addrs(4), dir };
        assert_eq!(Spec::parse(&spec.line()).unwrap(), spec);
        let status = Status { leader: 3, voters: 2, applied: 1 };
        assert_eq!(Status::parse(&status.line()), Some(status));
        assert_eq!(Status::parse("Database restore remaining: 0"), None);
    }
}
