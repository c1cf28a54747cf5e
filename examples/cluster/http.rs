//! HTTP in front of a node: `curl -X PUT -d value host:port/kv/key`, `curl host:port/kv/key`, `/status`, `/metrics`.
//! `PUT /kv/key?claim` stores the value only if the key has none.
//!
//! Errors of the library become status codes. 503 means that the command was definitely not executed. 504 means that
//! it may have been executed.

use std::sync::Arc;

use anyhow::Context;
use axum::{
    Json, Router,
    extract::{Path, Query as Parameters, Request, State},
    http::{StatusCode, header::AGE},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::get,
};
use serde::Deserialize;
use sixbells::{Error, within_trace};

use crate::{
    kv::{Answer, Command, Query},
    node::Running,
};

#[derive(Deserialize)]
struct Reading {
    /// `?local` reads this node's own state at once. It may be stale, and the header `Age` says by how many seconds at most.
    local: Option<String>,
    /// `?stable` reads the final state in eventual mode. It is never revoked.
    stable: Option<String>,
}

#[derive(Deserialize)]
struct Writing {
    /// `?once=...` names the request. If it is sent again, it has no second effect.
    once: Option<String>,
    /// `?claim` does not replace an existing value. It returns that value instead.
    claim: Option<String>,
}

type Shared = State<Arc<Running>>;

pub(crate) async fn serve(addr: &str, node: Arc<Running>) -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("listen for HTTP on {addr}"))?;
    let routes = Router::new()
        .route("/kv/{key}", get(read).put(write).delete(delete))
        .route("/status", get(async |State(node): Shared| Json(node.status())))
        .route("/metrics", get(async |State(node): Shared| node.metrics()))
        .layer(from_fn(traced))
        .with_state(node);
    Ok(axum::serve(listener, routes).await?)
}

/// A request's header `traceparent` names its writes, so that `sixbells trace` finds them.
async fn traced(request: Request, next: Next) -> Response {
    let header = request.headers().get("traceparent").and_then(|header| header.to_str().ok());
    let traceparent = header.unwrap_or_default().to_owned();
    within_trace(&traceparent, next.run(request)).await
}

async fn read(
    State(node): Shared,
    Path(key): Path<String>,
    Parameters(Reading { local, stable }): Parameters<Reading>,
) -> Response {
    let query = Query::Get(key);
    match (local, stable) {
        (Some(_), _) => match node.handle().read_with_age(query).await {
            Ok(aged) => {
                let age = aged.age.map(|age| [(AGE, age.as_millis().div_ceil(1_000).to_string())]);
                (age, value(Ok(aged.answer))).into_response()
            }
            Err(error) => failed(&error),
        },
        (None, Some(_)) => value(node.read_stable(query).await),
        (None, None) => value(node.handle().read(query).await),
    }
}

fn value(answer: Result<Answer, Error>) -> Response {
    match answer {
        Ok(Answer::Value(Some(value))) => value.into_response(),
        Ok(_) => (StatusCode::NOT_FOUND, "no such key\n").into_response(),
        Err(error) => failed(&error),
    }
}

async fn write(
    State(node): Shared,
    Path(key): Path<String>,
    Parameters(Writing { once, claim }): Parameters<Writing>,
    value: String,
) -> Response {
    let claims = claim.is_some();
    let command = match claims {
        true => Command::Claim(key, value),
        false => Command::Put(key, value),
    };
    let done = match once {
        Some(request) => node.handle().write_once(request, command).await,
        None => node.handle().write(command).await,
    };
    match done {
        Ok(Some(owner)) if claims => {
            (StatusCode::CONFLICT, format!("taken: {owner}\n")).into_response()
        }
        done => previous(done),
    }
}

async fn delete(State(node): Shared, Path(key): Path<String>) -> Response {
    previous(node.handle().write(Command::Delete(key)).await)
}

fn previous(done: Result<Option<String>, Error>) -> Response {
    match done {
        Ok(before) => format!("ok, was {before:?}\n").into_response(),
        Err(error) => failed(&error),
    }
}

fn failed(error: &Error) -> Response {
    let status = match error {
        Error::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        error if error.is_definite() => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::GATEWAY_TIMEOUT,
    };
    (status, format!("{error}\n")).into_response()
}
