//! Tests the caller's side: handshakes, queueing, timeouts and broken connections.
//!
//! `NotSent` must imply that the peer never saw the request, because callers rely on it to retry
//! commands safely.

use futures_util::future::join_all;

use super::*;
use crate::transport::{protocol_version::PROTOCOL_VERSION_MIN, tcp::pending::QUEUED_MAX};

/// The handshake verifies the identity of the node at an address.
#[tokio::test]
async fn handshake_rejects_wrong_identity() {
    let service = GatedService::new();
    let server = start_server(options(3), service.clone()).await;
    let to = peer(&server);
    let foreign_client = TcpTransport::client("whistles".into());
    let reason = expect_not_sent(
        foreign_client.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await,
    );
    assert_eq!(reason, "refused: the address belongs to cluster \"bells\", not \"whistles\"");
    let caller = TcpTransport::node(options(2));
    let other = Peer { node: Some(4), ..to.clone() };
    let reason =
        expect_not_sent(caller.call(0, &other, Lane::Log, request("x"), LONG_TIMEOUT).await);
    assert_eq!(reason, "refused: the address belongs to node 3, not node 4");
    let replaced = Peer { disk: Some(299), ..to.clone() };
    let error = caller.call(0, &replaced, Lane::Log, request("x"), LONG_TIMEOUT).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("node 3 has a different disk from the one recorded"), "{text}");
    assert!(text.contains("its data was lost, replace it under a new ID"), "{text}");
    assert!(!error.was_sent(), "{error:?}");
    assert_eq!(service.received(), 0);
    let any_node = Peer { node: None, disk: None, ..to };
    service.release(1);
    assert!(caller.call(0, &any_node, Lane::Log, request("x"), LONG_TIMEOUT).await.is_ok());
}

/// The caller checks the IDs in `Welcome` instead of trusting the server to compare them.
#[tokio::test]
async fn caller_rejects_welcome_from_wrong_node() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let accept = async { RawConnection::accept(&listener, 9).await };
    let (reply, _bare) =
        tokio::join!(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT), accept);
    let reason = expect_not_sent(reply);
    assert!(reason.contains("but the address belongs to node 9, not node 1"), "{reason}");
}

fn too_old() -> HandshakeInfo {
    HandshakeInfo { protocol_version: PROTOCOL_VERSION_MIN - 1, ..HandshakeInfo::new(0, 0) }
}

#[tokio::test]
async fn node_rejects_a_caller_whose_build_is_too_old() {
    let server = start_server(options(1), echo()).await;
    for (from, name) in [(Some(2), "node 2"), (None, "the client")] {
        let stream = TcpStream::connect(server.local_addr().unwrap()).await.unwrap();
        let mut connection = RawConnection::new(stream);
        let lane = Lane::Client.to_byte();
        let hello =
            Hello { cluster_name: "bells".into(), from, node_id: None, disk_id: None, lane };
        connection.send(0, handshake(Kind::Hello, &hello, too_old())).await;

        let reply = connection.next().await.message;
        assert_eq!((reply.kind, reply.rejection_code()), (Kind::Refused, ErrorCode::OlderBuild));
        let text = String::from_utf8_lossy(&reply.body);
        assert!(text.starts_with(name) && text.contains("CHANGELOG.md"), "{text}");
    }
}

#[tokio::test]
async fn caller_sends_nothing_to_a_node_whose_build_is_too_old() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let accept = async {
        let mut connection = RawConnection::new(listener.accept().await.unwrap().0);
        connection.next().await;
        let welcome = Welcome { node_id: 1, disk_id: 100 };
        connection.send(0, handshake(Kind::Welcome, &welcome, too_old())).await;
        connection.closed().await;
    };
    let (reply, ()) =
        tokio::join!(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT), accept);
    let error = reply.unwrap_err();
    assert_eq!((error.code, error.was_sent()), (ErrorCode::OlderBuild, false), "{error}");
}

/// A service with a cluster ID and a request counter.
struct ClusterIdService(u64, AtomicUsize);

impl Service for ClusterIdService {
    fn serve(&self, request: Message, _: Duration) -> BoxFuture<'static, Message> {
        self.1.fetch_add(1, SeqCst);
        Box::pin(ready(Message { kind: Kind::Reply, ..request }))
    }

    fn handshake_info(&self) -> HandshakeInfo {
        HandshakeInfo::new(self.0, 1)
    }
}

