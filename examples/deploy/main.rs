//! A service to deploy, with all that one needs: a bank that takes payments over HTTP, shows them on a live page, and sends a
//! receipt for each one. Its environment configures it, so the same program runs under systemd, compose and Kubernetes.
//! `docs/deploy.md` shows how. One node alone:
//!
//! ```text
//! NODE=1 PEERS=1=127.0.0.1:7001 DATA_DIR=data/deploy LISTEN=127.0.0.1:7001 cargo run --example deploy
//! curl -X POST 127.0.0.1:8080/pay/ada/5
//! ```
//!
//! | variable | meaning |
//! |---|---|
//! | `NODE` | this node's id. Default: the number at the end of the host's name plus one, so `bank-0` is node 1 |
//! | `PEERS` | the first members, the same on every node: `1=host:7001,2=host:7001,3=host:7001` |
//! | `DATA_DIR` | this node's own directory |
//! | `LISTEN` | for clients and the other nodes. Default `0.0.0.0:7001` |
//! | `HTTP` | for the users of the bank. Default `127.0.0.1:8080`. It has no login: put yours before it |
//! | `ADMIN` | for probes, Prometheus and people. Default `127.0.0.1:9001` |
//! | `ADMIN_NAME` | a further name of that, such as that of a proxy |
//! | `SECRET` | the file of the cluster's secret. It needs the feature `tls` |
//! | `SIXBELLS_LOG` | what is logged. Default `info,openraft=off` |
//!
//! `bank` is the state machine, `web` serves its users. Other programs use it with `sixbells::Client`.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

mod bank;
mod web;

use std::{collections::BTreeMap, env, fs, future::pending, io::IsTerminal, time::Duration};

use anyhow::{Context, bail, ensure};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sixbells::{Builder, Handle, Lead, Node};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use self::bank::{Answer, Bank, Command, Query};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let filter = setting("SIXBELLS_LOG")?.unwrap_or_else(|| "info,openraft=off".into());
    let filter: Targets = filter.parse().context("SIXBELLS_LOG")?;
    let lines = tracing_subscriber::fmt::layer().with_ansi(std::io::stdout().is_terminal());
    tracing_subscriber::registry().with(lines).with(filter).init();
    // Before the node, which then reports here, too.
    let metrics = PrometheusBuilder::new().install_recorder()?;

    let (id, builder) = configured()?;
    let http = setting("HTTP")?.unwrap_or_else(|| "127.0.0.1:8080".into());
    let http = TcpListener::bind(&http).await.with_context(|| format!("HTTP is {http}"))?;

    // Before the start, because the first process in a container ignores signals that it does not await.
    let (mut terminate, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut told_to_end = std::pin::pin!(async {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    });
    let node = tokio::select! {
        started = builder.start() => started?,
        () = &mut told_to_end => return Ok(()),
    };
    let routes = web::routes(node.handle(), metrics.clone());
    let work = async {
        node.while_leading(|lead| receipts(node.handle(), lead)).await;
        // The node has stopped, and says a moment later why.
        pending::<()>().await;
    };
    tokio::select! {
        // The process ends with an error, and its supervisor starts it again.
        reason = node.stopped() => bail!("node {id} has stopped: {reason}"),
        served = axum::serve(http, routes).into_future() => served?,
        () = work => {}
        () = upkeep(metrics) => {}
        () = told_to_end => tracing::info!("told to end"),
    }
    node.shutdown().await;
    Ok(())
}

/// Sends receipts, on the node that leads. Nothing is lost if it ends anywhere in here: the next leader goes on with the first
/// receipt that is still on the list.
async fn receipts(bank: Handle<Bank>, lead: Lead<Bank>) {
    let mut unsent = bank.watch(Query::NextReceipt);
    loop {
        match unsent.next().await {
            Ok(Answer::NextReceipt(Some(receipt))) => {
                // Here yours would call another system. It gets the number, by which it knows a receipt that comes twice, and the
                // token, by which it can refuse a leader that is none any more.
                tracing::info!(?receipt, token = lead.token(), "receipt sent");
                while let Err(error) = lead.write(Command::Sent(receipt.number)).await {
                    tracing::warn!(%error, "not written down that a receipt was sent");
                    sleep(Duration::from_secs(1)).await;
                }
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot look for receipts");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Without this, the recorder keeps every value of a histogram until the next scrape.
async fn upkeep(metrics: PrometheusHandle) {
    loop {
        sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

/// The node as the environment describes it.
fn configured() -> anyhow::Result<(u64, Builder<Bank>)> {
    let (id, peers) = (node()?, peers()?);
    let dir = setting("DATA_DIR")?.context("DATA_DIR is not set; give it this node's directory")?;
    let listen = setting("LISTEN")?.unwrap_or_else(|| "0.0.0.0:7001".into());
    let mut builder = Node::<Bank>::builder(id).data_dir(dir).listen(listen);
    if peers.contains_key(&id) {
        builder = builder.peers(peers);
    } else {
        // With peers, a new node would try to form a cluster with them.
        tracing::warn!("node {id} is not in PEERS: it serves once a member has added it");
    }
    if let Some(file) = setting("SECRET")? {
        #[cfg(feature = "tls")]
        {
            builder = builder.secret(sixbells::Secret::from_file(file).context("SECRET")?);
        }
        #[cfg(not(feature = "tls"))]
        bail!("SECRET is {file}, but this program was built without the feature `tls`");
    }
    builder = builder.admin(setting("ADMIN")?.unwrap_or_else(|| "127.0.0.1:9001".into()));
    if let Some(name) = setting("ADMIN_NAME")? {
        builder = builder.admin_name(name);
    }
    Ok((id, builder))
}

/// A variable's value. An empty one counts as missing, because compose passes variables on that are not set.
fn setting(name: &str) -> anyhow::Result<Option<String>> {
    match env::var(name) {
        Ok(value) => Ok(Some(value.trim().to_owned()).filter(|value| !value.is_empty())),
        Err(env::VarError::NotPresent) => Ok(None),
        Err(error) => Err(error).context(name.to_owned()),
    }
}

fn node() -> anyhow::Result<u64> {
    if let Some(id) = setting("NODE")? {
        return id.parse().with_context(|| format!("NODE is {id:?}; it must be a number, as in 1"));
    }
    let host = fs::read_to_string("/proc/sys/kernel/hostname").context("read the host's name")?;
    let name = host.trim().split('.').next().unwrap_or_default();
    let number = name.rsplit_once('-').and_then(|(_, number)| number.parse::<u64>().ok());
    let id = number.and_then(|number| number.checked_add(1));
    id.with_context(|| {
        format!(
            "NODE is not set, and the host's name {name:?} does not end in a number, as in bank-0"
        )
    })
}

fn peers() -> anyhow::Result<BTreeMap<u64, String>> {
    const EXAMPLE: &str = "write 1=host:7001,2=host:7001,3=host:7001";
    let text = setting("PEERS")?.with_context(|| format!("PEERS is not set; {EXAMPLE}"))?;
    let mut peers = BTreeMap::new();
    for peer in text.split(',').map(str::trim) {
        let parts =
            peer.split_once('=').and_then(|(id, addr)| Some((id.trim().parse().ok()?, addr)));
        let (id, addr) = parts.with_context(|| format!("PEERS has {peer:?}; {EXAMPLE}"))?;
        ensure!(peers.insert(id, addr.to_owned()).is_none(), "PEERS has node {id} twice");
    }
    Ok(peers)
}
