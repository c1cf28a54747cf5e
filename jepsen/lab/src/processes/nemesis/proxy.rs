//! A TCP proxy that injects faults into one directed link between two nodes.
//!
//! Each node dials each peer through a separate proxy. Cutting the link from A to B blocks both
//! directions of the connections that A dials, but not the connections that B dials, which allows
//! asymmetric partitions. The [`Mode`] can change while connections are open. The nemesis uses
//! [`Counts`] to verify that a fault affected traffic.
//!
//! - [`Mode::Blackhole`] accepts connections but stalls them without an error. As with TCP
//!   retransmission, the data is delivered when the link heals, possibly long after the sender
//!   timed out.
//! - [`Mode::Reset`] resets both open and new connections.
//! - [`Mode::Delay`] adds latency without reordering data or throttling it. A new connection takes
//!   one extra round trip.
//!
//! The proxy allows at most [`CONNECTIONS_MAX`] connections, each with at most [`PIECES_MAX`]
//! chunks of [`PIECE_BYTES_MAX`] bytes in flight per direction. Dropping it closes its port and all
//! connections. It cannot drop or reorder individual packets.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, sleep_until},
};

/// The maximum number of connections per link. Further connections are closed immediately.
pub(crate) const CONNECTIONS_MAX: usize = 1024;
/// The size of a forwarded chunk, in bytes.
pub(crate) const PIECE_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of chunks in flight in one direction of a connection, beyond which the sender
/// is blocked. With a one-way delay of 100 ms, this allows up to 160 MB/s.
pub(crate) const PIECES_MAX: usize = 1024;
/// The backoff after `accept` fails, for example because file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// How a proxy treats traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Forwards traffic normally.
    Pass,
    /// Stalls traffic, so that neither end receives data or an error.
    Blackhole,
    /// Resets connections.
    Reset,
    /// Forwards traffic with this added latency in each direction.
    Delay(Duration),
}

/// The cumulative traffic counters of a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Bytes forwarded.
    pub passed_bytes: u64,
    /// Bytes held back by a blackhole, delivered later or never.
    pub held_bytes: u64,
    /// Connections dialled into a blackhole.
    pub held_connections: u64,
    /// Connections reset.
    pub reset_connections: u64,
    /// Bytes delayed.
    pub delayed_bytes: u64,
}

impl Counts {
    /// Returns the number of bytes and connections that faults have affected.
    pub(crate) fn affected(&self) -> u64 {
        self.held_bytes + self.held_connections + self.reset_connections + self.delayed_bytes
    }
}

/// A running proxy.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    control: watch::Sender<Mode>,
    counters: Arc<Counters>,
    listener: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Counters {
    passed_bytes: AtomicU64,
    held_bytes: AtomicU64,
    held_connections: AtomicU64,
    reset_connections: AtomicU64,
    delayed_bytes: AtomicU64,
}

impl Proxy {
    /// Listens on a free port of the loopback interface and passes traffic to `target`.
    pub(crate) async fn listen(target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let (control, watched) = watch::channel(Mode::Pass);
        let counters = Arc::new(Counters::default());
        let listener = tokio::spawn(accept_loop(listener, target, watched, Arc::clone(&counters)));
        Ok(Self { address, control, counters, listener })
    }

    /// Returns the proxy's listen address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the mode for both open and new connections.
    pub(crate) fn set_mode(&self, mode: Mode) {
        self.control.send_replace(mode);
    }

