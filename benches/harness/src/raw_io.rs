//! Measures raw disk and network latency, as a lower bound for a replicated write on this machine.
//!
//! - [`bare`] times one 4 KiB `fdatasync` followed by one loopback round trip.
//! - [`quorum`] times the I/O of a majority write, with one thread each for a client, a leader and
//!   two followers. The leader forwards the message, all three nodes fsync, and the leader replies
//!   after the first follower's acknowledgement.
//!
//! To minimize overhead, both use blocking calls without batching, encoding or an async runtime.
//! They overwrite preallocated files, because an append would also have to fsync file metadata.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::FileExt,
    path::Path,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::retry_on_intr,
};

use crate::{
    load::{Keys, LoadResult, OpKind, Plan, StopCondition},
    measurement::Row,
    process::{ResourceUsage, temp_data_dir},
};

const BLOCK_BYTES: usize = 4_096;
const BLOCKS: u64 = 4_096;
const FOLLOWERS: usize = 2;

const MESSAGE: [u8; 128] = [7; _];

/// Repeats an fsync and a round trip for the duration `duration`.
///
/// # Errors
/// Fails on a disk or network error.
pub fn bare(duration: Duration) -> anyhow::Result<Row> {
    let dir = temp_data_dir()?;
    let mut file = PreallocatedFile::create(dir.path(), 0)?;
    let (mut client, server) = socket_pair()?;
    let echo = spawn_server(server, (), |()| Ok(()));
    let latencies = sample_latencies(duration, || {
        file.write_and_sync()?;
        round_trip(&mut client)
    });
    drop(client);
    join_server(echo)?;
    Ok(row("bare", latencies?, file.written, duration))
}

/// Repeats a write to a leader and two followers for the duration `duration`.
///
/// # Errors
/// Fails on a disk or network error.
pub fn quorum(duration: Duration) -> anyhow::Result<Row> {
    let dir = temp_data_dir()?;
    let (mut streams, mut followers) = (Vec::new(), Vec::new());
    for node_index in 1..=FOLLOWERS {
        let (outbound, inbound) = socket_pair()?;
        let file = PreallocatedFile::create(dir.path(), node_index)?;
        followers.push(spawn_server(inbound, file, PreallocatedFile::write_and_sync));
        streams.push(outbound);
    }
    let (mut client, inbound) = socket_pair()?;
    let file = PreallocatedFile::create(dir.path(), 0)?;
    let replies = vec![0; FOLLOWERS];
    let leader =
        spawn_server(inbound, Leader { file, followers: streams, replies }, Leader::replicate);
    let latencies = sample_latencies(duration, || round_trip(&mut client));
    drop(client);
    let mut leader = join_server(leader)?;
    while leader.replies.iter().any(|replies| *replies < leader.file.written) {
        leader.receive_replies()?;
    }
    let mut syncs = leader.file.written;
    // Close the followers' connections, so that their threads exit.
    drop(leader);
    for follower in followers {
        syncs += join_server(follower)?.written;
    }
    Ok(row("quorum", latencies?, syncs, duration))
}

struct Leader {
    file: PreallocatedFile,
    followers: Vec<TcpStream>,
    /// The number of acknowledgements received from each follower.
    replies: Vec<u64>,
}

impl Leader {
    fn replicate(&mut self) -> io::Result<()> {
        for follower in &mut self.followers {
            follower.write_all(&MESSAGE)?;
        }
        self.file.write_and_sync()?;
        while self.replies.iter().all(|replies| *replies < self.file.written) {
            self.receive_replies()?;
        }
        Ok(())
    }

