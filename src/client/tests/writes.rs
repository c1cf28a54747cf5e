//! Tests exactly-once writes: a retry never applies a command twice, and an error is definite only
//! if the command was not executed.

use std::{assert_matches, collections::BTreeSet};

use futures_util::future::join_all;

use super::*;
use crate::command::session::SEQUENCE_WINDOW;

/// The first node redirects to the leader, and later requests go there directly. The redirect costs
/// neither backoff nor retry budget.
#[tokio::test(start_paused = true)]
async fn finds_the_leader_and_stays_with_it() {
    let net =
        MockNetwork::new(
            |sent| if sent.to == "b" { MockAction::Serve } else { redirect_to(2, "b") },
        );
    let config = ClientConfig { retries_per_second: 0, ..ClientConfig::default() };
    let client = net.client_with(config);
    assert_eq!(client.write(5).await, Ok(5));
    assert_eq!(net.destinations_since(0), ["a", "b", "b"], "the session is opened on the way");
    assert_eq!(net.elapsed(), ms(3));
    assert_eq!(client.clone().write(1).await, Ok(6));
    assert_eq!(client.read(()).await, Ok(6));
    assert_eq!(net.destinations_since(3), ["b", "b"]);
}

/// The command was executed but its response was lost. A new sequence number would apply it twice.
#[tokio::test(start_paused = true)]
async fn retry_reuses_sequence_number() {
    let net =
        MockNetwork::new(
            |sent| if sent.index == 1 { MockAction::LoseReply } else { MockAction::Serve },
        );
    let client = net.client();
    assert_eq!(client.write(5).await, Ok(5), "the recorded response of the first attempt");
    let sent = net.sent();
    assert_eq!(sent.len(), 3);
    assert_eq!(sent[1].sequence, sent[2].sequence);
    assert_eq!(sent[1].request, sent[2].request);
    assert_ne!(sent[1].to, sent[2].to, "the retry goes to another node");
    assert_eq!(client.read(()).await, Ok(5));
    assert_ne!(net.sent()[3].request, sent[2].request, "a new request has a new ID");
}

/// An idempotency key deduplicates retries in place of a session and sequence number.
#[tokio::test(start_paused = true)]
async fn keyed_write_applies_once_without_session() {
    let net =
        MockNetwork::new(
            |sent| if sent.index == 0 { MockAction::LoseReply } else { MockAction::Serve },
        );
    let client = net.client();
    assert_eq!(client.write_once_checked("order-17", 5).await, Ok(5));
    assert_eq!(client.write_once_checked("order-17", 5).await, Ok(5));
    assert_eq!(client.read(()).await, Ok(5));
    assert!(net.sent().iter().all(|sent| !sent.opens_session && sent.sequence.is_none()));
    assert_matches!(client.write_once_checked([0; 257], 1).await, Err(Error::TooLarge(_)));
}

/// The first attempt is executed, its response is lost, and the session is evicted. Retrying in a
/// new session would apply the command twice, so the caller must get the error.
#[tokio::test(start_paused = true)]
async fn expired_session_is_reported_then_replaced() {
    let net = MockNetwork::new(|sent| match sent.index {
        2 => MockAction::LoseReply,
        3 => MockAction::EvictSessions,
        _ => MockAction::Serve,
    });
    let client = net.client();
    client.write(1).await.unwrap();
    let result = client.write(10).await;
    assert_eq!(result, Err(Error::SessionExpired));
    assert_eq!(client.read(()).await, Ok(11), "applied once, by the first attempt");
    assert_eq!(client.write(100).await, Ok(111), "in a new session");
    assert_eq!(net.sent().iter().filter(|sent| sent.opens_session).count(), 2);
}

