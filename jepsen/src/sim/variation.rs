//! Variations: plans that are small changes of other plans, and the seeds that name them.
//!
//! The seed of a variation has 19 digits: a 9, six for the seed that it comes from, and two for each change. So 9000123040700000000 is
//! seed 123 with change 4, and then with change 7.
//!
//! Invariants
//! - A seed alone decides its plan. It does not matter which sweep has thought of it.
//! - A variation has the randomness of the seed that it comes from. So it runs as that one did up to the first change,
//!   unless that brings in an older release.
//! - A change uses only faults of the frame, and each ends within the safety phase.
//!
//! Does not: choose which plans are worth a change. The `corpus` does.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::{
    fault::Kind,
    plan::{Frame, Plan, Step},
};

/// The lowest seed of a variation.
const FIRST: u64 = 9_000_000_000_000_000_000;

/// Seeds below this one can be varied.
const ROOTS: u64 = 1_000_000;

/// The room for six changes.
const CHANGES: u64 = 1_000_000_000_000;

fn is_variation(seed: u64) -> bool {
    (FIRST..FIRST + ROOTS * CHANGES).contains(&seed)
}

/// The seed that this one comes from. That is the seed itself, unless it names a variation.
pub fn root(seed: u64) -> u64 {
    if is_variation(seed) { (seed - FIRST) / CHANGES } else { seed }
}

/// The value of the two digits of each change, from the first to the last.
fn places() -> impl Iterator<Item = u64> {
    (0..6).rev().map(|place| 100_u64.pow(place))
}

/// The seed of a plan with one more change, which has a number from 1 to 99. `None` if no seed can say that.
pub fn of(seed: u64, change: u64) -> Option<u64> {
    let seed = match is_variation(seed) {
        true => seed,
        false => (seed < ROOTS).then(|| FIRST + seed * CHANGES)?,
    };
    let free = places().find(|place| seed.is_multiple_of(place * 100))?;
    (1..100).contains(&change).then(|| seed + change * free)
}

/// Makes the changes that a seed names in the plan of its root.
pub(super) fn apply(seed: u64, mut plan: Plan, frame: &Frame) -> Plan {
    for place in places().filter(|place| is_variation(seed) && !(seed / place).is_multiple_of(100))
    {
        change(&mut plan, &mut SmallRng::seed_from_u64(seed - seed % place), frame);
    }
    Plan { seed, ..plan }
}

/// Lets the operator give one more order, or lets more faults meet.
fn change(plan: &mut Plan, rng: &mut SmallRng, frame: &Frame) {
    let first_order = plan.calm.iter().position(|fault| fault.kind() == Kind::Order);
    let kinds = frame.kinds_of_steps();
    if let Some(first) = first_order.filter(|_| kinds.is_empty() || rng.random_bool(0.4)) {
        let at = rng.random_range(first..=plan.calm.len());
        return plan.calm.insert(at, Kind::Order.draw(rng, plan.nodes));
    }
    for _ in 0..rng.random_range(1..=4) {
        let Some(kind) = kinds.choose(rng) else { return };
        let fault = kind.draw(rng, plan.nodes);
        let near = match plan.steps.choose(rng) {
            Some(other) => other.at + other.lasting * rng.random_range(0..=2) / 2,
            None => plan.active / 2,
        };
        let at = (near + millis(rng.random_range(0..400))).saturating_sub(millis(100));
        let at = at.min(plan.active.saturating_sub(millis(500)));
        let lasting = millis(rng.random_range(50..4_000)).min(plan.active - at);
        plan.steps.push(Step { at, lasting, fault });
    }
    plan.steps.sort_by_key(|step| step.at);
}

const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

#[cfg(test)]
mod tests {
    use sixbells::Mode;

    use super::*;

    #[test]
    fn a_seed_names_its_root_and_six_changes() {
        let twice = of(of(123, 4).unwrap(), 7).unwrap();
        assert_eq!((twice, root(twice)), (9_000_123_040_700_000_000, 123));
        assert_eq!(of(of(0, 10).unwrap(), 1), Some(9_000_000_100_100_000_000));
        let full = (0..6).try_fold(999_999, |seed, _| of(seed, 99)).unwrap();
        assert_eq!((root(full), of(full, 1)), (999_999, None));
        assert_eq!((of(1_000_000, 1), of(1, 0), of(1, 100)), (None, None, None));
        assert_eq!(root(u64::MAX), u64::MAX);
    }

    #[test]
    fn a_variation_has_all_that_its_parent_had_and_more() {
        for (mode, seed) in [Mode::Strong, Mode::Eventual].into_iter().cycle().zip(0..200) {
            let (frame, parent) = (Frame::of(mode), of(seed, 3).unwrap());
            let [parent, child] =
                [parent, of(parent, 5).unwrap()].map(|seed| Plan::draw(seed, &frame));
            assert!(parent.steps.iter().all(|step| child.steps.contains(step)), "{seed}");
            assert!(child.kinds().count() > parent.kinds().count(), "{seed}");
            assert!(child.kinds().all(|kind| frame.faults.contains(&kind)), "{seed}");
            assert!(
                child.steps.iter().all(|step| step.at + step.lasting <= child.active),
                "{seed}"
            );
            assert_eq!(child.check(), Ok(()), "{seed}");
        }
    }
}