    /// Returns the current traffic counters.
    pub(crate) fn counts(&self) -> Counts {
        let Counters {
            passed_bytes,
            held_bytes,
            held_connections,
            reset_connections,
            delayed_bytes,
        } = &*self.counters;
        Counts {
            passed_bytes: passed_bytes.load(Ordering::Relaxed),
            held_bytes: held_bytes.load(Ordering::Relaxed),
            held_connections: held_connections.load(Ordering::Relaxed),
            reset_connections: reset_connections.load(Ordering::Relaxed),
            delayed_bytes: delayed_bytes.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // The listener task owns the connection tasks, so this aborts them too.
        self.listener.abort();
    }
}

async fn accept_loop(
    listener: TcpListener,
    target: SocketAddr,
    control: watch::Receiver<Mode>,
    counters: Arc<Counters>,
) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((client, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() < CONNECTIONS_MAX {
            let control = control.clone();
            let counters = Arc::clone(&counters);
            connections.spawn(async move {
                // An error closes the connection, which is how its two ends learn of it.
                let _closed = proxy_connection(client, target, control, &counters).await;
            });
        }
    }
}

async fn proxy_connection(
    mut client: TcpStream,
    target: SocketAddr,
    mut control: watch::Receiver<Mode>,
    counters: &Counters,
) -> io::Result<()> {
    if *control.borrow_and_update() == Mode::Blackhole {
        counters.held_connections.fetch_add(1, Ordering::Relaxed);
        wait_for_mode(&mut control, |mode| mode != Mode::Blackhole).await;
    }
    let mode = *control.borrow_and_update();
    if mode == Mode::Reset {
        counters.reset_connections.fetch_add(1, Ordering::Relaxed);
        return client.set_zero_linger();
    }
    if let Mode::Delay(delay) = mode {
        // The dialer waits one round trip for the handshake.
        sleep(2 * delay).await;
    }

    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut watched = control.clone();
    let reset = {
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let upstream = forward(&mut from_client, &mut to_server, control.clone(), counters);
        let downstream = forward(&mut from_server, &mut to_client, control, counters);
        tokio::select! {
            both = async { tokio::try_join!(upstream, downstream) } => both.map(|_| false)?,
            () = wait_for_mode(&mut watched, |mode| mode == Mode::Reset) => true,
        }
    };

    if reset {
        counters.reset_connections.fetch_add(1, Ordering::Relaxed);
        client.set_zero_linger()?;
        server.set_zero_linger()?;
    }
    Ok(())
}

/// The data from one read, and its delivery time. An empty chunk marks the end of the stream.
struct Chunk {
    bytes: Bytes,
    due: Instant,
}

/// Forwards one direction of a connection until the stream ends.
async fn forward(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    control: watch::Receiver<Mode>,
    counters: &Counters,
) -> io::Result<()> {
    let (queue_tx, queue_rx) = mpsc::channel(PIECES_MAX);
    let reader = read_loop(from, queue_tx, control.clone(), counters);
    tokio::try_join!(reader, write_loop(queue_rx, to, control, counters)).map(|_both| ())
}

/// Reads chunks from the sender and queues them with their delivery times.
async fn read_loop(
    from: &mut (impl AsyncRead + Unpin),
    queue: mpsc::Sender<Chunk>,
    mut control: watch::Receiver<Mode>,
    counters: &Counters,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(PIECE_BYTES_MAX);
        let count = from.read_buf(&mut buffer).await?;
        // Check the mode after the read, so that data arriving during a partition is held and
        // counted.
        if *control.borrow_and_update() == Mode::Blackhole {
            counters.held_bytes.fetch_add(count as u64, Ordering::Relaxed);
            wait_for_mode(&mut control, |mode| mode != Mode::Blackhole).await;
        }
        let mut due = Instant::now();
        if let Mode::Delay(delay) = *control.borrow_and_update() {
            counters.delayed_bytes.fetch_add(count as u64, Ordering::Relaxed);
            due += delay;
        }
        let bytes = buffer.split().freeze();
        // A closed queue means that the writing half has failed, and that half returns the error.
        if queue.send(Chunk { bytes, due }).await.is_err() || count == 0 {
            return Ok(());
        }
    }
}

/// Writes each queued chunk to the receiver at its delivery time.
async fn write_loop(
    mut queue: mpsc::Receiver<Chunk>,
    to: &mut (impl AsyncWrite + Unpin),
    mut control: watch::Receiver<Mode>,
    counters: &Counters,
) -> io::Result<()> {
    while let Some(Chunk { bytes, due }) = queue.recv().await {
        sleep_until(due).await;
        // The link may have been cut meanwhile.
        wait_for_mode(&mut control, |mode| mode != Mode::Blackhole).await;
        if bytes.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(&bytes).await?;
        counters.passed_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
    }
    Ok(())
}

