//! Estimates how many commands the leader may have in Raft at once.
//!
//! A command in the log must be applied however long that takes, whereas one in the leader's queue
//! can still be rejected with a definite error. So Raft gets only [`WORK_MAX`] of work at a time.
//!
//! The estimate uses the time to apply an entry, and not the latency of writes, so that a slow
//! fsync or a distant quorum does not shrink it. Followers measure too, so a new leader starts with
//! an estimate. On a slow disk, the [`Pace`] adds room for the commands that wait for an fsync.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

/// How long the commands in the window take to apply.
pub(crate) const WORK_MAX: Duration = Duration::from_millis(250);

/// The window before any command has been applied.
const INITIAL_WINDOW: usize = 16;

/// One command can replicate while another is applied.
const WINDOW_MIN: usize = 2;

/// By how much each applied command may widen the window, which so quadruples per round trip.
const GROWTH_PER_COMMAND: usize = 3;

/// The longest log write that the window allows for.
const LOG_DELAY_MAX: Duration = Duration::from_secs(2);

/// How fast entries get through Raft. One slow command or one stalled fsync does not slow it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// The time to apply a command.
    pub(crate) command_cost: Duration,
    /// The time until an entry is durable on this node.
    pub(crate) log_delay: Duration,
    /// How many commands beyond the window keep `apply` busy during the `log_delay`.
    pub(crate) extra_commands: usize,
    /// Whether the leader first tries each entry, which takes as long as applying it.
    pub(crate) has_trials: bool,
}

/// The last three samples of a duration, in nanoseconds.
#[derive(Debug, Default)]
struct RecentSamples {
    latest: AtomicU64,
    previous: AtomicU64,
    oldest: AtomicU64,
}

impl RecentSamples {
    fn record(&self, sample: u64) {
        let previous = self.latest.swap(sample, Relaxed);
        self.oldest.store(self.previous.swap(previous, Relaxed), Relaxed);
    }

    fn median(&self) -> u64 {
        self.oldest.load(Relaxed).min(self.longer()).max(self.shorter())
    }

    /// The shorter of the last two.
    fn shorter(&self) -> u64 {
        self.latest.load(Relaxed).min(self.previous.load(Relaxed))
    }

    /// The longer of the last two.
    fn longer(&self) -> u64 {
        self.latest.load(Relaxed).max(self.previous.load(Relaxed))
    }
}

/// The number of commands that this node applies in [`WORK_MAX`].
#[derive(Debug)]
pub(crate) struct ApplyWindow {
    commands: AtomicUsize,
    /// The mean time per command in an entry.
    command_ns: RecentSamples,
    log_write_ns: RecentSamples,
    /// When the latest write in `log_write_ns` ended, in microseconds of uptime.
    log_sampled_us: AtomicU64,
}

impl Default for ApplyWindow {
    fn default() -> Self {
        Self {
            commands: AtomicUsize::new(INITIAL_WINDOW),
            command_ns: RecentSamples::default(),
            log_write_ns: RecentSamples::default(),
            log_sampled_us: AtomicU64::new(0),
        }
    }
}

impl ApplyWindow {
    pub(crate) fn commands(&self) -> usize {
        self.commands.load(Relaxed)
    }

    /// Records an applied entry. The window shrinks at once, but grows gradually, so that one cheap
    /// command does not release the whole queue.
    pub(crate) fn record(&self, commands: usize, elapsed: Duration) {
        let Some(command_ns) = nanos(elapsed).checked_div(commands as u64) else { return };
        let grown = self.commands() + GROWTH_PER_COMMAND * commands;
        self.commands.store(grown.min(window_for(command_ns)), Relaxed);
        self.command_ns.record(command_ns);
    }

    /// Shrinks the window to the pace of a trial, which may have warmed the caches for `apply`.
    pub(crate) fn record_trial(&self, commands: usize, elapsed: Duration) {
        if let Some(command_ns) = nanos(elapsed).checked_div(commands as u64) {
            self.commands.fetch_min(window_for(command_ns), Relaxed);
            self.command_ns.record(command_ns);
        }
    }

    /// Records a log write, unless it overlaps the last sample: one stall delays many writes.
    pub(super) fn record_log_write(&self, start_us: u64, end_us: u64) {
        if start_us >= self.log_sampled_us.load(Relaxed) {
            self.log_sampled_us.store(end_us, Relaxed);
            let elapsed = Duration::from_micros(end_us.saturating_sub(start_us));
            self.log_write_ns.record(nanos(elapsed.min(LOG_DELAY_MAX)));
        }
    }

    pub(crate) fn pace(&self) -> Pace {
        // One stalled fsync does not make a disk slow, and one lucky fsync does not make it fast.
        let delay_ns = self.log_write_ns.median();
        // While the window grows, assume that commands are slow enough to fill it.
        let assumed_ns = nanos(WORK_MAX) / (self.commands() as u64 + 1);
        let extra_commands = delay_ns / self.command_ns.longer().max(assumed_ns).max(1);
        Pace {
            command_cost: Duration::from_nanos(self.command_ns.shorter()),
            log_delay: Duration::from_nanos(delay_ns),
            extra_commands: usize::try_from(extra_commands).unwrap_or(usize::MAX),
            has_trials: false,
        }
    }

    /// The time per command, if that is what limits the window. It is not while the window grows.
    pub(crate) fn limiting_cost(&self) -> Option<Duration> {
        let command_ns = self.command_ns.latest.load(Relaxed);
        let window_ns = command_ns.saturating_mul(self.commands() as u64);
        (window_ns >= nanos(WORK_MAX) / 2).then(|| Duration::from_nanos(command_ns))
    }
}

fn window_for(command_ns: u64) -> usize {
    usize::try_from(nanos(WORK_MAX) / command_ns.max(1)).unwrap_or(usize::MAX).max(WINDOW_MIN)
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_shrinks_at_once_and_grows_with_what_was_applied() {
        let window = ApplyWindow::default();
        let record = |commands, millis| {
            window.record(commands, Duration::from_millis(millis));
            (window.commands(), window.limiting_cost().map(|cost| cost.as_millis()))
        };

        assert_eq!(record(0, 900), (16, None), "an entry without commands says nothing");
        assert_eq!(record(16, 0), (64, None));
        assert_eq!(record(4, 100), (10, Some(25)));
        assert_eq!(record(1, 1), (13, None));
        assert_eq!(record(1, 9_000), (2, Some(9_000)));
    }
}
