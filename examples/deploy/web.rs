//! The bank's HTTP API: payments, and a live page of balances.
//!
//! | Path | Response |
//! |---|---|
//! | `POST /pay/{account}/{amount}` | The new balance, or 409 if it would overflow |
//! | `/balance/{account}` | The balance, or 404 if the account has had no payment |
//! | `/` | A page that shows all balances |
//! | `/changes` | Server-sent events: all balances, followed by each change |
//! | `/metrics` | The metrics of the service and the node |
//!
//! Every path needs the [token](crate::token), as `Authorization: Bearer TOKEN` or as `?token=TOKEN`.
//! Prefer the header, because browsers and proxies record URLs.
//!
//! A payment with an `Idempotency-Key` header is applied only once, even if it is retried. Reusing
//! a key for a different payment returns 422.
//!
//! Keys are scoped to the customer named in the `X-Customer` header, which your authenticating
//! proxy should set. Without that header, keys are scoped to the account.
//!
//! A payment from another site's page returns 403, because a browser would send it with the
//! visitor's cookies, and your proxy would then add the token.
//!
//! Health checks are served on the separate `SIXBELLS_ADMIN` port.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    middleware,
    response::{
        Html,
        sse::{Event, KeepAlive, Sse},
    },
    routing::{get, post},
};
use futures_util::stream::{Stream, unfold};
use metrics_exporter_prometheus::PrometheusHandle;
use sixbells::{Changes, Error, Handle, Refusal};

use crate::{
    bank::{Answer, Bank, Command, Query},
    token::{self, Token},
};

pub(crate) fn routes(bank: Handle<Bank>, metrics: PrometheusHandle, token: Token) -> Router {
    Router::new()
        .route("/", get(async || Html(include_str!("page.html"))))
        .route("/pay/{account}/{amount}", post(pay))
        .route("/balance/{account}", get(balance))
        .route("/changes", get(changes))
        .with_state(bank)
        .route("/metrics", get(async move || metrics.render()))
        .layer(middleware::from_fn_with_state(token, token::require))
}

async fn pay(
    State(bank): State<Handle<Bank>>,
    Path((account, amount)): Path<(String, u64)>,
    headers: HeaderMap,
) -> Result<String, (StatusCode, String)> {
    if is_from_foreign_page(&headers) {
        let reason = "a cross-origin POST needs `Content-Type: application/json`\n";
        return Err((StatusCode::FORBIDDEN, reason.into()));
    }

    let header = |name| headers.get(name).map(|value| value.as_bytes());
    let (key, customer) = (header("idempotency-key"), header("x-customer"));
    if [key, customer].contains(&Some(b"")) {
        return Err((StatusCode::BAD_REQUEST, "Idempotency-Key or X-Customer is empty\n".into()));
    }
    let key = key.map(|key| {
        let (kind, name) =
            customer.map_or(("account", account.as_bytes()), |name| ("customer", name));
        // The length prefix prevents collisions, such as "ab" + "c" and "a" + "bc".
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
        Ok(None) => Err((StatusCode::CONFLICT, "payment rejected: balance overflow\n".into())),
        Err(error) => Err((http_status(&error), format!("{error}\n"))),
    }
}

/// Whether a browser may have sent this for another site's page, without asking this server first.
/// Check this in every handler that writes. `sixbells::http::Api` does so by itself.
fn is_from_foreign_page(headers: &HeaderMap) -> bool {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let media_type = header("content-type").and_then(|value| value.split(';').next());
    if media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        return false;
    }

    match (header("sec-fetch-site"), header("origin")) {
        (Some(site), _) => site != "same-origin" && site != "none",
        (None, Some(origin)) => {
            origin.split_once("://").is_none_or(|(_, host)| Some(host) != header("host"))
        }
        (None, None) => false,
    }
}

/// Reads one balance. The read is linearizable, and needs no `Query` variant.
async fn balance(
    State(bank): State<Handle<Bank>>,
    Path(account): Path<String>,
) -> Result<String, (StatusCode, String)> {
    match bank.read_with(|bank| bank.balance(&account)).await {
        Ok(Some(balance)) => Ok(format!("{balance}\n")),
        Ok(None) => Err((StatusCode::NOT_FOUND, "no such account\n".into())),
        Err(error) => Err((http_status(&error), format!("{error}\n"))),
    }
}

/// Maps an error to an HTTP status that tells the caller whether to retry.
fn http_status(error: &Error) -> StatusCode {
    StatusCode::from_u16(error.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Streams balance changes. A browser that reconnects, to any node, resumes from its
/// `Last-Event-ID`.
async fn changes(
    State(bank): State<Handle<Bank>>,
    headers: HeaderMap,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let position =
        headers.get("last-event-id").and_then(|position| position.to_str().ok()?.parse().ok());
    let changes = position.map(|position| bank.changes(position));
    let events = unfold((bank, changes), async |(bank, mut changes)| {
        let event = next_event(&bank, &mut changes).await?;
        Some((Ok(event), (bank, changes)))
    });
    Sse::new(events).keep_alive(KeepAlive::default())
}

/// Returns the next event: all balances at the start of a stream, then one event per change.
/// Returns `None` after a permanent error, so that the browser reconnects.
async fn next_event(bank: &Handle<Bank>, changes: &mut Option<Changes<Bank>>) -> Option<Event> {
    loop {
        let result = match changes {
            None => all_balances_event(bank, changes).await,
            Some(changes) => change_event(changes).await,
        };
        match result {
            Ok(Some(event)) => return Some(event),
            Ok(None) => {}
            // The position was compacted away, or the cluster was restored. Resend all balances.
            Err(error) if error.refusal() == Some(Refusal::Gone) => *changes = None,
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_secs(1)).await,
            Err(_) => return None,
        }
    }
}

async fn all_balances_event(
    bank: &Handle<Bank>,
    changes: &mut Option<Changes<Bank>>,
) -> Result<Option<Event>, Error> {
    let mut balances = bank.watch(Query::Balances);
    let Answer::Balances(all) = balances.next().await? else { return Ok(None) };
    let position = balances.position();
    *changes = Some(bank.changes(position));
    Ok(Event::default().event("all").id(position.to_string()).json_data(all).ok())
}

async fn change_event(changes: &mut Changes<Bank>) -> Result<Option<Event>, Error> {
    let change = changes.next().await?;
    let (Command::Pay { account, .. }, Some(balance)) = (change.command, change.response) else {
        return Ok(None);
    };
    let event = Event::default().event("change").id(change.position.to_string());
    Ok(event.json_data((account, balance)).ok())
}
