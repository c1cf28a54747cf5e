//! Links between nodes, which can be cut.
//!
//! Owns [`Links`]: for each node a port that the others dial. In: which nodes run, and which links are cut. Out: what the nodes
//! say to each other, or nothing.
//!
//! A node announces one address to all, so one port is dialled by many. The dialling node is the owner of the socket, as Linux tells it.
//!
//! Invariants
//! - What a cut link holds back is kept, as TCP would send it again, and arrives when the link heals.
//! - Each direction is cut for itself, and ends for itself: a node that half-closes still gets its answer.
//!
//! Does not: close open connections when it is dropped. They end with the nodes, which the test kills first.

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

/// How often one looks whether a link has healed.
const NAP: Duration = Duration::from_millis(5);

/// How often one asks who has dialled.
const OWNER_TRIES: usize = 100;

/// How much travels as one, and how many pieces are under way.
const PIECE: usize = 16 * 1024;
const PIECES_MAX: usize = 1024;

#[derive(Debug, Default)]
struct State {
    cut: Mutex<BTreeSet<Link>>,
    /// The groups of processes, by node.
    groups: Mutex<Vec<u32>>,
    held_back: AtomicU64,
    held_connections: AtomicU64,
    delay_ms: AtomicU64,
    is_over: AtomicBool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Links {
    state: Arc<State>,
    ports: Vec<u16>,
}

impl Links {
    /// Opens a port in front of each of these.
    pub(super) fn open(targets: &[u16]) -> std::io::Result<Self> {
        let state = Arc::new(State::default());
        let mut ports = Vec::new();
        for (node, target) in (0..).zip(targets.iter().copied()) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            ports.push(listener.local_addr()?.port());
            let state = state.clone();
            spawn(move || accept(&listener, node, target, &state));
        }
        Ok(Self { state, ports })
    }

    /// The port that others dial.
    pub(super) fn port(&self, node: usize) -> u16 {
        self.ports.get(node).copied().unwrap_or(0)
    }

    pub(super) fn know(&self, groups: Vec<u32>) {
        *self.state.groups.lock().unwrap_or_else(PoisonError::into_inner) = groups;
    }

    pub(super) fn cut(&self, links: BTreeSet<Link>) {
        *self.state.cut.lock().unwrap_or_else(PoisonError::into_inner) = links;
    }

    /// From now on, everything arrives so much later.
    pub(super) fn delay(&self, delay: Duration) {
        let delay = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.state.delay_ms.store(delay, Ordering::Relaxed);
    }

    /// How many bytes of open connections met a cut link. Bytes that the link has not read do not count.
    pub(super) fn held_back(&self) -> u64 {
        self.state.held_back.load(Ordering::Relaxed)
    }

    /// How many new connections waited at a cut link.
    pub(super) fn held_connections(&self) -> u64 {
        self.state.held_connections.load(Ordering::Relaxed)
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.state.is_over.store(true, Ordering::Relaxed);
    }
}

fn accept(listener: &TcpListener, node: u64, target: u16, state: &Arc<State>) {
    while !state.is_over.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, dialler)) => {
                let state = state.clone();
                spawn(move || connect(&stream, dialler, node, target, &state));
            }
            Err(_nobody) => sleep(NAP),
        }
    }
}

fn connect(dialled: &TcpStream, dialler: SocketAddr, node: u64, target: u16, state: &Arc<State>) {
    // A node that has just started may not be known yet.
    let from = (0..OWNER_TRIES).find_map(|_| {
        let owner = owner(dialler.port(), state);
        if owner.is_none() {
            sleep(NAP);
        }
        owner
    });
    let there = from.filter(|from| *from != node).map(|from| Link { from, to: node });
    let back = there.map(|Link { from, to }| Link { from: to, to: from });
    // A new connection needs both.
    let must_wait = || [there, back].into_iter().flatten().any(|link| is_cut(state, link));
    if must_wait() {
        state.held_connections.fetch_add(1, Ordering::Relaxed);
    }
    while must_wait() {
        if state.is_over.load(Ordering::Relaxed) {
            return;
        }
        sleep(NAP);
    }
    let Ok(other) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)) else { return };
    let streams = (
        dialled.set_nonblocking(false),
        dialled.try_clone(),
        dialled.try_clone(),
        other.try_clone(),
    );
    let (Ok(()), Ok(asks), Ok(hears), Ok(answers)) = streams else { return };
    let state_back = state.clone();
    let answers = spawn(move || copy(answers, hears, back, &state_back));
    copy(asks, other, there, state);
    // It ends when its streams do.
    let _ended = answers.join();
}