    /// Waits for at least one acknowledgement, and reads one from each follower that is ready.
    fn receive_replies(&mut self) -> io::Result<()> {
        let fd = |follower| PollFd::new(follower, PollFlags::IN);
        let mut fds: Vec<_> = self.followers.iter().map(fd).collect();
        retry_on_intr(|| poll(&mut fds, None))?;
        let ready: Vec<_> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        let nodes = self.followers.iter_mut().zip(&mut self.replies);
        for ((follower, replies), _) in nodes.zip(ready).filter(|(_, ready)| *ready) {
            follower.read_exact(&mut [0; MESSAGE.len()])?;
            *replies += 1;
        }
        Ok(())
    }
}

/// A zero-filled file whose blocks are overwritten in a cycle.
struct PreallocatedFile {
    file: File,
    written: u64,
}

impl PreallocatedFile {
    fn create(dir: &Path, name: usize) -> io::Result<Self> {
        let mut file = File::create(dir.join(name.to_string()))?;
        (0..BLOCKS).try_for_each(|_| file.write_all(&[0; BLOCK_BYTES]))?;
        file.sync_all()?;
        Ok(Self { file, written: 0 })
    }

    fn write_and_sync(&mut self) -> io::Result<()> {
        let offset = self.written % BLOCKS * BLOCK_BYTES as u64;
        self.file.write_all_at(&[7; BLOCK_BYTES], offset)?;
        self.written += 1;
        self.file.sync_data()
    }
}

fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

/// Sends a message and waits for its echo.
fn round_trip(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&MESSAGE)?;
    stream.read_exact(&mut [0; MESSAGE.len()])
}

/// Spawns a thread that runs `work` for each message and then replies, until the peer disconnects.
fn spawn_server<T: Send + 'static>(
    mut stream: TcpStream,
    mut node: T,
    work: fn(&mut T) -> io::Result<()>,
) -> JoinHandle<io::Result<T>> {
    thread::spawn(move || {
        let mut message = MESSAGE;
        while stream.read_exact(&mut message).is_ok() {
            work(&mut node)?;
            if stream.write_all(&message).is_err() {
                break;
            }
        }
        Ok(node)
    })
}

fn join_server<T>(thread: JoinHandle<io::Result<T>>) -> anyhow::Result<T> {
    let node = thread.join().map_err(|_panic| anyhow::anyhow!("a server thread panicked"));
    Ok(node??)
}

/// Calls `operation` repeatedly for the duration `duration`, and returns the latencies in
/// microseconds.
fn sample_latencies(
    duration: Duration,
    mut operation: impl FnMut() -> io::Result<()>,
) -> anyhow::Result<Histogram<u64>> {
    let mut latencies_us = Histogram::new_with_bounds(1, 60_000_000, 3)?;
    let started = Instant::now();
    while started.elapsed() < duration {
        let sent = Instant::now();
        operation()?;
        latencies_us.saturating_record(u64::try_from(sent.elapsed().as_micros())?);
    }
    Ok(latencies_us)
}

fn row(what: &str, latencies_us: Histogram<u64>, syncs: u64, elapsed: Duration) -> Row {
    let plan = Plan {
        verb: OpKind::Write,
        clients: 1,
        value_bytes: BLOCK_BYTES,
        keys: Keys::below(1),
        rate: None,
        until: StopCondition::Time(elapsed),
    };
    let usage = ResourceUsage { syncs: Some(syncs), ..ResourceUsage::default() };
    let (p99s_us, first_error) = (Vec::new(), None);
    let outcome = LoadResult { latencies_us, p99s_us, writes: 0, errors: 0, first_error, elapsed };
    let row = Row::new(what.into(), &plan, &outcome, &usage);
    // There are no node processes, so CPU and memory are not measured.
    Row { cpu_us_per_op: f64::NAN, resident_mib: f64::NAN, stolen_percent: f64::NAN, ..row }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_syncs_once_and_quorum_three_times() {
        let time = Duration::from_millis(300);
        let (one, three) = (bare(time).unwrap(), quorum(time).unwrap());
        assert!(one.syncs_per_op == 1.0, "{one}");
        assert!(three.syncs_per_op == 3.0, "{three}");
    }
}
