//! A runtime for nodes in eventual mode, whose clock can lag and whose blocking work can be slow.
//!
//! Each runtime type compiles the whole node again, so avoid adding more.

use std::{cell::Cell, io, time::Duration};

use sixbells::runtime::{AsyncRuntime, Instant, OptionalSend, Runtime, TokioRuntime};

use crate::support::tokio_delegate::delegate_to_tokio;

thread_local! {
    /// The time that blocking work, such as a background replay, takes on a [`PausedRuntime`].
    pub(crate) static BLOCKING_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A tokio runtime whose wall clock advances with tokio's paused clock, and is `LAG_SECS` behind.
#[derive(Debug)]
pub(crate) struct PausedRuntime<const LAG_SECS: u64 = 0>;

impl<const LAG_SECS: u64> AsyncRuntime for PausedRuntime<LAG_SECS> {
    delegate_to_tokio!();

    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }
}

impl<const LAG_SECS: u64> Runtime for PausedRuntime<LAG_SECS> {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let delay = BLOCKING_DELAY.get();
        if !delay.is_zero() {
            TokioRuntime::sleep(delay).await;
        }
        TokioRuntime::blocking(work).await
    }

    fn wall() -> Duration {
        type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;
        thread_local!(static BEGAN: (TokioInstant, Duration) = (TokioInstant::now(), TokioRuntime::wall()));
        let (started, wall_time) = BEGAN.with(|started| *started);
        (wall_time + (TokioInstant::now() - started)).saturating_sub(Duration::from_secs(LAG_SECS))
    }
}
