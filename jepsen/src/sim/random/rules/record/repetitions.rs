//! Repeats the calls that make the state grow, to record a rule such as "keep the last 20 versions".
//!
//! Random calls rarely give one collection that many entries. A sequence goes beyond the point where
//! the growth stops, so that it shows a raised limit as well as a lowered one.

use std::collections::BTreeMap;

use sixbells::{__encoding::to_msgpack, StateMachine};

use super::explorer::Explorer;
use crate::sim::random::{
    guard::catch,
    quick::ORDERS_PER_STEP,
    rules::{
        runner::{Step, Steps, last_method},
        tree::Tree,
    },
};

/// The manual names the limits that this reaches.
const REPETITIONS_MAX: usize = 128;

/// The state is measured after this many calls at a time.
const BATCH_CALLS: usize = 8;

/// How many repetitions are tried per method.
const CALLS_MAX: usize = 4 * REPETITIONS_MAX;

/// How many sequences are kept per method.
const SEQUENCES_MAX: usize = 2;

/// Larger states would use up the file.
const STATE_BYTES_MAX: usize = 200_000;

/// Extends some of `finds` with repetitions of their last call. Those that reach a limit come first.
pub(super) fn find<S: StateMachine>(
    explorer: &Explorer<'_, S>,
    finds: &[Steps<S>],
) -> Vec<Steps<S>> {
    let mut repeated = Vec::new();
    let mut calls = BTreeMap::new();
    for steps in finds {
        let calls = calls.entry(last_method::<S>(steps)).or_insert(0);
        if *calls >= CALLS_MAX {
            continue;
        }
        let found = catch(|| repeat(explorer, steps)).ok().flatten();
        *calls += found.as_ref().map_or(BATCH_CALLS, |it| it.steps.len());
        repeated.extend(found);
    }
    repeated.sort_by_key(|it| it.growth == Growth::Endless);

    let mut counts = BTreeMap::new();
    let mut kept = Vec::new();
    for Repeated { steps, growth } in repeated {
        let count = counts.entry(last_method::<S>(&steps)).or_insert(0);
        // One endless sequence per method is enough to show a limit that is added later.
        if *count < if growth == Growth::Endless { 1 } else { SEQUENCES_MAX } {
            *count += 1;
            kept.push(steps);
        }
    }
    kept
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Growth {
    Stops,
    Endless,
}

struct Repeated<S: StateMachine> {
    steps: Steps<S>,
    growth: Growth,
}

/// Returns `None` unless repeating the last call of `prefix` makes the state grow.
fn repeat<S: StateMachine>(
    explorer: &Explorer<'_, S>,
    prefix: &[Step<S::Command>],
) -> Option<Repeated<S>> {
    let mut step = prefix.last().filter(|step| step.command.is_some())?.clone();
    let mut steps = prefix.to_vec();
    let mut state = explorer.runner.play(prefix, S::RELEASE).ok()?;
    let mut size = Tree::of(&state)?.value_count();

    for batch in 0..REPETITIONS_MAX / BATCH_CALLS {
        for _ in 0..BATCH_CALLS {
            step.order += ORDERS_PER_STEP;
            explorer.runner.run(&mut state, &step, S::RELEASE);
            steps.push(step.clone());
        }

        let bytes = to_msgpack(&state)?;
        if bytes.len() > STATE_BYTES_MAX {
            steps.truncate(steps.len() - BATCH_CALLS);
            return (batch > 0).then_some(Repeated { steps, growth: Growth::Endless });
        }
        let previous_size = std::mem::replace(&mut size, Tree::parse(&bytes)?.value_count());
        if size <= previous_size {
            return (batch > 0).then_some(Repeated { steps, growth: Growth::Stops });
        }
    }
    Some(Repeated { steps, growth: Growth::Endless })
}
