//! The time that stamps follow.
//!
//! Owns what is known of the other clocks, and three corrections of this node's clock. They apply when a command is accepted, and never later.
//! - A clock that is far from most others, ahead or behind, goes by those.
//! - A node that has read no other clock since its start doubts its own, if that has gone back or has leapt by a year. Its time
//!   then goes on from its last stamp.
//! - Stamps cannot go back. If a wrong date has moved them far ahead, a member proposes the *lead*: how far. From that place in
//!   the order on, stamps follow the clocks plus the lead, and [`At::time`](crate::At::time) is the stamp minus the lead.
//!
//! Invariants
//! - A clock that most others contradicted does not vouch for a later jump of another clock, until a new reading shows that it is still wrong.
//! - The lead only grows, and ever more rarely. So clocks that stay wrong do not use the stamps up.
//! - A member proposes a lead only while most members' clocks agree with its time, and every member can read the proposal.
//!
//! Does not: read a clock.

use super::{Replica, peer::Peer};
use crate::base::{
    offset::Offset,
    plant::{Bug, planted},
};

/// Stamps that are ahead by less are left alone: each restart after a crash adds a second.
const FAR_MS: i64 = 10_000;

/// A node that is alone does not believe that it was off for longer.
const LEAP_MS: i64 = 365 * 86_400_000;

/// 2020. A clock without a battery shows an earlier date.
const EARLIEST_MS: u64 = 1_577_836_800_000;

/// A member's clock vouches for this one if it was read so recently, and differs by no more.
const RECENT_MS: i64 = 2_000;

/// A larger lead would leave too few stamps. It is 2,200 years.
const LEAD_MAX_MS: u64 = 1 << 46;

/// The first format of members that read a lead.
const READS_LEAD: u16 = 11;

/// How the lead has grown since this node started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Growth {
    lead_ms: u64,
    times: u32,
    last_ms: u64,
}

impl Replica {
    /// How far stamps are ahead of the clocks, as the members have agreed.
    pub(crate) fn lead_ms(&self) -> u64 {
        self.tail.current().applier.lead_ms()
    }

    /// The time by which stamps are given.
    pub(crate) fn stamp_ms(&self, wall_ms: u64) -> u64 {
        self.fair_ms(wall_ms).saturating_add(self.lead_ms())
    }

    /// The date, as well as this node knows it.
    pub(crate) fn fair_ms(&self, wall_ms: u64) -> u64 {
        if self.peers.values().all(|peer| peer.clock.is_none()) {
            return wall_ms.saturating_add_signed(self.doubt_ms);
        }
        let (ahead_ms, max_ms) = (self.ahead_ms(wall_ms), self.limits.ahead_max_ms);
        let trusted = planted(if ahead_ms > 0 { Bug::ClockTrusted } else { Bug::SlowClockTrusted });
        match trusted {
            true => wall_ms,
            false => wall_ms.saturating_add_signed(ahead_ms.clamp(-max_ms, max_ms) - ahead_ms),
        }
    }

    /// How far this clock is ahead of most others', at least.
    pub(crate) fn ahead_ms(&self, wall_ms: u64) -> i64 {
        let offsets = self.offsets(wall_ms);
        // Of an even number, the earlier half counts, unless time would then stand still.
        let (earlier, later) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        let last_ms = self.clock.last().wall_ms().saturating_sub(self.lead_ms());
        let is_past = |offset: i64, date_ms| wall_ms.saturating_add_signed(offset) < date_ms;
        let has_gone_back = is_past(earlier.saturating_add(FAR_MS), last_ms)
            && !is_past(later.saturating_add(FAR_MS), last_ms);
        let has_no_battery = is_past(earlier, EARLIEST_MS) && !is_past(later, EARLIEST_MS);
        if has_gone_back || has_no_battery { -later } else { -earlier }
    }

    /// Takes note of a clock that was read between two moments. Both are dated as this clock is set now.
    pub(crate) fn measure(&mut self, node: u64, theirs_ms: u64, asked_ms: u64, answered_ms: u64) {
        let Some(new) = Offset::measured(theirs_ms, asked_ms, answered_ms) else { return };
        let Some(old) = self.peers.get(&node).map(|peer| peer.clock) else { return };
        if old.is_some_and(|old| old.surely_apart_ms(new) > self.limits.ahead_max_ms) {
            self.presume_corrected(answered_ms);
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.clock = Some(old.map_or(new, |old| old.or(new)));
            peer.presumed = peer.presumed.filter(|presumed| presumed.outweighs(new));
            peer.was_right = false;
        }
        self.measured += 1;
    }

