//! Rate-limits TLS handshakes by source address, because they are CPU-intensive.
//!
//! An address is *known* if a peer there authenticated recently. Unknown addresses get
//! [`PER_ADDRESS_RATE_MAX`] each and share a budget of [`UNKNOWN_RATE_MAX`]. A known address is
//! unlimited until too many of its handshakes fail. When the address table is full, unknown
//! addresses are evicted first, so a flood of them cannot displace the known ones.
//!
//! Rejections are counted, and logged once a minute per address and reason.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use crate::{
    runtime::{
        AsyncRuntime, Instant as _, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
    transport::audit::{self, RejectionCounter},
};

/// Handshakes per second for all unknown addresses combined.
const UNKNOWN_RATE_MAX: u32 = 2_000;

/// Handshakes per second for one unknown address. After this many failures, a known address draws
/// on the shared budget for the rest of the second.
const PER_ADDRESS_RATE_MAX: u32 = 50;

/// How long an address stays known after a successful authentication.
pub(super) const KNOWN_ADDRESS_TTL: Duration = Duration::from_hours(1);

/// Maximum number of tracked addresses.
const ADDRESSES_MAX: usize = 4_096;

const SECOND: Duration = Duration::from_secs(1);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// Tracks handshakes per address. Pending rejection counts are logged on drop.
#[derive(Debug, Default)]
pub(super) struct HandshakeRateLimiter(Mutex<RateLimiterState>);

#[derive(Debug, Default)]
struct RateLimiterState {
    by_address: BTreeMap<IpAddr, AddressStats>,
    /// Handshakes charged to the shared budget.
    shared_attempts: WindowCounter,
}

/// The recent activity of one address.
#[derive(Debug, Default)]
struct AddressStats {
    /// The time of the last successful authentication.
    authenticated_at: Option<Instant>,
    /// The time of the last activity, for eviction.
    last_active: Option<Instant>,
    attempts: WindowCounter,
    failures: WindowCounter,
    /// Rejected connections, by reason.
    rejections: RejectionCounter,
}

impl AddressStats {
    fn is_known(&self) -> bool {
        self.authenticated_at.is_some_and(|at| at.elapsed() < KNOWN_ADDRESS_TTL)
    }
}

/// A counter over a fixed one-second window.
#[derive(Debug, Default)]
struct WindowCounter {
    window_start: Option<Instant>,
    count: u32,
}

impl WindowCounter {
    /// Starts a new window if the current one has ended, and returns the count in the window.
    fn roll_window(&mut self) -> u32 {
        if self.window_start.is_none_or(|since| since.elapsed() >= SECOND) {
            self.window_start = Some(Instant::now());
            self.count = 0;
        }
        self.count
    }
}

impl HandshakeRateLimiter {
    /// Returns the network of `address` (itself, or its /64 for IPv6) if a peer there authenticated
    /// recently.
    pub(super) fn known_network(&self, address: IpAddr) -> Option<IpAddr> {
        let network = network(address);
        self.lock().by_address.get(&network).is_some_and(AddressStats::is_known).then_some(network)
    }

    /// Counts a handshake attempt, and returns whether it is within the limits.
    pub(super) fn try_acquire(&self, address: IpAddr) -> bool {
        let mut state = self.lock();
        let stats = state.entry(address);
        if stats.is_known() {
            if stats.failures.roll_window() < PER_ADDRESS_RATE_MAX {
                return true;
            }
        } else if stats.attempts.roll_window() >= PER_ADDRESS_RATE_MAX {
            return false;
        } else {
            stats.attempts.count += 1;
        }
        let allowed = state.shared_attempts.roll_window() < UNKNOWN_RATE_MAX;
        state.shared_attempts.count += u32::from(allowed);
        allowed
    }

    /// Records a successful authentication.
    pub(super) fn record_success(&self, address: IpAddr) {
        self.lock().entry(address).authenticated_at = Some(Instant::now());
    }

    /// Records a failed authentication.
    pub(super) fn record_failure(&self, address: IpAddr) {
        let mut state = self.lock();
        let stats = state.entry(address);
        stats.failures.roll_window();
        stats.failures.count += 1;
    }

    /// Records a rejection, and logs it unless the same reason was logged in the last minute.
    pub(super) fn record_rejection(&self, address: IpAddr, reason: String) {
        let to_log = self.lock().entry(address).rejections.record(reason);
        to_log.inspect(|reason| audit::log_rejected_connections(address, 1, reason));
    }

