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
//! clock](crate::eventual::context::wall_clock) detects steps. A parameter called `last_ms` is the
//! time of the HLC's last timestamp, minus the HLC offset.
//!
//! # Invariants
//!
//! - A clock that disagreed with the majority cannot confirm a later step of another clock, unless
//!   a new sample shows that it is still wrong.
//! - The HLC offset only grows, and with exponential backoff, so persistently wrong clocks cannot
//!   exhaust the timestamp range.
//! - A member proposes an offset only if a majority of clocks agree with its time.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    types::{clock_offset::ClockOffset, ids::NodeId},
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

/// What is known about one peer's wall clock.
#[derive(Debug)]
struct PeerClock {
    measured: ClockOffset,
    /// Overrides `measured` when the clock was wrong but may have been fixed since.
    presumed: Option<ClockOffset>,
    /// Whether the latest sample agreed with the majority when another clock jumped. Such a sample
    /// is not overridden by `presumed`.
    agreed_with_majority: bool,
}

impl PeerClock {
    /// Returns a conservative estimate of how far this clock is ahead of ours.
    fn ahead_ms(&self, wall_ms: u64) -> i64 {
        self.presumed.unwrap_or(self.measured).proven_skew_ms(wall_ms)
    }
}

/// A forward step of the system clock that has not been accepted yet.
#[derive(Debug)]
struct PendingStep {
    /// The local time, without the step, at which the step was noticed.
    noticed_ms: u64,
    /// Whether a peer has answered a request that was sent since then.
    has_fresh_sample: bool,
}

/// Compares the local wall clock with the peers' clocks, and corrects it.
#[derive(Debug, Default)]
pub(super) struct ClockSkew {
    /// How far timestamps may deviate from the majority's wall-clock time.
    max_ms: i64,
    peer_ids: BTreeSet<NodeId>,
    /// The clocks of the peers that have been sampled.
    clocks: BTreeMap<NodeId, PeerClock>,
    pending_step: Option<PendingStep>,
    /// The correction applied to an implausible wall clock until a peer's clock has been sampled.
    correction_ms: i64,
    /// The highest HLC offset seen so far.
    highest_offset_ms: u64,
    /// How often it has increased since startup, to back off further proposals.
    offset_increases: u32,
    /// The wall-clock time at which the last increase was noticed.
    last_increase_ms: u64,
}

impl ClockSkew {
    pub(super) fn new(max_ms: i64, peer_ids: BTreeSet<NodeId>) -> Self {
        Self { max_ms, peer_ids, ..Self::default() }
    }

    /// Replaces the peers, and forgets the clocks of those that were removed.
    pub(super) fn set_peers(&mut self, peer_ids: BTreeSet<NodeId>) {
        self.clocks.retain(|node, _| peer_ids.contains(node));
        if peer_ids.is_empty() {
            // Without peers, the local clock is the only source of time.
            self.correction_ms = 0;
        }
        self.peer_ids = peer_ids;
    }

    /// Returns whether a peer's clock has been sampled.
    pub(super) fn has_sampled(&self, node: NodeId) -> bool {
        self.clocks.contains_key(&node)
    }

    /// Returns the wall-clock time, clamped to the allowed skew around the median of all clocks.
    pub(super) fn corrected_wall_ms(&self, wall_ms: u64, last_ms: u64) -> u64 {
        if self.clocks.is_empty() {
            // No peer has been sampled yet, so use the result of `correct_if_implausible`.
            return wall_ms.saturating_add_signed(self.correction_ms);
        }
        let ahead_ms = self.ahead_of_median_ms(wall_ms, last_ms);
        // Injected bug: trusts a local clock that is far ahead or far behind.
        if bug_injected(if ahead_ms > 0 { Bug::ClockTrusted } else { Bug::SlowClockTrusted }) {
            return wall_ms;
        }
        wall_ms.saturating_add_signed(ahead_ms.clamp(-self.max_ms, self.max_ms) - ahead_ms)
    }

