//! Tells a node that is confined to one machine from a node on a network.
//!
//! A *local* node needs no setting. Any other node needs TLS and a durable file system, and does
//! not bootstrap a cluster by itself.

use std::net::SocketAddr;

use crate::config::address::is_loopback;

/// Whether a node is local. `bound` is what its listen address resolves to, and `listed` holds its
/// peers, replicas, seeds and advertised address.
///
/// A listed name other than `localhost` is never loopback. On its own machine, a name may resolve
/// to loopback although other machines use it too.
pub(super) fn is_local<'a>(
    bound: &[SocketAddr],
    listed: impl IntoIterator<Item = &'a str>,
) -> bool {
    bound.iter().all(|addr| addr.ip().to_canonical().is_loopback())
        && listed.into_iter().all(is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(bound: &[&str], listed: &[&str]) -> bool {
        let bound: Vec<_> = bound.iter().map(|addr| addr.parse().unwrap()).collect();
        is_local(&bound, listed.iter().copied())
    }

    #[test]
    fn every_form_of_loopback_is_local() {
        let loopback = ["127.0.0.1:1", "127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"];
        assert!(check(&loopback, &loopback));
        assert!(check(&loopback, &["localhost:1", "LOCALHOST:2"]));
        assert!(check(&loopback, &[]));
    }

    #[test]
    fn bound_address_counts_whatever_its_name() {
        for other in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1"] {
            assert!(!check(&["127.0.0.1:1", other], &["localhost:1"]), "{other}");
        }
    }

    #[test]
    fn one_listed_address_puts_the_node_on_a_network() {
        for other in ["10.0.0.2:1", "0.0.0.0:1", "bank-1:1", "localhost.example:1"] {
            assert!(!check(&["127.0.0.1:1"], &["127.0.0.1:1", other]), "{other}");
        }
    }
}
