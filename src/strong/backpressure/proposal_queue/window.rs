//! Decides how much work Raft may have, and when the leader is overloaded.
//!
//! The [`Window`] has two limits. The one in commands follows the speed of `apply`; see
//! [`ApplyWindow`](crate::strong::stats::apply_window::ApplyWindow). The one in bytes
//! follows the rate at which entries commit, which a thin link or a slow disk limits.
//!
//! Both are estimates, so a full window only delays writes. An overload is proven once a window's
//! worth of delayed writes has expired in a short time, while entries completed and the queue did
//! not drain. The leader then *sheds* load: it keeps half a window waiting, and rejects the rest at
//! once. A stall, or a burst that clears in time, therefore starts no shedding.
//!
//! Cancellations prove nothing, because the other callers may still be served in time. They only
//! change the [`Order`].
//!
//! Rejections do not show whether the overload lasts, because a fixed number of callers who could
//! all be served in time keep coming back too. So the leader regularly stops shedding for a
//! [`SheddingPause`].

use std::{
    ops::{Add, AddAssign, SubAssign},
    time::Duration,
};

use crate::{
    command::proposal::Proposal,
    strong::stats::apply_window::{Pace, WORK_MAX},
};

/// How long the bytes in the window take to commit. This includes the fsync and the round trip, so
/// it is far above both, or they would close the window.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);

const INITIAL_BYTES: usize = 1 << 20;
const BYTES_MIN: usize = 1 << 18;

/// How many entries share a window, so that some replicate while another is applied.
const ENTRIES_PER_WINDOW: usize = 4;

/// How long shedding continues after the last rejection, in microseconds.
const SHEDDING_US: u64 = 1_000_000;

/// The period within which losses add up to a proof of overload, in microseconds.
const LOSS_PERIOD_US: u64 = 2_000_000;

/// How long shedding continues before a [`SheddingPause`], and its minimum length, in microseconds.
const PAUSE_US: u64 = 5_000_000;

/// How long a queue counts as growing after its latest peak, in microseconds.
const GROWTH_US: u64 = 500_000;

/// How long before its deadline a held write expires. The rest is for the window and the reply.
const DEADLINE_MARGIN: Duration = Duration::from_secs(1);

/// A hold time whose expiry is a sign of overload, even if other writes can wait for longer.
const PATIENT_HOLD_TIME: Duration = Duration::from_millis(3_500);

/// An amount of proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Work {
    /// The number of proposals that reach the application's `apply`.
    pub(super) commands: usize,
    pub(super) bytes: usize,
}

impl Work {
    pub(super) fn of(proposals: &[Proposal]) -> Self {
        Self {
            commands: proposals.iter().filter(|proposal| !proposal.command().is_empty()).count(),
            bytes: proposals.iter().map(|proposal| proposal.bytes().len()).sum(),
        }
    }

    /// How many places this takes in the queue.
    pub(super) fn turns(self) -> u64 {
        self.commands.max(1) as u64
    }

    /// Whether this keeps the cluster busy for [`WORK_MAX`], given the size of the `window`.
    fn fills(self, window: Work) -> bool {
        const SHARE: usize = (COMMIT_TIME_MAX.as_millis() / WORK_MAX.as_millis()) as usize;
        self.commands >= window.commands || self.bytes >= window.bytes / SHARE
    }
}

impl Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { commands: self.commands + other.commands, bytes: self.bytes + other.bytes }
    }
}

impl AddAssign for Work {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Work {
    fn sub_assign(&mut self, other: Self) {
        self.commands -= other.commands;
        self.bytes -= other.bytes;
    }
}

/// The limit of the window that holds a submission back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Commands,
    Bytes,
}

/// How the leader currently responds to overload.
#[derive(Debug)]
enum Overload {
    /// Writes wait until they expire. Enough expiries start the shedding.
    Normal,
    /// Excess writes are rejected. Each rejection postpones `until_us`, up to `pause_at_us`.
    Shedding { until_us: u64, pause_at_us: u64 },
    /// Writes wait again, to show whether the overload lasts.
    Paused(SheddingPause),
}

/// A pause in the shedding, in which the queue may grow. Shedding resumes as soon as the queue is
/// too long to clear in half a deadline, because waiting for expiries would delay the rejections.
#[derive(Debug, Default)]
struct SheddingPause {
    started_us: u64,
    /// Since when the queue has been behind, and how many commands had completed then.
    behind_since: Option<(u64, u64)>,
    /// The most commands that have been waiting or in flight.
    peak: usize,
    /// Until then the newest writes go first. A fixed number of callers soon stops the growth.
    growing_until_us: u64,
}

