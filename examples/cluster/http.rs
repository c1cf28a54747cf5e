//! The HTTP API of a node. [`USAGE`] lists the routes.
//!
//! Errors map to status codes: 503 if the command was definitely not executed, 504 if it may have
//! been, and 413 if it was too large.

use std::sync::Arc;

use axum::{
    Extension, Json, Router,
    body::to_bytes,
    extract::{Path, Query as Parameters, Request, State},
    http::{
        StatusCode,
        header::{ACCEPT, AGE, CONTENT_LENGTH, CONTENT_TYPE},
    },
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::get,
};
use serde::{Deserialize, Deserializer, de};
use serde_json::{Value, json};
use sixbells::{Error, within_trace};
use tokio::net::TcpListener;

use crate::{
    kv::{Answer, Command, Query},
    node::RunningNode,
};

const USAGE: &str = "\
GET /kv/KEY      read a value; ?local may be stale, and ?stable sees only final writes
PUT /kv/KEY      store the request's body; ?claim stores it only if the key is absent
DELETE /kv/KEY   delete a value
GET /status      the node's status
GET /metrics     the node's Prometheus metrics

A key may contain slashes. To make a PUT or DELETE safe to retry, add ?once=UNIQUE_ID.
For responses in JSON, send the header 'Accept: application/json'.
";

#[derive(Deserialize)]
struct ReadParams {
    /// `?local` reads this node's state without contacting the leader. The result may be stale; the
    /// `Age` header gives an upper bound in seconds.
    #[serde(default, deserialize_with = "flag")]
    local: bool,
    /// `?stable` reads only final writes in eventual mode, so the result is never revoked.
    #[serde(default, deserialize_with = "flag")]
    stable: bool,
}

/// A misspelt parameter is rejected, because ignoring it could overwrite a value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteParams {
    /// `?once=KEY` sets an idempotency key, which makes the request safe to retry.
    #[serde(default, deserialize_with = "idempotency_key")]
    once: Option<String>,
    /// `?claim` writes only if the key is absent, and otherwise returns the existing value.
    #[serde(default, deserialize_with = "flag")]
    claim: bool,
}

/// A parameter that is present is on, unless its value is `false` or `0`.
fn flag<'de, D: Deserializer<'de>>(value: D) -> Result<bool, D::Error> {
    Ok(!matches!(String::deserialize(value)?.as_str(), "false" | "0"))
}

/// An empty key usually comes from a shell variable that is not set.
fn idempotency_key<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    let key = String::deserialize(value)?;
    if key.is_empty() { Err(de::Error::custom("must not be empty")) } else { Ok(Some(key)) }
}

type NodeState = State<Arc<RunningNode>>;

pub(crate) async fn serve(listener: TcpListener, node: Arc<RunningNode>) -> anyhow::Result<()> {
    let routes = Router::new()
        .route("/", get(USAGE))
        .route("/kv/{*key}", get(read).put(write).delete(delete))
        .route("/status", get(async |State(node): NodeState| Json(node.status())))
        .route("/metrics", get(async |State(node): NodeState| node.metrics()))
        // By default, these responses are empty, which looks like success in curl.
        .fallback((StatusCode::NOT_FOUND, format!("no such route\n\n{USAGE}")))
        .method_not_allowed_fallback((
            StatusCode::METHOD_NOT_ALLOWED,
            format!("wrong method\n\n{USAGE}"),
        ))
        .layer(from_fn(negotiate_json))
        .layer(from_fn(propagate_trace))
        .with_state(node);
    Ok(axum::serve(listener, routes).await?)
}

/// Propagates the `traceparent` header, so that `sixbells trace` can find the request's writes.
async fn propagate_trace(request: Request, next: Next) -> Response {
    let header = request.headers().get("traceparent").and_then(|header| header.to_str().ok());
    let traceparent = header.unwrap_or_default().to_owned();
    within_trace(&traceparent, next.run(request)).await
}

