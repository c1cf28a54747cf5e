//! The corpus: the seeds of a sweep that have reached something new, and which of them to vary next.
//!
//! In: the [`Pair`]s that each seed has reached. Out: the seeds of [`variation`]s.
//!
//! Invariant: the same seeds in the same order give the same variations. So a sweep does not depend on its threads.

use std::collections::{BTreeMap, BTreeSet};

use super::{pairs::Pair, variation};

/// A pair is rare if at most so many seeds have reached it.
const RARE: u64 = 3;

/// See the module.
#[derive(Debug, Default)]
pub struct Corpus {
    /// How many seeds have reached each pair.
    reached: BTreeMap<Pair, u64>,
    kept: Vec<Kept>,
}

#[derive(Debug)]
struct Kept {
    seed: u64,
    /// The pairs that it was the first to reach.
    first: Vec<Pair>,
    /// How many variations it has.
    varied: u64,
}

impl Corpus {
    /// Keeps a seed if it has reached a new pair.
    pub(super) fn note(&mut self, seed: u64, pairs: &BTreeSet<Pair>) {
        let first: Vec<Pair> =
            pairs.iter().copied().filter(|pair| !self.reached.contains_key(pair)).collect();
        pairs.iter().for_each(|pair| *self.reached.entry(*pair).or_default() += 1);
        if !first.is_empty() {
            self.kept.push(Kept { seed, first, varied: 0 });
        }
    }

    /// The seed of a new variation. It varies the seed with the most rare pairs and the fewest variations.
    pub(super) fn vary(&mut self) -> Option<u64> {
        let reached = &self.reached;
        let worth = |kept: &Kept| {
            let rare = kept.first.iter().filter(|pair| reached[*pair] <= RARE).count() as u64;
            1_000 * rare / (1 + kept.varied).pow(2)
        };
        let open = self.kept.iter_mut();
        let open = open.filter(|kept| variation::of(kept.seed, kept.varied + 1).is_some());
        let best = open.max_by_key(|kept| worth(kept))?;
        best.varied += 1;
        variation::of(best.seed, best.varied)
    }

    /// How many pairs were reached.
    pub fn pairs(&self) -> usize {
        self.reached.len()
    }

    /// How many seeds were kept.
    pub fn kept(&self) -> usize {
        self.kept.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_is_kept_for_what_is_new_and_varied_for_what_stays_rare() {
        let (common, rare) = ([("a", "b"), ("b", "c")], ("c", "d"));
        let mut corpus = Corpus::default();
        assert_eq!(corpus.vary(), None);
        (1..=4).for_each(|seed| corpus.note(seed, &common.into()));
        corpus.note(5, &[common[0], rare].into());
        assert_eq!((corpus.pairs(), corpus.kept()), (3, 2));
        assert_eq!([corpus.vary(), corpus.vary()], [variation::of(5, 1), variation::of(5, 2)]);
    }

    #[test]
    fn a_seed_that_cannot_be_varied_is_passed_over() {
        let mut corpus = Corpus::default();
        corpus.note(u64::MAX, &[("a", "b")].into());
        assert_eq!(corpus.vary(), None);
    }
}