/// Passes on what one says to the other. The link may be long, but it is not narrow: what follows sets out at once.
fn copy(mut from: TcpStream, to: TcpStream, link: Option<Link>, state: &Arc<State>) {
    let (under_way, arriving) = sync_channel(PIECES_MAX);
    let of_writer = state.clone();
    let writer = spawn(move || deliver(&arriving, to, link, &of_writer));
    let mut piece = vec![0; PIECE];
    loop {
        match from.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => {
                let delay = Duration::from_millis(state.delay_ms.load(Ordering::Relaxed));
                let bytes = piece[..count].to_vec();
                // The writer sees a piece behind a waiting one only after the link has healed.
                let is_counted = count_if_cut(state, link, &bytes);
                if under_way.send((Instant::now() + delay, bytes, is_counted)).is_err() {
                    break;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_gone) => break,
        }
    }
    drop(under_way);
    // The writer ends when all is delivered, or when the receiving node is gone.
    if !matches!(writer.join(), Ok(Ok(()))) {
        // The sending node must learn that its bytes do not arrive. It may be gone too.
        let _closed = from.shutdown(Shutdown::Both);
    }
}

/// Writes the pieces, and then closes this direction alone.
fn deliver(
    arriving: &Receiver<(Instant, Vec<u8>, bool)>,
    mut to: TcpStream,
    link: Option<Link>,
    state: &State,
) -> std::io::Result<()> {
    for (at, piece, is_counted) in arriving {
        sleep(at.saturating_duration_since(Instant::now()));
        if !is_counted {
            count_if_cut(state, link, &piece);
        }
        while link.is_some_and(|link| is_cut(state, link)) {
            if state.is_over.load(Ordering::Relaxed) {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            sleep(NAP);
        }
        to.write_all(&piece)?;
    }
    // A node that is gone has closed the connection already.
    let _closed = to.shutdown(Shutdown::Write);
    Ok(())
}

/// Counts a piece as held back if its link is cut, and says whether it did.
fn count_if_cut(state: &State, link: Option<Link>, piece: &[u8]) -> bool {
    let is_held = link.is_some_and(|link| is_cut(state, link));
    if is_held {
        state.held_back.fetch_add(piece.len() as u64, Ordering::Relaxed);
    }
    is_held
}

fn is_cut(state: &State, link: Link) -> bool {
    state.cut.lock().unwrap_or_else(PoisonError::into_inner).contains(&link)
}

/// The node that dialled from this port.
fn owner(port: u16, state: &State) -> Option<u64> {
    let groups = state.groups.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|table| {
        let table = fs::read_to_string(table).ok()?;
        table.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let local = fields.get(1)?.rsplit_once(':')?.1;
            (u16::from_str_radix(local, 16).ok()? == port)
                .then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
        })
    })?;
    let has = |process: u32| {
        let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .any(|file| file.to_string_lossy() == inode)
    };
    (0..).zip(groups).find(|(_, group)| members(*group).into_iter().any(has)).map(|(node, _)| node)
}

