//! Protects the hybrid logical clock (HLC), which orders writes, from wrong wall clocks.
//!
//! The caller supplies the local time and samples of the peers' clocks. Three corrections apply
//! when a timestamp is assigned; existing timestamps never change.
//!
//! - A clock that is far ahead of or behind the median of all clocks is clamped to near the median.
//! - Until it has sampled a peer, a node distrusts its clock if it is behind the last timestamp or
//!   more than a year ahead of it. Time then continues from the last timestamp.
//! - The HLC cannot move backwards, so if a wrong clock has already pushed it far ahead, a member
//!   proposes an *HLC offset* of that size. From that operation on, timestamps are wall-clock time
//!   plus the offset, and [`At::time`](crate::At::time) subtracts it again.
//!
//! A *sample* is a peer's clock reading, taken during an RPC. The [wall
//! clock](crate::eventual::health::wall_clock) detects steps.
//!
//! # Invariants
//!
//! - A clock that disagreed with the majority cannot confirm a later step of another clock, unless
//!   a new sample shows that it is still wrong.
//! - The HLC offset only grows, and with exponential backoff, so persistently wrong clocks cannot
//!   exhaust the timestamp range.
//! - A member proposes an offset only if a majority of clocks agree with its time and every member
//!   can decode the proposal.

use super::{Replica, peer::PeerReplica};
use crate::{
    compat::protocol_version::HLC_OFFSET_PROTOCOL,
    test_hooks::injected_bugs::{Bug, bug_injected},
    types::clock_offset::ClockOffset,
};

/// The HLC may run this far ahead without correction. After each crash it resumes from its ceiling
/// (the persisted upper bound on its timestamps), which puts it up to a second further ahead.
const HLC_SLACK_MS: i64 = 10_000;

/// The longest downtime that a node believes without confirmation from a peer.
const PLAUSIBLE_DOWNTIME_MS: i64 = 365 * 86_400_000;

/// The start of 2020. An earlier time indicates a reset hardware clock.
const EARLIEST_PLAUSIBLE_MS: u64 = 1_577_836_800_000;

/// The maximum age and extra deviation of a peer's clock sample for it to confirm the local time.
const SAMPLE_TOLERANCE_MS: i64 = 2_000;

/// The maximum HLC offset, about 2,200 years. More would leave too little timestamp range.
const HLC_OFFSET_MAX_MS: u64 = 1 << 46;

/// Tracks increases of the HLC offset since startup, to back off further proposals.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HlcOffsetBackoff {
    /// The highest offset seen so far.
    hlc_offset_ms: u64,
    increases: u32,
    /// The wall-clock time at which the last increase was noticed.
    last_increase_ms: u64,
}

impl Replica {
    /// Returns the agreed offset of the HLC from wall-clock time.
    pub(crate) fn hlc_offset_ms(&self) -> u64 {
        self.tentative.current().applier.hlc_offset_ms()
    }

    /// Returns the physical time for the HLC: the corrected wall-clock time plus the HLC offset.
    pub(crate) fn hlc_physical_ms(&self, wall_ms: u64) -> u64 {
        self.corrected_wall_ms(wall_ms).saturating_add(self.hlc_offset_ms())
    }

    /// Returns the wall-clock time, clamped to the allowed skew around the median of all clocks.
    pub(crate) fn corrected_wall_ms(&self, wall_ms: u64) -> u64 {
        if self.peers.values().all(|peer| peer.clock_offset.is_none()) {
            // No peer has been sampled yet, so use the result of `correct_implausible_clock`.
            return wall_ms.saturating_add_signed(self.clock_correction_ms);
        }
        let ahead_ms = self.ahead_of_median_ms(wall_ms);
        let max_ms = self.config.clock_skew_max_ms;
        // Injected bug: trusts a local clock that is far ahead or far behind.
        if bug_injected(if ahead_ms > 0 { Bug::ClockTrusted } else { Bug::SlowClockTrusted }) {
            return wall_ms;
        }
        wall_ms.saturating_add_signed(ahead_ms.clamp(-max_ms, max_ms) - ahead_ms)
    }

