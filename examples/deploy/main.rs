//! A complete, deployable service: a bank that accepts payments over HTTP, shows balances on a live
//! page, and sends a receipt for each payment.
//!
//! It is configured by environment variables, so one binary runs under systemd, Docker Compose and
//! Kubernetes (see `docs/deploy.md`). To run a single node:
//!
//! ```text
//! (umask 077; openssl rand -hex 32 > http.secret)
//! HTTP_TOKEN_FILE=http.secret SIXBELLS_DATA_DIR=data/deploy SIXBELLS_REPLICAS=127.0.0.1:7001 \
//!     SIXBELLS_ADVERTISE=127.0.0.1:7001 cargo run --example deploy
//! curl -X POST -H "Authorization: Bearer $(cat http.secret)" 127.0.0.1:8080/pay/ada/5
//! ```
//!
//! `Builder::from_env` reads the node's settings (see `docs/configuration.md`). The bank adds three:
//!
//! | Variable | Description |
//! |---|---|
//! | `HTTP` | Address of the bank's API. Default: `127.0.0.1:8080`. |
//! | `HTTP_TOKEN_FILE` | File with the token that callers of that API must send. Required. |
//! | `SIXBELLS_LOG` | Log filter. Default: `info,openraft=off`. |
//!
//! The `bank` module is the state machine, `web` is the HTTP API, and `token` guards that API. Other
//! Rust programs can connect directly with `sixbells::Client`.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

mod bank;
mod log_writer;
mod token;
mod web;

use std::{env, io::IsTerminal, process::ExitCode, time::Duration};

use anyhow::Context;
use futures_util::StreamExt;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sixbells::{Builder, Handle, Lead};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use self::{
    bank::{Answer, Bank, Command, Query},
    log_writer::LogWriter,
    token::Token,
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

    let builder = Builder::<Bank>::from_env()?;
    let token_file = env_var("HTTP_TOKEN_FILE")?.context(
        "HTTP_TOKEN_FILE is not set; set it to a file with the output of `openssl rand -hex 32`",
    )?;
    let token = Token::from_file(&token_file)
        .with_context(|| format!("HTTP_TOKEN_FILE is {token_file}"))?;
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

    let routes = web::routes(node.handle(), metrics.clone(), token);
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

/// Reads an environment variable. An empty value is treated as unset, because Compose passes unset
/// variables as empty strings.
fn env_var(name: &str) -> anyhow::Result<Option<String>> {
    match env::var(name) {
        Ok(value) => Ok(Some(value.trim().to_owned()).filter(|value| !value.is_empty())),
        Err(env::VarError::NotPresent) => Ok(None),
        Err(error) => Err(error).context(name.to_owned()),
    }
}
