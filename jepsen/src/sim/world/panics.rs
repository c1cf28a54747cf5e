//! Makes commands panic in `apply`, on nodes that have `catch_panics`.
//!
//! During the safety phase, some new commands panic on the hosts with a buggy build. A follower that
//! alone has that build stops, until the end of the phase deploys a fix everywhere. The usual oracles
//! then find a refused command that took effect, or an acknowledged one that was lost.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::plant::is_trial_replay;

use super::{Host, current_host, now, reach, with_world};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PanicPlan {
    /// The commands whose numbers are multiples of this panic.
    every: u64,
    /// Host `n` has the buggy build if bit `n % 8` is set.
    buggy_hosts: u8,
}

impl PanicPlan {
    /// Gives half of the seeds a plan in which the nodes catch panics, but no command panics.
    pub(crate) fn harmless_for_seed(seed: u64) -> Option<Self> {
        // Unlike the lowest bit, the parity is independent of the workload, which rotates by seed.
        (seed.count_ones() % 2 == 1).then_some(Self { every: 1, buggy_hosts: 0 })
    }

    pub(crate) fn for_seed(seed: u64) -> Self {
        let buggy_hosts = match seed % 5 {
            0 => 0b0010_0010,
            1 => 0b1100_1100,
            _ => u8::MAX,
        };
        Self { every: 3 + seed % 23, buggy_hosts }
    }
}

#[derive(Debug)]
pub(super) struct Panics {
    plan: PanicPlan,
    /// The last command before the safety phase. It must not panic when a node replays it.
    last_safe_number: u64,
    fixed_at: Option<Duration>,
    /// The hosts on which a logged command has panicked, and whose exit has not been seen yet.
    stopping: BTreeSet<Host>,
}

/// Lets the nodes that start from now on catch panics.
pub(crate) fn enable(plan: PanicPlan) {
    let panics = Panics { plan, last_safe_number: 0, fixed_at: None, stopping: BTreeSet::new() };
    with_world(|world| world.command_panics = Some(panics));
}

pub(crate) fn are_enabled() -> bool {
    with_panics(|_| ()).is_some()
}

pub(crate) fn inject_for(duration: Duration) {
    let fixed_at = now() + duration;
    with_panics(|panics| panics.fixed_at = Some(fixed_at));
}

/// Returns whether command `number` panics now, on the current host.
pub(crate) fn strikes(number: u64) -> bool {
    if !are_enabled() {
        return false;
    }
    let host = current_host();
    let now = now();
    let strikes = with_panics(|panics| {
        let Some(fixed_at) = panics.fixed_at else {
            panics.last_safe_number = panics.last_safe_number.max(number);
            return false;
        };
        now < fixed_at
            && number > panics.last_safe_number
            && number.is_multiple_of(panics.plan.every)
            && panics.plan.buggy_hosts & (1 << (host % 8)) != 0
    });
    if strikes != Some(true) {
        return false;
    }

    if is_trial_replay() {
        reach("panics: a command panicked in a trial");
    } else {
        reach("panics: a logged command panicked");
        with_panics(|panics| panics.stopping.insert(host));
    }
    true
}

/// Returns whether a panic explains the exit of the node on `host`.
pub(crate) fn explain_exit(host: Host) -> bool {
    with_panics(|panics| panics.stopping.remove(&host)) == Some(true)
}

fn with_panics<T>(f: impl FnOnce(&mut Panics) -> T) -> Option<T> {
    with_world(|world| world.command_panics.as_mut().map(f))?
}
