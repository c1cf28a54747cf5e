//! The child process that runs one node, when a benchmark executes itself with `--node`.
//!
//! The argument is an encoded [`NodeSpec`], and all other settings keep their defaults. The node
//! executes one command per line of stdin, in order, and shuts down when stdin closes:
//!
//! - `syncs` prints the number of log fsyncs.
//! - `allocations` prints the [`allocation_count`].
//! - `load ...` runs a load through the node's `Handle`, and prints the result.
//! - `transfer ID`, `snapshot` and `add ID ADDR` print `done` or an error.

use std::{path::PathBuf, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use rustix::process::{Signal, set_parent_process_death_signal};
use sixbells::{Config, Error, EventualNode, LogEngine, Mode, Node};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{
    embedded::handle_load_command,
    limits::ConfigOverrides,
    link::Link,
    process::allocation_count,
    value::{Blob, Value, ValueType},
};

/// The settings of one node process.
#[derive(Debug, PartialEq)]
pub(crate) struct NodeSpec {
    pub(crate) id: u64,
    pub(crate) mode: Mode,
    pub(crate) engine: LogEngine,
    pub(crate) limits: ConfigOverrides,
    pub(crate) value_type: ValueType,
    /// The cluster secret, or `None` to disable TLS.
    pub(crate) secret: Option<String>,
    /// The shard index and shard count. A count of 0 means that the cluster is not sharded.
    pub(crate) group: (u32, u32),
    pub(crate) link: Link,
    pub(crate) dir: PathBuf,
    pub(crate) listen: String,
    /// The founders, including this node. Empty if the node will join an existing cluster.
    pub(crate) peers: Vec<String>,
}

/// The encoding of an absent secret.
const PLAIN: &str = "plain";

impl NodeSpec {
    /// Encodes the settings as one argument. The directory is last, because it may contain spaces.
    pub(crate) fn to_argument(&self) -> String {
        let Self { id, mode, engine, limits, value_type, group: (index, count), listen, .. } = self;
        let secret = self.secret.as_deref().unwrap_or(PLAIN);
        let (peers, dir) = (self.peers.join(","), self.dir.display());
        let rtt_us = self.link.rtt.as_micros();
        format!(
            "{id} {mode} {engine} {limits} {value_type} {secret} {index} {count} {listen} {peers} \
             {rtt_us} {dir}"
        )
    }

    fn parse(line: &str) -> anyhow::Result<Self> {
        let mut parts = line.splitn(12, ' ');
        let mut next = || parts.next().context("the node's specification is too short");
        Ok(Self {
            id: next()?.parse()?,
            mode: next()?.parse().map_err(anyhow::Error::msg)?,
            engine: next()?.parse().map_err(anyhow::Error::msg)?,
            limits: next()?.parse()?,
            value_type: next()?.parse()?,
            secret: Some(next()?.to_owned()).filter(|secret| secret != PLAIN),
            group: (next()?.parse()?, next()?.parse()?),
            listen: next()?.to_owned(),
            peers: next()?.split(',').filter(|peer| !peer.is_empty()).map(str::to_owned).collect(),
            link: Link { rtt: Duration::from_micros(next()?.parse()?) },
            dir: next()?.into(),
        })
    }
}

/// Applies the advice on network latency in `docs/deploy.md` and `docs/configuration.md`.
fn with_timeouts_for(link: Link, config: Config) -> Config {
    if link.rtt <= Duration::from_millis(80) {
        return config;
    }
    Config { election_timeout: 3 * link.rtt..5 * link.rtt, ..config }
}

enum RunningNode<V: Value> {
    Strong(Node<V::Store>),
    Eventual(EventualNode<V::Store>),
}

/// Runs the node that `line` specifies, until stdin closes.
///
/// # Errors
/// Fails if the node cannot start.
pub async fn serve(line: &str) -> anyhow::Result<()> {
    // A paused node cannot notice that stdin has closed, so have the kernel kill it with its
    // parent.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let spec = NodeSpec::parse(line)?;
    match spec.value_type {
        ValueType::Blob => run::<Blob>(spec).await,
        ValueType::String => run::<String>(spec).await,
        ValueType::Vec => run::<Vec<u8>>(spec).await,
        ValueType::Bytes => run::<Bytes>(spec).await,
    }
}

async fn run<V: Value>(spec: NodeSpec) -> anyhow::Result<()> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let samples = metrics.clone();
    tokio::spawn(async move {
        // Drain histogram samples, which would otherwise inflate the measured memory use.
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            samples.run_upkeep();
        }
    });
    let builder = Node::<V::Store>::builder(spec.id).data_dir(spec.dir).listen(spec.listen);
    let builder = builder.log_engine(spec.engine).peers((1..).zip(spec.peers.clone()));
    let mut builder = builder.config(with_timeouts_for(spec.link, spec.limits.config()));
    if std::env::var("SIXBELLS_CATCH_PANICS").is_ok_and(|flag| flag == "0") {
        builder = builder.catch_panics(false);
    }
    if !spec.link.rtt.is_zero() {
        // The members keep their own addresses, so that a redirected client bypasses the delay.
        for (peer, addr) in (1..).zip(&spec.peers).filter(|(peer, _)| *peer != spec.id) {
            builder = builder.route(peer, spec.link.peer_addr(addr));
        }
    }
    if let (index, count @ 1..) = spec.group {
        builder = builder.group(index, count);
    }
    if let Some(secret) = spec.secret {
        builder = builder.secret(secret.parse()?);
    }
    let node: RunningNode<V> = match spec.mode {
        Mode::Strong => RunningNode::Strong(builder.start().await?),
        Mode::Eventual => RunningNode::Eventual(builder.start_eventual().await?),
    };
    let handle = match &node {
        RunningNode::Strong(node) => node.handle(),
        RunningNode::Eventual(node) => node.handle(),
    };
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        match handle_load_command(handle.clone(), &command).await? {
            Some(reply) => println!("{reply}"),
            None => println!("{}", handle_command(&node, &metrics, &command).await),
        }
    }
    match node {
        RunningNode::Strong(node) => node.shutdown().await,
        RunningNode::Eventual(node) => node.shutdown().await,
    }
    Ok(())
}