    /// Logs the pending rejection count of each reason that was last logged at least `min_age` ago.
    pub(super) fn flush(&self, min_age: Duration) {
        let to_log: Vec<_> = self
            .lock()
            .by_address
            .iter_mut()
            .map(|(address, stats)| (*address, stats.rejections.take_reportable(min_age)))
            .collect();
        for (address, reasons) in to_log {
            reasons.iter().for_each(|(reason, count)| {
                audit::log_rejected_connections(address, *count, reason);
            });
        }
    }

    fn lock(&self) -> MutexGuard<'_, RateLimiterState> {
        self.0.lock()
    }
}

impl Drop for HandshakeRateLimiter {
    fn drop(&mut self) {
        self.flush(Duration::ZERO);
    }
}

impl RateLimiterState {
    /// Returns the entry for `address`. If the table is full, evicts half of it: unknown addresses
    /// first, then the least recently active.
    fn entry(&mut self, address: IpAddr) -> &mut AddressStats {
        let address = network(address);
        if self.by_address.len() >= ADDRESSES_MAX && !self.by_address.contains_key(&address) {
            let priority = |stats: &AddressStats| (stats.is_known(), stats.last_active);
            let mut priorities: Vec<_> = self.by_address.values().map(priority).collect();
            let middle = priorities.len() / 2;
            let median = *priorities.select_nth_unstable(middle).1;
            self.by_address.retain(|_, stats| priority(stats) > median);
        }
        let stats = self.by_address.entry(address).or_default();
        stats.last_active = Some(Instant::now());
        stats
    }
}

/// Maps an address to the range that one party usually controls: an IPv4 address or an IPv6 /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    /// A host that reconnects in a loop must not exhaust the shared budget.
    #[tokio::test(start_paused = true)]
    async fn unknown_address_is_rate_limited() {
        let limiter = HandshakeRateLimiter::default();
        let tried = (0..1_000).filter(|_| limiter.try_acquire(LOOPBACK)).count();
        assert_eq!(tried, PER_ADDRESS_RATE_MAX as usize);
        assert!(limiter.try_acquire(IpAddr::from([10, 0, 0, 1])));
        TokioRuntime::sleep(SECOND).await;
        assert!(limiter.try_acquire(LOOPBACK));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_do_not_lock_out_known_address() {
        let limiter = HandshakeRateLimiter::default();
        limiter.record_success(LOOPBACK);
        (0..1_000).for_each(|_| limiter.record_failure(LOOPBACK));
        assert!(limiter.try_acquire(LOOPBACK));
    }

    /// Guessing secrets produces one log line a minute, which accounts for every attempt.
    #[tokio::test(start_paused = true)]
    async fn rejections_are_summarized_once_a_minute() {
        let (log, _guard) = audit::log::capture();
        let limiter = HandshakeRateLimiter::default();
        (0..1_000)
            .for_each(|_| limiter.record_rejection(LOOPBACK, "a wrong \x1b[31m secret".into()));
        limiter.flush(audit::REPORT_INTERVAL);
        TokioRuntime::sleep(audit::REPORT_INTERVAL).await;
        limiter.flush(audit::REPORT_INTERVAL);
        let log = log.text();
        let lines: Vec<&str> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{log}");
        assert!(lines[0].contains("address=127.0.0.1 refused=1 "), "{log}");
        assert!(lines[1].contains("address=127.0.0.1 refused=999 "), "{log}");
        assert!(!log.contains('\x1b') && log.contains("sixbells::audit"), "{log}");
    }

    #[tokio::test(start_paused = true)]
    async fn known_address_bypasses_shared_limit() {
        let limiter = HandshakeRateLimiter::default();
        limiter.record_success(LOOPBACK);
        let unknown = |number: u32| IpAddr::from(number.to_be_bytes());
        let tried =
            (1..2 * UNKNOWN_RATE_MAX).filter(|number| limiter.try_acquire(unknown(*number)));
        assert_eq!(tried.count(), UNKNOWN_RATE_MAX as usize);
        assert!(limiter.try_acquire(LOOPBACK));
    }

    #[tokio::test(start_paused = true)]
    async fn address_table_is_bounded() {
        let limiter = HandshakeRateLimiter::default();
        limiter.record_success(LOOPBACK);
        for number in 1..3 * u32::try_from(ADDRESSES_MAX).unwrap() {
            TokioRuntime::sleep(Duration::from_millis(1)).await;
            limiter.record_failure(IpAddr::from(number.to_be_bytes()));
        }
        let limiter = limiter.lock();
        assert!(
            (2..=ADDRESSES_MAX).contains(&limiter.by_address.len()),
            "{}",
            limiter.by_address.len()
        );
        assert!(
            limiter.by_address[&LOOPBACK].authenticated_at.is_some(),
            "a known address is remembered"
        );
    }
}
