//! Tracks the age of idempotency keys, in cluster time.
//!
//! Instead of storing a timestamp with every key, [`ExpiryIndex`] samples the time at a few log
//! positions. The session table uses it to tell which keys are old enough to evict. A key is never
//! evicted before its retention period ends.
//!
//! Both the time and the retention policy ([`KeyRetention`]) come from the log, so all members
//! evict the same keys.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::time::Time;

/// The number of samples per retention period. A key may be retained for up to one sampling
/// interval longer than its period.
const SAMPLES_PER_PERIOD: u32 = 64;

/// Returns when the sample from `sampled_at` expires. A sample covers the keys of one interval, so
/// it expires when the last of them does.
pub(crate) fn sample_expiry(sampled_at: Time, period: Duration) -> Time {
    sampled_at + period + period / SAMPLES_PER_PERIOD
}

/// The minimum retention period of idempotency keys, and their memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyRetention {
    pub(crate) period: Duration,
    /// Unlimited, except in entries from `7095c113` and earlier builds. A member measures this
    /// against its own responses, so a limit makes different application versions evict different
    /// keys.
    pub(crate) bytes_max: u64,
}

impl KeyRetention {
    /// Packs the policy into a proposal's header word: the period in milliseconds in the low 32
    /// bits, and the budget in KiB in the high 32 bits. The result is never 0, which means "unset".
    pub(crate) fn to_word(self) -> u64 {
        let ms = u32::try_from(self.period.as_millis()).unwrap_or(u32::MAX).max(1);
        let kib = u32::try_from(self.bytes_max >> 10).unwrap_or(u32::MAX).max(1);
        u64::from(ms) | u64::from(kib) << 32
    }

    /// Unpacks the result of [`to_word`](Self::to_word). Returns `None` for 0.
    pub(crate) fn from_word(word: u64) -> Option<Self> {
        let ms = word & u64::from(u32::MAX);
        let kib = word >> 32;
        (word != 0).then_some(Self { period: Duration::from_millis(ms), bytes_max: kib << 10 })
    }
}

/// Samples of the cluster time by log position, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ExpiryIndex(VecDeque<(u64, Time)>);

impl ExpiryIndex {
    /// Returns whether time-based retention has taken effect, which it does with the first sample.
    pub(crate) fn is_active(&self) -> bool {
        !self.0.is_empty()
    }

    /// Records that position `position` was applied at `now`. Returns the first position whose key
    /// is still within the retention period `period`; earlier keys may be evicted.
    pub(crate) fn advance(&mut self, position: u64, now: Time, period: Duration) -> u64 {
        while self
            .0
            .front()
            .is_some_and(|(_, sampled_at)| sample_expiry(*sampled_at, period) <= now)
        {
            self.0.pop_front();
        }
        if self
            .0
            .back()
            .is_none_or(|(_, sampled_at)| *sampled_at + period / SAMPLES_PER_PERIOD <= now)
        {
            self.0.push_back((position, now));
        }
        self.0.front().map_or(position, |(first, _)| *first)
    }

    /// Returns the time of the oldest sample, unless the key at `position` precedes it and so may be
    /// evicted. Otherwise the key is retained at least until [that sample expires](sample_expiry).
    pub(crate) fn retained_since(&self, position: u64) -> Option<Time> {
        let (retain_from, sampled_at) = *self.0.front()?;
        (position >= retain_from).then_some(sampled_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_expire_shortly_after_retention_period() {
        let (mut expiry, minute, mut peak_samples) =
            (ExpiryIndex::default(), Duration::from_mins(1), 0);
        // One key every 100 ms.
        for position in 0..3_000 {
            let now = Time::from_millis(position * 100);
            let retain_from = expiry.advance(position, now, minute);
            assert!(retain_from <= position.saturating_sub(600), "{retain_from} of {position}");
            assert!(retain_from + 630 >= position, "{retain_from} of {position}");
            peak_samples = peak_samples.max(expiry.0.len());
            assert!(sample_expiry(expiry.retained_since(retain_from).unwrap(), minute) > now);
            assert!(retain_from == 0 || expiry.retained_since(retain_from - 1).is_none());
        }
        let later = Time::from_millis(400_000);
        assert_eq!(expiry.advance(3_000, later, minute), 3_000, "all keys have expired");
        assert!(peak_samples <= 68, "{peak_samples}");
    }

    #[test]
    fn retention_round_trips_through_word() {
        let retention = KeyRetention { period: Duration::from_mins(1), bytes_max: 256 << 20 };
        assert_eq!(KeyRetention::from_word(retention.to_word()), Some(retention));
        assert_eq!(KeyRetention::from_word(0), None);
        assert_ne!(KeyRetention { period: Duration::ZERO, bytes_max: 0 }.to_word(), 0);
    }
}
