//! Tests the API around an embedded node: its lifecycle, closures, streams, errors and warnings.

use std::{
    assert_matches,
    future::{pending, ready},
    net::TcpListener,
    pin::pin,
    thread,
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use metrics_exporter_prometheus::PrometheusBuilder;
use sixbells::{
    Client, ClientConfig, Config, Error, ErrorCode, EventualNode, Handle, Node, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{Cluster, Command, Hosts, Ledger, assert_refused_with, free_ports};

#[tokio::test(start_paused = true)]
async fn run_until_finishes_requests_and_ends_streams() {
    let cluster = Cluster::start(3, Config::default()).await;
    let node = cluster.node(cluster.others(cluster.leader().await)[0]);
    let mut values = node.handle().watch(1).into_stream();
    assert_eq!(values.next().await, Some(Ok(0)));
    node.handle().write(Command::Add(2, 1)).await.unwrap();

    cluster.network.delay(Duration::from_millis(20));
    let mut write = pin!(node.handle().write(Command::Add(2, 1)));
    assert_eq!((&mut write).now_or_never(), None);
    let (written, stopped, values, changes, _leaders) = tokio::join!(
        write,
        node.run_until(ready(())),
        values.collect::<Vec<_>>(),
        node.handle().changes(0).into_stream().collect::<Vec<_>>(),
        node.leadership().into_stream().count(),
    );
    assert_eq!((written, stopped), (Ok(2), Ok(())));
    assert_matches!(values[..], [Err(Error::Stopped(_))], "{values:?}");
    assert_matches!(changes[..], [Ok(_), .., Err(Error::Stopped(_))], "{changes:?}");
}

#[tokio::test(start_paused = true)]
async fn in_memory_nodes_start_in_spawned_tasks() {
    // A cancelled start has no effect on the next one.
    drop(Node::<Ledger>::in_memory().now_or_never());

    let strong = TokioRuntime::spawn(Node::<Ledger>::in_memory()).await.unwrap().unwrap();
    let eventual = TokioRuntime::spawn(EventualNode::<Ledger>::in_memory()).await.unwrap().unwrap();
    for handle in [strong.handle(), eventual.handle()] {
        assert_eq!(handle.write(Command::Add(1, 5)).await, Ok(5));
    }
}

#[tokio::test(start_paused = true)]
async fn changes_can_be_broadcast() {
    let node = Node::<Ledger>::in_memory().await.unwrap();
    node.handle().write(Command::Add(1, 5)).await.unwrap();

    let (sender, mut receiver) = tokio::sync::broadcast::channel(1);
    sender.send(node.handle().changes(0).next().await.unwrap()).unwrap();
    assert_eq!(receiver.recv().await.unwrap().response, 5);
}

#[tokio::test(start_paused = true)]
async fn shutdown_from_another_task_is_not_a_fault() {
    let node = Node::<Ledger>::in_memory().await.unwrap();
    assert_eq!(tokio::join!(node.run_until(pending::<()>()), node.shutdown()).0, Ok(()));
    let node = EventualNode::<Ledger>::in_memory().await.unwrap();
    assert_eq!(tokio::join!(node.run_until(pending::<()>()), node.shutdown()).0, Ok(()));
    assert_eq!(node.revoked_answers(0).into_stream().count().await, 1);
}

#[tokio::test(start_paused = true)]
async fn stop_reason_says_whether_a_restart_helps() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.node(leader).remove(removed).await.unwrap();
    let reason = cluster.node(removed).run_until(pending::<()>()).await.unwrap_err();
    assert_eq!((reason.code(), reason.restart_helps()), (ErrorCode::Removed, false));

    cluster.storage[&leader].log.fail_next_sync();
    cluster.increment(leader, 1, 1).await.unwrap_err();
    let reason = cluster.node(leader).run_until(pending::<()>()).await.unwrap_err();
    assert!(reason.restart_helps(), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn signal_does_not_hide_an_earlier_panic() {
    let cluster = Cluster::start_without_trials(1, Config::default()).await;
    let strong = cluster.node(cluster.leader().await);
    let eventual = EventualNode::<Ledger>::in_memory().await.unwrap();
    strong.handle().write(Command::Panic).await.unwrap_err();
    eventual.handle().write(Command::Panic).await.unwrap_err();
    for stopped in [strong.run_until(ready(())).await, eventual.run_until(ready(())).await] {
        let reason = stopped.unwrap_err();
        assert!(reason.to_string().contains("as the test requested"), "{reason}");
        assert_eq!((reason.code(), reason.restart_helps()), (ErrorCode::Panicked, false));
    }
}

#[tokio::test]
async fn run_until_releases_all_ports() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(2);
    let builder = Node::<Ledger>::builder(1).peers([(1, &addrs[0])]).admin(&addrs[1]);
    let strong = builder.clone().data_dir(dir.path().join("strong")).start().await.unwrap();
    strong.run_until(ready(())).boxed().await.unwrap();
    let eventual = builder.data_dir(dir.path().join("eventual")).start_eventual().await.unwrap();
    eventual.run_until(ready(())).boxed().await.unwrap();
    for addr in addrs {
        TcpListener::bind(addr).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_node_fails_closure_reads_and_resumes_streams() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let node = cluster.node(follower);
    let mut values = node.handle().watch(1).into_stream();
    assert_eq!(values.next().await, Some(Ok(0)));

    cluster.isolate(follower);
    cluster.increment(leader, 1, 5).await.unwrap();
    assert!(node.read_with(|ledger| ledger.query(1)).await.unwrap_err().is_retryable());
    assert!(values.next().await.unwrap().unwrap_err().is_retryable());

    cluster.network.heal();
    assert_eq!(node.read_with(|ledger| ledger.query(1)).await, Ok(5));
    assert_eq!(values.next().await, Some(Ok(5)));
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_closure_fails_only_that_read() {
    let panics = |_: &Ledger| -> i64 { panic!("the closure panics as the test requested") };
    let node = Node::<Ledger>::in_memory().await.unwrap();
    assert_eq!(node.read_with(panics).await.unwrap_err().code(), ErrorCode::Panicked);
    node.handle().write(Command::Add(1, 5)).await.unwrap();
    assert_eq!(node.read_with(|ledger| ledger.query(1)).boxed().await, Ok(5));

    let node = EventualNode::<Ledger>::in_memory().await.unwrap();
    assert_eq!(node.read_with(panics).await.unwrap_err().code(), ErrorCode::Panicked);
    node.handle().write(Command::Add(1, 5)).await.unwrap();
    assert_eq!(node.read_with(|ledger| ledger.query(1)).boxed().await, Ok(5));
}

#[tokio::test(start_paused = true)]
async fn handle_reads_with_a_closure_unless_it_belongs_to_a_client() {
    let strong = Node::<Ledger>::in_memory().await.unwrap();
    let eventual = EventualNode::<Ledger>::in_memory().await.unwrap();
    for handle in [strong.handle(), eventual.handle()] {
        handle.write(Command::Add(1, 5)).await.unwrap();
        assert_eq!(handle.read_with(|ledger| ledger.query(1)).boxed().await, Ok(5));
    }

    let client = Client::<Ledger>::connect(free_ports(1), ClientConfig::default()).await.unwrap();
    let error = Handle::from(client).read_with(|ledger| ledger.query(1)).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::Misconfigured);
}

#[tokio::test(start_paused = true)]
async fn write_that_times_out_has_a_request_id() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.isolate(leader);
    let error = cluster.increment(leader, 1, 1).await.unwrap_err();
    assert_eq!(error.was_applied(), None);
    assert_eq!(error.request_id().map(str::len), Some(32), "{error}");
}

#[test]
fn errors_say_how_to_handle_them() {
    for (error, expected) in [
        (Error::Overloaded("x".into()), (true, Some(false), 503)),
        (Error::TooLarge("x".into()), (false, Some(false), 413)),
        (Error::Refused(ErrorCode::OlderRelease.with_message("x")), (true, Some(false), 503)),
        (Error::Refused(ErrorCode::KeyReused.with_message("x")), (false, Some(false), 422)),
        (Error::Unavailable(ErrorCode::OtherSecret.with_message("x")), (false, Some(false), 500)),
        (Error::Unknown("x".into()), (true, None, 504)),
        (Error::Unknown(ErrorCode::CarriedOut.with_message("x")), (false, Some(true), 500)),
        (Error::Stopped("x".into()), (false, None, 504)),
    ] {
        let found = (error.is_retryable(), error.was_applied(), error.http_status());
        assert_eq!((found, error.request_id()), (expected, None), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_a_tokio_runtime_are_rejected() {
    let strong = Node::<Ledger>::in_memory().await.unwrap();
    let eventual = EventualNode::<Ledger>::in_memory().await.unwrap();
    let client = Client::connect(free_ports(1), ClientConfig::default()).await.unwrap();
    let handles = [strong.handle(), Handle::from(client), eventual.handle()];

    let requests = async move {
        let mut results = Vec::new();
        for handle in &handles {
            results.push(handle.write(Command::Add(1, 1)).await);
            results.extend(handle.write_many([Command::Add(1, 1), Command::Add(1, 1)]).await);
        }

        for handle in &handles[..2] {
            results.extend([handle.read(1).await, handle.watch(1).next().await]);
            results.push(handle.changes(0).next().await.map(|change| change.response));
        }
        results
    };

    for result in thread::spawn(|| requests.now_or_never()).join().unwrap().unwrap() {
        assert_refused_with(&result.unwrap_err(), ErrorCode::Misconfigured, "no tokio runtime");
    }
}

#[tokio::test(start_paused = true)]
async fn custom_environment_warns_about_ignored_settings() {
    let environment = Hosts::new(1, Config::default()).environment(1);
    let builder = Node::<Ledger>::builder(1).peers([(1, "n1")]).data_dir("x").admin("127.0.0.1:0");
    let warnings = builder.start_on(environment).await.unwrap().status().warnings.concat();
    assert!(warnings.contains("ignores these settings: `admin`, `data_dir`."), "{warnings}");
    assert!(Node::<Ledger>::in_memory().await.unwrap().status().warnings.is_empty());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn tmpfs_and_wildcard_peers_raise_warnings() {
    for (dir, addr, expected) in [
        (tempfile::tempdir_in("/dev/shm").unwrap(), "127.0.0.1:0", "is on tmpfs"),
        (tempfile::tempdir().unwrap(), "0.0.0.0:0", "lists node 1 at 0.0.0.0:0"),
    ] {
        let builder = |name| {
            Node::<Ledger>::builder(1)
                .peers([(1, addr)])
                .listen("127.0.0.1:0")
                .allow_plaintext(true)
                .data_dir(dir.path().join(name))
        };
        let strong = builder("strong").start().await.unwrap();
        let eventual = builder("eventual").start_eventual().await.unwrap();
        for warnings in [strong.status().warnings.concat(), eventual.status().warnings.concat()] {
            assert!(warnings.contains(expected), "{warnings}");
        }
        tokio::join!(strong.shutdown(), eventual.shutdown());
    }
}

#[tokio::test]
async fn client_does_not_set_the_start_time() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let connect = Client::<Ledger>::connect(free_ports(1), ClientConfig::default());
    metrics::with_local_recorder(&recorder, || connect.now_or_never().unwrap().unwrap());
    let metrics = recorder.handle().render();
    assert!(metrics.contains("sixbells_build_info"), "{metrics}");
    assert!(!metrics.contains("sixbells_start_time_seconds"), "{metrics}");
}
