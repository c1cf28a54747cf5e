//! HTTP for the users of the bank: payments, and a page that is always up to date.
//!
//! | path | answer |
//! |---|---|
//! | `POST /pay/{account}/{amount}` | the new balance. With the header `Idempotency-Key`, a payment that is sent again is carried out once. |
//! | `/` | a page with all balances |
//! | `/changes` | all balances, and then each change, as server-sent events |
//! | `/metrics` | the service's own metrics, and those of the node |
//!
//! Probes have a port of their own: see `ADMIN`.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{
        Html,
        sse::{Event, KeepAlive, Sse},
    },
    routing::{get, post},
};
use futures_util::stream::{Stream, unfold};
use metrics_exporter_prometheus::PrometheusHandle;
use sixbells::{Changes, Error, Handle, Refusal};

use crate::bank::{Answer, Bank, Command, Query};

pub(crate) fn routes(bank: Handle<Bank>, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/", get(async || Html(include_str!("page.html"))))
        .route("/pay/{account}/{amount}", post(pay))
        .route("/changes", get(changes))
        .with_state(bank)
        .route("/metrics", get(async move || metrics.render()))
}

async fn pay(
    State(bank): State<Handle<Bank>>,
    Path((account, amount)): Path<(String, u64)>,
    headers: HeaderMap,
) -> Result<String, (StatusCode, String)> {
    let command = Command::Pay { account, amount };
    let paid = match headers.get("idempotency-key") {
        Some(key) => bank.write_once(key.as_bytes(), command).await,
        None => bank.write(command).await,
    };
    metrics::counter!("bank_payments_total", "paid" => paid.is_ok().to_string()).increment(1);
    paid.map(|balance| format!("{balance}\n"))
        .map_err(|error| (status(&error), format!("{error}\n")))
}

/// Whose mistake it is, and whether the customer should try again.
fn status(error: &Error) -> StatusCode {
    match error.refusal() {
        // Nothing was paid. A valid payment is refused so until all members are upgraded.
        Some(refusal) if refusal.is_temporary() => StatusCode::SERVICE_UNAVAILABLE,
        Some(Refusal::Invalid) => StatusCode::BAD_REQUEST,
        Some(Refusal::Forbidden) => StatusCode::FORBIDDEN,
        Some(Refusal::Gone) => StatusCode::GONE,
        // The service's own settings are wrong.
        Some(_) => StatusCode::INTERNAL_SERVER_ERROR,
        None if matches!(error, Error::TooLarge(_)) => StatusCode::PAYLOAD_TOO_LARGE,
        // Nothing was paid.
        None if error.is_definite() => StatusCode::SERVICE_UNAVAILABLE,
        // Perhaps it was. With the same key, it is safe to ask again.
        None => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// A browser that lost its connection says which event it saw last, and goes on from there, also at another node.
async fn changes(
    State(bank): State<Handle<Bank>>,
    headers: HeaderMap,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let seen = headers.get("last-event-id").and_then(|seen| seen.to_str().ok()?.parse().ok());
    let changes = seen.map(|seen| bank.changes(seen));
    let events = unfold((bank, changes), async |(bank, mut changes)| {
        let event = next(&bank, &mut changes).await;
        Some((Ok(event), (bank, changes)))
    });
    Sse::new(events).keep_alive(KeepAlive::default())
}

/// All balances first, and then what changes them.
async fn next(bank: &Handle<Bank>, changes: &mut Option<Changes<Bank>>) -> Event {
    loop {
        let found = match changes {
            None => all(bank, changes).await,
            Some(changes) => change(changes).await,
        };
        match found {
            Ok(Some(event)) => return event,
            Ok(None) => {}
            // What comes next is no longer kept, or this is a new cluster: begin again.
            Err(error) if error.refusal() == Some(Refusal::Gone) => *changes = None,
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

async fn all(
    bank: &Handle<Bank>,
    changes: &mut Option<Changes<Bank>>,
) -> Result<Option<Event>, Error> {
    let mut balances = bank.watch(Query::Balances);
    let Answer::Balances(all) = balances.next().await? else { return Ok(None) };
    let position = balances.position();
    *changes = Some(bank.changes(position));
    Ok(Event::default().event("all").id(position.to_string()).json_data(all).ok())
}

async fn change(changes: &mut Changes<Bank>) -> Result<Option<Event>, Error> {
    let change = changes.next().await?;
    let Command::Pay { account, .. } = change.command else { return Ok(None) };
    let event = Event::default().event("change").id(change.position.to_string());
    Ok(event.json_data((account, change.response)).ok())
}
