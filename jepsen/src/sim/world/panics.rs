//! Makes commands and timers panic or hang, on nodes that have `catch_panics`.
//!
//! During the safety phase, some new commands panic on the hosts with a buggy build. A follower that
//! alone has that build stops, until the end of the phase deploys a fix everywhere. The usual oracles
//! then find a refused command that took effect, or an acknowledged one that was lost.
//!
//! An endless command, a failing `tick` or a panic that depends on the state fails on every host. The
//! leader must keep it out of the log, so none of them excuses the exit of a node. The last kind
//! exposes a leader whose copy of the state differs from its log.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{Time, plant::is_dry_run};

use super::{Host, current_host, now, reach, with_world};
use crate::machine::digest::digest;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PanicPlan {
    /// The commands whose numbers are multiples of this panic.
    every: u64,
    /// Host `n` has the buggy build if bit `n % 8` is set.
    buggy_hosts: u8,
    /// The first new command after this percentage of the safety phase never ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    endless_command_at: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    timer_fault: Option<TimerFault>,
    /// Each command also panics in one of this many states.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    one_state_in: Option<u64>,
}

/// Makes `tick` fail between two percentages of the safety phase.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct TimerFault {
    from: u32,
    until: u32,
    failure: Failure,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Failure {
    Panic,
    Hang,
}

impl PanicPlan {
    /// Gives half of the seeds a plan in which the nodes catch panics, but no command panics.
    pub fn harmless_for_seed(seed: u64) -> Option<Self> {
        // Unlike the lowest bit, the parity is independent of the workload, which rotates by seed.
        (seed.count_ones() % 2 == 1).then_some(Self::new(1, 0))
    }

    fn new(every: u64, buggy_hosts: u8) -> Self {
        Self { every, buggy_hosts, endless_command_at: None, timer_fault: None, one_state_in: None }
    }

    pub fn for_seed(seed: u64) -> Self {
        let buggy_hosts = match seed % 5 {
            0 => 0b0010_0010,
            1 => 0b1100_1100,
            _ => u8::MAX,
        };
        Self::new(3 + seed % 23, buggy_hosts)
    }

    /// Adds a `tick` that fails for a while, and in some seeds an endless command.
    pub fn with_endless_calls_and_failing_timers(self, seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let from = rng.random_range(0..60);
        let until = rng.random_range(from + 10..=100);
        let failure = if rng.random_ratio(1, 3) { Failure::Hang } else { Failure::Panic };
        let endless_command_at = rng.random_ratio(1, 3).then(|| rng.random_range(0..80));
        Self { endless_command_at, timer_fault: Some(TimerFault { from, until, failure }), ..self }
    }

    /// Adds panics that depend on the state, in two of three seeds.
    pub fn with_state_dependent_panics(self, seed: u64) -> Self {
        Self { one_state_in: (!seed.is_multiple_of(3)).then_some(4 + seed % 7), ..self }
    }
}

#[derive(Debug)]
pub(super) struct Panics {
    plan: PanicPlan,
    /// The last command before the safety phase. It must not panic when a node replays it.
    last_safe_number: u64,
    safety_phase: Option<Range<Duration>>,
    highest_number: u64,
    endless_number: Option<u64>,
    /// The time of the latest `tick` that has succeeded. It must not fail on a node that runs it later.
    last_safe_tick: Time,
    /// The hosts on which a logged command has panicked, and whose exit has not been seen yet.
    stopping: BTreeSet<Host>,
}

impl Panics {
    /// How much of the safety phase has passed, in percent. `None` outside that phase.
    fn progress(&self, now: Duration) -> Option<u32> {
        let phase = self.safety_phase.as_ref().filter(|phase| phase.contains(&now))?;
        let percent = 100 * (now - phase.start).as_millis() / (phase.end - phase.start).as_millis();
        percent.try_into().ok()
    }

    /// Whether command `number` belongs to a safety phase that has not ended.
    fn may_strike(&mut self, number: u64, now: Duration) -> bool {
        let Some(phase) = &self.safety_phase else {
            self.last_safe_number = self.last_safe_number.max(number);
            return false;
        };
        now < phase.end && number > self.last_safe_number
    }

