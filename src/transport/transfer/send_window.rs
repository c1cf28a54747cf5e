//! Adapts replication batches and their timeouts to the bandwidth of a link.
//!
//! A batch that cannot cross the link within `Config::append_timeout` would be resent forever. The
//! *window* is the number of unacknowledged bytes after which the sender ends its batch and waits.
//! It is unlimited until a batch times out, so a healthy link is never throttled. Only a timeout
//! shrinks the window, because a late response may be due to a slow fsync, which smaller batches
//! would make worse.
//!
//! An entry cannot be split, so a batch that exceeds the window gets a longer timeout instead.
//!
//! After a timeout, the sender must get a response to a small request before it sends another large
//! one. Otherwise, a partition would inflate the timeout, and delay recovery once it heals.

use std::time::Duration;

use crate::{
    config::Config,
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
};

/// The smallest window. A transfer of at most this size says nothing about the bandwidth.
pub(crate) const WINDOW_BYTES_MIN: u64 = 4 << 10;

/// The send window for one peer.
///
/// The `bytes` argument of its methods is the size of a batch plus that of the unacknowledged
/// batches ahead of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendWindow {
    /// The size of the window.
    bytes: u64,
    /// The timeout for a batch that fits the window.
    base_timeout: Duration,
    /// Caps the timeout for a batch that exceeds the window. After a timeout, it is four times as
    /// long as that batch waited, up to `timeout_max`.
    extended_timeout: Duration,
    timeout_max: Duration,
    has_timed_out: bool,
}

impl SendWindow {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            bytes: u64::MAX,
            base_timeout: config.append_timeout,
            extended_timeout: config.append_timeout,
            timeout_max: config.snapshot_timeout,
            has_timed_out: false,
        }
    }

    /// The size of the window. A batch ends with the first entry that exceeds it.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether a batch has timed out, and no large batch has been acknowledged since.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    /// The timeout for a batch.
    pub(crate) fn timeout(&self, bytes: u64) -> Duration {
        if bytes <= self.bytes {
            return self.base_timeout;
        }
        let windows = u32::try_from(bytes.div_ceil(self.bytes)).unwrap_or(u32::MAX);
        self.base_timeout.saturating_mul(windows).min(self.extended_timeout)
    }

    /// Records that a batch got a response, or failed, after `elapsed`.
    pub(crate) fn record(&mut self, bytes: u64, elapsed: Duration, has_response: bool) {
        // Injected bug `FixedAppendSize`: never adapt to the link.
        if bytes <= WINDOW_BYTES_MIN || bug_injected(Bug::FixedAppendSize) {
            return;
        }

        // How many bytes the link carries in `time`, at this batch's rate.
        let bytes_within = |time: Duration| {
            let scaled = u128::from(bytes) * time.as_micros() / elapsed.as_micros().max(1);
            u64::try_from(scaled).unwrap_or(u64::MAX)
        };

        if has_response {
            self.has_timed_out = false;
            if bytes > self.bytes {
                // Limit the growth, because a rate limiter may let a short burst through at full
                // speed. Always grow a little, or a peer with a slow fsync would never recover.
                let measured = bytes_within(self.base_timeout / 2).min(4 * bytes);
                self.bytes = measured.max(self.bytes + self.bytes / 32);
            }
        } else if elapsed >= self.base_timeout / 2 {
            // Treat this as a timeout. A quicker failure would indicate a broken connection.
            self.has_timed_out = true;
            self.bytes = bytes_within(self.base_timeout / 4).clamp(WINDOW_BYTES_MIN, self.bytes);
            self.extended_timeout = (4 * elapsed).min(self.timeout_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Sends a batch over a link, and returns whether it arrived in time.
    fn send(window: &mut SendWindow, bytes: u64, bytes_per_sec: u64) -> bool {
        let needed = Duration::from_micros(bytes * 1_000_000 / bytes_per_sec);
        let timeout = window.timeout(bytes);
        window.record(bytes, needed.min(timeout), needed < timeout);
        needed < timeout
    }

    #[test]
    fn only_timeout_of_large_batch_shrinks_window() {
        let mut window = SendWindow::new(&Config::default());
        window.record(MIB, TIMEOUT, true);
        window.record(MIB, Duration::from_millis(1), false);
        window.record(WINDOW_BYTES_MIN, TIMEOUT, false);
        assert_eq!((window.bytes(), window.timeout(16 * MIB)), (u64::MAX, TIMEOUT));
        window.record(MIB, TIMEOUT, false);
        assert_eq!((window.bytes(), window.timeout(100)), (MIB / 4, TIMEOUT));
    }

    #[test]
    fn largest_entry_gets_through() {
        for (bytes, expected_failures) in [(MIB, 1), (16 * MIB, 3)] {
            let mut window = SendWindow::new(&Config::default());
            let failures = (0..10).filter(|_| !send(&mut window, bytes, 256 << 10)).count();
            assert_eq!(failures, expected_failures);
        }
    }

    #[test]
    fn window_follows_bandwidth() {
        let mut window = SendWindow::new(&Config::default());
        let mut send_full = |rate| {
            let bytes = window.bytes().min(MIB) + 100;
            send(&mut window, bytes, rate)
        };
        assert!((0..200).filter(|_| !send_full(32 << 10)).count() < 10);
        assert!((0..4).all(|_| send_full(100 * MIB)));
        assert!(window.bytes() >= MIB);
    }

    #[test]
    fn one_lost_batch_does_not_cause_huge_timeout() {
        let mut window = SendWindow::new(&Config::default());
        window.record(5_000, TIMEOUT, false);
        assert_eq!(window.timeout(16 * MIB), 4 * TIMEOUT);
    }
}