/// The submissions that are waiting.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) commands: usize,
    pub(super) longest_wait: Duration,
    /// The time until the last one expires.
    pub(super) hold_time_left: Duration,
}

impl SheddingPause {
    fn is_growing(&self, now_us: u64) -> bool {
        now_us < self.growing_until_us
    }

    fn has_passed(&self, now_us: u64) -> bool {
        now_us >= self.started_us + PAUSE_US && !self.is_growing(now_us)
    }

    /// Whether `backlog` is too long for the pace that the queue has had. The window is no measure
    /// of that, because one slow command shrinks it.
    fn fails(&mut self, backlog: &Backlog, in_flight: Work, completed: u64, now_us: u64) -> bool {
        if backlog.commands + in_flight.commands > self.peak {
            self.peak = backlog.commands + in_flight.commands;
            self.growing_until_us = now_us + GROWTH_US;
        }
        if backlog.longest_wait < WORK_MAX {
            self.behind_since = None;
            return false;
        }

        let (since_us, completed_then) = *self.behind_since.get_or_insert((now_us, completed));
        // Entries commit in bursts, so those in flight may all be about to finish.
        let served = completed - completed_then + in_flight.turns();
        let time_to_clear =
            Duration::from_micros((now_us - since_us) * backlog.commands as u64 / served);
        let half_deadline = (backlog.hold_time_left + DEADLINE_MARGIN) / 2;
        is_long_ago(since_us, now_us) && time_to_clear > half_deadline.min(backlog.hold_time_left)
    }
}

/// The work that has recently waited in vain.
#[derive(Debug, Default)]
struct Losses {
    work: Work,
    since_us: u64,
}

impl Losses {
    /// Adds `work`, and returns whether the losses fill the `window`. They must also have lasted,
    /// because the window needs a moment to grow again after a slow command.
    fn record(&mut self, work: Work, window: Work, now_us: u64) -> bool {
        if self.work == Work::default() || now_us > self.since_us + LOSS_PERIOD_US {
            *self = Self { work: Work::default(), since_us: now_us };
        }
        self.work += work;
        self.work.fills(window) && is_long_ago(self.since_us, now_us)
    }
}

/// The work that Raft has, and may have. Times are microseconds of uptime.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) size: Work,
    pub(super) pace: Pace,
    pub(super) in_flight: Work,
    /// The total number of commands that have a result.
    pub(super) completed: u64,
    /// When a sweep last saw `completed` change, and its value then.
    progress_us: u64,
    completed_at_progress: u64,
    /// Reset when the queue drains, and when shedding starts.
    expired: Losses,
    cancelled: Losses,
    /// Until then, callers count as giving up early. This is independent of `overload`.
    cancelling_until_us: u64,
    overload: Overload,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: Work { commands: usize::MAX, bytes: INITIAL_BYTES },
            pace: Pace::default(),
            in_flight: Work::default(),
            completed: 0,
            progress_us: 0,
            completed_at_progress: 0,
            expired: Losses::default(),
            cancelled: Losses::default(),
            cancelling_until_us: 0,
            overload: Overload::Normal,
        }
    }
}

impl Window {
    /// Returns the limit that `next` must wait for. Work that exceeds the whole window goes alone.
    pub(super) fn limit_for(&self, next: Work) -> Option<Limit> {
        if self.pace.has_trials && next.commands > 1 {
            // As many commands leave the window during the trial. Without this overlap, batches
            // that go alone would get half of the throughput.
            let commands = self.in_flight.commands.saturating_sub(next.commands - 1);
            return self.limit_at(Work { commands, ..self.in_flight + next }, next);
        }
        self.exceeded_limit(next)
    }

    /// Returns the limit that `more` would exceed if it were in flight too.
    pub(super) fn exceeded_limit(&self, more: Work) -> Option<Limit> {
        self.limit_at(self.in_flight + more, more)
    }

    fn limit_at(&self, total: Work, next: Work) -> Option<Limit> {
        if self.in_flight.commands == 0 || next.commands == 0 {
            None
        } else if total.commands > self.size.commands.saturating_add(self.pace.extra_commands) {
            Some(Limit::Commands)
        } else if total.bytes > self.size.bytes {
            Some(Limit::Bytes)
        } else {
            None
        }
    }

