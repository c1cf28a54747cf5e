//! A complete, deployable service: a bank that accepts payments over HTTP, shows balances on a live
//! page, and sends a receipt for each payment.
//!
//! It is configured by environment variables, so one binary runs under systemd, Docker Compose and
//! Kubernetes (see `docs/deploy.md`). To run a single node:
//!
//! ```text
//! NODE=1 PEERS=1=127.0.0.1:7001 DATA_DIR=data/deploy LISTEN=127.0.0.1:7001 \
//!     cargo run --example deploy
//! curl -X POST 127.0.0.1:8080/pay/ada/5
//! ```
//!
//! | Variable | Description |
//! |---|---|
//! | `NODE` | Node ID. Default: the host name's numeric suffix plus one (`bank-0` is node 1). |
//! | `PEERS` | Initial members, identical on every node: `1=host:7001,2=host:7001,3=host:7001`. |
//! | `CLUSTER` | A name that is unique to this deployment. It cannot change. Default: `sixbells`. |
//! | `DATA_DIR` | This node's data directory. |
//! | `LISTEN` | Address for clients and other nodes. Default: `0.0.0.0:7001`. |
//! | `HTTP` | Address of the bank's API, which has no authentication. Default: `127.0.0.1:8080`. |
//! | `ADMIN` | Address for health checks, metrics and status. Default: `127.0.0.1:9001`. |
//! | `ADMIN_NAME` | An additional host name for the admin endpoints, such as that of a proxy. |
//! | `SECRET` | Path of the cluster secret. Requires the `tls` feature. |
//! | `SIXBELLS_LOG` | Log filter. Default: `info,openraft=off`. |
//!
//! The `bank` module is the state machine, and `web` is the HTTP API. Other Rust programs can
//! connect directly with `sixbells::Client`.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

mod bank;
mod log_writer;
mod web;

use std::{collections::BTreeMap, env, fs, io::IsTerminal, process::ExitCode, time::Duration};

use anyhow::{Context, ensure};
use futures_util::StreamExt;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sixbells::{Builder, Handle, Lead, Node};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use self::{
    bank::{Answer, Bank, Command, Query},
    log_writer::LogWriter,
};

#[tokio::main]
async fn main() -> ExitCode {
    let log = LogWriter::start(std::io::stdout());
    let result = run(log.clone()).await;
    let code = if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    log.finish(result.err());
    code
}

