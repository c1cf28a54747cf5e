//! Connects [`ClockSkew`](super::clock_skew::ClockSkew) to the node's HLC and replicated state.
//!
//! `ClockSkew` has the rules, and judges the wall clocks partly by the time of the last timestamp.
//! The methods here supply that time.

use super::ProtocolState;
use crate::types::clock_offset::ClockOffset;

impl ProtocolState {
    /// Returns the agreed offset of the HLC from wall-clock time.
    pub(crate) fn hlc_offset_ms(&self) -> u64 {
        self.tentative.current().applier.hlc_offset_ms()
    }

    /// Returns the wall-clock time that the last timestamp stands for.
    fn last_ms(&self) -> u64 {
        self.clock.last().wall_ms().saturating_sub(self.hlc_offset_ms())
    }

    /// Returns the physical time for the HLC: the corrected wall-clock time plus the HLC offset.
    pub(crate) fn hlc_physical_ms(&self, wall_ms: u64) -> u64 {
        self.corrected_wall_ms(wall_ms).saturating_add(self.hlc_offset_ms())
    }

    /// Returns the wall-clock time, clamped to the allowed skew around the median of all clocks.
    pub(crate) fn corrected_wall_ms(&self, wall_ms: u64) -> u64 {
        self.skew.corrected_wall_ms(wall_ms, self.last_ms())
    }

    /// Returns a conservative estimate of how far the local clock is ahead of the median.
    pub(crate) fn ahead_of_median_ms(&self, wall_ms: u64) -> i64 {
        self.skew.ahead_of_median_ms(wall_ms, self.last_ms())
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
        if let Some(sample) = ClockOffset::from_round_trip(peer_ms, sent_ms, received_ms) {
            self.skew.record_sample(node, sample, sent_ms, received_ms, self.last_ms());
        }
    }

    /// Decides whether to accept a step of the system clock. Returns the step in milliseconds once
    /// it is accepted.
    pub(crate) fn accept_clock_step(&mut self, step: Option<i64>, wall_ms: u64) -> Option<i64> {
        self.skew.accept_step(step, wall_ms)
    }

    /// Records that the local clock stepped from `before_ms` by `step_ms`.
    pub(crate) fn on_clock_step(&mut self, before_ms: u64, step_ms: i64) {
        self.skew.on_step(before_ms, step_ms, self.last_ms());
    }

    /// Compares the wall clock with the last timestamp, at startup or after a step. If the clock is
    /// implausible, sets a correction and returns `true`.
    pub(crate) fn correct_implausible_clock(&mut self, wall_ms: u64) -> bool {
        self.skew.correct_if_implausible(wall_ms, self.last_ms())
    }

    /// Returns the HLC offset that this member should propose before its next command, if any.
    pub(crate) fn next_hlc_offset(&mut self, wall_ms: u64) -> Option<u64> {
        let hlc_ms = self.clock.last().wall_ms();
        let offset_ms = self.skew.needed_hlc_offset(wall_ms, hlc_ms, self.hlc_offset_ms())?;
        debug_assert!(offset_ms > self.hlc_offset_ms(), "the HLC offset only grows");

        // A cluster's first operation must be the one that sets its version.
        self.cluster_version().is_some().then_some(offset_ms)
    }
}