    /// Shortens `hold_time` if `work` needs more than [`DEADLINE_MARGIN`] to complete. The cost of
    /// its commands is only a guess, so it may still wait for half of its deadline, or for a quarter
    /// if they run twice.
    pub(super) fn shorten_hold(&self, hold_time: Duration, work: Work) -> Duration {
        let Pace { command_cost, log_delay, has_trials, .. } = self.pace;
        let runs = if has_trials { 2 } else { 1 };
        // Allow for a full window ahead, and as much again for the entry and its first command.
        let first = 2 * (WORK_MAX + log_delay);
        let others = u32::try_from(work.commands.saturating_sub(1)).unwrap_or(u32::MAX);
        let needed = first.saturating_add((runs * command_cost).saturating_mul(others));

        let time = hold_time + DEADLINE_MARGIN;
        time.saturating_sub(needed).max(time / 2 / runs).min(hold_time)
    }

    /// Records that an entry took `latency` to commit and apply. `bytes` were in flight when it was
    /// proposed, including its own.
    pub(super) fn record_commit(&mut self, bytes: usize, latency: Duration) {
        // The latency of a few bytes says nothing about bandwidth.
        if bytes < BYTES_MIN / 2 {
            return;
        }
        let fits = bytes as u128 * COMMIT_TIME_MAX.as_micros() / latency.as_micros().max(1);
        // Limit the growth, because a rate limiter may let a short burst through at full speed.
        let ceiling = self.size.bytes.max(4 * bytes);
        self.size.bytes = usize::try_from(fits).unwrap_or(usize::MAX).clamp(BYTES_MIN, ceiling);
    }

    /// Records that `work` has expired after it was held for long.
    pub(super) fn record_expiry(&mut self, work: Work, now_us: u64) {
        if !self.is_stalled(now_us) && self.expired.record(work, self.size, now_us) {
            self.start_shedding(now_us);
        }
    }

    pub(super) fn record_cancellations(&mut self, work: Work, now_us: u64) {
        if work.commands > 0
            && !self.is_stalled(now_us)
            && self.cancelled.record(work, self.size, now_us)
        {
            self.cancelling_until_us = now_us + LOSS_PERIOD_US;
        }
    }

    pub(super) fn is_stalled(&self, now_us: u64) -> bool {
        // On a slow disk, entries complete only once per fsync.
        let idle = Duration::from_micros(now_us.saturating_sub(self.progress_us));
        idle >= WORK_MAX + self.pace.log_delay
    }

    /// The order in which held writes should be proposed.
    pub(super) fn order(&self, now_us: u64) -> Order {
        if self.is_shedding(now_us) {
            Order::Shedding
        } else if let Overload::Paused(pause) = &self.overload
            && pause.is_growing(now_us)
        {
            Order::NewestFirst
        } else if now_us < self.cancelling_until_us {
            Order::ReplaceCancelled
        } else {
            Order::OldestFirst
        }
    }

    /// Notes whether entries complete, and advances the [`Overload`] state, given the `backlog`.
    pub(super) fn observe(&mut self, backlog: &Backlog, now_us: u64) {
        if self.completed > self.completed_at_progress {
            self.completed_at_progress = self.completed;
            self.progress_us = now_us;
        }

        if let Overload::Shedding { until_us, pause_at_us } = self.overload
            && now_us >= until_us
        {
            self.overload = if until_us < pause_at_us {
                // The rejections have stopped by themselves, so a new overload needs a new proof.
                Overload::Normal
            } else {
                Overload::Paused(SheddingPause {
                    started_us: pause_at_us,
                    ..SheddingPause::default()
                })
            };
        }

        if let Overload::Paused(pause) = &mut self.overload {
            if pause.has_passed(now_us) {
                self.overload = Overload::Normal;
            } else if pause.fails(backlog, self.in_flight, self.completed, now_us) {
                self.start_shedding(now_us);
            }
        }
    }

    fn start_shedding(&mut self, now_us: u64) {
        self.expired = Losses::default();
        self.overload =
            Overload::Shedding { until_us: now_us + SHEDDING_US, pause_at_us: now_us + PAUSE_US };
    }

    pub(super) fn on_queue_drained(&mut self) {
        self.expired = Losses::default();
    }

    fn is_shedding(&self, now_us: u64) -> bool {
        matches!(self.overload, Overload::Shedding { until_us, .. } if now_us < until_us)
    }

