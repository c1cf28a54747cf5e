//! Tests the server's framing, lane ordering, batching and flow control with well-behaved peers.

use std::{assert_matches, sync::atomic::AtomicBool};

use futures_util::future::join_all;

use super::{
    slots::{METERED_SLOTS, SLOTS_PER_CONNECTION},
    *,
};
use crate::transport::{Request, Turn};

/// Bodies of all sizes, request IDs and deadlines arrive intact on every lane.
#[tokio::test]
async fn echo_on_each_lane() {
    let service =
        FnService(|request: Message, remaining: Duration| -> BoxFuture<'static, Message> {
            assert!((SECOND * 2..=LONG_TIMEOUT).contains(&remaining), "{remaining:?}");
            Box::pin(ready(Message { kind: Kind::Reply, ..request }))
        });
    let server = start_server(options(1), Arc::new(service)).await;
    let caller = TcpTransport::node(options(2));
    for lane in [Lane::Control, Lane::Log, Lane::Snapshot, Lane::Client] {
        for size in [0, 1, 1_000, 100_000, 1 << 20] {
            let sent = request(vec![7; size]);
            let reply =
                caller.call(0, &peer(&server), lane, sent.clone(), LONG_TIMEOUT).await.unwrap();
            assert_eq!(reply, Message { kind: Kind::Reply, ..sent }, "{lane:?} {size}");
        }
    }
    let large = request(vec![1; 20 << 20]);
    assert!(caller.call(0, &peer(&server), Lane::Log, large, LONG_TIMEOUT).await.is_ok());
}

/// Frame boundaries are independent of packet boundaries.
#[tokio::test]
async fn frames_share_packets_and_arrive_in_pieces() {
    let server = start_server(options(1), echo()).await;
    let mut connection = RawConnection::dial(&server, None, Lane::Client).await;
    let two = [frame(5, request("five")), frame(6, request("six"))].concat();
    connection.writer.write_all(&two).await.unwrap();
    let mut bodies =
        vec![connection.next().await.message.body, connection.next().await.message.body];
    bodies.sort();
    assert_eq!(bodies, ["five", "six"]);
    for byte in frame(7, request("in pieces")) {
        connection.writer.write_all(&[byte]).await.unwrap();
        TokioRuntime::sleep(Duration::from_micros(200)).await;
    }
    let reply = connection.next().await;
    assert_eq!((reply.call_id, &reply.message.body[..]), (7, &b"in pieces"[..]));
}

/// Ordered lanes serve requests one at a time in the order sent, however long each takes.
#[tokio::test]
async fn in_order_lanes_are_in_order() {
    let (busy, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
    let service = {
        let (busy, seen) = (Arc::clone(&busy), Arc::clone(&seen));
        FnService(move |request: Message, _| -> BoxFuture<'static, Message> {
            let (busy, seen) = (Arc::clone(&busy), Arc::clone(&seen));
            Box::pin(async move {
                assert!(!busy.swap(true, SeqCst), "two at a time");
                seen.lock().push(request.body[0]);
                TokioRuntime::sleep(Duration::from_micros(u64::from(request.body[0]) % 3 * 700))
                    .await;
                busy.store(false, SeqCst);
                Message { kind: Kind::Reply, ..request }
            })
        })
    };
    let server = start_server(options(1), Arc::new(service)).await;
    let (caller, to) = (TcpTransport::node(options(2)), peer(&server));
    for lane in [Lane::Log, Lane::Snapshot] {
        seen.lock().clear();
        let calls = (0..100).map(|n| caller.call(0, &to, lane, request(vec![n; 4]), LONG_TIMEOUT));
        for (n, reply) in (0..100).zip(join_all(calls).await) {
            assert_eq!(reply.unwrap().body, vec![n; 4]);
        }
        assert_eq!(*seen.lock(), (0..100).collect::<Vec<u8>>(), "{lane:?}");
    }
}

/// After a reconnection, an old batch of entries must not be served after a newer one.
#[tokio::test]
async fn order_holds_across_connections() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let mut old = RawConnection::dial(&server, Some(2), Lane::Log).await;
    old.send(1, request("old, being served")).await;
    eventually("begun", || service.received() == 1).await;
    old.send(2, request("old, waiting")).await;
    let mut new = RawConnection::dial(&server, Some(2), Lane::Log).await;
    new.send(1, request("new")).await;
    let mut other = RawConnection::dial(&server, Some(3), Lane::Log).await;
    other.send(1, request("of another node")).await;
    eventually("the other node does not wait", || service.received() == 2).await;
    service.release(2);
    // The reply on the superseded connection may or may not arrive.
    while let Ok(frame) = TokioRuntime::timeout(LONG_TIMEOUT, old.reader.next()).await.unwrap() {
        assert_eq!(frame.message.body, "old, being served");
    }
    service.release(1);
    assert_eq!(new.next().await.message.body, "new");
    assert_eq!(service.received(), 3, "what waited on the old connection was not served");
}

