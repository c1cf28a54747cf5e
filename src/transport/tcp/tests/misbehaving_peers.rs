//! Tests that misbehaving peers affect only their own connections.
//!
//! Covers malformed and oversized frames, connection limits and stalled peers.

use std::assert_matches;

use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use tokio::io::{AsyncReadExt, duplex};

use super::{stream::StreamError, *};
use crate::transport::encryption::PeerIdentity;

/// Returns a seeded RNG and prints the command that replays the test.
fn seeded(test: &str) -> SmallRng {
    let seed = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => seed.parse().unwrap(),
        Err(_) => TokioRuntime::random_below(u64::MAX),
    };
    println!("replay: SIXBELLS_SEED={seed} cargo test --lib {test}");
    SmallRng::seed_from_u64(seed)
}

/// Generates invalid input by mutating valid frames.
fn garbage(rng: &mut SmallRng) -> Vec<u8> {
    let hello =
        Hello { cluster_name: "bells".into(), from: None, node_id: None, disk_id: None, lane: 3 };
    let hello =
        frame(0, wire::message_without_request_id(Kind::Hello, codec::encode_tagged(&hello)));
    let mut bytes = match rng.random_range(0..5) {
        0 => Vec::new(),
        1 => hello[..rng.random_range(0..hello.len())].to_vec(),
        2 => [&hello[..], &frame(1, request("half"))[..20]].concat(),
        3 => {
            let mut flipped = [&hello[..], &frame(1, request("x"))].concat();
            let bit = rng.random_range(0..flipped.len() * 8);
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        }
        _ => hello,
    };
    let mut noise = vec![0; rng.random_range(0..2_000)];
    rng.fill_bytes(&mut noise);
    bytes.extend(noise);
    bytes
}

/// Malformed connections do not crash the node, leak tasks or disturb a well-behaved client.
#[tokio::test]
async fn malformed_input_does_not_affect_other_clients() {
    let mut rng = seeded("malformed_input_does_not_affect_other_clients");
    let server = start_server(NodeOptions { connections_max: 10_000, ..options(1) }, echo()).await;
    let (good, to) = (client(), peer(&server));
    good.call(0, &to, Lane::Client, request("before"), LONG_TIMEOUT).await.unwrap();
    for _ in 0..1_000 {
        let mut stream = TcpStream::connect(server.local_addr().unwrap()).await.unwrap();
        // The node may close while it is being written to; that is the point.
        drop(stream.write_all(&garbage(&mut rng)).await);
        drop(stream.shutdown().await);
        let reply = good.call(0, &to, Lane::Client, request("meanwhile"), LONG_TIMEOUT).await;
        assert_eq!(reply.unwrap().body, "meanwhile");
    }
    eventually("only the good one is left", || server.tasks.live_count() == 2).await;
}

/// A request at the client limit is served, and a larger one gets `TooLarge`. A length above the
/// protocol maximum closes the connection before the body is read.
#[tokio::test]
async fn oversized_frames_are_rejected() {
    let server =
        start_server(NodeOptions { client_frame_bytes_max: 100, ..options(1) }, echo()).await;
    let mut connection = RawConnection::dial(&server, None, Lane::Client).await;
    connection.send(1, request(vec![1; 100])).await;
    assert_eq!(connection.next().await.message.body.len(), 100);
    connection.send(2, request(vec![1; 100_000])).await;
    let refused = rpc::read_reply::<()>(&connection.next().await.message);
    assert_matches!(refused, Err(Error::TooLarge(_)));
    connection.send(3, request("x")).await;
    assert_eq!(connection.next().await.message.body, "x", "the connection stays open");
    let over = u32::try_from(FRAME_BYTES_MAX + 1).unwrap();
    connection.writer.write_all(&over.to_le_bytes()).await.unwrap();
    connection.closed().await;
    let mut connection = RawConnection::dial(&server, Some(2), Lane::Control).await;
    connection.send(1, request(vec![1; 1_000])).await;
    assert_eq!(
        connection.next().await.message.body.len(),
        1_000,
        "nodes are not limited like clients"
    );
    connection.writer.write_all(&u32::MAX.to_le_bytes()).await.unwrap();
    connection.closed().await;
    let mut stream = TcpStream::connect(server.local_addr().unwrap()).await.unwrap();
    let before_hello = u32::try_from(HELLO_BYTES_MAX + 1).unwrap();
    stream.write_all(&before_hello.to_le_bytes()).await.unwrap();
    assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0, "a long hello is not waited for");
}

