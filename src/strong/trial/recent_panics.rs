//! Limits what a flood of panics costs, in copies of the state and in log lines.
//!
//! A command that reads a stale time spoils the copy too, so it counts like a panic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::stuck_trials::Method;
use crate::command::applier::TrialRefusal;

/// The debt and the suspension are measured in copies, but in no shorter ones than this.
const COPY_TIME_MIN: Duration = Duration::from_millis(500);

const LOG_INTERVAL: Duration = Duration::from_mins(1);
const MESSAGES_PER_METHOD_MAX: usize = 10;

/// Writes pause during a copy, so the copies after panics get about half of the time. All times are
/// uptimes.
#[derive(Default)]
pub(super) struct RecentPanics {
    /// By how much the time in copies has exceeded the time between them, as of `copied_at`.
    debt: Duration,
    copied_at: Duration,
    /// The methods that have panicked since there was last no debt, with the reason to suspend each.
    methods: BTreeMap<Method, TrialRefusal>,
    suspended_until: Duration,
    logged: BTreeSet<(Method, String)>,
    log_interval_ends_at: Duration,
}

impl RecentPanics {
    /// Records a panic once the copy that it has spoiled is replaced. `copy_time` includes the trial.
    pub(super) fn record(
        &mut self,
        method: Method,
        reason: TrialRefusal,
        copy_time: Duration,
        now: Duration,
    ) {
        let time_between = now.saturating_sub(self.copied_at + copy_time);
        if time_between >= self.debt && now >= self.suspended_until {
            self.methods.clear();
        }
        self.methods.insert(method, reason);
        self.debt = self.debt.saturating_sub(time_between) + copy_time;
        self.copied_at = now;

        // Allow two copies in a row, which `write_many` needs to isolate a command.
        let one_copy = copy_time.max(COPY_TIME_MIN);
        if self.debt > one_copy * 5 / 2 {
            self.suspended_until = now + 2 * one_copy;
        }
    }

    /// Returns the methods to refuse without a trial.
    pub(super) fn suspended_methods(&self, now: Duration) -> BTreeMap<Method, TrialRefusal> {
        if now < self.suspended_until { self.methods.clone() } else { BTreeMap::new() }
    }

    pub(super) fn should_log(&mut self, method: Method, message: &str, now: Duration) -> bool {
        if now >= self.log_interval_ends_at {
            self.logged.clear();
            self.log_interval_ends_at = now + LOG_INTERVAL;
        }
        let count = self.logged.iter().filter(|(logged, _)| *logged == method).count();
        count < MESSAGES_PER_METHOD_MAX && self.logged.insert((method, message.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_suspended_only_while_their_copies_take_too_long() {
        let ms = Duration::from_millis;
        let mut recent = RecentPanics::default();
        for (method, now) in [("earlier", 1_000), ("A", 5_000), ("A", 5_600)] {
            recent.record(Some(method), TrialRefusal::MethodPanics, ms(600), ms(now));
            assert!(recent.suspended_methods(ms(now)).is_empty());
        }

        recent.record(Some("B"), TrialRefusal::ReadsTime, ms(600), ms(6_200));
        let expected =
            [(Some("A"), TrialRefusal::MethodPanics), (Some("B"), TrialRefusal::ReadsTime)];
        assert_eq!(recent.suspended_methods(ms(7_399)), expected.into());
        assert!(recent.suspended_methods(ms(7_400)).is_empty());
    }

    #[test]
    fn a_flood_of_messages_does_not_hide_another_method() {
        let mut recent = RecentPanics::default();
        let logged =
            (0..100).filter(|n| recent.should_log(Some("A"), &(n / 2).to_string(), Duration::ZERO));
        assert!(logged.eq((0..20).step_by(2)));

        assert!(recent.should_log(Some("B"), "0", Duration::ZERO));
        assert!(recent.should_log(Some("A"), "0", LOG_INTERVAL));
    }
}