/// If another cluster takes over an address, queued requests must not be executed there.
#[tokio::test]
async fn a_call_for_one_cluster_does_not_reach_another() {
    let service = Arc::new(ClusterIdService(7, AtomicUsize::new(0)));
    let node = start_server(options(1), service.clone()).await;
    let (client, to) = (client(), peer(&node));
    let call = |cluster| client.call(cluster, &to, Lane::Client, request("x"), LONG_TIMEOUT);
    assert_eq!(client.cluster_of(&to), 0, "not connected yet");
    // First while there is no connection, and then while there is one.
    for _ in 0..2 {
        assert_eq!(
            expect_not_sent(call(8).await),
            "it belongs to another cluster of the same name"
        );
        assert_eq!(client.cluster_of(&to), 7);
    }
    assert_eq!(service.1.load(SeqCst), 0);
    for cluster in [7, 0] {
        assert_eq!(call(cluster).await.unwrap().body, "x");
    }
}

#[tokio::test]
async fn replies_in_any_order_find_their_callers() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let calls = join_all(
        (0..20_u8).map(|n| caller.call(0, &to, Lane::Client, request(vec![n]), LONG_TIMEOUT)),
    );
    let serve = async {
        let mut connection = RawConnection::accept(&listener, 1).await;
        let mut frames = Vec::new();
        for _ in 0..20 {
            frames.push(connection.next().await);
        }
        for frame in frames.into_iter().rev() {
            connection.send(frame.call_id, frame.message).await;
        }
        connection
    };
    let (replies, _bare) = tokio::join!(calls, serve);
    for (n, reply) in (0..20_u8).zip(replies) {
        assert_eq!(reply.unwrap().body, vec![n]);
    }
}

/// Without a listener, calls fail immediately with `NotSent`, including during the backoff.
#[tokio::test]
async fn connection_refused_is_not_sent() {
    let (listener, addr) = listener().await;
    drop(listener);
    let (caller, to) = (client(), peer_at(addr, 1));
    for _ in 0..20 {
        let reason =
            expect_not_sent(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await);
        assert!(reason.starts_with("Connection refused"), "{reason}");
    }
}

/// If the peer crashes while serving a request, the outcome is unknown.
#[tokio::test]
async fn a_connection_that_breaks_mid_call_is_lost() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let die = async {
        let mut connection = RawConnection::accept(&listener, 1).await;
        connection.next().await
    };
    let (reply, _) =
        tokio::join!(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT), die);
    assert_eq!(expect_lost(reply), "closed by the other side");
}

/// A timeout is `Lost`, and the late reply is not delivered to another caller.
#[tokio::test]
async fn timeout_is_lost_and_late_reply_is_dropped() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let short = Duration::from_millis(100);
    let serve = async {
        let mut connection = RawConnection::accept(&listener, 1).await;
        let warm_up = connection.next().await;
        connection.send(warm_up.call_id, warm_up.message).await;
        let late = connection.next().await;
        let second = connection.next().await;
        connection.send(late.call_id, request("late")).await;
        connection.send(second.call_id, request("second")).await;
        connection
    };
    let calls = async {
        // Connect first, so that the short timeout does not have to cover the handshake.
        caller.call(0, &to, Lane::Client, request("0"), LONG_TIMEOUT).await.unwrap();
        let first = caller.call(0, &to, Lane::Client, request("1"), short).await;
        assert_eq!(expect_lost(first), "timed out");
        caller.call(0, &to, Lane::Client, request("2"), LONG_TIMEOUT).await
    };
    let (reply, _bare) = tokio::join!(calls, serve);
    assert_eq!(reply.unwrap().body, "second");
}

/// A blackholed connection is replaced after a second, so that later calls do not wait for TCP
/// retransmission.
#[tokio::test]
async fn a_silent_connection_is_replaced() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let serve = async {
        let silent = RawConnection::accept(&listener, 1).await;
        let mut healed = RawConnection::accept(&listener, 1).await;
        loop {
            let frame = healed.next().await;
            healed.send(frame.call_id, frame.message).await;
            if frame.call_id > 100 {
                return silent;
            }
        }
    };
    let calls = async {
        let watch = Stopwatch::start();
        loop {
            let call = caller.call(0, &to, Lane::Client, request("x"), Duration::from_millis(300));
            match call.await {
                Ok(_) => return watch.elapsed_secs(),
                Err(error) if error.was_sent() => {}
                Err(_) => TokioRuntime::sleep(SECOND / 100).await,
            }
        }
    };
    let took = tokio::select! {
        biased;
        took = TokioRuntime::timeout(LONG_TIMEOUT, calls) => took.unwrap(),
        _ = serve => unreachable!(),
    };
    assert!(took >= 1.0, "{took} s");
}

