//! Ports for nodes, below those that the system gives to outgoing connections.
//!
//! A node that was killed must find its port free when it starts again. The system may give a port of its own range
//! to any outgoing connection. Then the node could not listen, and the test would have an unplanned fault.
//!
//! Invariants:
//! - The ports were free a moment ago, and all differ.
//! - Harnesses that run at the same time begin at different ports, because their process ids differ.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// Below the lowest port that common systems give to outgoing connections (32,768 on Linux).
const FIRST: u32 = 10_240;
const COUNT: u32 = 22_016;
/// The distance between the first ports of two harnesses. A cluster has fewer nodes than this.
const STEP: u32 = 16;

/// Finds this many free addresses on the loopback interface.
pub(super) fn free(count: usize) -> io::Result<Vec<SocketAddr>> {
    let start = std::process::id() % (COUNT / STEP) * STEP;
    let ports = (0..COUNT).map(|offset| FIRST + (start + offset) % COUNT);
    let addresses = ports.filter_map(|port| u16::try_from(port).ok());
    let addresses = addresses.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free: Vec<_> = addresses.filter(|a| TcpListener::bind(a).is_ok()).take(count).collect();
    match free.len() == count {
        true => Ok(free),
        false => Err(io::Error::new(io::ErrorKind::AddrInUse, "there are not enough free ports")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct_and_none_that_is_taken() {
        let first = free(3).unwrap();
        let _taken = TcpListener::bind(first[1]).unwrap();
        let second = free(3).unwrap();
        assert!(!second.contains(&first[1]));
        assert!(second[0] != second[1] && second[1] != second[2]);
    }
}