/// Only consecutive batchable requests of the same kind on the client lane are batched.
#[tokio::test]
async fn consecutive_requests_of_one_kind_are_batched() {
    struct Counts(Mutex<Vec<(Kind, usize)>>);
    impl Service for Counts {
        fn serve(&self, request: Message, _: Duration) -> BoxFuture<'static, Message> {
            self.0.lock().push((request.kind, 1));
            Box::pin(ready(Message { kind: Kind::Reply, ..request }))
        }

        fn is_batchable(&self, kind: Kind) -> bool {
            kind != Kind::Status
        }

        fn serve_batch(&self, requests: Vec<Request>) -> BoxFuture<'static, ()> {
            self.0.lock().push((requests[0].message.kind, requests.len()));
            for Request { message, answer, .. } in requests {
                answer(Message { kind: Kind::Reply, ..message });
            }
            Box::pin(ready(()))
        }
    }
    let counts = Arc::new(Counts(Mutex::default()));
    let server = start_server(options(1), counts.clone()).await;
    let mut client = RawConnection::dial(&server, None, Lane::Client).await;
    let (write, read, status) = (Kind::Propose, Kind::Read, Kind::Status);
    let kinds = [write, write, read, write, write, status, status];
    let frames = (0..).zip(kinds).map(|(call, kind)| frame(call, Message { kind, ..request("x") }));
    client.writer.write_all(&frames.collect::<Vec<_>>().concat()).await.unwrap();
    let mut calls = Vec::new();
    for _ in kinds {
        calls.push(client.next().await.call_id);
    }
    calls.sort_unstable();
    assert_eq!(calls, [0, 1, 2, 3, 4, 5, 6], "each is answered, once");
    let mut groups = std::mem::take(&mut *counts.0.lock());
    groups.sort_unstable();
    assert_eq!(groups, [(write, 2), (write, 2), (read, 1), (status, 1), (status, 1)]);

    let mut node = RawConnection::dial(&server, Some(2), Lane::Log).await;
    let frames = (0..3).map(|call| frame(call, request("in order")));
    node.writer.write_all(&frames.collect::<Vec<_>>().concat()).await.unwrap();
    for call in 0..3 {
        assert_eq!(node.next().await.call_id, call);
    }
    assert_eq!(*counts.0.lock(), [(Kind::Propose, 1); 3], "one after the other");
}

/// Unordered lanes have no head-of-line blocking.
#[tokio::test]
async fn unordered_lanes_serve_concurrently() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let (caller, to) = (TcpTransport::node(options(2)), peer(&server));
    for lane in [Lane::Control, Lane::Client] {
        let before = service.received();
        let calls =
            join_all((0..50).map(|_| caller.call(0, &to, lane, request("x"), LONG_TIMEOUT)));
        let release = async {
            eventually("all begun", || service.received() == before + 50).await;
            service.release(50);
        };
        let (replies, ()) = tokio::join!(calls, release);
        assert!(replies.iter().all(Result::is_ok));
    }
}

/// To bound memory, the server stops reading while a connection has no free slots.
#[tokio::test]
async fn slots_bound_in_flight_requests() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let mut connection = RawConnection::dial(&server, None, Lane::Client).await;
    let slots = SLOTS_PER_CONNECTION as usize;
    for call in 0..SLOTS_PER_CONNECTION + 500 {
        connection.send(u64::from(call), request("x")).await;
    }
    eventually("slots taken", || service.received() == slots).await;
    TokioRuntime::sleep(Duration::from_millis(50)).await;
    assert_eq!(service.received(), slots);
    service.release(slots + 500);
    let mut calls = Vec::new();
    for _ in 0..slots + 500 {
        calls.push(connection.next().await.call_id);
    }
    calls.sort_unstable();
    assert!(calls.into_iter().eq(0..u64::from(SLOTS_PER_CONNECTION + 500)));
}

/// Size counts as well as number: requests of 1 MiB fill the connection's 32 MiB.
#[tokio::test]
async fn large_requests_take_more_slots() {
    let service = GatedService::new();
    let server = start_server(options(1), service.clone()).await;
    let (caller, to) = (client(), peer(&server));
    let calls = join_all(
        (0..40)
            .map(|_| caller.call(0, &to, Lane::Control, request(vec![0; 1 << 20]), LONG_TIMEOUT)),
    );
    let release = async {
        eventually("as many as fit", || service.received() == 31).await;
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        assert_eq!(service.received(), 31);
        service.release(40);
    };
    let (replies, ()) = tokio::join!(calls, release);
    assert!(replies.iter().all(Result::is_ok));
}

