//! Validates and normalizes `host:port` addresses.
//!
//! [`normalize`] turns user input into a canonical form that the OS accepts, or explains what to
//! write instead. It does not resolve host names. Test environments may use other address formats,
//! which are not checked here.

use std::net::{Ipv6Addr, SocketAddr};

/// Characters that users put in addresses by mistake, and that no host name contains.
const INVALID_HOST_CHARS: &[char] = &['*', '/', '\\', '@', '?', '#', ',', ';', '"', '\''];

/// Trims whitespace and formats an IP address canonically.
///
/// # Errors
/// Returns a message that is meant to follow the address, such as "has no port".
pub(crate) fn normalize(input: &str) -> Result<String, String> {
    let address = input.trim();
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok(address.to_string());
    }

    let example = |host: &str| format!("; use host:port, such as {host}:7001");
    if address.is_empty() {
        return Err(format!("is empty{}", example("127.0.0.1")));
    }
    if let Some((scheme, rest)) = address.split_once("://") {
        let rest = rest.trim_end_matches('/');
        return Err(format!("is a URL; write it without {scheme}://, such as {rest}"));
    }

    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) => (host.trim(), port.trim()),
        None if address.parse::<u16>().is_ok() => {
            return Err(format!("has no host; use host:port, such as 127.0.0.1:{address}"));
        }
        None => return Err(format!("has no port{}", example(address))),
    };

    if host.contains(INVALID_HOST_CHARS)
        || host.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        return Err(format!("has an invalid host{}", example("127.0.0.1")));
    }
    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match unbracketed {
        // The resolver accepts an IPv6 zone name (`%eth0`) only without brackets.
        Some(unbracketed) if is_ipv6(unbracketed) => unbracketed,
        _ if host.contains(':') && !is_ipv6(host) => {
            let whole = address.trim_matches(['[', ']']);
            let example = example(&format!("[{}]", if is_ipv6(whole) { whole } else { "::1" }));
            return Err(format!("is not an IPv6 address with a port{example}"));
        }
        _ => host,
    };
    if host.is_empty() {
        return Err(format!("has no host{}", example("0.0.0.0")));
    }
    if host.contains(['[', ']']) || is_invalid_ipv4(host) {
        return Err(format!("has an invalid host{}", example("127.0.0.1")));
    }

    let Ok(port) = port.parse::<u16>() else {
        return Err(format!("has the port {port:?}, which is not between 1 and 65535"));
    };
    let normalized = format!("{host}:{port}");
    // Canonicalize IP addresses that failed to parse above, for example because of inner spaces.
    Ok(match host.parse::<std::net::IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) => normalized,
    })
}

/// Returns the host part of `addr` as it would appear in a certificate.
pub(crate) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    host.split('%').next().unwrap_or(host)
}

/// Returns the port of a normalized address.
pub(crate) fn port(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// Whether the host is `0.0.0.0` or `[::]`, which a node can listen on, but other machines cannot
/// connect to.
pub(crate) fn is_wildcard(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
}

/// Whether a normalized address is reachable only from this machine.
pub(crate) fn is_loopback(normalized: &str) -> bool {
    match normalized.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().is_loopback(),
        Err(_) => {
            normalized.split(':').next().is_some_and(|host| host.eq_ignore_ascii_case("localhost"))
        }
    }
}

/// Compares two normalized addresses, ignoring case and a trailing dot in the host name.
pub(crate) fn are_equivalent(one: &str, other: &str) -> bool {
    let key = |address: &str| address.to_ascii_lowercase().replace(".:", ":");
    key(one) == key(other)
}

/// Whether `host` is an IPv6 address, with an optional zone name.
fn is_ipv6(host: &str) -> bool {
    // Only an empty zone is invalid, so any placeholder will do for a missing one.
    let (ip, interface) = host.split_once('%').unwrap_or((host, "any"));
    ip.parse::<Ipv6Addr>().is_ok() && !interface.is_empty()
}

/// Whether `host` is numeric but not a valid IPv4 address. Short forms such as `127.1` are allowed,
/// because the resolver accepts them.
fn is_invalid_ipv4(host: &str) -> bool {
    let octets: Vec<&str> = host.split('.').collect();
    let is_numeric = octets.iter().all(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    let in_range = || octets.iter().all(|number| number.parse::<u8>().is_ok());
    is_numeric && (octets.len() > 4 || (octets.len() == 4 && !in_range()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_valid_addresses() {
        for (input, expected) in [
            ("127.0.0.1:7001", "127.0.0.1:7001"),
            (" 127.0.0.1:7001\n", "127.0.0.1:7001"),
            ("127.0.0.1 : 7001", "127.0.0.1:7001"),
            ("bank-1.bank.svc.cluster.local.:7001", "bank-1.bank.svc.cluster.local.:7001"),
            ("node_1:7001", "node_1:7001"),
            ("127.1:7001", "127.1:7001"),
            ("[::1]:7001", "[::1]:7001"),
            ("[0:0:0:0:0:0:0:1]:7001", "[::1]:7001"),
            ("::1:7001", "[::1]:7001"),
            ("[fe80::1%eth0]:7001", "fe80::1%eth0:7001"),
            ("localhost:0", "localhost:0"),
        ] {
            assert_eq!(normalize(input).as_deref(), Ok(expected), "{input}");
            assert_eq!(normalize(expected).as_deref(), Ok(expected), "normalization is idempotent");
        }
    }

    #[test]
    fn rejects_invalid_addresses_with_hint() {
        for (input, expected) in [
            ("", "is empty; use host:port"),
            ("  ", "is empty"),
            ("127.0.0.1", "has no port; use host:port, such as 127.0.0.1:7001"),
            ("node-1:70000", "has the port \"70000\", which is not between 1 and 65535"),
            ("node-1:", "has the port \"\""),
            (":7001", "has no host; use host:port, such as 0.0.0.0:7001"),
            ("http://node-1:7001", "write it without http://, such as node-1:7001"),
            (
                "2001:db8::1",
                "is not an IPv6 address with a port; use host:port, such as [2001:db8::1]",
            ),
            ("[::1]", "such as [::1]:7001"),
            ("node-1:7001,node-2:7001", "has an invalid host"),
            ("256.0.0.1:7001", "has an invalid host"),
            ("node 1:7001", "has an invalid host"),
            ("node\x1b:7001", "has an invalid host"),
        ] {
            let error = normalize(input).unwrap_err();
            assert!(error.contains(expected), "{input:?}: {error}");
        }
    }

    #[test]
    fn host_strips_port_and_zone() {
        for (addr, expected) in [
            ("bank-1.example:7001", "bank-1.example"),
            ("10.0.0.1:7001", "10.0.0.1"),
            ("[fe80::1%eth0]:7001", "fe80::1"),
        ] {
            assert_eq!(host(addr), expected);
        }
    }

    #[test]
    fn comparison_ignores_case_and_trailing_dot() {
        assert!(are_equivalent("Bank-1.example.:7001", "bank-1.example:7001"));
        assert!(!are_equivalent("bank-1.example:7001", "bank-1.example:7002"));
    }
}
