//! Calls an `Api` without a server.

use axum::{
    body::{Body, to_bytes},
    http::Request,
};
use sixbells::{StateMachine, http::Api};
use tower_service::Service;

/// Sends a request whose `head` is a verb and a path. Returns the status and the body.
pub async fn send<S: StateMachine>(api: &Api<S>, head: &str, body: &str) -> (u16, String) {
    let (verb, path) = head.split_once(' ').unwrap();
    let request = Request::builder().method(verb).uri(path).body(body.to_owned()).unwrap();
    let (head, body) = api.clone().call(request).await.unwrap().into_parts();
    let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
    (head.status.as_u16(), str::from_utf8(&body).unwrap().trim().to_owned())
}
