//! Settings and ports for tests that need real sockets, files or threads, and so cannot pause the
//! clock.
//!
//! A busy machine can exceed the default timeouts. These are long enough to detect only a hang.

use std::{iter, mem, net::TcpListener, ops::Range, path::Path, sync::Mutex, time::Duration};

use sixbells::{
    Builder, ClientConfig, Config, Node, StateMachine, Why,
    why::{Cause, Finding},
};

pub(crate) const TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) fn config() -> Config {
    Config {
        request_timeout: TIMEOUT,
        append_timeout: Duration::from_secs(30),
        ..Config::default()
    }
}

/// Returns the settings for a cluster with several voters, whose elections need several fsyncs.
/// Infrequent heartbeats keep dozens of idle nodes from using up the CPU.
pub(crate) fn cluster_config() -> Config {
    let election_timeout = Duration::from_millis(1_500)..Duration::from_millis(2_000);
    Config { heartbeat: Duration::from_millis(400), election_timeout, ..config() }
}

/// Returns settings under which the node that bootstraps a cluster stays its leader.
pub(crate) fn stable_leader_config() -> Config {
    Config {
        election_timeout: Duration::from_secs(20)..Duration::from_secs(30),
        ..cluster_config()
    }
}

pub(crate) fn client_config() -> ClientConfig {
    ClientConfig { deadline: TIMEOUT, attempt_timeout: TIMEOUT, ..ClientConfig::default() }
}

pub(crate) fn builder<S: StateMachine>(id: u64) -> Builder<S> {
    Node::builder(id).config(config())
}

/// Returns a builder for a single-node cluster in `dir`, which no client or peer connects to.
pub(crate) fn single_node<S: StateMachine>(dir: impl AsRef<Path>) -> Builder<S> {
    builder(1).peers([(1, "127.0.0.1:0")]).data_dir(dir)
}

/// Returns the findings, except those that a busy machine rightly causes in a healthy cluster.
pub(crate) fn findings(why: &Why) -> Vec<&Finding> {
    const SLOWNESS: [Cause; 4] =
        [Cause::SlowDisk, Cause::SlowCode, Cause::SlowNetwork, Cause::ElectionStorm];
    why.findings.iter().filter(|finding| !SLOWNESS.contains(&finding.cause)).collect()
}

/// Returns `count` free loopback addresses that no other test will use.
pub(crate) fn free_ports(count: usize) -> Vec<String> {
    static PORTS: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut ports = PORTS.lock().unwrap();
    let candidates = iter::from_fn(|| {
        if ports.start == ports.end {
            *ports = reserve_port_block();
        }
        ports.next().map(|port| format!("127.0.0.1:{port}"))
    });
    candidates.filter(|addr| TcpListener::bind(addr).is_ok()).take(count).collect()
}

/// Reserves ports below the ranges that the kernel and the test kit assign from. The first port of
/// the block stays bound until this process exits, which keeps other test runs out.
fn reserve_port_block() -> Range<u16> {
    const BLOCK_SIZE: u16 = 25;
    for first in (4_000..7_000).step_by(BLOCK_SIZE.into()) {
        if let Ok(reservation) = TcpListener::bind(("127.0.0.1", first)) {
            mem::forget(reservation);
            return first + 1..first + BLOCK_SIZE;
        }
    }
    panic!("all blocks of test ports are in use");
}