/// Responds in JSON if the request accepts it. Handlers return text, and attach the JSON form as an
/// extension. An error without one becomes `{"error": TEXT}`.
async fn negotiate_json(request: Request, next: Next) -> Response {
    let accepted = request.headers().get_all(ACCEPT).iter().flat_map(|header| header.to_str());
    let wants_json = accepted.flat_map(|header| header.split(',')).any(accepts_json);
    let response = next.run(request).await;
    if !wants_json {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let json = match head.extensions.remove::<Value>() {
        Some(json) => json,
        None if head.status.is_success() => return Response::from_parts(head, body),
        None => {
            let text = to_bytes(body, usize::MAX).await.unwrap_or_default();
            json!({ "error": String::from_utf8_lossy(&text).trim_end() })
        }
    };
    head.headers.remove(CONTENT_TYPE);
    head.headers.remove(CONTENT_LENGTH);
    (head, Json(json)).into_response()
}

/// Whether one item of an `Accept` header asks for JSON. curl's `*/*` does not.
fn accepts_json(item: &str) -> bool {
    let mut fields = item.split(';').map(str::trim);
    let is_json = fields.next().unwrap_or_default().eq_ignore_ascii_case("application/json");
    let weight = fields.find_map(|field| field.strip_prefix("q=")?.parse::<f32>().ok());
    is_json && weight != Some(0.0)
}

async fn read(
    State(node): NodeState,
    Path(key): Path<String>,
    Parameters(ReadParams { local, stable }): Parameters<ReadParams>,
) -> Response {
    let query = Query::Get(key);
    match (local, stable) {
        (true, _) => match node.handle().read_with_age(query).await {
            Ok(aged) => {
                let age = aged.age.map(|age| [(AGE, age.as_millis().div_ceil(1_000).to_string())]);
                (age, read_response(Ok(aged.answer))).into_response()
            }
            Err(error) => error_response(&error),
        },
        (false, true) => read_response(node.read_stable(query).await),
        (false, false) => read_response(node.handle().read(query).await),
    }
}

fn read_response(result: Result<Answer, Error>) -> Response {
    match result {
        Ok(Answer::Value(Some(value))) => {
            (Extension(json!({ "value": value })), value).into_response()
        }
        Ok(_) => (StatusCode::NOT_FOUND, "no such key\n").into_response(),
        Err(error) => error_response(&error),
    }
}

async fn write(
    State(node): NodeState,
    Path(key): Path<String>,
    Parameters(WriteParams { once, claim }): Parameters<WriteParams>,
    value: String,
) -> Response {
    let command = if claim { Command::Claim(key, value) } else { Command::Put(key, value) };
    match submit(&node, once, command).await {
        Ok(Some(owner)) if claim => {
            let json = json!({ "error": "taken", "value": owner });
            (StatusCode::CONFLICT, Extension(json), format!("taken: {owner}\n")).into_response()
        }
        result => write_response(result),
    }
}

async fn delete(
    State(node): NodeState,
    Path(key): Path<String>,
    Parameters(WriteParams { once, .. }): Parameters<WriteParams>,
) -> Response {
    write_response(submit(&node, once, Command::Delete(key)).await)
}

async fn submit(
    node: &RunningNode,
    idempotency_key: Option<String>,
    command: Command,
) -> Result<Option<String>, Error> {
    match idempotency_key {
        Some(key) => node.handle().write_once_checked(key, command).await,
        None => node.handle().write(command).await,
    }
}

fn write_response(result: Result<Option<String>, Error>) -> Response {
    match result {
        Ok(previous) => {
            let json = json!({ "previous": previous });
            let text = match previous {
                Some(value) => format!("ok, previous value: {value}\n"),
                None => "ok\n".to_owned(),
            };
            (Extension(json), text).into_response()
        }
        Err(error) => error_response(&error),
    }
}

fn error_response(error: &Error) -> Response {
    let status =
        StatusCode::from_u16(error.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, format!("{error}\n")).into_response()
}