    /// Returns a conservative estimate of how far the local clock is ahead of the median.
    pub(crate) fn ahead_of_median_ms(&self, wall_ms: u64) -> i64 {
        let offsets = self.clock_offsets(wall_ms);
        // An even number of clocks has two medians. Use the earlier one, unless it has jumped back
        // and would stall the HLC.
        let earlier = offsets[(offsets.len() - 1) / 2];
        let later = offsets[offsets.len() / 2];
        let last_ms = self.clock.last().wall_ms().saturating_sub(self.hlc_offset_ms());
        let is_before = |offset: i64, time_ms| wall_ms.saturating_add_signed(offset) < time_ms;
        let has_gone_back = is_before(earlier.saturating_add(HLC_SLACK_MS), last_ms)
            && !is_before(later.saturating_add(HLC_SLACK_MS), last_ms);
        let was_reset =
            is_before(earlier, EARLIEST_PLAUSIBLE_MS) && !is_before(later, EARLIEST_PLAUSIBLE_MS);
        // The offsets say how far each clock is ahead of ours, so negate the median.
        if has_gone_back || was_reset { -later } else { -earlier }
    }

    /// Records that a peer's clock showed `peer_ms` between the local times `sent_ms` and
    /// `received_ms`. Both must reflect all accepted steps of the local clock.
    pub(crate) fn record_clock_sample(
        &mut self,
        node: u64,
        peer_ms: u64,
        sent_ms: u64,
        received_ms: u64,
    ) {
        let Some(new) = ClockOffset::from_round_trip(peer_ms, sent_ms, received_ms) else { return };
        let Some(old) = self.peers.get(&node).map(|peer| peer.clock_offset) else { return };
        // A sample that contradicts the previous one means that the peer's clock has stepped.
        if old.is_some_and(|old| old.discrepancy_ms(new) > self.config.clock_skew_max_ms) {
            self.presume_outliers_fixed(received_ms);
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.clock_offset = Some(old.map_or(new, |old| old.merge(new)));
            // Keep presuming that the clock was fixed only if the new sample is consistent with
            // that and less precise.
            peer.presumed_offset =
                peer.presumed_offset.filter(|presumed| presumed.is_better_than(new));
            peer.agreed_with_majority = false;
        }
        self.clock_sample_count += 1;
    }

    /// Decides whether to accept a step of the system clock. Returns the step in milliseconds once
    /// it is accepted.
    ///
    /// A backward step is accepted immediately. A forward step waits for a fresh sample from a
    /// peer, because the known offsets may be stale or missing, and the HLC cannot move back after
    /// following a wrong clock.
    pub(crate) fn accept_clock_step(&mut self, step: Option<i64>) -> Option<i64> {
        let is_forward = step.is_some_and(|step_ms| step_ms > 0);
        if is_forward && !self.peers.is_empty() {
            let samples_at_step = *self.samples_at_step.get_or_insert(self.clock_sample_count);
            if self.clock_sample_count <= samples_at_step {
                return None; // No peer has been sampled since the step.
            }
        }
        self.samples_at_step = None;
        step
    }

    /// Adjusts the peers' offsets after the local clock stepped from `before_ms` by `step_ms`.
    pub(crate) fn on_clock_step(&mut self, before_ms: u64, step_ms: i64) {
        if step_ms.saturating_abs() > self.config.clock_skew_max_ms {
            self.presume_outliers_fixed(before_ms);
        }
        self.peers
            .values_mut()
            .flat_map(|peer| peer.clock_offset.iter_mut().chain(&mut peer.presumed_offset))
            .for_each(|o| o.on_local_clock_step(step_ms));
    }

    /// Called when any clock steps. Presumes that clocks which disagreed with the majority have
    /// been fixed, until a new sample shows otherwise, so that an old error and a new one cannot
    /// form a false majority. A clock that agreed with the majority at an earlier step keeps its
    /// sample.
    fn presume_outliers_fixed(&mut self, wall_ms: u64) {
        let median_ms = -self.ahead_of_median_ms(wall_ms);
        let max_ms = self.config.clock_skew_max_ms.unsigned_abs();
        let is_outlier = |offset: &i64| offset.abs_diff(median_ms) > max_ms;
        let offsets = self.clock_offsets(wall_ms);
        // Without a majority near the median, there is no telling which clocks are wrong.
        if 2 * offsets.iter().filter(|offset| is_outlier(offset)).count() >= offsets.len() {
            return;
        }
        for peer in self.peers.values_mut() {
            let Some(offset) = peer.ahead_ms(wall_ms) else { continue };
            peer.agreed_with_majority |= !is_outlier(&offset);
            if !peer.agreed_with_majority {
                // Make up an exact sample in which the peer's clock shows the median time.
                let time_ms = wall_ms.saturating_add_signed(median_ms);
                peer.presumed_offset = ClockOffset::from_round_trip(time_ms, wall_ms, wall_ms);
            }
        }
    }

