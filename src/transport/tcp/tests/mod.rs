//! Shared helpers for testing the TCP transport over loopback.
//!
//! The peer is either another transport or a raw socket that the test drives. Tests wait for
//! conditions, and sleep only to give an unwanted event a chance to occur.

mod dialing;
pub(super) mod hosts;
mod misbehaving_peers;
mod names;
mod serving;
mod shutdown;

use std::{
    future::ready,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncWriteExt, DuplexStream},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Semaphore,
};

use super::{stream::FrameReader, *};
use crate::{
    encoding::codec,
    error::Error,
    runtime::{AsyncRuntime, Runtime, TokioRuntime},
    transport::{
        CallError, HandshakeInfo, Kind, rpc,
        wire::{self, Frame, HELLO_BYTES_MAX, Hello, Welcome},
    },
};

const SECOND: Duration = Duration::from_secs(1);

/// A timeout that only a hang can exceed, even on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Adapts a closure to [`Service`].
struct FnService<F>(F);

impl<F> Service for FnService<F>
where
    F: Fn(Message, Duration) -> BoxFuture<'static, Message> + Send + Sync + 'static,
{
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        (self.0)(request, remaining)
    }
}

fn echo() -> Arc<dyn Service> {
    Arc::new(FnService(|request: Message, _| -> BoxFuture<'static, Message> {
        Box::pin(ready(Message { kind: Kind::Reply, ..request }))
    }))
}

/// A service that counts requests and holds their replies until the test releases them.
struct GatedService {
    received: AtomicUsize,
    gate: Arc<Semaphore>,
}

impl GatedService {
    fn new() -> Arc<Self> {
        Arc::new(Self { received: AtomicUsize::new(0), gate: Arc::new(Semaphore::new(0)) })
    }

    fn received(&self) -> usize {
        self.received.load(SeqCst)
    }

    fn release(&self, count: usize) {
        self.gate.add_permits(count);
    }
}

impl Service for GatedService {
    fn serve(&self, request: Message, _: Duration) -> BoxFuture<'static, Message> {
        self.received.fetch_add(1, SeqCst);
        let gate = Arc::clone(&self.gate);
        Box::pin(async move {
            gate.acquire_owned().await.unwrap().forget();
            Message { kind: Kind::Reply, ..request }
        })
    }
}

fn options(node: u64) -> NodeOptions {
    NodeOptions {
        cluster: "bells".into(),
        node,
        disk: node * 100,
        listen: "127.0.0.1:0".into(),
        connections_max: 100,
        client_frame_bytes_max: 1 << 20,
        routes: BTreeMap::new(),
    }
}

async fn start_server(options: NodeOptions, service: Arc<dyn Service>) -> TcpTransport {
    let transport = TcpTransport::node(options);
    transport.listen(service).await.unwrap();
    transport
}

fn client() -> TcpTransport {
    TcpTransport::client("bells".into())
}

/// The peer at `addr` with the IDs of `options(node)`.
fn peer_at(addr: SocketAddr, node: u64) -> Peer {
    Peer { addr: addr.to_string(), node: Some(node), disk: Some(node * 100) }
}

fn peer(transport: &TcpTransport) -> Peer {
    peer_at(transport.local_addr().unwrap(), transport.node_options.as_ref().unwrap().node)
}

fn request(body: impl Into<Bytes>) -> Message {
    Message { kind: Kind::Propose, request: 77, body: body.into() }
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..3_000 {
        if holds() {
            return;
        }
        TokioRuntime::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for: {what}");
}

/// Calls until a call succeeds, for links that need a moment to come back.
async fn call_until_ok(from: &TcpTransport, to: &Peer, lane: Lane) {
    for _ in 0..3_000 {
        match from.call(0, to, lane, request("again"), SECOND).await {
            Ok(reply) => return assert_eq!(reply.body, "again"),
            Err(_) => TokioRuntime::sleep(Duration::from_millis(10)).await,
        }
    }
    panic!("{to} never answered");
}

fn expect_not_sent(result: Result<Message, RpcError>) -> String {
    match result.map_err(|failure| failure.error) {
        Err(CallError::NotSent { reason, .. }) => reason,
        other => panic!("not NotSent: {other:?}"),
    }
}

fn expect_lost(result: Result<Message, RpcError>) -> String {
    match result.map_err(|failure| failure.error) {
        Err(CallError::Lost { reason, .. }) => reason,
        other => panic!("not Lost: {other:?}"),
    }
}

fn handshake(kind: Kind, body: &impl serde::Serialize, info: HandshakeInfo) -> Message {
    Message { kind, request: info.to_header(), body: codec::encode_tagged(body).into() }
}

/// A raw socket on which the test sends and receives frames.
struct RawConnection {
    reader: FrameReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
}

impl RawConnection {
    fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        let (read, writer) = stream.into_split();
        Self { reader: FrameReader::new(read, 1 << 25), writer }
    }

    /// Connects to a node and performs the handshake.
    async fn dial(to: &TcpTransport, from: Option<u64>, lane: Lane) -> Self {
        let stream = TcpStream::connect(to.local_addr().unwrap()).await.unwrap();
        let mut connection = Self::new(stream);
        let hello = Hello {
            cluster_name: "bells".into(),
            from,
            node_id: None,
            disk_id: None,
            lane: lane.to_byte(),
        };
        connection.send(0, handshake(Kind::Hello, &hello, HandshakeInfo::new(0, 0))).await;
        assert_eq!(connection.next().await.message.kind, Kind::Welcome);
        connection
    }

    /// Accepts a connection and performs the handshake as `node`.
    async fn accept(listener: &TcpListener, node: u64) -> Self {
        let mut connection = Self::new(listener.accept().await.unwrap().0);
        assert_eq!(connection.next().await.message.kind, Kind::Hello);
        let welcome = Welcome { node_id: node, disk_id: node * 100 };
        connection.send(0, handshake(Kind::Welcome, &welcome, HandshakeInfo::new(0, 0))).await;
        connection
    }

    async fn send(&mut self, call: u64, message: Message) {
        self.writer.write_all(&frame(call, message)).await.unwrap();
    }

    async fn next(&mut self) -> Frame {
        TokioRuntime::timeout(LONG_TIMEOUT, self.reader.next()).await.unwrap().unwrap()
    }

    /// Waits until the other side has closed, by a FIN or a reset.
    async fn closed(&mut self) {
        let end = TokioRuntime::timeout(LONG_TIMEOUT, self.reader.next()).await.unwrap();
        assert!(end.is_err(), "{end:?}");
    }
}

fn frame(call: u64, message: Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    wire::write_frame(&Frame { call_id: call, remaining: SECOND, message }, &mut bytes);
    bytes
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    (listener, addr)
}