/// Answers status requests at once, and passes the other requests to `gated`.
fn with_prompt_status(gated: &Arc<GatedService>) -> Arc<dyn Service> {
    let gated = gated.clone();
    Arc::new(FnService(move |request: Message, remaining| match request.kind {
        Kind::Status => echo().serve(request, remaining),
        _ => gated.serve(request, remaining),
    }))
}

async fn probe(caller: &TcpTransport, to: &Peer) {
    let status = Message { kind: Kind::Status, ..request("") };
    caller.call(0, to, Lane::Client, status, LONG_TIMEOUT / 4).await.unwrap();
}

#[tokio::test]
async fn probe_overtakes_more_commands_than_the_connection_has_slots_for() {
    for (count, bytes, sent) in [(40, 1 << 20, 16), (4_096, 1, METERED_SLOTS as usize)] {
        let service = GatedService::new();
        let server = start_server(options(1), with_prompt_status(&service)).await;
        let (caller, to) = (client(), peer(&server));
        let command = request(vec![0; bytes]);

        let write = |_| caller.call(0, &to, Lane::Client, command.clone(), LONG_TIMEOUT);
        let probe_and_release = async {
            eventually("the commands arrive", || service.received() >= sent).await;
            probe(&caller, &to).await;
            assert_eq!(service.received(), sent);
            service.release(count);
        };

        let (replies, ()) = tokio::join!(join_all((0..count).map(write)), probe_and_release);
        assert!(replies.iter().all(Result::is_ok));
    }
}

#[tokio::test]
async fn cancelled_commands_keep_their_slots_until_they_are_answered() {
    let service = GatedService::new();
    let server = start_server(options(1), with_prompt_status(&service)).await;
    let (caller, to) = (client(), peer(&server));
    let command = request(vec![0; 1 << 20]);
    let write = |timeout| caller.call(0, &to, Lane::Client, command.clone(), timeout);
    tokio::select! {
        _ = join_all((0..16).map(|_| write(LONG_TIMEOUT))) => panic!("the gate is closed"),
        () = eventually("the commands arrive", || service.received() == 16) => {}
    }

    let held = write(SECOND / 5).await.unwrap_err();
    assert!(held.is_backlog(), "{held}");
    probe(&caller, &to).await;

    service.release(17);
    write(LONG_TIMEOUT).await.unwrap();
    assert_eq!(service.received(), 17);
}

/// All clients reconnect at once after a failover. Those that overflow the listen backlog would
/// wait a second to retry.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn listen_backlog_absorbs_connection_burst() {
    let server = start_server(options(1), echo()).await;
    // The test has one thread, so the server accepts none of them meanwhile.
    let addr = peer(&server).addr.parse().unwrap();
    let dial = || std::net::TcpStream::connect_timeout(&addr, SECOND / 2);
    let connected = (0..200).map(|_| dial()).take_while(Result::is_ok).count();
    assert_eq!(connected, 200);
}

/// An oversized reply must produce an error rather than a timeout. For a command, the error reports
/// that it was applied.
#[tokio::test]
async fn oversized_reply_becomes_error() {
    let long = FnService(|request: Message, _| -> BoxFuture<'static, Message> {
        let body = vec![0; FRAME_BYTES_MAX].into();
        Box::pin(ready(Message { kind: Kind::Reply, body, ..request }))
    });
    let server = start_server(options(1), Arc::new(long)).await;
    let (caller, to) = (client(), peer(&server));
    let error_for = async |kind| {
        let request = Message { kind, ..request("x") };
        let reply = caller.call(0, &to, Lane::Client, request, LONG_TIMEOUT).await.unwrap();
        rpc::read_reply::<()>(&reply).unwrap_err()
    };
    let read = error_for(Kind::Read).await;
    assert_matches!(read, Error::TooLarge(_));
    let write = error_for(Kind::Propose).await;
    assert!(
        write.is_applied_without_response() && write.to_string().contains("carried out"),
        "{write}"
    );
}

/// Ends each turn immediately, and replies when the test releases the gate.
struct OverlappingService(Arc<GatedService>);

impl Service for OverlappingService {
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        assert_eq!(usize::from(request.body[0]), self.0.received(), "out of order");
        self.0.serve(request, remaining)
    }

    fn serve_in_turn(
        &self,
        request: Message,
        remaining: Duration,
        _turn: Turn,
    ) -> BoxFuture<'static, Message> {
        self.serve(request, remaining)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_overlap_in_order_if_service_ends_its_turn() {
    let gated = GatedService::new();
    let server = start_server(options(1), Arc::new(OverlappingService(gated.clone()))).await;
    let mut connection = RawConnection::dial(&server, Some(2), Lane::Log).await;
    for n in 0..100 {
        connection.send(n.into(), request(vec![n])).await;
    }
    eventually("all requests start before any reply", || gated.received() == 100).await;

    gated.release(100);
    for _ in 0..100 {
        let reply = connection.next().await;
        assert_eq!(reply.call_id, u64::from(reply.message.body[0]));
    }
}