    /// Whether to go by this clock, if it `was_set` by so much. Forward only once another member's was read since: what is known of
    /// theirs may be older than their own mistakes, or nothing yet.
    pub(crate) fn is_to_follow(&mut self, was_set: Option<i64>) -> Option<i64> {
        let Some(by_ms) = was_set.filter(|by_ms| *by_ms > 0 && !self.peers.is_empty()) else {
            self.measured_before = None;
            return was_set;
        };
        let before = *self.measured_before.get_or_insert(self.measured);
        (self.measured > before).then(|| {
            self.measured_before = None;
            by_ms
        })
    }

    /// This clock showed `before_ms`, and was set forward by so much, or back.
    pub(crate) fn clock_was_set(&mut self, before_ms: u64, by_ms: i64) {
        if by_ms.saturating_abs() > self.limits.ahead_max_ms {
            self.presume_corrected(before_ms);
        }
        self.peers
            .values_mut()
            .flat_map(|peer| peer.clock.iter_mut().chain(&mut peer.presumed))
            .for_each(|o| o.own_was_set(by_ms));
    }

    /// A clock was set. Clocks that most others contradicted may be right by now, so they count as right until a reading says otherwise.
    /// Otherwise, an old mistake and the new one would be a majority. A clock that only later jumps outvoted keeps its reading.
    fn presume_corrected(&mut self, wall_ms: u64) {
        let (most_ms, max_ms) = (-self.ahead_ms(wall_ms), self.limits.ahead_max_ms.unsigned_abs());
        let is_far = |offset: &i64| offset.abs_diff(most_ms) > max_ms;
        let offsets = self.offsets(wall_ms);
        if 2 * offsets.iter().filter(|offset| is_far(offset)).count() >= offsets.len() {
            return;
        }
        for peer in self.peers.values_mut() {
            let Some(offset) = peer.ahead_ms(wall_ms) else { continue };
            peer.was_right |= !is_far(&offset);
            if !peer.was_right {
                let date_ms = wall_ms.saturating_add_signed(most_ms);
                peer.presumed = Offset::measured(date_ms, wall_ms, wall_ms);
            }
        }
    }

    /// How far each clock that was read is ahead of this one, which is among them. The earliest comes first.
    fn offsets(&self, wall_ms: u64) -> Vec<i64> {
        let offsets = self.peers.values().filter_map(|peer| peer.ahead_ms(wall_ms));
        let mut offsets: Vec<i64> = offsets.chain([0]).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Compares the clock with the last stamp, after a start or after the clock was set. Returns whether the clock is doubted.
    pub(crate) fn check_clock(&mut self, wall_ms: u64) -> bool {
        let last_ms = self.clock.last().wall_ms().saturating_sub(self.lead_ms());
        let passed_ms = wall_ms.cast_signed() - last_ms.cast_signed();
        let is_odd = !(-FAR_MS..LEAP_MS).contains(&passed_ms);
        let is_doubted = is_odd && last_ms >= EARLIEST_MS && !self.peers.is_empty();
        self.doubt_ms = if is_doubted { -passed_ms } else { 0 };
        is_doubted
    }

    /// The lead that this member should propose before it accepts a command.
    pub(crate) fn lead_wanted(&mut self, wall_ms: u64) -> Option<u64> {
        let (fair_ms, lead_ms) = (self.fair_ms(wall_ms), self.lead_ms());
        let growth = &mut self.growth;
        if lead_ms > growth.lead_ms {
            *growth = Growth { lead_ms, times: growth.times + 1, last_ms: wall_ms };
        }
        let wanted_ms = self.clock.last().wall_ms().saturating_sub(fair_ms);
        let far_ms = self.limits.ahead_max_ms.saturating_add(FAR_MS).unsigned_abs();
        if wanted_ms.saturating_sub(lead_ms) <= far_ms || planted(Bug::StampsStayAhead) {
            return None;
        }
        let rests = wall_ms.abs_diff(growth.last_ms) < 250 << growth.times.min(32);
        let may = !rests
            && fair_ms >= EARLIEST_MS
            && wanted_ms <= LEAD_MAX_MS
            && self.version().is_some()
            && self.peers.values().all(|peer| peer.reads >= READS_LEAD);
        (may && self.most_agree(fair_ms, wall_ms)).then_some(wanted_ms)
    }

    /// Whether more than half of all members' clocks show this date now.
    fn most_agree(&self, date_ms: u64, wall_ms: u64) -> bool {
        let shown = |peer: &Peer| {
            let clock = peer.clock.filter(|clock| clock.age_ms(wall_ms) <= RECENT_MS)?;
            Some(wall_ms.saturating_add_signed(clock.surely_ahead_ms(wall_ms)))
        };
        let near_ms = self.limits.ahead_max_ms.saturating_add(RECENT_MS).unsigned_abs();
        let clocks = self.peers.values().filter_map(shown).chain([wall_ms]);
        2 * clocks.filter(|shown| shown.abs_diff(date_ms) <= near_ms).count() > self.peers.len() + 1
    }
}

#[cfg(test)]
#[path = "time_test.rs"]
mod tests;
