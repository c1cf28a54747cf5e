//! Exponential backoff for incoming snapshots after the disk fills up.
//!
//! A leader retries about once a second. Each attempt could transfer gigabytes in vain and use up
//! space that the log needs. Only a write reveals whether there is enough space, so some attempts
//! must go through. The number rejected in between roughly doubles after each failure, up to
//! [`REJECTIONS_MAX`].

/// Maximum number of consecutive rejections, which amounts to about a minute.
const REJECTIONS_MAX: u32 = 63;

/// Counts down the transfers to reject before the next attempt.
#[derive(Debug, Default)]
pub(crate) struct DiskFullBackoff {
    /// The last disk-full error, which is repeated in each rejection.
    reason: String,
    /// The length of the current backoff, in rejected attempts.
    rejections: u32,
    /// The number of attempts still to reject.
    remaining_rejections: u32,
}

impl DiskFullBackoff {
    /// Records that a transfer ran out of disk space, and extends the backoff.
    pub(crate) fn on_disk_full(&mut self, reason: String) {
        self.rejections = (2 * self.rejections + 1).min(REJECTIONS_MAX);
        self.remaining_rejections = self.rejections;
        self.reason = reason;
    }

    /// Counts an attempt, and returns the reason if it must be rejected.
    pub(crate) fn take_rejection(&mut self) -> Option<&str> {
        self.remaining_rejections = self.remaining_rejections.checked_sub(1)?;
        Some(&self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_limit() {
        let mut backoff = DiskFullBackoff::default();
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let refused = std::iter::from_fn(|| backoff.take_rejection().map(drop)).count();
            pauses.push(refused);
            backoff.on_disk_full("full".into());
        }
        assert_eq!(pauses, [0, 1, 3, 7, 15, 31, 63, 63]);
    }
}
