//! Scrubs the tables, the on-disk parts of the application's state, to find corruption in rows that
//! no query reads.
//!
//! The scrubber reads every row at startup and then periodically. It is limited to 10 MiB/s and 5%
//! of the time, and holds no read transaction between steps. The table store records any
//! corruption, and the next maintenance tick stops the node.

use std::time::Duration;

use super::SnapshotService;
use crate::{
    machine::table::ScrubCursor,
    runtime::{Instant, Runtime},
};

/// The bytes read per step, and the minimum sleep after each step.
const STEP_BYTES: usize = 256 << 10;
const STEP_SLEEP_MIN: Duration = Duration::from_millis(25);

/// The pause after a pass is nine times as long as the pass, within these limits.
const PAUSE_MIN: Duration = Duration::from_mins(1);
const PAUSE_MAX: Duration = Duration::from_hours(24);

impl<R: Runtime> SnapshotService<R> {
    /// Scrubs all rows repeatedly. Never returns.
    pub(crate) async fn scrub_loop(&self) {
        loop {
            let pass_start = R::Instant::now();
            let mut next_cursor =
                self.ctx.state.checkpointer.has_tables().then(ScrubCursor::default);
            while let Some(cursor) = next_cursor {
                let checkpointer = self.ctx.state.checkpointer.clone();
                let step_start = R::Instant::now();
                next_cursor = R::blocking(move || checkpointer.scrub(cursor, STEP_BYTES))
                    .await
                    .ok()
                    .flatten();
                // Sleeping 19 times as long as the step limits scrubbing to 5% of the time.
                R::sleep(STEP_SLEEP_MIN.max((R::Instant::now() - step_start) * 19)).await;
            }
            R::sleep(((R::Instant::now() - pass_start) * 9).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
}