async fn run(log: LogWriter) -> anyhow::Result<()> {
    let filter = env_var("SIXBELLS_LOG")?.unwrap_or_else(|| "info,openraft=off".into());
    let filter: Targets = filter.parse().context("SIXBELLS_LOG")?;
    let log_layer = tracing_subscriber::fmt::layer()
        .with_writer(move || log.clone())
        .with_ansi(std::io::stdout().is_terminal());
    tracing_subscriber::registry().with(log_layer).with(filter).init();

    // Install the recorder before starting the node, so that it receives the node's metrics.
    let metrics = PrometheusBuilder::new().install_recorder()?;

    let builder = builder_from_env()?;
    let http = env_var("HTTP")?.unwrap_or_else(|| "127.0.0.1:8080".into());
    let http = TcpListener::bind(&http).await.with_context(|| format!("HTTP is {http}"))?;

    // Register the handlers before starting: PID 1 in a container ignores unhandled signals.
    let (mut terminate, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut shutdown_signal = std::pin::pin!(async {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        tracing::info!("received a signal; shutting down");
    });
    let node = tokio::select! {
        started = builder.start() => started?,
        () = &mut shutdown_signal => return Ok(()),
    };

    let routes = web::routes(node.handle(), metrics.clone());
    tokio::spawn(axum::serve(http, routes).into_future());
    tokio::spawn(metrics_upkeep_loop(metrics));
    let receipts = node.while_leading(|lead| send_receipts(node.handle(), lead));

    // After a fault, exit with an error, so that the supervisor restarts the process.
    let (result, ()) = tokio::join!(node.run_until(shutdown_signal), receipts);
    Ok(result?)
}

/// Sends receipts while this node is the leader. The task can safely be cancelled at any point,
/// because the next leader resumes with the first receipt in the outbox.
async fn send_receipts(bank: Handle<Bank>, lead: Lead<Bank>) {
    let mut unsent = bank.watch(Query::NextReceipt).into_stream();
    while let Some(next) = unsent.next().await {
        match next {
            Ok(Answer::NextReceipt(Some(receipt))) => {
                // A real service would call an external system here. Send it the receipt number to
                // discard duplicates, and the fencing token to reject a deposed leader.
                tracing::info!(?receipt, token = lead.token(), "receipt sent");
                while let Err(error) = lead.write(Command::Sent(receipt.number)).await {
                    tracing::warn!(%error, "failed to mark the receipt as sent; retrying");
                    sleep(Duration::from_secs(1)).await;
                }
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to watch for unsent receipts"),
        }
    }
}

/// Drains the recorder's histogram samples, which would otherwise pile up between scrapes.
async fn metrics_upkeep_loop(metrics: PrometheusHandle) {
    loop {
        sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

/// Reads the node's ID and settings from the environment.
fn builder_from_env() -> anyhow::Result<Builder<Bank>> {
    let (id, peers) = (node_id_from_env()?, peers_from_env()?);
    let dir = env_var("DATA_DIR")?.context("DATA_DIR is not set; set it to the data directory")?;
    let listen = env_var("LISTEN")?.unwrap_or_else(|| "0.0.0.0:7001".into());
    let mut builder = Node::<Bank>::builder(id).data_dir(dir).listen(listen);
    if let Some(name) = env_var("CLUSTER")? {
        builder = builder.cluster(name);
    }

    if peers.contains_key(&id) {
        builder = builder.peers(peers);
    } else {
        // A joining node must not set `peers`, or it would try to bootstrap a new cluster.
        tracing::info!("node {id} is not in PEERS; if it is new, run `sixbells members add`");
    }

    if let Some(file) = env_var("SECRET")? {
        #[cfg(feature = "tls")]
        {
            builder = builder.secret(sixbells::Secret::from_file(file).context("SECRET")?);
        }
        #[cfg(not(feature = "tls"))]
        {
            // Do not print the value: it may be the secret itself.
            drop(file);
            anyhow::bail!(
                "SECRET is set, but TLS is not compiled in; rebuild with `--features tls`"
            );
        }
    }

    builder = builder.admin(env_var("ADMIN")?.unwrap_or_else(|| "127.0.0.1:9001".into()));
    if let Some(name) = env_var("ADMIN_NAME")? {
        builder = builder.admin_name(name);
    }
    Ok(builder)
}

/// Reads an environment variable. An empty value is treated as unset, because Compose passes unset
/// variables as empty strings.
fn env_var(name: &str) -> anyhow::Result<Option<String>> {
    match env::var(name) {
        Ok(value) => Ok(Some(value.trim().to_owned()).filter(|value| !value.is_empty())),
        Err(env::VarError::NotPresent) => Ok(None),
        Err(error) => Err(error).context(name.to_owned()),
    }
}

fn node_id_from_env() -> anyhow::Result<u64> {
    if let Some(id) = env_var("NODE")? {
        return id.parse().with_context(|| format!("NODE must be a number, but is {id:?}"));
    }

    let host = fs::read_to_string("/proc/sys/kernel/hostname")
        .context("cannot read the host name, which requires Linux; set NODE instead")?;
    let name = host.trim().split('.').next().unwrap_or_default();
    let number = name.rsplit_once('-').and_then(|(_, number)| number.parse::<u64>().ok());
    let id = number.and_then(|number| number.checked_add(1));
    id.with_context(|| {
        format!(
            "cannot derive a node ID from host name {name:?}; set NODE, or use a name like bank-0"
        )
    })
}

fn peers_from_env() -> anyhow::Result<BTreeMap<u64, String>> {
    const EXAMPLE: &str = "use the format 1=host:7001,2=host:7001,3=host:7001";
    let text = env_var("PEERS")?.with_context(|| format!("PEERS is not set; {EXAMPLE}"))?;
    let mut peers = BTreeMap::new();
    for peer in text.split(',').map(str::trim) {
        let parts =
            peer.split_once('=').and_then(|(id, addr)| Some((id.trim().parse().ok()?, addr)));
        let (id, addr) =
            parts.with_context(|| format!("invalid entry {peer:?} in PEERS; {EXAMPLE}"))?;
        ensure!(peers.insert(id, addr.to_owned()).is_none(), "PEERS lists node {id} twice");
    }
    Ok(peers)
}
