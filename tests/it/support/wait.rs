//! Helpers that wait for a condition, or retry a request.

use std::{collections::BTreeMap, time::Duration};

use sixbells::{
    Error, Node, Role, StateMachine, Why,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
};

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

/// Paces a polling loop, and panics after a minute of sleep. With tokio's clock paused, the wait
/// takes no real time.
pub(crate) struct Wait<'a> {
    description: &'a str,
    ticks_left: u32,
}

impl<'a> Wait<'a> {
    pub(crate) fn new(description: &'a str) -> Self {
        Self { description, ticks_left: 6_000 }
    }

    pub(crate) async fn tick(&mut self) {
        assert!(self.ticks_left > 0, "timed out after a minute waiting for: {}", self.description);
        self.ticks_left -= 1;
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
}

/// Polls until `condition` returns true, within the limit of a [`Wait`].
pub(crate) async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let mut wait = Wait::new(description);
    while !condition() {
        wait.tick().await;
    }
}

/// Repeats `request` while its error `is_transient`, within the limit of a [`Wait`].
pub(crate) async fn retry_while<T>(
    description: &str,
    is_transient: fn(&Error) -> bool,
    request: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    let mut wait = Wait::new(description);
    loop {
        match request().await {
            Err(error) if is_transient(&error) => wait.tick().await,
            result => return result,
        }
    }
}

/// Retries an operation until it is accepted, for example once the node has noticed that a member
/// is unreachable.
pub(crate) async fn retry_until_accepted(op: impl AsyncFn() -> Result<(), Error>) {
    let is_rejected = |error: &Error| matches!(error, Error::Refused(_) | Error::Unavailable(_));
    retry_while("the operation is accepted", is_rejected, op).await.unwrap();
}

/// Retries a request after transient errors, for up to two minutes.
///
/// A single call may give up after `Config::request_timeout`, and when an fsync takes as long as
/// the election timeout, several elections may fail before one succeeds. Use this in tests that run
/// on the real clock, for requests that are safe to repeat: queries, and commands with an
/// idempotency key.
pub(crate) async fn with_retries<T>(mut request: impl AsyncFnMut() -> Result<T, Error>) -> T {
    let deadline = TokioInstant::now() + Duration::from_mins(2);
    loop {
        match request().await {
            Ok(response) => return response,
            Err(
                Error::NotLeader { .. }
                | Error::Overloaded(_)
                | Error::Unavailable(_)
                | Error::Unknown(_),
            ) if TokioInstant::now() < deadline => {}
            Err(error) => panic!("the request failed permanently, or for two minutes: {error}"),
        }
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
}

/// Sleeps for `seconds`. With tokio's clock paused, this takes no real time.
pub(crate) async fn sleep_secs(seconds: u64) {
    TokioRuntime::sleep(Duration::from_secs(seconds)).await;
}

/// Waits until one of `nodes` reports itself as leader. If several do, returns the one with the
/// highest term.
pub(crate) async fn wait_for_leader<S: StateMachine>(nodes: &BTreeMap<u64, Node<S>>) -> u64 {
    let mut wait = Wait::new("a leader");
    loop {
        let leaders = nodes.values().map(Node::status).filter(|status| status.role == Role::Leader);
        match leaders.max_by_key(|status| status.term) {
            Some(leader) => return leader.id,
            None => wait.tick().await,
        }
    }
}

/// Polls `diagnose` until it reports exactly one finding, whose remedy contains `advice`.
pub(crate) async fn wait_for_finding(diagnose: impl AsyncFn() -> Why, advice: &str) -> Why {
    wait_for_why(
        diagnose,
        |why| matches!(&why.findings[..], [finding] if finding.next.contains(advice)),
    )
    .await
}

/// Polls `diagnose` until its result is as expected.
pub(crate) async fn wait_for_why(
    diagnose: impl AsyncFn() -> Why,
    is_expected: impl Fn(&Why) -> bool,
) -> Why {
    for _ in 0..300 {
        let why = diagnose().await;
        if is_expected(&why) {
            return why;
        }
        TokioRuntime::sleep(Duration::from_millis(200)).await;
    }
    panic!("the diagnosis is still unexpected after a minute: {}", diagnose().await);
}
