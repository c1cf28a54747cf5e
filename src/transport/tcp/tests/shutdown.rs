//! Tests that restarts, shutdown, idle timeouts and cancellation leak no tasks or requests.

use std::assert_matches;

use super::*;

/// Links reconnect to a node that restarts on the same port.
#[tokio::test]
async fn reconnects_after_server_restart() {
    let mut server = start_server(options(1), echo()).await;
    let (caller, to) = (client(), peer(&server));
    for _ in 0..5 {
        call_until_ok(&caller, &to, Lane::Client).await;
        server.close();
        server.closed().await;
        let down = caller.call(0, &to, Lane::Client, request("x"), SECOND).await;
        assert!(down.is_err());
        server = start_server(NodeOptions { listen: to.addr.clone(), ..options(1) }, echo()).await;
    }
}

/// `close` fails in-flight calls, frees the port and ends all tasks on both sides.
#[tokio::test]
async fn close_releases_all_resources() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let (caller, to) = (Arc::new(client()), peer(&server));
    let calls = [Lane::Control, Lane::Log, Lane::Client].map(|lane| {
        let (caller, to) = (Arc::clone(&caller), to.clone());
        TokioRuntime::spawn(
            async move { caller.call(0, &to, lane, request("x"), LONG_TIMEOUT).await },
        )
    });
    eventually("begun", || service.received() == 3).await;
    caller.close();
    for call in calls {
        assert_eq!(expect_lost(call.await.unwrap()), "the transport was closed");
    }
    caller.closed().await;
    let after = caller.call(0, &to, Lane::Control, request("x"), LONG_TIMEOUT).await;
    assert_eq!(expect_not_sent(after), "the transport is closed");
    server.close();
    server.closed().await;
    assert_eq!((caller.tasks.live_count(), server.tasks.live_count()), (0, 0));
    assert_eq!(Arc::strong_count(&service), 1, "the service is released");
    drop(TcpListener::bind(&to.addr).await.unwrap());
}

/// Dropping a server closes it, and its in-flight calls fail with `Lost`.
#[tokio::test]
async fn dropping_server_fails_in_flight_calls() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let (caller, to) = (client(), peer(&server));
    let call = caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT);
    let stop = async {
        eventually("begun", || service.received() == 1).await;
        drop(server);
    };
    let (reply, ()) = tokio::join!(call, stop);
    expect_lost(reply);
    eventually("service released", || Arc::strong_count(&service) == 1).await;
}

/// Idle links release their resources, and are recreated on demand.
#[tokio::test]
async fn unused_links_end() {
    let server = start_server(options(1), echo()).await;
    let mut caller = client();
    caller.idle_timeout = Some(Duration::from_millis(50));
    let to = peer(&server);
    for _ in 0..3 {
        for lane in [Lane::Client, Lane::Control] {
            assert!(caller.call(0, &to, lane, request("x"), LONG_TIMEOUT).await.is_ok());
        }
        eventually("no link", || caller.links.lock().is_empty()).await;
        eventually("no task", || caller.tasks.live_count() == 0).await;
        eventually("only the accept loop", || server.tasks.live_count() == 1).await;
    }
}

/// No call may fail because it races with the retirement of its link.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_is_lost_between_two_links() {
    let server = start_server(options(1), echo()).await;
    let mut caller = client();
    caller.idle_timeout = Some(Duration::from_millis(1));
    let to = peer(&server);
    for _ in 0..300 {
        caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await.unwrap();
        let pause = Duration::from_micros(TokioRuntime::random_below(4_000));
        TokioRuntime::sleep(pause).await;
    }
}

/// A cancelled call that is not metered is removed, whether or not it was sent.
#[tokio::test]
async fn cancelled_calls_are_removed() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let (caller, to) = (client(), peer(&server));
    for _ in 0..10 {
        let read = Message { kind: Kind::Read, ..request("x") };
        let call = caller.call(0, &to, Lane::Client, read, LONG_TIMEOUT);
        assert!(TokioRuntime::timeout(SECOND / 20, call).await.is_err());
    }
    assert!(caller.link(&to, Lane::Client).unwrap().is_idle());
}

/// A client does not listen, and a node does not listen twice.
#[tokio::test]
async fn only_nodes_listen_and_only_once() {
    let refused = client().listen(echo()).await.unwrap_err().to_string();
    assert!(refused.contains("a client does not listen"), "{refused}");
    let server = start_server(options(1), echo()).await;
    let again = server.listen(echo()).await.unwrap_err().to_string();
    assert!(again.contains("already listening"), "{again}");
    let taken = NodeOptions { listen: peer(&server).addr, ..options(2) };
    let taken = TcpTransport::node(taken).listen(echo()).await.unwrap_err();
    assert_matches!(taken, StartError::Bind { .. });
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Links run on the runtime of the first call. If that shuts down, a call from another runtime must
/// fail instead of creating links forever.
#[test]
fn call_fails_after_link_runtime_shutdown() {
    let (first, second) = (runtime(), runtime());
    let server = second.block_on(start_server(options(1), echo()));
    let (caller, to) = (Arc::new(client()), peer(&server));
    let mut call = {
        let (caller, to) = (Arc::clone(&caller), to.clone());
        Box::pin(async move { caller.call(0, &to, Lane::Client, request("x"), SECOND).await })
    };
    // Poll long enough to spawn the link's task.
    first.block_on(async { drop(TokioRuntime::timeout(SECOND / 10, &mut call).await) });
    drop((call, first));
    let (tx, rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let call = runtime().block_on(caller.call(0, &to, Lane::Client, request("x"), SECOND));
        tx.send(call).unwrap();
    });
    let call = rx.recv_timeout(LONG_TIMEOUT).expect("the call does not end");
    assert_matches!(call, Err(error) if !error.was_sent());
}

/// Timeouts must fire even if the link's runtime exists but is not being polled.
#[test]
fn call_times_out_while_link_runtime_is_stalled() {
    let (first, second) = (runtime(), runtime());
    let server = second.block_on(start_server(options(1), echo()));
    let (caller, to) = (client(), peer(&server));
    let early = caller.call(0, &to, Lane::Client, request("x"), SECOND);
    first.block_on(async { drop(TokioRuntime::timeout(SECOND / 10, early).await) });
    let call = caller.call(0, &to, Lane::Client, request("x"), SECOND);
    let call = second.block_on(async { TokioRuntime::timeout(LONG_TIMEOUT, call).await });
    assert_eq!(
        expect_not_sent(call.expect("the call does not end")),
        "timed out in the send queue"
    );
}

/// The link sends the request, and its runtime stalls before the reply arrives.
#[test]
fn sent_call_is_lost_while_link_runtime_is_stalled() {
    let (first, second) = (runtime(), runtime());
    let service = GatedService::new();
    let server = first.block_on(start_server(options(1), service.clone()));
    let (caller, to) = (client(), peer(&server));
    first.block_on(async { caller.preconnect(&to, Lane::Client) });

    let mut call = caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT);
    second.block_on(async {
        tokio::time::pause();
        TokioRuntime::timeout(SECOND, &mut call).await.unwrap_err();
    });
    first.block_on(eventually("the request arrives", || service.received() == 1));
    assert_eq!(expect_lost(second.block_on(call)), "timed out");
}