/// A process and its descendants.
pub(super) fn members(process: u32) -> Vec<u32> {
    let mut all = vec![process];
    let mut at = 0;
    while let Some(process) = all.get(at) {
        let tasks = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
        let children =
            tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let children: Vec<u32> = children
            .flat_map(|all| {
                all.split_whitespace().filter_map(|one| one.parse().ok()).collect::<Vec<_>>()
            })
            .collect();
        all.extend(children);
        at += 1;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(30);

    fn wait(mut is_so: impl FnMut() -> bool) {
        let began = Instant::now();
        while !is_so() {
            assert!(began.elapsed() < WAIT_MAX, "nothing happened");
            sleep(NAP);
        }
    }

    /// The server is node 0. The test's own process dials, and is registered as node 1.
    fn server() -> (TcpListener, Links) {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let links = Links::open(&[server.local_addr().unwrap().port()]).unwrap();
        links.know(vec![0, std::process::id()]);
        (server, links)
    }

    /// The ends of one connection: the dialler's and the server's.
    fn connection() -> (Links, TcpStream, TcpStream) {
        let (server, links) = server();
        let dialler = TcpStream::connect((Ipv4Addr::LOCALHOST, links.port(0))).unwrap();
        let (dialled, _) = server.accept().unwrap();
        for end in [&dialler, &dialled] {
            end.set_read_timeout(Some(WAIT_MAX)).unwrap();
            end.set_write_timeout(Some(WAIT_MAX)).unwrap();
        }
        (links, dialler, dialled)
    }

    #[test]
    fn a_cut_link_holds_back_and_a_slow_one_is_late() {
        let (links, mut dialler, mut dialled) = connection();
        let mut letter = [0; 1];
        dialler.write_all(b"a").unwrap();
        dialled.read_exact(&mut letter).unwrap();
        links.cut(BTreeSet::from([Link { from: 1, to: 0 }]));
        dialler.write_all(b"b").unwrap();
        wait(|| links.held_back() > 0);
        // The other direction is whole.
        dialled.write_all(b"c").unwrap();
        dialler.read_exact(&mut letter).unwrap();
        assert_eq!(&letter, b"c");
        links.cut(BTreeSet::new());
        dialled.read_exact(&mut letter).unwrap();
        assert_eq!(&letter, b"b");
        links.delay(Duration::from_millis(200));
        let began = Instant::now();
        dialler.write_all(b"d").unwrap();
        dialled.read_exact(&mut letter).unwrap();
        assert!(began.elapsed() >= Duration::from_millis(200));
    }

    /// The link once closed both directions when one ended, and the answer was lost.
    #[test]
    fn a_node_that_half_closes_gets_its_answer() {
        for dialler_asks in [true, false] {
            let (_links, dialler, dialled) = connection();
            let (mut asks, mut answers) =
                if dialler_asks { (dialler, dialled) } else { (dialled, dialler) };
            asks.write_all(b"question").unwrap();
            asks.shutdown(Shutdown::Write).unwrap();
            assert_eq!(std::io::read_to_string(&answers).unwrap(), "question");
            answers.write_all(b"answer").unwrap();
            drop(answers);
            assert_eq!(std::io::read_to_string(&asks).unwrap(), "answer");
        }
    }

    /// A full close looks like a half-close at first. The link must not swallow writes for ever.
    #[test]
    fn writing_to_a_node_that_is_gone_fails() {
        let (_links, mut dialler, dialled) = connection();
        drop(dialled);
        wait(|| dialler.write(b"a").is_err());
    }

    /// A new connection once counted as one byte for every 5 ms that it waited.
    #[test]
    fn a_connection_that_waits_counts_once_and_not_as_bytes() {
        let (server, links) = server();
        links.cut(BTreeSet::from([Link { from: 1, to: 0 }]));
        let _dialler = TcpStream::connect((Ipv4Addr::LOCALHOST, links.port(0))).unwrap();
        wait(|| links.held_back() + links.held_connections() > 0);
        links.cut(BTreeSet::new());
        server.accept().unwrap();
        assert_eq!((links.held_back(), links.held_connections()), (0, 1));
    }

    /// Only the first piece once counted, and not those that waited behind it.
    #[test]
    fn each_byte_that_waits_counts_once() {
        let (links, mut dialler, mut dialled) = connection();
        links.cut(BTreeSet::from([Link { from: 1, to: 0 }]));
        dialler.write_all(b"a").unwrap();
        wait(|| links.held_back() == 1);
        dialler.write_all(b"bc").unwrap();
        wait(|| links.held_back() == 3);
        links.cut(BTreeSet::new());
        dialled.read_exact(&mut [0; 3]).unwrap();
        assert_eq!((links.held_back(), links.held_connections()), (3, 0));
    }
}