async fn handle_command<V: Value>(
    node: &RunningNode<V>,
    metrics: &PrometheusHandle,
    command: &str,
) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    let result = match (words.as_slice(), node) {
        (["syncs"], _) => return parse_sync_count(&metrics.render()),
        (["allocations"], _) => return allocation_count().to_string(),
        (command, RunningNode::Strong(node)) => handle_admin_command::<V>(node, command).await,
        (_, RunningNode::Eventual(_)) => return "this command requires strong mode".into(),
    };
    result.map_or_else(|error| error.to_string(), |()| "done".into())
}

async fn handle_admin_command<V: Value>(
    node: &Node<V::Store>,
    command: &[&str],
) -> Result<(), Error> {
    let id = |text: &str| {
        text.parse()
            .map_err(|error| Error::Refused(format!("invalid node ID {text:?}: {error}").into()))
    };
    match *command {
        ["snapshot"] => node.snapshot().await,
        ["transfer", to] => node.transfer_leadership(id(to)?).await,
        ["add", node_id, addr] => node.add(id(node_id)?, addr).await,
        _ => Err(Error::Refused(format!("unknown command: {command:?}").into())),
    }
}

fn parse_sync_count(rendered: &str) -> String {
    let counted = rendered.lines().find_map(|line| line.strip_prefix("sixbells_log_syncs_total"));
    counted.and_then(|line| line.split(' ').next_back()).unwrap_or("0").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_grows_only_beyond_80_ms() {
        let ms = Duration::from_millis;
        let timeout = |rtt| with_timeouts_for(Link { rtt }, Config::default()).election_timeout;
        assert_eq!(timeout(ms(80)), Config::default().election_timeout);
        assert_eq!(timeout(ms(200)), ms(600)..ms(1_000));
    }

    #[test]
    fn node_spec_round_trips_through_argument() {
        for (secret, peers) in [
            (None, vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()]),
            (Some("ab".into()), Vec::new()),
        ] {
            let spec = NodeSpec {
                group: (1, 4),
                id: 2,
                mode: Mode::Eventual,
                engine: LogEngine::Sled,
                limits: ConfigOverrides::manual_snapshots(),
                value_type: ValueType::Vec,
                secret,
                link: Link { rtt: Duration::from_millis(80) },
                dir: "/a directory/2".into(),
                listen: "127.0.0.1:2".into(),
                peers,
            };
            assert_eq!(NodeSpec::parse(&spec.to_argument()).unwrap(), spec);
        }
    }
}
