//! The hidden `node` subcommand, with which the harness runs each node of a test cluster.
//!
//! The node serves until its standard input closes, so it never outlives the harness. If it fails
//! to start or stops on an error, it prints the reason last and exits with a nonzero status. Logs
//! go to standard error, which the harness redirects to one file per node.
//!
//! Snapshots and log compaction are frequent by default, so that a one-minute run exercises both.

use std::{io::Read, path::PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use sixbells::{Config, LogEngine, Mode, Node, transport::tcp::NodeOptions};
use sixbells_checker::report::Exit;

use crate::processes::cluster::{Tested, Timeouts, membership, slow_disk, tls};

/// The log filter if `SIXBELLS_LOG` is not set. openraft logs too much at `info`.
const DEFAULT_LOG_FILTER: &str = "info,openraft=warn";

/// Run one node of a test cluster. Used internally by the harness.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Node ID.
    #[arg(long)]
    id: u64,
    /// Data directory.
    #[arg(long)]
    dir: PathBuf,
    /// Cluster name.
    #[arg(long)]
    cluster: String,
    /// ID and listen address of a founder. Repeat for each member. A replacement node
    /// reuses the address of the member that it replaces.
    #[arg(long = "peer", value_name = "ID=ADDRESS", value_parser = parse_peer)]
    peers: Vec<(u64, String)>,
    /// The address at which to dial a peer, if it is not the listen address.
    #[arg(long = "route", value_name = "ID=ADDRESS", value_parser = parse_peer)]
    routes: Vec<(u64, String)>,
    /// Consistency mode: strong or eventual.
    #[arg(long, default_value_t)]
    mode: Mode,
    /// Log storage engine: wal or sled.
    #[arg(long, default_value_t)]
    log: LogEngine,
    /// File containing the cluster secret. Enables TLS.
    #[arg(long)]
    secret: Option<PathBuf>,
    /// Delay every fsync while this file exists.
    #[arg(long)]
    slow_while: Option<PathBuf>,
    #[command(flatten)]
    timeouts: Timeouts,
    /// Number of log entries between two snapshots.
    #[arg(long, default_value_t = 300)]
    snapshot_entries: u64,
    /// Number of log entries to retain after a snapshot. The default is low so that lagging nodes
    /// have to catch up from a snapshot.
    #[arg(long, default_value_t = 100)]
    log_keep_entries: u64,
    /// Maximum number of concurrent client connections.
    #[arg(long, default_value_t = Config::default().connections_max)]
    connections_max: usize,
}

/// Runs the command.
pub(crate) fn run(args: &NodeArgs) -> anyhow::Result<Exit> {
    super::init_logging(std::io::stderr, DEFAULT_LOG_FILTER)?;
    // A paused node cannot notice that the harness has exited, so have the kernel kill it. Other
    // systems rely on the SIGHUP that POSIX sends to an orphaned, stopped process group.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    if let Some(file) = std::env::var_os(crate::processes::cluster::clock_skew::OFFSET_FILE_ENV) {
        crate::processes::cluster::clock_skew::spawn_offset_poller(file.into());
    }
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(serve(args))
}

impl NodeArgs {
    /// Returns the node's transport options, including its listen address and routes.
    fn transport_options(&self) -> anyhow::Result<NodeOptions> {
        let local = self.peers.iter().find(|(peer, _)| *peer == membership::machine_of(self.id));
        Ok(NodeOptions {
            cluster: self.cluster.clone(),
            node: self.id,
            disk: 0,
            listen: local.context("--peer must include this node")?.1.clone(),
            connections_max: self.connections_max,
            client_frame_bytes_max: 2 * Config::default().command_bytes_max,
            routes: self
                .routes
                .iter()
                .flat_map(|(machine, address)| {
                    membership::ids_on(*machine).map(|id| (id, address.clone()))
                })
                .collect(),
        })
    }
}

async fn serve(args: &NodeArgs) -> anyhow::Result<Exit> {
    let config = Config {
        snapshot_entries: args.snapshot_entries,
        log_keep_entries: args.log_keep_entries,
        connections_max: args.connections_max,
        ..args.timeouts.set_in(Config::default())
    };
    let mut builder =
        Node::<Tested>::builder(args.id).cluster(&args.cluster).log_engine(args.log).config(config);
    // A panic must fail the test.
    builder = builder.catch_panics(false);
    let options = args.transport_options()?;
    builder = if args.id == membership::machine_of(args.id) {
        builder.peers(args.peers.clone())
    } else {
        builder.listen(options.listen)
    };

    // A custom environment replaces the remaining settings, and the node would warn about them.
    let slow_disk_builder = builder.clone();
    builder = builder.data_dir(&args.dir);
    for (peer, address) in options.routes {
        builder = builder.route(peer, address);
    }
    if let Some(secret) = &args.secret {
        builder = tls::with_secret(builder, secret)?;
    }

    match args.mode {
        Mode::Strong => {
            let node = match &args.slow_while {
                None => builder.start().await?,
                Some(control_file) => {
                    let environment = slow_disk::environment(
                        &args.dir,
                        args.log,
                        control_file.clone(),
                        args.transport_options()?,
                        args.secret.as_deref(),
                    );
                    slow_disk_builder.start_on(environment?).await?
                }
            };
            tokio::select! {
                reason = node.stopped() => bail!("the node has stopped: {reason}"),
                () = stdin_closed() => node.shutdown().await,
            }
        }
        Mode::Eventual => {
            let node = builder.start_eventual().await?;
            tokio::select! {
                reason = node.stopped() => bail!("the node has stopped: {reason}"),
                () = stdin_closed() => node.shutdown().await,
            }
        }
    }
    Ok(Exit::Valid)
}

/// Waits until standard input is closed. The read runs on a detached thread, because it cannot be
/// cancelled and must not delay process exit.
async fn stdin_closed() {
    let (closed, wait) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut ignored = [0; 64];
        while matches!(std::io::stdin().read(&mut ignored), Ok(1..)) {}
        // Sending fails if the node has already stopped.
        let _gone = closed.send(());
    });
    // An error means that the reader thread is gone, which counts as end of input.
    let _closed = wait.await;
}

fn parse_peer(text: &str) -> Result<(u64, String), String> {
    let (id, address) = text.split_once('=').ok_or("expected ID=ADDRESS")?;
    Ok((id.parse().map_err(|error| format!("{id}: {error}"))?, address.to_owned()))
}
