//! Decides when to transfer leadership to the preferred leader, which the operator configures with
//! `prefer_leader`.
//!
//! - The cluster must have been stable for a while: no admin operation was running, and the same
//!   incarnation of the target was ready at every tick.
//! - The target must not prefer another node, or leadership would go round in circles.
//! - Each transfer doubles the wait before the next, so a node that cannot keep leadership does not
//!   disrupt the cluster repeatedly.

use std::time::Duration;

/// How long the cluster must be stable before the first transfer, and the cap on the backoff.
const STABLE_PERIOD_MIN: Duration = Duration::from_secs(5);
const STABLE_PERIOD_MAX: Duration = Duration::from_secs(640);

/// The status that the preferred leader reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferTarget {
    pub(super) node_id: u64,
    pub(super) incarnation: u64,
    /// Whether the target passes its readiness check.
    pub(super) is_ready: bool,
    /// The preferred leader in the target's own configuration.
    pub(super) preferred_leader: Option<u64>,
}

/// Describes a misconfiguration that keeps the preferred leader from ever taking over.
pub(super) fn describe_misconfiguration(
    node: u64,
    is_voter: bool,
    target: Option<TransferTarget>,
) -> Option<String> {
    let problem = match target.and_then(|target| target.preferred_leader) {
        _ if !is_voter => "is not a voter".to_owned(),
        Some(other) if other != node => format!("prefers node {other}"),
        _ => return None,
    };
    Some(format!(
        "the preferred leader, node {node}, {problem}. Set `prefer_leader` to the same voter on \
         all members"
    ))
}

/// The backoff state for transfers to the preferred leader. Times have an arbitrary origin.
#[derive(Debug, Default)]
pub(crate) struct LeaderPreference {
    /// `(start, (term, target's incarnation))` of the current stable period.
    stable_since: Option<(Duration, (u64, u64))>,
    /// The time of the last transfer, and the stable period required before the next.
    last_transfer: Option<(Duration, Duration)>,
}

impl LeaderPreference {
    /// Records one tick, and returns whether to transfer leadership now.
    ///
    /// The target is `None` if it is unreachable or not a voter, or during a membership change.
    pub(super) fn tick(
        &mut self,
        now: Duration,
        term: u64,
        target: Option<TransferTarget>,
    ) -> bool {
        let is_eligible = |target: &TransferTarget| {
            target.is_ready && target.preferred_leader.is_none_or(|node| node == target.node_id)
        };
        let Some(term_and_incarnation) =
            target.filter(is_eligible).map(|target| (term, target.incarnation))
        else {
            self.stable_since = None;
            return false;
        };

        // A new term or a restart of the target starts a new stable period.
        let since = match self.stable_since {
            Some((since, observed)) if observed == term_and_incarnation => since,
            _ => now,
        };
        self.stable_since = Some((since, term_and_incarnation));

        // The backoff resets if the last transfer was long ago.
        let recent_transfer =
            self.last_transfer.filter(|(at, _)| since.saturating_sub(*at) < STABLE_PERIOD_MAX);
        let required_period =
            recent_transfer.map_or(STABLE_PERIOD_MIN, |(_, required_period)| required_period);

        let should_transfer = now.saturating_sub(since) >= required_period;
        if should_transfer {
            self.stable_since = None;
            self.last_transfer = Some((now, STABLE_PERIOD_MAX.min(2 * required_period)));
        }
        should_transfer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELIGIBLE: TransferTarget =
        TransferTarget { node_id: 2, incarnation: 1, is_ready: true, preferred_leader: Some(2) };

    /// Returns the seconds within one minute at which a transfer starts, assuming that none lasts.
    fn transfer_times(target: impl Fn(u64) -> Option<TransferTarget>) -> Vec<u64> {
        let mut preference = LeaderPreference::default();
        (0..60).filter(|at| preference.tick(Duration::from_secs(*at), 1, target(*at))).collect()
    }

    #[test]
    fn repeated_transfers_back_off() {
        assert_eq!(transfer_times(|_| Some(ELIGIBLE)), [5, 16, 37]);
        assert_eq!(
            transfer_times(|_| Some(TransferTarget { preferred_leader: None, ..ELIGIBLE })),
            [5, 16, 37]
        );
    }

    #[test]
    fn no_transfer_to_target_that_prefers_another_node() {
        assert!(
            transfer_times(|_| Some(TransferTarget { preferred_leader: Some(1), ..ELIGIBLE }))
                .is_empty()
        );
    }

    #[test]
    fn no_transfer_to_unstable_target() {
        assert!(transfer_times(|at| (at % 5 != 0).then_some(ELIGIBLE)).is_empty());
        assert!(
            transfer_times(|at| Some(TransferTarget { is_ready: at % 5 != 0, ..ELIGIBLE }))
                .is_empty()
        );
        assert!(
            transfer_times(|at| Some(TransferTarget { incarnation: at / 5, ..ELIGIBLE }))
                .is_empty()
        );
    }

    #[test]
    fn backoff_resets_after_long_pause() {
        let mut preference = LeaderPreference::default();
        for (term, started) in [(1, Duration::ZERO), (3, 2 * STABLE_PERIOD_MAX)] {
            assert!(!preference.tick(started, term, Some(ELIGIBLE)));
            assert!(preference.tick(started + STABLE_PERIOD_MIN, term, Some(ELIGIBLE)));
        }
    }
}