/// Waits until the mode satisfies the predicate. Never returns if the proxy has been dropped,
/// because this task is then about to be aborted.
async fn wait_for_mode(control: &mut watch::Receiver<Mode>, predicate: impl Fn(Mode) -> bool) {
    if control.wait_for(|mode| predicate(*mode)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_mins(1);
    const STALL_TIMEOUT: Duration = Duration::from_millis(100);

    /// Starts an echo server.
    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = stream.split();
                    tokio::io::copy(&mut from, &mut to).await
                });
            }
        });
        address
    }

    async fn round_trip(stream: &mut TcpStream, text: &[u8]) -> io::Result<Vec<u8>> {
        stream.write_all(text).await?;
        let mut echoed = vec![0; text.len()];
        stream.read_exact(&mut echoed).await?;
        Ok(echoed)
    }

    #[tokio::test]
    async fn blackhole_stalls_then_delivers_after_healing() {
        let proxy = Proxy::listen(echo().await).await.unwrap();
        let mut open = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(round_trip(&mut open, b"before").await.unwrap(), b"before");
        assert_eq!(proxy.counts().affected(), 0);

        proxy.set_mode(Mode::Blackhole);
        let mut fresh = TcpStream::connect(proxy.address()).await.unwrap();
        assert!(timeout(STALL_TIMEOUT, round_trip(&mut open, b"during")).await.is_err());
        assert!(timeout(STALL_TIMEOUT, round_trip(&mut fresh, b"during")).await.is_err());
        let held = async {
            while proxy.counts().held_bytes == 0 || proxy.counts().held_connections == 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, held).await.unwrap();
        let counts = proxy.counts();
        assert_eq!((counts.held_bytes, counts.held_connections), (6, 1));

        proxy.set_mode(Mode::Pass);
        for stream in [&mut open, &mut fresh] {
            let mut late = [0; 6];
            timeout(TEST_TIMEOUT, stream.read_exact(&mut late)).await.unwrap().unwrap();
            assert_eq!(&late, b"during");
        }
    }

    #[tokio::test]
    async fn reset_closes_open_and_new_connections() {
        let proxy = Proxy::listen(echo().await).await.unwrap();
        let mut open = TcpStream::connect(proxy.address()).await.unwrap();
        round_trip(&mut open, b"before").await.unwrap();
        proxy.set_mode(Mode::Reset);
        let mut byte = [0];
        let end = timeout(TEST_TIMEOUT, open.read(&mut byte)).await.unwrap();
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        if let Ok(mut fresh) = TcpStream::connect(proxy.address()).await {
            assert!(timeout(TEST_TIMEOUT, round_trip(&mut fresh, b"x")).await.unwrap().is_err());
        }
        assert_eq!(proxy.counts().reset_connections, 2);
    }

    #[tokio::test]
    async fn delay_applies_in_both_directions() {
        let proxy = Proxy::listen(echo().await).await.unwrap();
        proxy.set_mode(Mode::Delay(Duration::from_millis(40)));
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        let start = Instant::now();
        round_trip(&mut stream, b"ping").await.unwrap();
        assert!(start.elapsed() >= Duration::from_millis(80));
        assert_eq!(proxy.counts().delayed_bytes, 8);
    }

    /// A large transfer, such as a snapshot, must pay the added latency once rather than per chunk.
    #[tokio::test]
    async fn delay_preserves_throughput_and_order() {
        let proxy = Proxy::listen(echo().await).await.unwrap();
        proxy.set_mode(Mode::Delay(Duration::from_millis(500)));
        let stream = TcpStream::connect(proxy.address()).await.unwrap();
        let sent: Vec<u8> = (0..=250).cycle().take(200 * PIECE_BYTES_MAX).collect();
        let (mut from, mut to) = stream.into_split();
        let start = Instant::now();
        let copy = sent.clone();
        let sending = tokio::spawn(async move { to.write_all(&copy).await });
        let mut echoed = vec![0; sent.len()];
        timeout(TEST_TIMEOUT, from.read_exact(&mut echoed)).await.unwrap().unwrap();
        sending.await.unwrap().unwrap();
        assert!(echoed == sent, "bytes were lost or reordered");
        // Delaying one chunk at a time would take 100 s in one direction, and exceed the timeout
        // above.
        assert!(start.elapsed() >= Duration::from_secs(1));
    }

    #[tokio::test]
    async fn closes_connections_on_drop() {
        let proxy = Proxy::listen(echo().await).await.unwrap();
        let address = proxy.address();
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(round_trip(&mut stream, b"here").await.unwrap(), b"here");
        drop(proxy);
        let mut byte = [0];
        let end = timeout(TEST_TIMEOUT, stream.read(&mut byte)).await.unwrap();
        assert_matches!(end, Ok(0) | Err(_));
    }
}
