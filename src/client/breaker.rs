//! Circuit breakers, which make the client skip failing addresses for a while.
//!
//! [`CircuitBreakers`] keeps one state machine for each failing address:
//!
//! ```text
//!   closed --- repeated failures ---> open --- period ends, one probe ---> half-open
//!     ^                                ^                                     |   |
//!     |                                \---- probe fails: period doubles ----/   |
//!     \------------------------------ probe succeeds ----------------------------/
//! ```
//!
//! The caller supplies the time, measured from the client's creation, and decides what counts as a
//! failure. The client has two sets of breakers: one for requests that could not be sent, and one
//! for nodes that accept requests but respond to none. Breakers are advisory: when all are open,
//! the caller uses [`CircuitBreakers::least_recently_failed`].
//!
//! # Invariants
//!
//! - A slow response or an error response never opens a breaker. The node is alive, and shifting
//!   its load to the others could cause a cascading overload.
//! - A half-open breaker admits one probe at a time. A probe with no outcome expires after
//!   [`PROBE_TIMEOUT`].
//! - Only failing addresses are tracked, and at most [`BREAKERS_MAX`] of them.

use std::{collections::BTreeMap, time::Duration};

/// Consecutive failures that open a breaker. A single one may just be a node or proxy restarting.
const FAILURE_THRESHOLD: u32 = 3;

/// The initial open period. It is short so that a restarted node is soon used again.
const OPEN_PERIOD_MIN: Duration = Duration::from_millis(100);

/// The maximum open period. One probe every 2 s is negligible load.
const OPEN_PERIOD_MAX: Duration = Duration::from_secs(2);

/// After this long without an outcome, another caller may probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of tracked addresses. Redirects can add addresses beyond the configured ones.
const BREAKERS_MAX: usize = 256;

/// Circuit breakers by address. A missing entry is a closed breaker with no failures.
#[derive(Debug, Default)]
pub(super) struct CircuitBreakers(BTreeMap<String, CircuitBreaker>);

#[derive(Clone, Copy, Debug)]
struct CircuitBreaker {
    state: BreakerState,
    failed_at: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BreakerState {
    /// Requests are allowed. `failures` counts consecutive failures.
    Closed { failures: u32 },
    /// Requests are blocked for `period`.
    Open { period: Duration, until: Duration },
    /// A probe is in flight. Other requests are blocked until it completes or expires.
    HalfOpen { period: Duration, until: Duration },
}

impl CircuitBreakers {
    /// Returns whether a request may be sent to `addr` now.
    pub(super) fn allows_request(&self, addr: &str, now: Duration) -> bool {
        self.0.get(addr).is_none_or(|breaker| breaker.state.allows_request(now))
    }

    /// Returns whether `addr` has failed since its last success.
    pub(super) fn has_failures(&self, addr: &str) -> bool {
        self.0.contains_key(addr)
    }

    /// Records the start of an attempt. If the open period has ended, this attempt is the probe.
    pub(super) fn on_attempt(&mut self, addr: &str, now: Duration) {
        if let Some(breaker) = self.0.get_mut(addr) {
            breaker.state = breaker.state.after_attempt(now);
        }
    }

    /// Records a failure, which may open the breaker.
    pub(super) fn on_failure(&mut self, addr: &str, now: Duration) {
        let closed = CircuitBreaker { state: BreakerState::Closed { failures: 0 }, failed_at: now };
        let breaker = self.0.entry(addr.to_owned()).or_insert(closed);
        let before = breaker.state;
        *breaker = CircuitBreaker { state: before.after_failure(now), failed_at: now };
        if let (BreakerState::Closed { .. }, BreakerState::Open { .. }) = (before, breaker.state) {
            crate::telemetry::metric::BREAKER_OPEN.add(1);
            tracing::warn!(
                addr,
                "node is not responding; skipping it temporarily (circuit breaker open)"
            );
        }
        if self.0.len() > BREAKERS_MAX
            && let Some(oldest) = self.0.iter().min_by_key(|(_, breaker)| breaker.failed_at)
        {
            let oldest = oldest.0.clone();
            self.0.remove(&oldest);
        }
    }

    /// Records a success, which closes the breaker.
    pub(super) fn on_success(&mut self, addr: &str) {
        self.0.remove(addr);
    }