/// A node with a lower size limit rejects a command that another node may already have executed.
/// The rejection applies to that attempt, not to the whole request.
#[tokio::test(start_paused = true)]
async fn rejection_after_lost_attempt_is_indefinite() {
    let rejection = || Error::TooLarge("for this node".into());
    let net = MockNetwork::new(move |sent| match sent.index {
        0 => MockAction::Serve,
        1 => MockAction::LoseReply,
        _ => MockAction::Fail(rejection()),
    });
    let client = net.client();
    let error = client.write(5).await.unwrap_err();
    assert_matches!(error, Error::Unknown(_));
    assert_eq!(net.sent().len(), 3, "a rejection is not retried");
    assert_eq!(client.write(6).await, Err(rejection()), "a rejection alone is definite");
}

/// The command was executed, but its response exceeds the message size limit. A retry would only
/// make the node build the same response again.
#[tokio::test(start_paused = true)]
async fn oversized_response_is_not_retried() {
    let error = || Error::applied_without_response("its response is too long");
    let net = MockNetwork::new(move |sent| match sent.index {
        0 => MockAction::Serve,
        1 => MockAction::LoseReply,
        _ => MockAction::Fail(error()),
    });
    assert_eq!(net.client().write(5).await, Err(error()));
    assert_eq!(net.sent().len(), 3);
}

/// A timeout error names the exceeded setting, not the remaining time, so that identical failures
/// produce identical log lines. The "outcome unknown" prefix appears only once.
#[tokio::test(start_paused = true)]
async fn timeout_error_names_setting() {
    let strip_request_id = |error: Error| {
        let text = error.to_string();
        let (text, request) = text.split_once("; request ").unwrap();
        assert_eq!(request.len(), 32, "{request}");
        text.to_owned()
    };
    let lost =
        MockNetwork::new(|sent| if sent.index == 0 { MockAction::Serve } else { MockAction::Hang });
    let message = strip_request_id(lost.client().write(1).await.unwrap_err());
    assert_eq!(
        message,
        "outcome unknown: no reply from a: timed out after ClientConfig::attempt_timeout"
    );
    let stopped = MockNetwork::new(|_| MockAction::Fail(Error::Unknown("the node stopped".into())));
    let message = strip_request_id(stopped.client().write_once_checked("k", 1).await.unwrap_err());
    assert_eq!(message, "outcome unknown: the node stopped");
}

/// If an attempt was lost before all nodes became unreachable, the outcome is unknown. If nothing
/// was ever sent, the error is definite.
#[tokio::test(start_paused = true)]
async fn lost_request_is_unknown_and_unsent_is_definite() {
    let lost_once = |sent: &SentRequest| match sent.index {
        0 => MockAction::Serve,
        1 => MockAction::Hang,
        _ => MockAction::NotSent,
    };
    let error = MockNetwork::new(lost_once).client().write(1).await.unwrap_err();
    assert_matches!(error, Error::Unknown(_));

    let all_down = MockNetwork::new(|_| MockAction::NotSent);
    for error in [
        all_down.client().write(1).await.unwrap_err(),
        all_down.client().write_once_checked("k", 1).await.unwrap_err(),
        all_down.client().read(()).await.unwrap_err(),
        all_down.client().read_local(()).await.unwrap_err(),
    ] {
        assert!(error.is_definite() && error.to_string().contains("scripted"), "{error:?}");
        assert_matches!(error, Error::Unavailable(_), "no limit was reached: {error:?}");
    }
}

/// The session may or may not have been opened; the command was not sent in any case.
#[tokio::test(start_paused = true)]
async fn failure_to_open_session_is_definite() {
    let net = MockNetwork::new(|_| MockAction::Hang);
    let client = net.client();
    let started = net.elapsed();
    let result = join_all((0..3).map(|n| client.write(n))).await;
    assert!(
        result.iter().all(|result| result.as_ref().is_err_and(Error::is_definite)),
        "{result:?}"
    );
    assert!(net.elapsed() - started <= ms(5_000), "waiting for a session respects the deadline");
    assert!(net.sent().iter().all(|sent| sent.opens_session || sent.kind == Kind::Status));
}

