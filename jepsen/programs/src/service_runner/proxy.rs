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
//!
//! Dropping [`Proxies`] does not close open connections. They close when the nodes exit, and the
//! test kills the nodes first.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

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
    delay_ms: AtomicU64,
    is_shut_down: AtomicBool,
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
    // Retry, because a node that has just started may not be registered yet.
    let from = (0..OWNER_LOOKUP_ATTEMPTS).find_map(|_| {
        let owner = socket_owner(source.port(), proxy.port(), state);
        if owner.is_none() {
            sleep(POLL_INTERVAL);
        }
        owner
    });
    let forward_link = from.filter(|from| *from != node).map(|from| Link { from, to: node });
    let reverse_link = forward_link.map(|Link { from, to }| Link { from: to, to: from });

    // A TCP handshake needs both directions.
    let is_blocked =
        || [forward_link, reverse_link].into_iter().flatten().any(|link| is_cut(state, link));
    if is_blocked() {
        state.blocked_connections.fetch_add(1, Ordering::Relaxed);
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

/// Returns the inode of the open socket that connects `local_port` to `remote_port`. `table` has
/// the format of `/proc/net/tcp`.
///
/// The local port alone is ambiguous: the kernel shares it between connections to different
/// destinations, including closed ones in `TIME_WAIT`, which have the inode 0.
fn socket_inode(table: &str, local_port: u16, remote_port: u16) -> Option<u64> {
    let port_of = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ports = (port_of(fields.get(1)?)?, port_of(fields.get(2)?)?);
        let inode: u64 = fields.get(9)?.parse().ok()?;
        (ports == (local_port, remote_port) && inode != 0).then_some(inode)
    })
}

/// Finds the node whose process tree owns the connection from `source_port` to `proxy_port`.
fn socket_owner(source_port: u16, proxy_port: u16, state: &ProxyState) -> Option<u64> {
    let node_pids = state.node_pids.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .find_map(|path| socket_inode(&fs::read_to_string(path).ok()?, source_port, proxy_port))?;
    let socket = format!("socket:[{inode}]");
    let owns_socket = |pid: u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .any(|file| file.to_string_lossy() == socket)
    };
    (0..)
        .zip(node_pids)
        .find(|(_, node_pid)| process_tree(*node_pid).into_iter().any(owns_socket))
        .map(|(node, _)| node)
}

/// Returns the IDs of a process and all its descendants.
pub(super) fn process_tree(pid: u32) -> Vec<u32> {
    let mut pids = vec![pid];
    let mut index = 0;
    while let Some(pid) = pids.get(index) {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let children =
            tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let children: Vec<u32> = children
            .flat_map(|pids| {
                pids.split_whitespace().filter_map(|child| child.parse().ok()).collect::<Vec<_>>()
            })
            .collect();
        pids.extend(children);
        index += 1;
    }
    pids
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

    /// A connection that is attributed to no node would bypass every partition.
    #[test]
    fn socket_is_found_among_others_with_the_same_local_port() {
        let table = "\
sl local_address rem_address st tx_queue:rx_queue tr:when retrnsmt uid timeout inode
0: 0200007F:A000 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 11
1: 0100007F:A000 0100007F:B001 06 00000000:00000000 03:00001000 00000000 0 0 0
2: 0100007F:A000 0100007F:B002 01 00000000:00000000 00:00000000 00000000 0 0 12
3: 0200007F:A000 0100007F:B000 06 00000000:00000000 03:00001000 00000000 0 0 0
4: 0100007F:A000 0100007F:B000 01 00000000:00000000 00:00000000 00000000 0 0 13
";
        assert_eq!(socket_inode(table, 0xA000, 0xB000), Some(13));
        assert_eq!(socket_inode(table, 0xA000, 0xB001), None);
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
