//! The corpus of a coverage-guided sweep.
//!
//! As in a fuzzer, a seed is kept if it is the first to cover a [`Pair`] of events, and later runs
//! are [`variation`]s of the kept seeds. The choice depends only on the recorded seeds and their
//! order, so a sweep does not depend on thread scheduling.

use std::collections::{BTreeMap, BTreeSet};

use sixbells_jepsen::internal::{plan::variation, world::pair_coverage::Pair};

/// A pair is rare if at most this many seeds have covered it.
const RARE_HITS_MAX: u64 = 3;

/// The event pairs covered so far, and the seeds that covered them first.
#[derive(Debug, Default)]
pub struct Corpus {
    /// The number of seeds that covered each pair.
    hit_counts: BTreeMap<Pair, u64>,
    entries: Vec<CorpusEntry>,
}

#[derive(Debug)]
struct CorpusEntry {
    seed: u64,
    /// The pairs that this seed was the first to cover.
    new_pairs: Vec<Pair>,
    /// The number of variations derived from this seed so far.
    variations: u64,
}

impl Corpus {
    /// Records a seed's coverage, and keeps the seed if it covered a new pair.
    pub(crate) fn record(&mut self, seed: u64, pairs: &BTreeSet<Pair>) {
        let new_pairs: Vec<Pair> =
            pairs.iter().copied().filter(|pair| !self.hit_counts.contains_key(pair)).collect();
        pairs.iter().for_each(|pair| *self.hit_counts.entry(*pair).or_default() += 1);
        if !new_pairs.is_empty() {
            self.entries.push(CorpusEntry { seed, new_pairs, variations: 0 });
        }
    }

    /// Returns the seed of a new variation. Prefers parents with many rare pairs and few
    /// variations.
    pub(crate) fn next_variation(&mut self) -> Option<u64> {
        let hit_counts = &self.hit_counts;
        let score = |entry: &CorpusEntry| {
            let rare =
                entry.new_pairs.iter().filter(|pair| hit_counts[*pair] <= RARE_HITS_MAX).count()
                    as u64;
            1_000 * rare / (1 + entry.variations).pow(2)
        };
        let candidates = self.entries.iter_mut();
        let candidates =
            candidates.filter(|entry| variation::of(entry.seed, entry.variations + 1).is_some());
        let best = candidates.max_by_key(|entry| score(entry))?;
        best.variations += 1;
        variation::of(best.seed, best.variations)
    }

    /// Returns the number of distinct pairs covered.
    pub fn pairs(&self) -> usize {
        self.hit_counts.len()
    }

    /// Returns the number of seeds in the corpus.
    pub fn kept(&self) -> usize {
        self.entries.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_new_coverage_and_mutates_rare_seeds() {
        let common = [("a", "b"), ("b", "c")];
        let rare = ("c", "d");
        let mut corpus = Corpus::default();
        assert_eq!(corpus.next_variation(), None);
        (1..=4).for_each(|seed| corpus.record(seed, &common.into()));
        corpus.record(5, &[common[0], rare].into());
        assert_eq!((corpus.pairs(), corpus.kept()), (3, 2));
        assert_eq!(
            [corpus.next_variation(), corpus.next_variation()],
            [variation::of(5, 1), variation::of(5, 2)]
        );
    }

    #[test]
    fn skips_seed_that_cannot_be_mutated() {
        let mut corpus = Corpus::default();
        corpus.record(u64::MAX, &[("a", "b")].into());
        assert_eq!(corpus.next_variation(), None);
    }
}
