//! A node process: a sixbells node and its HTTP API. Exits with an error if a fault stops the node.

use std::{path::PathBuf, pin::pin, sync::Arc, time::Duration};

use anyhow::Context;
use clap::Args;
use sixbells::{
    Config, Error, EventualNode, Handle, LogEngine, Mode, Node, StartError, StopReason,
};
use tokio::net::TcpListener;

use crate::{
    http,
    kv::{Answer, Kv, Query},
    terminal::{outln, stdin_lines},
};

#[derive(Args)]
pub(crate) struct Options {
    #[arg(long)]
    pub(crate) id: u64,
    #[arg(long)]
    pub(crate) cluster: String,
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// `id=host:port`, for each founder.
    #[arg(long = "peer", value_parser = parse_peer)]
    pub(crate) peers: Vec<(u64, String)>,
    /// `id=host:port`, for each peer that is reached through a proxy.
    #[arg(long = "route", value_parser = parse_peer)]
    pub(crate) routes: Vec<(u64, String)>,
    #[arg(long, default_value_t)]
    pub(crate) mode: Mode,
    /// Listen address of the HTTP API.
    #[arg(long)]
    pub(crate) http: String,
    /// Listen address of the admin page.
    #[arg(long)]
    pub(crate) admin: String,
    /// Path to the cluster secret.
    #[cfg(feature = "tls")]
    #[arg(long)]
    pub(crate) secret: Option<PathBuf>,
    /// Log storage engine: wal or sled. Uses the library's default if omitted.
    #[arg(long)]
    pub(crate) log: Option<LogEngine>,
}

/// A node in either mode.
pub(crate) enum RunningNode {
    Strong(Node<Kv>),
    Eventual(EventualNode<Kv>),
}

impl RunningNode {
    async fn start(options: &Options) -> anyhow::Result<Self> {
        let builder = match options.mode {
            Mode::Strong => {
                let own = options.peers.iter().find(|(id, _)| *id == options.id);
                let (_, addr) = own.context("--id is not among the peers")?;
                let addrs = options.peers.iter().map(|(_, addr)| addr);
                // By default, no replica heals while another's disk is recent.
                Node::<Kv>::replica(addrs).advertise(addr).heal_interval(Duration::ZERO)
            }
            Mode::Eventual => Node::builder(options.id).peers(options.peers.clone()),
        };
        let mut builder = builder
            .config(config()?)
            .cluster(&options.cluster)
            .data_dir(&options.dir)
            .admin(&options.admin);
        for (peer, addr) in &options.routes {
            builder = builder.route(*peer, addr);
        }
        if let Some(engine) = options.log {
            builder = builder.log_engine(engine);
        }
        #[cfg(feature = "tls")]
        if let Some(secret) = &options.secret {
            builder = builder.secret(sixbells::Secret::from_file(secret)?);
        }

        Ok(match options.mode {
            Mode::Strong => Self::Strong(builder.start().await?),
            Mode::Eventual => Self::Eventual(builder.start_eventual().await?),
        })
    }

    pub(crate) fn handle(&self) -> Handle<Kv> {
        match self {
            Self::Strong(node) => node.handle(),
            Self::Eventual(node) => node.handle(),
        }
    }

    /// Reads the final state. In strong mode, every read is final.
    pub(crate) async fn read_stable(&self, query: Query) -> Result<Answer, Error> {
        match self {
            Self::Strong(node) => node.handle().read(query).await,
            Self::Eventual(node) => node.read_stable(&query),
        }
    }

    pub(crate) fn status(&self) -> serde_json::Value {
        let status = match self {
            Self::Strong(node) => serde_json::to_value(node.status()),
            Self::Eventual(node) => serde_json::to_value(node.status()),
        };
        status.unwrap_or_else(|error| error.to_string().into())
    }

    pub(crate) fn metrics(&self) -> String {
        match self {
            Self::Strong(node) => node.metrics(),
            Self::Eventual(node) => node.metrics(),
        }
    }

    async fn run_until(&self, signal: impl Future) -> Result<(), StopReason> {
        match self {
            Self::Strong(node) => node.run_until(signal).await,
            Self::Eventual(node) => node.run_until(signal).await,
        }
    }
}

/// Returns the defaults, with the timeouts multiplied by `CLUSTER_SLOWDOWN` if that is set.
///
/// Under an emulator, a round trip can exceed the default election timeout, so that no leader lasts.
fn config() -> anyhow::Result<Config> {
    let mut config = Config::default();
    if let Ok(factor) = std::env::var("CLUSTER_SLOWDOWN") {
        let factor: u32 = factor.parse().context("CLUSTER_SLOWDOWN must be a whole number")?;
        config.heartbeat *= factor;
        config.election_timeout.start *= factor;
        config.election_timeout.end *= factor;
        config.request_timeout *= factor;
    }
    Ok(config)
}

fn parse_peer(text: &str) -> Result<(u64, String), String> {
    let (id, addr) = text.split_once('=').ok_or("expected id=host:port")?;
    Ok((id.parse().map_err(|e| format!("{id}: {e}"))?, addr.to_owned()))
}

/// Waits for stdin to close, which happens when the parent process exits.
async fn wait_for_parent_exit() -> anyhow::Result<()> {
    let mut lines = stdin_lines();
    while lines.recv().await.is_some() {}
    Ok(())
}

/// Opens the HTTP port first, so that the node does not start unless it can serve.
async fn start(options: &Options) -> anyhow::Result<(TcpListener, Arc<RunningNode>)> {
    let listener = TcpListener::bind(&options.http).await;
    let listener =
        listener.map_err(|source| StartError::Bind { addr: options.http.clone(), source })?;
    Ok((listener, Arc::new(RunningNode::start(options).await?)))
}

fn exit_with_startup_error(id: u64, error: &anyhow::Error) -> ! {
    let advice = match error.downcast_ref() {
        Some(StartError::Bind { .. }) => "; choose other ports with --port",
        _ => "",
    };
    crate::terminal::print_error(&format!("node {id} cannot start: {error}{advice}"));
    std::process::exit(1)
}

pub(crate) async fn run(options: Options) -> anyhow::Result<()> {
    // An empty replica may wait indefinitely for the others.
    let mut parent_exit = pin!(wait_for_parent_exit());
    let started = tokio::select! {
        started = start(&options) => started,
        result = &mut parent_exit => return result,
    };
    let (listener, node) = match started {
        Ok(started) => started,
        Err(error) => exit_with_startup_error(options.id, &error),
    };
    // The parent process waits for this line.
    outln!("started");

    let mut outcome = Ok(());
    let stop = async {
        outcome = tokio::select! {
            result = tokio::signal::ctrl_c() => result.map_err(Into::into),
            result = parent_exit => result,
            served = http::serve(listener, node.clone()) => served,
        };
    };
    node.run_until(stop).await?;
    outcome
}
