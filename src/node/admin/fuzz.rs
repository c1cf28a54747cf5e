//! The fuzz target for the admin port's HTTP parser. See [`crate::fuzz`].

use futures_util::FutureExt;
use tokio::io::AsyncReadExt;

use super::{
    AllowedHosts,
    http::{parse_request, read_head},
};

/// Reads the input as a request that arrives in two parts. Returns whether it would be served.
pub(crate) fn fuzz_http(bytes: &[u8]) -> bool {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let head = read_head(&mut first.chain(second))
        .now_or_never()
        .expect("in-memory reads do not wait")
        .expect("in-memory reads cannot fail");

    let Ok(request) = parse_request(&head) else { return false };
    assert!(bytes.starts_with(b"GET /") || bytes.starts_with(b"HEAD /"));
    assert!(request.path.starts_with('/') && !request.path.contains([' ', '?']));

    let hosts = AllowedHosts::new([&"bank.example:9001".to_owned()]);
    request.host.is_none_or(|host| hosts.allows(host))
}

pub(crate) fn http_seeds() -> Vec<Vec<u8>> {
    let requests = [
        "GET /readyz HTTP/1.0\r\n\r\n",
        "HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "GET /why?json HTTP/1.1\r\nAccept: */*\r\nhost: [::1]:9001\r\n\r\n",
        "GET /status HTTP/1.1\r\nHost: 127.0.0.1:9001\r\n\r\nbody",
        "GET /metrics HTTP/1.1\r\nHost: Bank.Example.:9001\r\n\r\n",
    ];
    requests.map(Vec::from).into()
}
