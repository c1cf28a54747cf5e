//! TCP proxies that partition or delay the traffic between nodes.
//!
//! [`Proxies`] puts one proxy in front of each node. A node advertises a single address, so all its
//! peers connect to the same proxy port. The proxy identifies the source node by looking up the
//! socket's owner in Linux's `/proc`.
//!
//! # Invariants
//!
//! - Data on a cut link is buffered and delivered when the link heals, which mimics TCP
//!   retransmission.
//! - Each direction is cut and closed independently, so a node that half-closes a connection still
//!   receives its response.
//! - A socket that its node has already closed has no owner. Its data waits until no link to the
//!   destination is cut.
//!
//! Dropping [`Proxies`] does not close open connections. They close when the nodes exit, and the
//! test kills the nodes first.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use super::procfs::{CLOSED_INODE, owns_socket, socket_inode};
use crate::partition::Link;

/// The interval at which proxy threads poll, for example for a link to heal.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The number of attempts to identify the source node of a connection. Only Linux can identify it.
const OWNER_LOOKUP_ATTEMPTS: usize = if cfg!(target_os = "linux") { 100 } else { 0 };

/// The size of one read from a socket.
const CHUNK_BYTES: usize = 16 * 1024;
/// The maximum number of chunks buffered in each direction of a connection.
const CHUNKS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct ProxyState {
    cut_links: Mutex<BTreeSet<Link>>,
    /// Each node's process ID, or 0 if it is not running.
    node_pids: Mutex<Vec<u32>>,
    blocked_bytes: AtomicU64,
    blocked_connections: AtomicU64,
    ownerless_connections: AtomicU64,
    delayed_bytes: AtomicU64,
    delay_ms: AtomicU64,
    is_shut_down: AtomicBool,
}

/// The sender of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Node(u64),
    /// The sender has already closed its socket, as after a one-way message.
    Closed,
    /// No node is known to own the socket.
    Other,
}

/// The proxies of all nodes, and their shared fault settings.
#[derive(Debug, Default)]
pub(super) struct Proxies {
    state: Arc<ProxyState>,
    ports: Vec<u16>,
}

impl Proxies {
    /// Starts a proxy for each port in `targets`.
    pub(super) fn open(targets: &[u16]) -> std::io::Result<Self> {
        let state = Arc::new(ProxyState::default());
        let mut ports = Vec::new();
        for (node, target) in (0..).zip(targets.iter().copied()) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            ports.push(listener.local_addr()?.port());
            let state = state.clone();
            spawn(move || accept_loop(&listener, node, target, &state));
        }
        Ok(Self { state, ports })
    }

    /// Returns the proxy port through which peers reach `node`, or 0 if it has no proxy.
    pub(super) fn port(&self, node: usize) -> u16 {
        self.ports.get(node).copied().unwrap_or(0)
    }

    pub(super) fn set_node_pids(&self, pids: Vec<u32>) {
        *self.state.node_pids.lock().unwrap_or_else(PoisonError::into_inner) = pids;
    }

    /// Replaces the set of cut links. An empty set heals the partition.
    pub(super) fn set_cut_links(&self, links: BTreeSet<Link>) {
        *self.state.cut_links.lock().unwrap_or_else(PoisonError::into_inner) = links;
    }

    /// Delays all subsequent traffic by `delay`.
    pub(super) fn set_delay(&self, delay: Duration) {
        let delay = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.state.delay_ms.store(delay, Ordering::Relaxed);
    }

    /// Returns the number of bytes that cut links blocked, excluding any that were never read.
    pub(super) fn blocked_bytes(&self) -> u64 {
        self.state.blocked_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of new connections that cut links blocked.
    pub(super) fn blocked_connections(&self) -> u64 {
        self.state.blocked_connections.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that partitions blocked without knowing their sender.
    pub(super) fn ownerless_connections(&self) -> u64 {
        self.state.ownerless_connections.load(Ordering::Relaxed)
    }

    pub(super) fn delayed_bytes(&self) -> u64 {
        self.state.delayed_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.state.is_shut_down.store(true, Ordering::Relaxed);
    }
}

fn accept_loop(listener: &TcpListener, node: u64, target: u16, state: &Arc<ProxyState>) {
    while !state.is_shut_down.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, source)) => {
                let state = state.clone();
                spawn(move || proxy_connection(&stream, source, node, target, &state));
            }
            Err(_no_connection) => sleep(POLL_INTERVAL),
        }
    }
}

