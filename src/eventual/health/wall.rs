//! The time of day on this node, without the jumps of its clock.
//!
//! Owns [`Wall`]. It goes on as time does. If the system clock is set, it follows once the replica says so (`sync` asks every
//! heartbeat). So no stamp is given by a clock that has just jumped.
//!
//! Does not: say whether the clock is right. `offset` does.

use std::sync::atomic::{AtomicI64, Ordering};

use crate::base::runtime::{Instant, Runtime};

/// A clock that differs by more than this from what it was to show counts as set.
const STEP_MS: i64 = 20;

/// See the module.
pub(in crate::eventual) struct Wall<R: Runtime> {
    born: R::Instant,
    /// What the clock showed then.
    began_ms: AtomicI64,
}

impl<R: Runtime> Wall<R> {
    pub(in crate::eventual) fn new() -> Self {
        let wall = Self { born: R::Instant::now(), began_ms: AtomicI64::new(0) };
        wall.began_ms.store(wall.shown_ms(), Ordering::Relaxed);
        wall
    }

    /// In milliseconds since 1970.
    pub(in crate::eventual) fn now_ms(&self) -> u64 {
        self.date_ms(self.age_ms())
    }

    /// The date at which this node had that age, as the clock is set now. Two dates on both sides of a jump would not compare.
    pub(in crate::eventual) fn date_ms(&self, age_ms: i64) -> u64 {
        let date = self.began_ms.load(Ordering::Relaxed).saturating_add(age_ms);
        u64::try_from(date).unwrap_or(0)
    }

    /// By how much the clock was set, if it was since the last time.
    pub(in crate::eventual) fn was_set(&self) -> Option<i64> {
        let by_ms = self.shown_ms() - self.age_ms() - self.began_ms.load(Ordering::Relaxed);
        (by_ms.abs() > STEP_MS).then_some(by_ms)
    }

    pub(in crate::eventual) fn follow(&self, by_ms: i64) {
        self.began_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    fn shown_ms(&self) -> i64 {
        i64::try_from(R::wall().as_millis()).unwrap_or(i64::MAX >> 16)
    }

    /// For how long this node has run.
    pub(in crate::eventual) fn age_ms(&self) -> i64 {
        let age = R::Instant::now().saturating_duration_since(self.born);
        i64::try_from(age.as_millis()).unwrap_or(i64::MAX >> 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::runtime::TokioRuntime;

    /// The clock leapt by an hour while a member's answer was under way, or just after it. The member's clock then seemed to agree
    /// with the leap.
    #[tokio::test]
    async fn a_moment_before_a_jump_moves_with_it() {
        for by_ms in [3_600_000, -3_600_000] {
            let wall = Wall::<TokioRuntime>::new();
            let asked = wall.age_ms();
            let before_ms = wall.date_ms(asked);
            wall.follow(by_ms);
            assert_eq!(wall.date_ms(asked), before_ms.saturating_add_signed(by_ms));
        }
    }
}
