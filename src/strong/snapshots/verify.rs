//! How a member finds damage in its tables that no read meets.
//!
//! Owns the task that reads all rows, after each start and then again and again.
//!
//! Invariants
//! - It reads 10 MiB a second at most, and takes a twentieth of the time at most.
//! - It holds no old state of the file between two steps.
//!
//! Does not: stop the node. The tables keep the reason, and the member's next round finds it.

use std::time::Duration;

use crate::{
    base::runtime::{Instant, Runtime},
    machine::table::Bookmark,
    strong::Strong,
};

/// What one step reads, and the shortest rest after it.
const STEP_BYTES: usize = 256 << 10;
const REST: Duration = Duration::from_millis(25);

/// The pause after a pass is nine times as long as the pass, within these limits.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl<R: Runtime> Strong<R> {
    /// Reads all rows again and again. It does not end by itself.
    pub(in crate::strong) async fn verify_tables(&self) {
        loop {
            let began = R::Instant::now();
            let mut next = self.state.saves.has_tables().then(Bookmark::default);
            while let Some(from) = next {
                let (saves, step) = (self.state.saves.clone(), R::Instant::now());
                next = R::blocking(move || saves.verify(from, STEP_BYTES)).await.ok().flatten();
                R::sleep(REST.max((R::Instant::now() - step) * 19)).await;
            }
            R::sleep(((R::Instant::now() - began) * 9).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
}