    fn is_endless(&mut self, number: u64, now: Duration) -> bool {
        // A command that was seen before may be in the log.
        let is_new = number > self.highest_number;
        self.highest_number = self.highest_number.max(number);

        let Some(progress) = self.progress(now) else { return false };
        if is_new && self.plan.endless_command_at.is_some_and(|at| at <= progress) {
            self.endless_number.get_or_insert(number);
        }
        self.endless_number == Some(number)
    }

    fn tick_failure(&mut self, time: Time, now: Duration) -> Option<Failure> {
        if let (Some(fault), Some(progress)) = (self.plan.timer_fault, self.progress(now))
            && (fault.from..fault.until).contains(&progress)
            && time > self.last_safe_tick
        {
            return Some(fault.failure);
        }
        self.last_safe_tick = self.last_safe_tick.max(time);
        None
    }
}

/// Lets the nodes that start from now on catch panics.
pub fn enable(plan: PanicPlan) {
    let panics = Panics {
        plan,
        last_safe_number: 0,
        safety_phase: None,
        highest_number: 0,
        endless_number: None,
        last_safe_tick: Time::default(),
        stopping: BTreeSet::new(),
    };
    with_world(|world| world.command_panics = Some(panics));
}

pub(crate) fn are_enabled() -> bool {
    with_panics(|_| ()).is_some()
}

pub fn inject_for(duration: Duration) {
    let phase = now()..now() + duration;
    with_panics(|panics| panics.safety_phase = Some(phase));
}

/// Returns whether command `number` panics now, on the current host.
pub(crate) fn strikes(number: u64) -> bool {
    if !are_enabled() {
        return false;
    }
    let host = current_host();
    let now = now();
    if with_panics(|panics| panics.is_endless(number, now)) == Some(true) {
        reach("panics: a command did not end");
        hang();
        return true;
    }

    let strikes = with_panics(|panics| {
        panics.may_strike(number, now)
            && number.is_multiple_of(panics.plan.every)
            && panics.plan.buggy_hosts & (1 << (host % 8)) != 0
    });
    if strikes != Some(true) {
        return false;
    }

    if is_dry_run() {
        reach("panics: a command panicked in a trial");
    } else {
        reach("panics: a logged command panicked");
        with_panics(|panics| panics.stopping.insert(host));
    }
    true
}

/// Returns whether command `number` panics now, on a state whose commands have the hash `chain`.
pub(crate) fn strikes_in_state(chain: u64, number: u64) -> bool {
    let Some(states) = with_panics(|panics| panics.plan.one_state_in).flatten() else {
        return false;
    };
    let now = now();
    let strikes = digest((chain, number)).is_multiple_of(states)
        && with_panics(|panics| panics.may_strike(number, now)) == Some(true);
    if strikes {
        reach("panics: a command panicked because of the state");
    }
    strikes
}

/// Returns whether a `tick` at the cluster time `time` panics now.
pub(crate) fn strikes_tick(time: Time) -> bool {
    if !are_enabled() {
        return false;
    }
    let now = now();
    match with_panics(|panics| panics.tick_failure(time, now)).flatten() {
        None => return false,
        Some(Failure::Panic) => reach("panics: a timer panicked"),
        Some(Failure::Hang) => {
            reach("panics: a timer did not end");
            hang();
        }
    }
    true
}

/// Keeps a leader's trial running until the end of the safety phase. Without the `plant` feature, this
/// returns, and the call panics instead.
fn hang() {
    #[cfg(feature = "plant")]
    sixbells::plant::get_stuck(|_| {
        let now = now();
        let is_fixed = with_panics(|panics| panics.progress(now)).flatten().is_none();
        if is_fixed { Duration::ZERO } else { Duration::MAX }
    });
}

/// Returns whether a panic explains the exit of the node on `host`.
pub(crate) fn explain_exit(host: Host) -> bool {
    with_panics(|panics| panics.stopping.remove(&host)) == Some(true)
}

fn with_panics<T>(f: impl FnOnce(&mut Panics) -> T) -> Option<T> {
    with_world(|world| world.command_panics.as_mut().map(f))?
}