    /// Returns the sorted offsets of all sampled clocks, including 0 for the local one.
    fn clock_offsets(&self, wall_ms: u64) -> Vec<i64> {
        let offsets = self.peers.values().filter_map(|peer| peer.ahead_ms(wall_ms));
        let mut offsets: Vec<i64> = offsets.chain([0]).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Compares the wall clock with the last timestamp, at startup or after a step. If the clock is
    /// implausible, sets a correction and returns `true`.
    pub(crate) fn correct_implausible_clock(&mut self, wall_ms: u64) -> bool {
        let last_ms = self.clock.last().wall_ms().saturating_sub(self.hlc_offset_ms());
        let elapsed_ms = wall_ms.cast_signed() - last_ms.cast_signed();
        let is_implausible = !(-HLC_SLACK_MS..PLAUSIBLE_DOWNTIME_MS).contains(&elapsed_ms);
        let needs_correction =
            is_implausible && last_ms >= EARLIEST_PLAUSIBLE_MS && !self.peers.is_empty();
        self.clock_correction_ms = if needs_correction { -elapsed_ms } else { 0 };
        needs_correction
    }

    /// Returns the HLC offset that this member should propose before its next command, if any.
    pub(crate) fn next_hlc_offset(&mut self, wall_ms: u64) -> Option<u64> {
        let corrected_ms = self.corrected_wall_ms(wall_ms);
        let hlc_offset_ms = self.hlc_offset_ms();
        let backoff = &mut self.offset_backoff;
        if hlc_offset_ms > backoff.hlc_offset_ms {
            *backoff = HlcOffsetBackoff {
                hlc_offset_ms,
                increases: backoff.increases + 1,
                last_increase_ms: wall_ms,
            };
        }
        let needed_offset_ms = self.clock.last().wall_ms().saturating_sub(corrected_ms);
        let threshold_ms =
            self.config.clock_skew_max_ms.saturating_add(HLC_SLACK_MS).unsigned_abs();
        // Injected bug: never proposes an offset, so commands keep seeing a time in the future.
        if needed_offset_ms.saturating_sub(hlc_offset_ms) <= threshold_ms
            || bug_injected(Bug::StampsStayAhead)
        {
            return None;
        }
        // Wait 250 ms, doubled for each increase so far.
        let is_backing_off =
            wall_ms.abs_diff(backoff.last_increase_ms) < 250 << backoff.increases.min(32);
        let is_allowed = !is_backing_off
            && corrected_ms >= EARLIEST_PLAUSIBLE_MS
            && needed_offset_ms <= HLC_OFFSET_MAX_MS
            && self.cluster_version().is_some()
            && self.peers.values().all(|peer| peer.protocol_version >= HLC_OFFSET_PROTOCOL);
        (is_allowed && self.majority_confirms(corrected_ms, wall_ms)).then_some(needed_offset_ms)
    }

    /// Returns whether recent samples show a majority of the members' clocks close to `time_ms`.
    fn majority_confirms(&self, time_ms: u64, wall_ms: u64) -> bool {
        let peer_time = |peer: &PeerReplica| {
            let clock =
                peer.clock_offset.filter(|clock| clock.age_ms(wall_ms) <= SAMPLE_TOLERANCE_MS)?;
            Some(wall_ms.saturating_add_signed(clock.proven_skew_ms(wall_ms)))
        };
        let tolerance_ms =
            self.config.clock_skew_max_ms.saturating_add(SAMPLE_TOLERANCE_MS).unsigned_abs();
        let clocks = self.peers.values().filter_map(peer_time).chain([wall_ms]);
        2 * clocks.filter(|peer_time| peer_time.abs_diff(time_ms) <= tolerance_ms).count()
            > self.peers.len() + 1
    }
}

#[cfg(test)]
mod tests;