/// Proxies an accepted connection to port `target` of `node`, until both directions are closed.
fn proxy_connection(
    downstream: &TcpStream,
    source: SocketAddr,
    node: u64,
    target: u16,
    state: &Arc<ProxyState>,
) {
    let Ok(proxy) = downstream.local_addr() else { return };
    let source = identify_source(source.port(), proxy.port(), state);
    let forward_link = match source {
        Source::Node(from) if from != node => Some(Link { from, to: node }),
        _ => None,
    };
    let reverse_link = forward_link.map(|Link { from, to }| Link { from: to, to: from });
    // A connection without data is only a check that the port is open.
    let is_ownerless = source == Source::Closed && matches!(downstream.peek(&mut [0]), Ok(1..));

    // A TCP handshake needs both directions.
    let is_blocked = || {
        [forward_link, reverse_link].into_iter().flatten().any(|link| is_cut(state, link))
            || is_ownerless && has_cut_link_to(state, node)
    };
    if is_blocked() {
        state.blocked_connections.fetch_add(1, Ordering::Relaxed);
        state.ownerless_connections.fetch_add(u64::from(is_ownerless), Ordering::Relaxed);
    }
    while is_blocked() {
        if state.is_shut_down.load(Ordering::Relaxed) {
            return;
        }
        sleep(POLL_INTERVAL);
    }

    let Ok(upstream) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)) else { return };
    let streams = (
        downstream.set_nonblocking(false),
        downstream.try_clone(),
        downstream.try_clone(),
        upstream.try_clone(),
    );
    let (Ok(()), Ok(downstream_reader), Ok(downstream_writer), Ok(responses)) = streams else {
        return;
    };

    let reverse_state = state.clone();
    let responses =
        spawn(move || forward_loop(responses, downstream_writer, reverse_link, &reverse_state));
    forward_loop(downstream_reader, upstream, forward_link, state);
    // The thread exits when the reverse direction closes.
    let _joined = responses.join();
}

/// Forwards one direction of a connection. A separate thread writes the data, so that a delay adds
/// latency without limiting throughput.
fn forward_loop(mut from: TcpStream, to: TcpStream, link: Option<Link>, state: &Arc<ProxyState>) {
    let (sender, receiver) = sync_channel(CHUNKS_MAX);
    let writer_state = state.clone();
    let writer = spawn(move || deliver_loop(&receiver, to, link, &writer_state));
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match from.read(&mut chunk) {
            Ok(0) => break,
            Ok(count) => {
                let delay = Duration::from_millis(state.delay_ms.load(Ordering::Relaxed));
                if !delay.is_zero() {
                    state.delayed_bytes.fetch_add(count as u64, Ordering::Relaxed);
                }
                let bytes = chunk[..count].to_vec();
                // Count here, because a blocked writer only sees later chunks after the link heals.
                let is_counted = count_if_cut(state, link, &bytes);
                if sender.send((Instant::now() + delay, bytes, is_counted)).is_err() {
                    break;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_disconnected) => break,
        }
    }
    drop(sender);
    // The writer exits when it has delivered everything, or when the receiver disconnects.
    if !matches!(writer.join(), Ok(Ok(()))) {
        // Propagate the failure to the sender, which may have disconnected as well.
        let _closed = from.shutdown(Shutdown::Both);
    }
}

