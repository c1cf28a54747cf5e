//! HTTP for the users of the bank: payments, and a page that is always up to date.
//!
//! | path | answer |
//! |---|---|
//! | `POST /pay/{account}/{amount}` | the new balance. With the header `Idempotency-Key`, a payment that is sent again is carried out once. 422 if the key was used for another payment, 409 if the account is full. |
//! | `/` | a page with all balances |
//! | `/changes` | all balances, and then each change, as server-sent events |
//! | `/metrics` | the service's own metrics, and those of the node |
//!
//! Each customer has keys of its own. Your login names the customer in the header `X-Customer`; without that, all who pay
//! into one account share their keys.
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
    let header = |name| headers.get(name).map(|value| value.as_bytes());
    let (key, customer) = (header("idempotency-key"), header("x-customer"));
    if [key, customer].contains(&Some(b"")) {
        return Err((StatusCode::BAD_REQUEST, "Idempotency-Key or X-Customer is empty\n".into()));
    }
    let key = key.map(|key| {
        let (kind, name) =
            customer.map_or(("account", account.as_bytes()), |name| ("customer", name));
        // With the length, no two customers have the same key, whatever their names are.
        [format!("{kind} {}:", name.len()).as_bytes(), name, key].concat()
    });
    let command = Command::Pay { account, amount };
    let paid = match key {
        Some(key) => bank.write_once_checked(key, command).await,
        None => bank.write(command).await,
    };
    let is_paid = matches!(paid, Ok(Some(_)));
    metrics::counter!("bank_payments_total", "paid" => is_paid.to_string()).increment(1);
    match paid {
        Ok(Some(balance)) => Ok(format!("{balance}\n")),
        Ok(None) => Err((StatusCode::CONFLICT, "the account is full; nothing was paid\n".into())),
        Err(error) => Err((status(&error), format!("{error}\n"))),
    }
}

/// Whose mistake it is, and whether the customer should try again.
fn status(error: &Error) -> StatusCode {
    match error.refusal() {
        // Nothing was paid. A valid payment is refused so until all members are upgraded.
        Some(refusal) if refusal.is_temporary() => StatusCode::SERVICE_UNAVAILABLE,
        Some(Refusal::Invalid) => StatusCode::BAD_REQUEST,
        Some(Refusal::Forbidden) => StatusCode::FORBIDDEN,
        Some(Refusal::Gone) => StatusCode::GONE,
        Some(Refusal::KeyReused) => StatusCode::UNPROCESSABLE_ENTITY,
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
    let (Command::Pay { account, .. }, Some(balance)) = (change.command, change.response) else {
        return Ok(None);
    };
    let event = Event::default().event("change").id(change.position.to_string());
    Ok(event.json_data((account, balance)).ok())
}