/// Clients over the limit are rejected until another connection closes.
#[tokio::test]
async fn connection_limit() {
    let server = start_server(NodeOptions { connections_max: 2, ..options(1) }, echo()).await;
    let first = RawConnection::dial(&server, None, Lane::Client).await;
    let _second = RawConnection::dial(&server, None, Lane::Client).await;
    let (caller, to) = (client(), peer(&server));
    let reason =
        expect_not_sent(caller.call(0, &to, Lane::Client, request("x"), LONG_TIMEOUT).await);
    assert_eq!(reason, "refused: node 1 has too many connections");
    // Clients must not lock out members, or no leader could be elected.
    let _member = RawConnection::dial(&server, Some(2), Lane::Control).await;
    drop(first);
    call_until_ok(&caller, &to, Lane::Client).await;
}

/// Flow control bounds the work done for a peer that never reads its replies.
#[tokio::test]
async fn non_reading_peer_gets_backpressure() {
    let begun = Arc::new(AtomicUsize::new(0));
    let service = {
        let begun = Arc::clone(&begun);
        FnService(move |request: Message, _| -> BoxFuture<'static, Message> {
            begun.fetch_add(1, SeqCst);
            Box::pin(ready(Message { body: vec![0; 1 << 16].into(), ..request }))
        })
    };
    let server = start_server(options(1), Arc::new(service)).await;
    let mut connection = RawConnection::dial(&server, None, Lane::Client).await;
    let sent = async {
        for call in 0..=u64::MAX {
            connection.send(call, request(vec![0; 1_000])).await;
        }
    };
    assert!(TokioRuntime::timeout(SECOND, sent).await.is_err(), "sending never stopped");
    let begun = begun.load(SeqCst);
    // Slots, and what fits into the sockets' buffers on loopback.
    let expected_max = slots::SLOTS_PER_CONNECTION as usize + 1_000;
    assert!(begun < expected_max, "{begun} requests were served for a peer that reads nothing");
}

/// A peer that stops reading is disconnected, because its replies pin memory.
#[tokio::test(start_paused = true)]
async fn stalled_write_times_out() {
    let (mut writer, reader): (DuplexStream, DuplexStream) = duplex(64);
    let mut slices = [std::io::IoSlice::new(&[0; 1_000])];
    let ended = super::stream::write_all(&mut writer, &mut slices).await.unwrap_err();
    assert_matches!(ended, StreamError::Other(reason) if reason.contains("stopped reading"));
    drop(reader);
}

/// TLS buffers writes, so the stall may appear only when flushing.
#[tokio::test(start_paused = true)]
async fn stalled_flush_times_out() {
    let (writer, reader) = duplex(64);
    let mut writer = tokio::io::BufWriter::with_capacity(10_000, writer);
    let mut slices = [std::io::IoSlice::new(&[0; 1_000])];
    let ended = super::stream::write_all(&mut writer, &mut slices).await.unwrap_err();
    assert_matches!(ended, StreamError::Other(reason) if reason.contains("stopped reading"));
    drop(reader);
}

/// A peer that connects and sends nothing hits the handshake timeout.
#[tokio::test(start_paused = true)]
async fn a_hello_has_a_deadline() {
    let (near, far) = duplex(1 << 12);
    let (read, mut write) = tokio::io::split(near);
    let mut reader = FrameReader::new(read, HELLO_BYTES_MAX);
    let identity = EndpointId { cluster_name: "bells".into(), node_id: 1, disk_id: 100 };
    let peer_identity = PeerIdentity::unauthenticated();
    let one = || Arc::new(Semaphore::new(1));
    let (service, permits) =
        (echo(), handshake::ConnectionPermits { clients: one(), members: one() });
    let result =
        handshake::accept(&mut reader, &mut write, &identity, &*service, &peer_identity, &permits);
    let result = result.await.unwrap_err();
    assert!(format!("{result:?}").contains("timed out waiting for the handshake"), "{result:?}");
    drop(far);
}
