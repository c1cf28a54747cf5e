//! Authenticates the callers of the bank's HTTP API with one shared token.
//!
//! Whoever has the token can pay as any customer. To tell customers apart, give it only to a proxy
//! that authenticates them. The proxy should also terminate TLS, because this port has none.

use std::{collections::BTreeMap, fs, sync::Arc};

use axum::{
    extract::{Query, Request, State},
    http::{StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};

#[derive(Clone)]
pub(crate) struct Token(Arc<str>);

impl Token {
    pub(crate) fn from_file(path: &str) -> anyhow::Result<Self> {
        let text = fs::read_to_string(path)?;
        let token = text.trim();
        anyhow::ensure!(!token.is_empty(), "it is empty; fill it with `openssl rand -hex 32`");
        Ok(Self(token.into()))
    }

    /// Compares every byte, so that the time does not reveal how much of a guess is right.
    fn matches(&self, guess: &str) -> bool {
        let difference = self.0.bytes().zip(guess.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
        difference == 0 && self.0.len() == guess.len()
    }
}

/// A middleware that rejects requests without the token.
pub(crate) async fn require(State(token): State<Token>, request: Request, next: Next) -> Response {
    if presented_token(&request).is_some_and(|guess| token.matches(&guess)) {
        return next.run(request).await;
    }
    let reason = "the token is missing or wrong; send `Authorization: Bearer TOKEN`, or open \
                  /?token=TOKEN in a browser\n";
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], reason).into_response()
}

fn presented_token(request: &Request) -> Option<String> {
    if let Some(value) = request.headers().get(header::AUTHORIZATION) {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        return scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned());
    }
    // Neither a link nor an `EventSource` can set a header.
    Query::<BTreeMap<String, String>>::try_from_uri(request.uri()).ok()?.0.remove("token")
}