/// Writes each chunk once it is due and the link is up, then half-closes the connection.
fn deliver_loop(
    chunks: &Receiver<(Instant, Vec<u8>, bool)>,
    mut to: TcpStream,
    link: Option<Link>,
    state: &ProxyState,
) -> std::io::Result<()> {
    for (due, chunk, is_counted) in chunks {
        sleep(due.saturating_duration_since(Instant::now()));
        if !is_counted {
            count_if_cut(state, link, &chunk);
        }
        while link.is_some_and(|link| is_cut(state, link)) {
            if state.is_shut_down.load(Ordering::Relaxed) {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            sleep(POLL_INTERVAL);
        }
        to.write_all(&chunk)?;
    }
    // Ignore the error if the receiver has already disconnected.
    let _closed = to.shutdown(Shutdown::Write);
    Ok(())
}

/// Adds a chunk to the blocked-bytes counter if its link is cut. Returns whether it was counted.
fn count_if_cut(state: &ProxyState, link: Option<Link>, chunk: &[u8]) -> bool {
    let is_blocked = link.is_some_and(|link| is_cut(state, link));
    if is_blocked {
        state.blocked_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
    }
    is_blocked
}

fn is_cut(state: &ProxyState, link: Link) -> bool {
    state.cut_links.lock().unwrap_or_else(PoisonError::into_inner).contains(&link)
}

fn has_cut_link_to(state: &ProxyState, node: u64) -> bool {
    let cut_links = state.cut_links.lock().unwrap_or_else(PoisonError::into_inner);
    cut_links.iter().any(|link| link.to == node)
}

/// Finds the node whose process tree owns the connection from `source_port` to `proxy_port`.
fn identify_source(source_port: u16, proxy_port: u16, state: &ProxyState) -> Source {
    // Retry, because a node that has just started may not be registered yet, and because a read of
    // the kernel's table can miss a socket.
    let mut source = Source::Other;
    for _ in 0..OWNER_LOOKUP_ATTEMPTS {
        let previous = std::mem::replace(&mut source, Source::Other);
        match socket_inode(source_port, proxy_port) {
            // An earlier connection between these ports may have hidden this one, so look twice.
            Some(CLOSED_INODE) if previous == Source::Closed => return Source::Closed,
            Some(CLOSED_INODE) => source = Source::Closed,
            Some(inode) => {
                let pids = state.node_pids.lock().unwrap_or_else(PoisonError::into_inner).clone();
                if let Some((node, _)) = (0..).zip(pids).find(|(_, pid)| owns_socket(*pid, inode)) {
                    return Source::Node(node);
                }
            }
            None => {}
        }
        sleep(POLL_INTERVAL);
    }
    source
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn wait_until(mut condition: impl FnMut() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < TIMEOUT, "timed out");
            sleep(POLL_INTERVAL);
        }
    }

    /// Starts a proxied server as node 0, and registers the test process as node 1.
    fn server() -> (TcpListener, Proxies) {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxies = Proxies::open(&[server.local_addr().unwrap().port()]).unwrap();
        proxies.set_node_pids(vec![0, std::process::id()]);
        (server, proxies)
    }

    /// Opens a connection through the proxy, and returns its client and server ends.
    fn connection() -> (Proxies, TcpStream, TcpStream) {
        let (server, proxies) = server();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, proxies.port(0))).unwrap();
        let (accepted, _) = server.accept().unwrap();
        for end in [&client, &accepted] {
            end.set_read_timeout(Some(TIMEOUT)).unwrap();
            end.set_write_timeout(Some(TIMEOUT)).unwrap();
        }
        (proxies, client, accepted)
    }

    /// The socket of a one-way message is closed before the proxy can find its owner.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn message_from_a_closed_socket_waits_for_the_link_to_heal() {
        let (server, proxies) = server();
        proxies.set_node_pids(Vec::new());
        proxies.set_cut_links(BTreeSet::from([Link { from: 1, to: 0 }]));
        let address = (Ipv4Addr::LOCALHOST, proxies.port(0));
        TcpStream::connect(address).unwrap().write_all(b"once").unwrap();

        wait_until(|| proxies.ownerless_connections() == 1);
        proxies.set_cut_links(BTreeSet::new());
        assert_eq!(std::io::read_to_string(server.accept().unwrap().0).unwrap(), "once");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn cut_link_buffers_data_and_delay_adds_latency() {
        let (proxies, mut client, mut accepted) = connection();
        let mut byte = [0; 1];
        client.write_all(b"a").unwrap();
        accepted.read_exact(&mut byte).unwrap();
        proxies.set_cut_links(BTreeSet::from([Link { from: 1, to: 0 }]));
        client.write_all(b"b").unwrap();
        wait_until(|| proxies.blocked_bytes() > 0);
        // The reverse direction still works.
        accepted.write_all(b"c").unwrap();
        client.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"c");
        proxies.set_cut_links(BTreeSet::new());
        accepted.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"b");
        proxies.set_delay(Duration::from_millis(200));
        let started = Instant::now();
        client.write_all(b"d").unwrap();
        accepted.read_exact(&mut byte).unwrap();
        assert!(started.elapsed() >= Duration::from_millis(200));
    }

    /// EOF in one direction must not close the other, or the response would be lost.
    #[test]
    fn half_closed_connection_receives_response() {
        for client_sends_first in [true, false] {
            let (_proxies, client, accepted) = connection();
            let (mut requester, mut responder) =
                if client_sends_first { (client, accepted) } else { (accepted, client) };
            requester.write_all(b"question").unwrap();
            requester.shutdown(Shutdown::Write).unwrap();
            assert_eq!(std::io::read_to_string(&responder).unwrap(), "question");
            responder.write_all(b"answer").unwrap();
            drop(responder);
            assert_eq!(std::io::read_to_string(&requester).unwrap(), "answer");
        }
    }

    /// A full close looks like a half-close at first. The proxy must not accept writes forever.
    #[test]
    fn write_to_disconnected_node_fails() {
        let (_proxies, mut client, accepted) = connection();
        drop(accepted);
        wait_until(|| client.write(b"a").is_err());
    }

    /// The counters must not depend on how long a new connection is blocked.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn blocked_connection_is_counted_once() {
        let (server, proxies) = server();
        proxies.set_cut_links(BTreeSet::from([Link { from: 1, to: 0 }]));
        let _client = TcpStream::connect((Ipv4Addr::LOCALHOST, proxies.port(0))).unwrap();
        wait_until(|| proxies.blocked_bytes() + proxies.blocked_connections() > 0);
        proxies.set_cut_links(BTreeSet::new());
        server.accept().unwrap();
        assert_eq!((proxies.blocked_bytes(), proxies.blocked_connections()), (0, 1));
    }

    /// Chunks that are queued behind a blocked chunk must be counted too.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn blocked_bytes_are_counted_once() {
        let (proxies, mut client, mut accepted) = connection();
        proxies.set_cut_links(BTreeSet::from([Link { from: 1, to: 0 }]));
        client.write_all(b"a").unwrap();
        wait_until(|| proxies.blocked_bytes() == 1);
        client.write_all(b"bc").unwrap();
        wait_until(|| proxies.blocked_bytes() == 3);
        proxies.set_cut_links(BTreeSet::new());
        accepted.read_exact(&mut [0; 3]).unwrap();
        assert_eq!((proxies.blocked_bytes(), proxies.blocked_connections()), (3, 0));
    }
}
