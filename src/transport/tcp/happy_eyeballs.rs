//! Connects to a name with several addresses by staggering the attempts, as in RFC 8305.
//!
//! A dead host or a filtered address family is silent, so waiting for each address in turn would
//! use up the caller's time on the first.

use std::{net::SocketAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::{
    error::{CodedError, ErrorCode},
    runtime::{AsyncRuntime, TokioRuntime},
};

/// How long an attempt runs before the next one starts alongside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that `connect` establishes, or the error of the attempt that fails
/// last. A refusal therefore does not hide a silent address, at which the node may still be running.
/// A rejected handshake says more than either, so its error is kept.
pub(super) async fn connect_any<T, F: Future<Output = Result<T, CodedError>> + Send>(
    addrs: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T, CodedError> {
    let mut attempts = FuturesUnordered::new();
    let mut last_error = ErrorCode::NameNotFound.with_message("the name has no address");
    let mut untried = interleave_families(addrs).into_iter();
    loop {
        attempts.extend(untried.next().map(&connect));
        match TokioRuntime::timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            Ok(Some(Err(_))) if last_error.code.is_rejection() => {}
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_elapsed) => {}
        }
    }
}

/// Alternates between IPv6 and IPv4, starting with the resolver's first choice.
fn interleave_families(addrs: &[SocketAddr]) -> Vec<SocketAddr> {
    let (preferred, others): (Vec<_>, Vec<_>) =
        addrs.iter().partition(|addr| addr.is_ipv6() == addrs[0].is_ipv6());
    let mut others = others.into_iter();
    let mut ordered = Vec::new();
    for addr in preferred {
        ordered.push(addr);
        ordered.extend(others.next());
    }
    ordered.extend(others);
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::Instant;

    const SILENT: &str = "[::1]:1";
    const REFUSING: &str = "127.0.0.1:2";
    const SLOW: &str = "127.0.0.1:3";
    const HEALTHY: &str = "127.0.0.1:4";

    /// Returns the result of connecting to mock addresses, and the elapsed milliseconds.
    async fn race(addrs: &[&str]) -> (Result<&'static str, ErrorCode>, u128) {
        let addrs: Vec<_> = addrs.iter().map(|addr| addr.parse().unwrap()).collect();
        let started = <TokioRuntime as AsyncRuntime>::Instant::now();
        let connected = connect_any(&addrs, |addr| async move {
            let (delay_ms, result) = match addr.to_string().as_str() {
                SILENT => (1_500, Err(ErrorCode::Unknown)),
                REFUSING => (1, Err(ErrorCode::NotListening)),
                SLOW => (600, Ok(SLOW)),
                _ => (1, Ok(HEALTHY)),
            };
            TokioRuntime::sleep(Duration::from_millis(delay_ms)).await;
            result.map_err(|code| code.with_message(""))
        });
        (connected.await.map_err(|error| error.code), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_staggered() {
        assert_eq!(race(&[SILENT, SILENT, SILENT, HEALTHY]).await, (Ok(HEALTHY), 251));
        assert_eq!(race(&[REFUSING, HEALTHY]).await, (Ok(HEALTHY), 2));
        assert_eq!(race(&[SLOW, SILENT]).await, (Ok(SLOW), 600));
        assert_eq!(race(&[SILENT, REFUSING]).await, (Err(ErrorCode::Unknown), 1_500));
        assert_eq!(race(&[REFUSING]).await, (Err(ErrorCode::NotListening), 1));
    }
}
