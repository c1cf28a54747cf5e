//! Lets the test kit skew the wall clock of a real process. Requires the `plant` Cargo feature,
//! which enables fault injection.

#[cfg(any(test, feature = "plant"))]
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

#[cfg(any(test, feature = "plant"))]
static CLOCK_SKEW_MS: AtomicI64 = AtomicI64::new(0);

/// Offsets the whole process's wall clock from the system clock by `ms`, which may be negative.
#[cfg(any(test, feature = "plant"))]
pub fn set_clock_skew(ms: i64) {
    CLOCK_SKEW_MS.store(ms, Ordering::Relaxed);
}

/// Applies the injected clock skew to the system time.
#[cfg(any(test, feature = "plant"))]
pub(super) fn skewed_wall_time(system_time: Duration) -> Duration {
    let skew_ms = CLOCK_SKEW_MS.load(Ordering::Relaxed);
    let skew = Duration::from_millis(skew_ms.unsigned_abs());
    if skew_ms < 0 { system_time.saturating_sub(skew) } else { system_time.saturating_add(skew) }
}

/// Returns the system time unchanged, because this build cannot inject clock skew.
#[cfg(not(any(test, feature = "plant")))]
pub(super) const fn skewed_wall_time(system_time: Duration) -> Duration {
    system_time
}