    /// Returns a conservative estimate of how far the local clock is ahead of the median.
    pub(super) fn ahead_of_median_ms(&self, wall_ms: u64, last_ms: u64) -> i64 {
        let offsets = self.clock_offsets(wall_ms);
        // An even number of clocks has two medians. Use the earlier one, unless it has jumped back
        // and would stall the HLC.
        let earlier = offsets[(offsets.len() - 1) / 2];
        let later = offsets[offsets.len() / 2];
        let is_before = |offset: i64, time_ms| wall_ms.saturating_add_signed(offset) < time_ms;
        let has_gone_back = is_before(earlier.saturating_add(HLC_SLACK_MS), last_ms)
            && !is_before(later.saturating_add(HLC_SLACK_MS), last_ms);
        let was_reset =
            is_before(earlier, EARLIEST_PLAUSIBLE_MS) && !is_before(later, EARLIEST_PLAUSIBLE_MS);
        // The offsets say how far each clock is ahead of ours, so negate the median.
        if has_gone_back || was_reset { -later } else { -earlier }
    }

    /// Records a sample of a peer's clock that was requested at `sent_ms` and arrived at `wall_ms`.
    pub(super) fn record_sample(
        &mut self,
        node: NodeId,
        new: ClockOffset,
        sent_ms: u64,
        wall_ms: u64,
        last_ms: u64,
    ) {
        if !self.peer_ids.contains(&node) {
            return;
        }
        // A sample that contradicts the previous one means that the peer's clock has stepped.
        if self.clocks.get(&node).is_some_and(|old| old.measured.discrepancy_ms(new) > self.max_ms)
        {
            self.presume_outliers_fixed(wall_ms, last_ms);
        }

        let mut clock = PeerClock { measured: new, presumed: None, agreed_with_majority: false };
        if let Some(old) = self.clocks.get(&node) {
            clock.measured = old.measured.merge(new);
            // Keep presuming that the clock was fixed only if the new sample is consistent with
            // that and less precise.
            clock.presumed = old.presumed.filter(|presumed| presumed.is_better_than(new));
        }
        self.clocks.insert(node, clock);

        // A delayed response may show an error that the peer's clock lost before the step.
        if let Some(step) = &mut self.pending_step {
            step.has_fresh_sample |= sent_ms >= step.noticed_ms;
        }
    }

    /// Decides whether to accept a step of the system clock. Returns the step in milliseconds once
    /// it is accepted.
    ///
    /// A backward step is accepted immediately. A forward step waits for a fresh sample from a
    /// peer, because the known offsets may be stale or missing, and the HLC cannot move back after
    /// following a wrong clock.
    pub(super) fn accept_step(&mut self, step: Option<i64>, wall_ms: u64) -> Option<i64> {
        let is_forward = step.is_some_and(|step_ms| step_ms > 0);
        if is_forward && !self.peer_ids.is_empty() {
            let new_step = PendingStep { noticed_ms: wall_ms, has_fresh_sample: false };
            if !self.pending_step.get_or_insert(new_step).has_fresh_sample {
                return None;
            }
        }
        self.pending_step = None;
        step
    }

    /// Adjusts the peers' offsets after the local clock stepped from `before_ms` by `step_ms`.
    pub(super) fn on_step(&mut self, before_ms: u64, step_ms: i64, last_ms: u64) {
        if step_ms.saturating_abs() > self.max_ms {
            self.presume_outliers_fixed(before_ms, last_ms);
        }
        for clock in self.clocks.values_mut() {
            clock.measured.on_local_clock_step(step_ms);
            clock.presumed.iter_mut().for_each(|presumed| presumed.on_local_clock_step(step_ms));
        }
    }