    /// Decides whether to reject a submission because `others` are waiting too. Each rejection
    /// prolongs the shedding, until the next pause.
    pub(super) fn sheds(&mut self, others: Work, now_us: u64) -> bool {
        let sheds = self.is_shedding(now_us) && (others + others).fills(self.size);
        if sheds && let Overload::Shedding { until_us, pause_at_us } = &mut self.overload {
            *until_us = (now_us + SHEDDING_US).min(*pause_at_us);
        }
        sheds
    }
}

/// Whether a window's worth of time has passed since `at_us`.
pub(super) fn is_long_ago(at_us: u64, now_us: u64) -> bool {
    Duration::from_micros(now_us.saturating_sub(at_us)) >= WORK_MAX
}

/// Whether an expiry after `hold_time` is a sign of overload, given the `longest` hold time in the
/// queue. Otherwise one short deadline would start shedding for writes that can be served in time.
pub(super) fn is_patient(hold_time: Duration, longest: Duration) -> bool {
    hold_time >= PATIENT_HOLD_TIME.min(longest * 7 / 8)
}

/// The most commands that should share an entry, given a window of `commands`.
pub(crate) fn entry_commands_max(commands: usize) -> usize {
    commands.div_ceil(ENTRIES_PER_WINDOW)
}

/// How long a write that has `time` left may be held. If that is too short for the full margin, it
/// is half of it, or less if the rest would not get the write through a full window.
pub(crate) fn hold_time_max(time: Duration) -> Duration {
    if time >= 2 * DEADLINE_MARGIN {
        return time.saturating_sub(DEADLINE_MARGIN);
    }
    time.saturating_sub(2 * WORK_MAX).clamp(time / 8, time / 2)
}

/// Which submission goes next. Except with `Arrival`, the priority lane may start every other batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Order {
    /// The queue has held nothing back since it was last empty.
    #[default]
    Arrival,
    OldestFirst,
    /// Many callers cancel, so the oldest writes would finish just too late for theirs. The newest
    /// write takes the turn of each cancelled one, and all others keep their turn.
    ReplaceCancelled,
    /// The priority lane is not shed, so it starts no more than every other batch.
    Shedding,
    /// An overload probably lasts, and accepted writes must stay fast.
    NewestFirst,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn byte_limit_follows_bandwidth_but_not_latency() {
        let mut window = Window::default();
        let mut commit = |bytes, millis| {
            window.record_commit(bytes, Duration::from_millis(millis));
            window.size.bytes
        };

        assert_eq!(commit(1_000, 3_000), MIB, "a small entry on a slow disk");
        assert_eq!([commit(MIB, 85), commit(4 * MIB, 85)], [4 * MIB, 16 * MIB], "a long link");
        assert_eq!(commit(16 * MIB, 2_000), 8 * MIB, "a thin link");
        assert_eq!(commit(MIB, 60_000), BYTES_MIN);
    }

    /// The queue of a busy leader may never drain, so old losses must not add up.
    #[test]
    fn occasional_losses_prove_no_overload() {
        let sheds_at_interval = |interval_us: u64| {
            let mut window = Window::default();
            window.size.commands = 10;
            (1..=100).any(|n| {
                window.progress_us = n * interval_us;
                window.record_expiry(Work { commands: 1, bytes: 50 }, n * interval_us);
                window.is_shedding(n * interval_us)
            })
        };

        assert!(!sheds_at_interval(1_000_000));
        assert!(sheds_at_interval(100_000));
    }

    #[test]
    fn pause_follows_only_shedding_that_lasts() {
        let overload_at = |end_us: u64, waiting: Work| {
            let mut window = Window::default();
            window.start_shedding(0);
            for now_us in (0..=end_us).step_by(100_000) {
                window.observe(&Backlog::default(), now_us);
                window.sheds(waiting, now_us);
            }
            window.overload
        };
        let excess = Work { commands: 1, bytes: MIB };

        assert_matches!(overload_at(PAUSE_US, Work::default()), Overload::Normal);
        assert_matches!(overload_at(PAUSE_US - 1, excess), Overload::Shedding { .. });
        assert_matches!(overload_at(PAUSE_US, excess), Overload::Paused(_));
        assert_matches!(overload_at(2 * PAUSE_US, excess), Overload::Normal);
    }

    #[test]
    fn write_keeps_time_to_get_through_the_window() {
        let hold_ms = |millis| hold_time_max(Duration::from_millis(millis)).as_millis();
        assert_eq!([5_000, 1_000, 700, 400, 0].map(hold_ms), [4_000, 500, 200, 50, 0]);
    }
}