/// One slow request must not close a connection on which other requests are succeeding.
#[tokio::test]
async fn a_slow_request_does_not_break_a_busy_connection() {
    let (listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let serve = async {
        let mut connection = RawConnection::accept(&listener, 1).await;
        loop {
            let frame = connection.next().await;
            if frame.message.body != "slow" {
                connection.send(frame.call_id, frame.message).await;
            }
        }
    };
    let slow = caller.call(0, &to, Lane::Client, request("slow"), Duration::from_millis(1_500));
    let busy = async {
        for _ in 0..50 {
            caller.call(0, &to, Lane::Client, request("quick"), LONG_TIMEOUT).await.unwrap();
            TokioRuntime::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        biased;
        (slow, ()) = async { tokio::join!(slow, busy) } => {
            assert_eq!(expect_lost(slow), "timed out");
        }
        () = serve => {}
    }
}

/// Requests to an unresponsive peer must not accumulate without bound.
#[tokio::test(start_paused = true)]
async fn full_queue_rejects_immediately() {
    let (listener, addr) = listener().await;
    let (caller, to) = (Arc::new(client()), peer_at(addr, 1));
    let waiting = (0..QUEUED_MAX).map(|_| {
        let (caller, to) = (Arc::clone(&caller), to.clone());
        TokioRuntime::spawn(async move {
            caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await
        })
    });
    let waiting: Vec<_> = waiting.collect();
    let link = caller.link(&to, Lane::Client).unwrap();
    eventually("send queue full", || link.queued_count() == QUEUED_MAX).await;
    let reason =
        expect_not_sent(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await);
    assert_eq!(reason, "send queue full");
    let other_lane = caller.call(0, &to, Lane::Control, request("x"), Duration::from_millis(10));
    assert_eq!(expect_not_sent(other_lane.await), "timed out in the send queue");
    caller.close();
    for waiting in waiting {
        assert_eq!(expect_not_sent(waiting.await.unwrap()), "the transport was closed");
    }
    drop(listener);
}

/// Bytes count too: two of the longest frames fill the queue.
#[tokio::test(start_paused = true)]
async fn queue_is_bounded_in_bytes() {
    let (_listener, addr) = listener().await;
    let (caller, to) = (client(), peer_at(addr, 1));
    let body = Bytes::from(vec![0; FRAME_BYTES_MAX - HEADER_BYTES]);
    let call = || caller.call(0, &to, Lane::Snapshot, request(body.clone()), SECOND);
    let [first, second, third] = [call(), call(), call()];
    let (first, second, third) = tokio::join!(first, second, third);
    assert_eq!(expect_not_sent(first), "timed out in the send queue");
    assert_eq!(expect_not_sent(second), "timed out in the send queue");
    assert_eq!(expect_not_sent(third), "send queue full");
    let over = request(vec![0; FRAME_BYTES_MAX]);
    assert!(
        expect_not_sent(caller.call(0, &to, Lane::Log, over, SECOND).await).contains("a frame of")
    );
}

/// A route overrides the dialed address, but not the expected identity.
#[tokio::test]
async fn routes_override_addresses() {
    let server = start_server(options(1), echo()).await;
    let addr = server.local_addr().unwrap().to_string();
    let routes = BTreeMap::from([(1, addr)]);
    let caller = TcpTransport::node(NodeOptions { routes, ..options(2) });
    let to = Peer { addr: "nowhere.invalid:1".into(), node: Some(1), disk: Some(100) };
    assert!(caller.call(0, &to, Lane::Log, request("x"), LONG_TIMEOUT).await.is_ok());
}

#[tokio::test]
async fn call_uses_connection_that_was_opened_in_advance() {
    let (listener, addr) = listener().await;
    let caller = TcpTransport::node(options(2));
    let to = peer_at(addr, 1);
    caller.preconnect(&to, Lane::Log);
    let accepted = TokioRuntime::timeout(LONG_TIMEOUT, RawConnection::accept(&listener, 1));
    let mut connection = accepted.await.unwrap();

    let call = caller.call(0, &to, Lane::Log, request("entries"), LONG_TIMEOUT);
    let (reply, ()) = tokio::join!(call, async {
        let frame = connection.next().await;
        connection.send(frame.call_id, Message { kind: Kind::Reply, ..frame.message }).await;
    });
    assert_eq!(reply.unwrap().body, "entries");
}
