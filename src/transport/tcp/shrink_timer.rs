//! Decides when a connection frees the buffers that large messages or a burst have grown.
//!
//! No limit counts that memory, so an idle connection must not keep it. Freeing it after every
//! message would make a busy connection allocate it again and again.

use std::time::Duration;

use crate::runtime::{AsyncRuntime, Instant as _, TokioRuntime};

/// How long large buffers are kept after they were last needed. If many clients take turns, all their
/// buffers from this period exist at once, and the allocator may never return that peak.
const SHRINK_DELAY: Duration = Duration::from_millis(100);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// Runs only while the buffers may be large, so that small messages pay for no timer.
#[derive(Debug, Default)]
pub(super) struct ShrinkTimer(Option<Instant>);

impl ShrinkTimer {
    /// Records that the large buffers were needed just now.
    pub(super) fn restart(&mut self) {
        self.0 = Some(Instant::now() + SHRINK_DELAY);
    }

    /// Awaits `future`. Cancels it, and returns `None`, if it is time to shrink the buffers.
    pub(super) async fn unless_expired<F: Future + Send>(
        &mut self,
        future: F,
    ) -> Option<F::Output> {
        let Some(deadline) = self.0 else { return Some(future.await) };
        let output = TokioRuntime::timeout_at(deadline, future).await.ok();
        if output.is_none() {
            self.0 = None;
        }
        output
    }
}
