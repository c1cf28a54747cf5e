//! Hedged requests, for RPCs without side effects.
//!
//! When a response is late, the caller cannot tell a lost message from a slow server. So it sends
//! the request again while keeping the original open, and takes whichever response arrives first.
//!
//! The original stays open until the deadline, unless the transport closes an unresponsive
//! connection. Each further attempt waits twice as long as the previous one. Only timeouts cause
//! another attempt; rejections and other errors do not.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};

use crate::{
    error::Error,
    runtime::{Instant, Runtime},
};

/// Sends a request, hedges it if it is slow, and returns the first response.
///
/// `timeout` is the delay before the first hedge. `send` makes one attempt, which must fail at the
/// deadline that it is given.
pub(super) async fn hedged<R: Runtime, T, F: Future<Output = Result<T, Error>> + Send>(
    mut timeout: Duration,
    deadline: R::Instant,
    send: impl Fn(R::Instant) -> F,
) -> Result<T, Error> {
    let mut original = pin!(send(deadline));
    if let Ok(response) = R::timeout(timeout, &mut original).await {
        return response;
    }
    let hedges = Box::pin(async move {
        loop {
            timeout *= 2;
            let attempt_deadline = deadline.min(R::Instant::now() + timeout);
            match send(attempt_deadline).await {
                // This attempt's deadline has passed but the overall one has not, so send another.
                Err(_) if (attempt_deadline..deadline).contains(&R::Instant::now()) => {}
                response => return response,
            }
        }
    });
    match select(original, hedges).await {
        // The transport closed the first attempt's connection. The hedges use a new one.
        Either::Left((Err(_), hedges)) if R::Instant::now() < deadline => hedges.await,
        Either::Left((response, _)) | Either::Right((response, _)) => response,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::runtime::{AsyncRuntime, TokioRuntime as R};

    type TestInstant = <R as AsyncRuntime>::Instant;

    /// Runs a request whose attempts have the given latencies; later attempts never complete.
    /// Returns the winning attempt and the elapsed milliseconds.
    async fn run_hedged(latencies_ms: &[u64]) -> (Option<usize>, u128) {
        let (started, attempts, ms) = (TestInstant::now(), Cell::new(0), Duration::from_millis);
        let send = |deadline| {
            let nth = attempts.replace(attempts.get() + 1);
            let latency = ms(latencies_ms.get(nth).copied().unwrap_or(60_000));
            let response = R::timeout_at(deadline, R::sleep(latency));
            async move {
                response.await.map(|()| nth).map_err(|_elapsed| Error::Unavailable("silent".into()))
            }
        };
        let response = hedged::<R, _, _>(ms(400), started + ms(5_000), send).await;
        (response.ok(), (TestInstant::now() - started).as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn lost_request_is_resent_until_deadline() {
        assert_eq!(run_hedged(&[60_000, 10]).await, (Some(1), 410));
        assert_eq!(run_hedged(&[60_000, 60_000, 10]).await, (Some(2), 1_210));
        assert_eq!(run_hedged(&[]).await, (None, 5_000));
    }

    /// A read must succeed even if the leader is slower than every hedge's timeout.
    #[tokio::test(start_paused = true)]
    async fn slow_first_response_is_accepted() {
        assert_eq!(run_hedged(&[3_000; 4]).await, (Some(0), 3_000));
    }
}
