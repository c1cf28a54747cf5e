//! Per-host monotonic clocks.
//!
//! A [`Clock`] converts between the simulator's global time and a host's local time, which has its
//! own offset and rate. It never goes backwards, and changing its rate does not make it jump.
//! Pending timers keep the global instant for which they were scheduled.

use std::time::Duration;

/// A host's monotonic clock, as a linear function of global time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clock {
    /// The global time of the last rate change. `local` is the clock's reading at that time.
    global: Duration,
    local: Duration,
    rate: f64,
}

impl Default for Clock {
    fn default() -> Self {
        Self { global: Duration::ZERO, local: Duration::ZERO, rate: 1.0 }
    }
}

/// A wait this long outlasts any run at any clock rate, so it needs no scaling.
const FOREVER: Duration = Duration::from_secs(1 << 32);

impl Clock {
    /// Returns the clock's reading at a global instant.
    pub fn local(&self, global: Duration) -> Duration {
        let elapsed = global.saturating_sub(self.global);
        match self.has_nominal_rate() {
            true => self.local + elapsed,
            false => self.local + elapsed.mul_f64(self.rate),
        }
    }

    /// Returns the first global instant, not before `now`, at which the clock reads at least
    /// `local`.
    ///
    /// The result must never be rounded down. A woken task reads the clock, and if it is even a
    /// nanosecond early, it sleeps and wakes again forever without time advancing.
    pub fn when(&self, now: Duration, local: Duration) -> Duration {
        let remaining = local.saturating_sub(self.local(now));
        if self.has_nominal_rate() || remaining >= FOREVER {
            return now.saturating_add(remaining);
        }
        let mut at = now.saturating_add(remaining.div_f64(self.rate));
        while self.local(at) < local {
            at += Duration::from_nanos(1);
        }
        at
    }

    fn has_nominal_rate(&self) -> bool {
        (self.rate - 1.0).abs() < f64::EPSILON
    }

    pub(crate) fn with_rate(self, global: Duration, rate: f64) -> Self {
        Self { global, local: self.local(global), rate }
    }

    pub(crate) fn advanced_by(self, by: Duration) -> Self {
        Self { local: self.local + by, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn rate_change_does_not_jump() {
        let slow = Clock::default().with_rate(SECOND * 10, 0.5);
        assert_eq!(slow.local(SECOND * 10), SECOND * 10);
        assert_eq!(slow.local(SECOND * 12), SECOND * 11);
        assert_eq!(slow.when(SECOND * 12, SECOND * 12), SECOND * 14);
        let nominal = slow.with_rate(SECOND * 12, 1.0);
        assert_eq!(nominal.local(SECOND * 13), SECOND * 12);
        assert_eq!(nominal.advanced_by(SECOND).local(SECOND * 13), SECOND * 13);
        assert!(slow.when(SECOND, FOREVER * 2) >= FOREVER);
    }

    /// An openraft timer sleeps until a fixed instant. Waking it a nanosecond early causes a
    /// livelock, in which it waits for that instant repeatedly while simulated time stands still.
    #[test]
    fn timer_never_fires_early() {
        for rate in [0.2, 0.3, 0.7, 1.4, 3.0] {
            let clock = Clock::default().with_rate(Duration::from_nanos(8_995_892_173), rate);
            let mut now = Duration::from_nanos(9_000_000_001);
            for step in 1..2_000 {
                let local = clock.local(now) + Duration::from_nanos(step * 7_919);
                let woken = clock.when(now, local);
                assert!(clock.local(woken) >= local, "rate {rate}, step {step}");
                assert!(clock.local(woken - Duration::from_nanos(2)) <= local);
                now = woken;
            }
        }
    }
}
