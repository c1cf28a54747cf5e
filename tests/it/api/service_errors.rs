//! Tests the codes and HTTP statuses of the errors that a service meets most often.

use std::{assert_matches, pin::pin, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Error, ErrorCode, EventualNode, Handle, Node, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{Cluster, Command, Hosts, Ledger, addr, sleep_secs, with_retries};

fn code_and_status(error: &Error) -> (&'static str, u16) {
    (error.code().name(), error.http_status())
}

/// Query 0 returns a result that MessagePack cannot represent, and any other query panics.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Buggy;

impl StateMachine for Buggy {
    type Command = ();
    type Response = ();
    type Query = usize;
    type Answer = Option<()>;

    fn apply(&mut self, (): ()) {}

    fn query(&self, index: usize) -> Option<()> {
        [Some(())][index]
    }
}

#[tokio::test(start_paused = true)]
async fn bug_in_a_query_is_a_server_error() {
    let mut hosts = Hosts::new(1, Config::default());
    let strong = hosts.start::<Buggy>(1).await;
    let eventual = EventualNode::<Buggy>::in_memory().await.unwrap();

    for (query, code) in [(0, "unserializable"), (1, "panicked")] {
        let mut results = vec![strong.handle().watch(query).next().await];
        for handle in [strong.handle(), eventual.handle(), Handle::from(hosts.client())] {
            results.push(handle.read(query).await);
        }
        for error in results.into_iter().map(Result::unwrap_err) {
            assert_eq!(code_and_status(&error), (code, 500), "{error:?}");
            assert!(matches!(error, Error::Refused(_)) && !error.is_retryable(), "{error:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_leaves_only_a_write_in_doubt() {
    let strong = Node::<Ledger>::in_memory().await.unwrap();
    let eventual = EventualNode::<Ledger>::in_memory().await.unwrap();
    tokio::join!(strong.shutdown(), eventual.shutdown());

    for handle in [strong.handle(), eventual.handle()] {
        let read = handle.read(1).await.unwrap_err();
        let write = handle.write(Command::Add(1, 1)).await.unwrap_err();
        assert_eq!([&read, &write].map(code_and_status), [("shut-down", 503), ("shut-down", 504)]);
        assert_matches!((read, write), (Error::Stopped(_), Error::Stopped(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_quorum_loss_and_size_limit_have_codes() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).handle();
    handle.write(Command::Add(1, 1)).await.unwrap();

    let error = handle.write_once_checked([0; 1_000], Command::Add(1, 1)).await.unwrap_err();
    assert_eq!(code_and_status(&error), ("too-large", 413));

    cluster.isolate(leader);
    let error = handle.write(Command::Add(1, 1)).await.unwrap_err();
    assert_eq!(code_and_status(&error), ("deadline", 504), "{error:?}");
    assert!(error.request_id().is_some(), "{error:?}");

    for result in [handle.read(1).await, handle.write(Command::Add(1, 1)).await] {
        let error = result.unwrap_err();
        assert_eq!(code_and_status(&error), ("no-leader", 503), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_does_not_report_overload() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.isolate(leader);
    sleep_secs(3).await;

    // The write is not polled for a while, so its last retry starts after the deadline.
    let mut write = pin!(cluster.increment(leader, 1, 1));
    TokioRuntime::timeout(Duration::from_millis(2), &mut write).await.unwrap_err();
    TokioRuntime::sleep(cluster.config.request_timeout).await;

    let error = write.await.unwrap_err();
    assert_eq!(code_and_status(&error), ("no-leader", 503), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn client_reports_a_code_without_a_quorum() {
    let mut hosts = Hosts::new(2, Config::default());
    let nodes = [hosts.start::<Ledger>(1).await, hosts.start(2).await];
    let client = hosts.client::<Ledger>();
    with_retries(async || client.write(Command::Add(1, 1)).await).await;

    let follower = nodes.iter().find(|node| node.status().leader != Some(node.status().id));
    follower.unwrap().shutdown().await;
    let error = client.write(Command::Add(1, 1)).await.unwrap_err();
    // The code depends on which node the client tried last.
    assert_matches!(code_and_status(&error), ("no-leader" | "deadline", 504), "{error:?}");
    assert!(error.request_id().is_some(), "{error:?}");

    sleep_secs(5).await;
    let error = client.read(1).await.unwrap_err();
    assert_ne!(error.code().name(), "unknown", "{error:?}");
}

/// Runs every operation on `node`, and asserts that each fails with the `expected` code.
async fn assert_operations_fail_with(node: &Node<Ledger>, expected: ErrorCode) {
    let dir = tempfile::tempdir().unwrap();
    let mut results = vec![
        ("read", node.handle().read(1).await.map(drop)),
        ("add", node.add(4, addr(4)).await),
        ("add_reader", node.add_reader(4, addr(4)).await),
        ("remove", node.remove(3).await),
        ("if_members", node.if_members([1, 2, 3]).remove(3).await),
        ("replace", node.replace(3, 4, addr(4)).await),
        ("transfer_leadership", node.transfer_leadership(3).await),
        ("backup", node.backup(dir.path().join("backup")).await.map(drop)),
    ];
    // A snapshot needs no leader, and a write that is forwarded to a silent leader times out.
    if expected != ErrorCode::NoLeader {
        results.push(("write", node.handle().write(Command::Add(1, 1)).await.map(drop)));
        results.push(("snapshot", node.snapshot().await));
    }

    results.retain(|(_, result)| result.as_ref().map_err(Error::code) != Err(expected));
    assert!(results.is_empty(), "expected the code `{expected}`: {results:#?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn every_operation_reports_the_code_of_its_cause() {
    for cause in [ErrorCode::NoLeader, ErrorCode::ShutDown, ErrorCode::Panicked] {
        // Only the leader is sure to panic. It may stop before a follower learns of the commit.
        let roles: &[bool] = if cause == ErrorCode::Panicked { &[true] } else { &[true, false] };
        for &is_leader in roles {
            let mut cluster = Cluster::new(3, Config::default());
            cluster.catches_panics = cause != ErrorCode::Panicked;
            cluster.start_all().await;
            let leader = cluster.leader().await;
            let id = if is_leader { leader } else { cluster.others(leader)[0] };
            cluster.increment(id, 1, 1).await.unwrap();

            match cause {
                ErrorCode::NoLeader => cluster.isolate(id),
                ErrorCode::ShutDown => cluster.node(id).shutdown().await,
                _ => drop(cluster.node(id).handle().write(Command::Panic).await.unwrap_err()),
            }
            sleep_secs(3).await;

            assert_operations_fail_with(cluster.node(id), cause).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_definite_error_of_a_keyed_write_warns_of_earlier_attempts() {
    let cluster = Cluster::start(3, Config::default()).await;
    let follower = cluster.others(cluster.leader().await)[0];
    cluster.isolate(follower);
    crate::support::sleep_secs(5).await;

    let handle = cluster.node(follower).handle();
    let plain = handle.write(Command::Add(1, 1)).await.unwrap_err();
    let keyed = handle.write_once_checked("key", Command::Add(1, 1)).await.unwrap_err();

    assert!(keyed.is_definite() && keyed.to_string().contains("earlier attempt"), "{keyed}");
    assert!(!plain.to_string().contains("earlier attempt"), "{plain}");
    assert_eq!(keyed.code(), plain.code());
}
