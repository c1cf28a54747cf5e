//! Variations: mutated plans for coverage-guided sweeps. The lab chooses which to run.
//!
//! A variation's seed encodes its mutations in 19 decimal digits: a 9, six digits for the root
//! seed, and two for each of up to six mutations. For example, 9000123040700000000 is seed 123 with
//! mutation 4 followed by mutation 7.
//!
//! # Invariants
//!
//! - The seed determines the plan, so a variation can be replayed without the sweep that found it.
//! - A variation uses its root seed's random streams. The two runs are identical up to the first
//!   mutation, unless a mutation makes the cluster start on an old application version.
//! - Mutations add only faults that the [`PlanConstraints`] allows, and added steps end within the
//!   safety phase.

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::{Plan, PlanConstraints, Step, millis};

/// The lowest seed that encodes a variation.
const VARIATION_BASE: u64 = 9_000_000_000_000_000_000;

/// Only seeds below this limit fit into the six digits for the root.
const ROOT_SEED_LIMIT: u64 = 1_000_000;

/// The range of the twelve digits that hold the mutations.
const MUTATION_SPACE: u64 = 1_000_000_000_000;

fn is_variation(seed: u64) -> bool {
    (VARIATION_BASE..VARIATION_BASE + ROOT_SEED_LIMIT * MUTATION_SPACE).contains(&seed)
}

/// Returns the root seed of a variation. Any other seed is its own root.
pub fn root(seed: u64) -> u64 {
    if is_variation(seed) { (seed - VARIATION_BASE) / MUTATION_SPACE } else { seed }
}

/// Returns the place value of each two-digit mutation slot, from first to last.
fn mutation_slots() -> impl Iterator<Item = u64> {
    (0..6).rev().map(|slot| 100_u64.pow(slot))
}

/// Appends mutation number `mutation` (1 to 99) to `seed`. Returns `None` if the result cannot be
/// encoded.
pub fn of(seed: u64, mutation: u64) -> Option<u64> {
    let seed = match is_variation(seed) {
        true => seed,
        false => (seed < ROOT_SEED_LIMIT).then(|| VARIATION_BASE + seed * MUTATION_SPACE)?,
    };
    let free_slot = mutation_slots().find(|slot| seed.is_multiple_of(slot * 100))?;
    (1..100).contains(&mutation).then(|| seed + mutation * free_slot)
}

/// Returns a random number generator for each mutation that `seed` encodes.
pub fn mutations(seed: u64) -> impl Iterator<Item = SmallRng> {
    mutation_slots()
        .filter(move |slot| is_variation(seed) && !(seed / slot).is_multiple_of(100))
        .map(move |slot| SmallRng::seed_from_u64(seed - seed % slot))
}

/// Applies the mutations encoded in `seed` to the plan of its root seed.
pub(super) fn apply(seed: u64, mut plan: Plan, constraints: &PlanConstraints) -> Plan {
    for mut rng in mutations(seed) {
        mutate(&mut plan, &mut rng, constraints);
    }
    Plan { seed, ..plan }
}

/// Inserts up to four faults close to existing ones, so that they overlap.
fn mutate(plan: &mut Plan, rng: &mut SmallRng, constraints: &PlanConstraints) {
    let mut kinds = constraints.faults.clone();
    kinds.retain(|kind| kind.phase(plan.mode).is_timed());
    for _ in 0..rng.random_range(1..=4) {
        let Some(kind) = kinds.choose(rng) else { return };
        let fault = kind.draw(rng, plan.nodes);
        let near = match plan.steps.choose(rng) {
            Some(other) => other.at + other.lasting * rng.random_range(0..=2) / 2,
            None => plan.active / 2,
        };
        let at = (near + millis(rng.random_range(0..400))).saturating_sub(millis(100));
        let at = at.min(plan.active.saturating_sub(millis(500)));
        let duration = millis(rng.random_range(50..4_000)).min(plan.active - at);
        plan.steps.push(Step { at, lasting: duration, fault });
    }
    plan.steps.sort_by_key(|step| step.at);
}

#[cfg(test)]
mod tests {
    use sixbells::Mode;

    use super::*;

    #[test]
    fn seed_encodes_root_and_six_mutations() {
        let twice = of(of(123, 4).unwrap(), 7).unwrap();
        assert_eq!((twice, root(twice)), (9_000_123_040_700_000_000, 123));
        assert_eq!(of(of(0, 10).unwrap(), 1), Some(9_000_000_100_100_000_000));
        let full = (0..6).try_fold(999_999, |seed, _| of(seed, 99)).unwrap();
        assert_eq!((root(full), of(full, 1)), (999_999, None));
        assert_eq!((of(1_000_000, 1), of(1, 0), of(1, 100)), (None, None, None));
        assert_eq!(root(u64::MAX), u64::MAX);
    }

    #[test]
    fn variation_extends_parent_plan() {
        for (mode, seed) in [Mode::Strong, Mode::Eventual].into_iter().cycle().zip(0..200) {
            let constraints = PlanConstraints::of(mode);
            let parent = of(seed, 3).unwrap();
            let [parent, child] =
                [parent, of(parent, 5).unwrap()].map(|seed| Plan::draw(seed, &constraints));
            assert!(parent.steps.iter().all(|step| child.steps.contains(step)), "{seed}");
            assert!(child.kinds().count() > parent.kinds().count(), "{seed}");
            assert!(child.kinds().all(|kind| constraints.faults.contains(&kind)), "{seed}");
            assert!(
                child.steps.iter().all(|step| step.at + step.lasting <= child.active),
                "{seed}"
            );
            assert_eq!(child.check(), Ok(()), "{seed}");
        }
    }
}