/// If each concurrent first write opened its own session, they would evict other clients' sessions.
#[tokio::test(start_paused = true)]
async fn concurrent_first_writes_share_session() {
    let net = MockNetwork::new(|_| MockAction::Serve);
    let client = net.client();
    let result = join_all((0..100).map(|_| client.write(1))).await;
    assert!(result.iter().all(Result::is_ok));
    assert_eq!(client.read(()).await, Ok(100));
    let sent = net.sent();
    assert_eq!(sent.iter().filter(|sent| sent.opens_session).count(), 1);
    let sequences: BTreeSet<_> = sent.iter().filter_map(|sent| sent.sequence).collect();
    assert_eq!(sequences.len(), 100);
}

/// The floor tells the cluster which recorded responses it may discard. It advances as commands
/// complete, and never passes a command that may still be retried.
#[tokio::test(start_paused = true)]
async fn floor_tracks_completed_commands() {
    let net = MockNetwork::new(|sent| match sent.sequence {
        Some((_, 1, _)) if sent.at < ms(2_000) => MockAction::Hang,
        _ => MockAction::Serve,
    });
    let client = net.client();
    client.write(1).await.unwrap();
    let (slow, ()) = tokio::join!(client.write(1), async {
        TokioRuntime::sleep(ms(1)).await;
        client.write(1).await.unwrap();
        client.write(1).await.unwrap();
    });
    slow.unwrap();
    client.write(1).await.unwrap();
    let mut floors: Vec<_> = net
        .sent()
        .iter()
        .filter_map(|sent| sent.sequence)
        .map(|(_, n, floor)| (n, floor))
        .collect();
    floors.dedup();
    let last = floors.pop();
    assert_eq!(last, Some((4, 4)), "all earlier commands completed");
    assert!(floors.iter().all(|(n, floor)| floor <= n && *floor <= 1), "{floors:?}");
}

/// Hung commands fill the session's deduplication window, so the next command needs a new session.
#[tokio::test(start_paused = true)]
async fn full_window_opens_new_session() {
    let in_first_session = |sent: &SentRequest| matches!(sent.sequence, Some((1, _, _)));
    let net =
        MockNetwork::new(
            move |sent| if in_first_session(sent) { MockAction::Hang } else { MockAction::Serve },
        );
    let client = net.client_with(ClientConfig { in_flight_max: 2_000, ..ClientConfig::default() });
    let window = join_all((0..SEQUENCE_WINDOW).map(|_| client.write(1)));
    let next_write = async {
        TokioRuntime::sleep(ms(10)).await;
        client.write(7).await
    };
    let (stuck, next_write) = tokio::join!(window, next_write);
    assert_eq!(next_write, Ok(7));
    assert!(stuck.iter().all(|result| matches!(result, Err(Error::Unknown(_)))));
    assert_eq!(net.sent().iter().filter(|sent| sent.opens_session).count(), 2);
}

/// Requests over a limit fail immediately instead of queueing behind a hung cluster.
#[tokio::test(start_paused = true)]
async fn exceeding_limits_fails_fast() {
    let net = MockNetwork::new(|_| MockAction::Hang);
    let config = ClientConfig { in_flight_max: 2, command_bytes_max: 8, ..ClientConfig::default() };
    let client = net.client_with(config);
    let third = async {
        TokioRuntime::sleep(ms(10)).await;
        let (started, result) = (net.elapsed(), client.read(()).await);
        assert_matches!(result, Err(Error::Overloaded(_)));
        assert_eq!(net.elapsed(), started);
    };
    tokio::join!(client.write_once_checked("a", 1), client.read(()), third).2;
    let small = ClientConfig { command_bytes_max: 7, ..ClientConfig::default() };
    let before = net.sent().len();
    assert_matches!(net.client_with(small).write(1).await, Err(Error::TooLarge(_)));
    assert_eq!(net.sent().len(), before, "nothing was sent");
}