    /// Called when any clock steps. Presumes that clocks which disagreed with the majority have
    /// been fixed, until a new sample shows otherwise, so that an old error and a new one cannot
    /// form a false majority. A clock that agreed with the majority at an earlier step keeps its
    /// sample.
    fn presume_outliers_fixed(&mut self, wall_ms: u64, last_ms: u64) {
        let median_ms = -self.ahead_of_median_ms(wall_ms, last_ms);
        let max_ms = self.max_ms.unsigned_abs();
        let is_outlier = |offset: &i64| offset.abs_diff(median_ms) > max_ms;
        let offsets = self.clock_offsets(wall_ms);
        // Without a majority near the median, there is no telling which clocks are wrong.
        if 2 * offsets.iter().filter(|offset| is_outlier(offset)).count() >= offsets.len() {
            return;
        }
        for clock in self.clocks.values_mut() {
            clock.agreed_with_majority |= !is_outlier(&clock.ahead_ms(wall_ms));
            if !clock.agreed_with_majority {
                // Make up an exact sample in which the peer's clock shows the median time.
                let time_ms = wall_ms.saturating_add_signed(median_ms);
                clock.presumed = ClockOffset::from_round_trip(time_ms, wall_ms, wall_ms);
            }
        }
    }

    /// Returns the sorted offsets of all sampled clocks, including 0 for the local one.
    fn clock_offsets(&self, wall_ms: u64) -> Vec<i64> {
        let offsets = self.clocks.values().map(|clock| clock.ahead_ms(wall_ms));
        let mut offsets: Vec<i64> = offsets.chain([0]).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Sets a correction and returns `true` if the wall clock is too far from `last_ms`.
    pub(super) fn correct_if_implausible(&mut self, wall_ms: u64, last_ms: u64) -> bool {
        let elapsed_ms = wall_ms.cast_signed() - last_ms.cast_signed();
        let is_implausible = !(-HLC_SLACK_MS..PLAUSIBLE_DOWNTIME_MS).contains(&elapsed_ms);
        let needs_correction =
            is_implausible && last_ms >= EARLIEST_PLAUSIBLE_MS && !self.peer_ids.is_empty();
        self.correction_ms = if needs_correction { -elapsed_ms } else { 0 };
        needs_correction
    }

    /// Returns a higher HLC offset, if one is needed and allowed now. `hlc_ms` is the time of the
    /// last timestamp, and `hlc_offset_ms` is the current offset.
    pub(super) fn needed_hlc_offset(
        &mut self,
        wall_ms: u64,
        hlc_ms: u64,
        hlc_offset_ms: u64,
    ) -> Option<u64> {
        let corrected_ms = self.corrected_wall_ms(wall_ms, hlc_ms.saturating_sub(hlc_offset_ms));
        if hlc_offset_ms > self.highest_offset_ms {
            self.highest_offset_ms = hlc_offset_ms;
            self.offset_increases += 1;
            self.last_increase_ms = wall_ms;
        }

        let needed_offset_ms = hlc_ms.saturating_sub(corrected_ms);
        let threshold_ms = self.max_ms.saturating_add(HLC_SLACK_MS).unsigned_abs();
        // Injected bug: never proposes an offset, so commands keep seeing a time in the future.
        if needed_offset_ms.saturating_sub(hlc_offset_ms) <= threshold_ms
            || bug_injected(Bug::StampsStayAhead)
        {
            return None;
        }

        // Wait 250 ms, doubled for each increase so far.
        let is_backing_off =
            wall_ms.abs_diff(self.last_increase_ms) < 250 << self.offset_increases.min(32);
        let is_allowed = !is_backing_off
            && corrected_ms >= EARLIEST_PLAUSIBLE_MS
            && needed_offset_ms <= HLC_OFFSET_MAX_MS;
        (is_allowed && self.majority_confirms(corrected_ms, wall_ms)).then_some(needed_offset_ms)
    }

    /// Returns whether recent samples show a majority of the members' clocks close to `time_ms`.
    fn majority_confirms(&self, time_ms: u64, wall_ms: u64) -> bool {
        let tolerance_ms = self.max_ms.saturating_add(SAMPLE_TOLERANCE_MS).unsigned_abs();
        let samples = self.clocks.values().map(|clock| clock.measured);
        let recent = samples.filter(|sample| sample.age_ms(wall_ms) <= SAMPLE_TOLERANCE_MS);
        let times =
            recent.map(|sample| wall_ms.saturating_add_signed(sample.proven_skew_ms(wall_ms)));
        let close = times.chain([wall_ms]).filter(|time| time.abs_diff(time_ms) <= tolerance_ms);
        2 * close.count() > self.peer_ids.len() + 1
    }
}

#[cfg(test)]
mod tests;
