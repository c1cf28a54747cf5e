//! Limits the bandwidth of links, so that a message's latency depends on its size.
//!
//! Each lane is a separate connection, which transmits one message at a time. Simulated rates are
//! far below real ones, so that kilobytes behave like megabytes. Heartbeats cannot be scaled down
//! likewise, so the control lane is exempt.

use std::{collections::BTreeMap, num::NonZeroU32, time::Duration};

use sixbells::transport::Lane;

use crate::sim::Link;

/// The links whose bandwidth is limited.
#[derive(Default)]
pub(super) struct BandwidthLimits(BTreeMap<Link, Limit>);

struct Limit {
    bytes_per_second: NonZeroU32,
    /// When the limit ends, and all queued messages are sent at once.
    until: Duration,
    /// When each connection will have sent its queued messages.
    idle_at: BTreeMap<Lane, Duration>,
}

impl BandwidthLimits {
    pub(super) fn limit(&mut self, link: Link, bytes_per_second: NonZeroU32, until: Duration) {
        self.0.insert(link, Limit { bytes_per_second, until, idle_at: BTreeMap::new() });
    }

    /// Queues a message, and returns the time until its last byte is sent.
    ///
    /// Returns `None` if it would still be queued after `timeout`. A message that has started
    /// occupies the connection even if its caller gives up.
    pub(super) fn enqueue(
        &mut self,
        link: Link,
        lane: Lane,
        bytes: usize,
        now: Duration,
        timeout: Duration,
    ) -> Option<Duration> {
        let limit = match self.0.get_mut(&link) {
            Some(limit) if now < limit.until && lane != Lane::Control => limit,
            _ => return Some(Duration::ZERO),
        };
        let idle_at = limit.idle_at.entry(lane).or_default();
        let queued = idle_at.saturating_sub(now);
        if queued > timeout {
            return None;
        }
        let transmission = Duration::from_secs(bytes as u64) / limit.bytes_per_second.get();
        *idle_at = (now + queued + transmission).min(limit.until);
        Some(idle_at.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_queue_per_connection_until_the_limit_ends() {
        let seconds = Duration::from_secs;
        let link = Link { from: 1, to: 2 };
        let mut limits = BandwidthLimits::default();
        limits.limit(link, NonZeroU32::new(100).unwrap(), seconds(10));
        let mut send = |link, lane, now| {
            let delay = limits.enqueue(link, lane, 300, seconds(now), seconds(4));
            delay.map(|delay| delay.as_secs())
        };
        assert_eq!(send(link, Lane::Log, 0), Some(3));
        assert_eq!(send(link, Lane::Log, 1), Some(5));
        assert_eq!(send(link, Lane::Log, 1), None);
        assert_eq!(send(link, Lane::Snapshot, 1), Some(3));
        assert_eq!(send(link, Lane::Control, 1), Some(0));
        assert_eq!(send(Link { from: 2, to: 1 }, Lane::Log, 1), Some(0));
        assert_eq!(send(link, Lane::Log, 9), Some(1));
        assert_eq!(send(link, Lane::Log, 10), Some(0));
    }
}