    /// Returns the address to try when all breakers are open. Trying none would turn a suspected
    /// outage into a real one.
    pub(super) fn least_recently_failed<'a>(
        &self,
        addrs: impl Iterator<Item = &'a str>,
    ) -> Option<&'a str> {
        addrs.min_by_key(|addr| self.0.get(*addr).map(|breaker| breaker.failed_at))
    }
}

impl BreakerState {
    fn allows_request(self, now: Duration) -> bool {
        match self {
            BreakerState::Closed { .. } => true,
            BreakerState::Open { until, .. } | BreakerState::HalfOpen { until, .. } => now >= until,
        }
    }

    fn after_attempt(self, now: Duration) -> Self {
        match self {
            BreakerState::Open { period, .. } | BreakerState::HalfOpen { period, .. }
                if self.allows_request(now) =>
            {
                BreakerState::HalfOpen { period, until: now + PROBE_TIMEOUT }
            }
            unchanged => unchanged,
        }
    }

    fn after_failure(self, now: Duration) -> Self {
        match self {
            BreakerState::Closed { failures } if failures + 1 < FAILURE_THRESHOLD => {
                BreakerState::Closed { failures: failures + 1 }
            }
            BreakerState::Closed { .. } => {
                BreakerState::Open { period: OPEN_PERIOD_MIN, until: now + OPEN_PERIOD_MIN }
            }
            BreakerState::HalfOpen { period, .. } => {
                let period = (period * 2).min(OPEN_PERIOD_MAX);
                BreakerState::Open { period, until: now + period }
            }
            // In-flight requests fail together, so they count as a single failure.
            BreakerState::Open { .. } => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "a:1";

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn opened(at: u64) -> CircuitBreakers {
        let mut breakers = CircuitBreakers::default();
        (0..FAILURE_THRESHOLD).for_each(|_| breakers.on_failure(A, ms(at)));
        breakers
    }

    /// An isolated connection failure may be a restart, and must not open the breaker.
    #[test]
    fn opens_only_after_consecutive_failures() {
        let mut breakers = CircuitBreakers::default();
        for at in 0..100 {
            breakers.on_failure(A, ms(at));
            breakers.on_failure(A, ms(at));
            assert!(breakers.allows_request(A, ms(at)));
            breakers.on_success(A);
        }
        assert!(!opened(0).allows_request(A, ms(99)));
    }

    /// Only one caller probes a dead node, and probes become less frequent the longer it is down.
    #[test]
    fn failed_probe_doubles_open_period() {
        let mut breakers = opened(0);
        let mut now = 0;
        for period in [100, 200, 400, 800, 1_600, 2_000, 2_000] {
            assert!(!breakers.allows_request(A, ms(now + period - 1)));
            now += period;
            assert!(breakers.allows_request(A, ms(now)));
            breakers.on_attempt(A, ms(now));
            assert!(!breakers.allows_request(A, ms(now)), "one probe at a time");
            breakers.on_failure(A, ms(now));
        }
        breakers.on_attempt(A, ms(now + 2_000));
        breakers.on_success(A);
        assert!(breakers.allows_request(A, ms(now + 2_000)), "closed by the probe");
    }

    /// If the probing request is cancelled, its outcome is never reported.
    #[test]
    fn abandoned_probe_expires() {
        let mut breakers = opened(0);
        breakers.on_attempt(A, ms(100));
        assert!(!breakers.allows_request(A, ms(1_099)));
        assert!(breakers.allows_request(A, ms(1_100)));
    }

    /// Requests that are in flight when a node dies must not count as failed probes.
    #[test]
    fn failures_while_open_do_not_extend_period() {
        let mut breakers = opened(0);
        (0..1_000).for_each(|_| breakers.on_failure(A, ms(50)));
        assert!(breakers.allows_request(A, ms(100)));
    }

    #[test]
    fn tracked_addresses_are_bounded() {
        let mut breakers = CircuitBreakers::default();
        for n in 0..2 * BREAKERS_MAX as u64 {
            breakers.on_failure(&format!("n{n}"), ms(n));
        }
        assert_eq!(breakers.0.len(), BREAKERS_MAX);
        assert!(breakers.0.contains_key("n511") && !breakers.0.contains_key("n255"));
    }
}
