//! Picks listen ports for nodes from below the ephemeral port range.
//!
//! A killed node must be able to bind its port again. The OS could give an ephemeral port to an
//! outgoing connection in the meantime, which would add an unplanned fault to the test.
//!
//! The ports are probed but not reserved. To avoid collisions between concurrent harnesses, the
//! search starts at an offset derived from the process ID.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
};

/// The start of the range, which ends below the usual ephemeral ports (32,768 and up on Linux).
const FIRST_PORT: u32 = 10_240;
const PORT_COUNT: u32 = 22_016;
/// The spacing between starting offsets. It exceeds the number of nodes in any cluster.
const PORT_STRIDE: u32 = 16;

/// Returns `count` distinct loopback addresses that are currently free.
pub(super) fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let start = std::process::id() % (PORT_COUNT / PORT_STRIDE) * PORT_STRIDE;
    let ports = (0..PORT_COUNT).map(|offset| FIRST_PORT + (start + offset) % PORT_COUNT);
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
    fn ports_are_distinct_and_unused() {
        let first = free_addresses(3).unwrap();
        let _taken = TcpListener::bind(first[1]).unwrap();
        let second = free_addresses(3).unwrap();
        assert!(!second.contains(&first[1]));
        assert!(second[0] != second[1] && second[1] != second[2]);
    }
}
