//! Measures how stale reads are.
//!
//! Following Bailis et al., "Probabilistically Bounded Staleness for Practical Partial Quorums"
//! (VLDB 2012), staleness has two measures: the probability of missing a write as a function of the
//! time since its acknowledgement (t-visibility), and the number of writes missed (k-staleness).
//!
//! The caller decides how much staleness is acceptable.

use super::Visibility;

/// The staleness of a read that started after at least one write to its object was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Age {
    /// The index of the read in the history.
    pub read: usize,
    /// When the read was invoked.
    pub called: u64,
    /// Nanoseconds between the latest acknowledgement of a write and the read's invocation.
    pub since: u64,
    /// The number of acknowledged writes that the read missed.
    pub missed: usize,
    /// Whether the read missed the most recently acknowledged write.
    pub stale: bool,
}

/// The staleness of all reads in a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    /// One sample per read, sorted by the time since the latest acknowledgement.
    pub ages: Vec<Age>,
}

/// The lower bounds of the buckets of [`Staleness::curve`], in milliseconds.
const BUCKETS_MS: [u64; 10] = [0, 1, 5, 10, 50, 100, 500, 1_000, 5_000, 10_000];

impl Staleness {
    /// Returns the number of reads that missed at least one acknowledged write.
    pub fn stale(&self) -> usize {
        self.ages.iter().filter(|age| age.missed > 0).count()
    }

    /// Returns the read that missed the most writes.
    pub fn worst(&self) -> Option<&Age> {
        self.ages.iter().filter(|age| age.missed > 0).max_by_key(|age| (age.missed, age.since))
    }

    /// Returns the fraction of stale reads, bucketed by the time since the latest acknowledged
    /// write. Each bucket is labelled with its lower bound in milliseconds. Empty buckets are
    /// omitted.
    pub fn curve(&self) -> Vec<(u64, f64)> {
        BUCKETS_MS
            .iter()
            .enumerate()
            .filter_map(|(index, bucket_ms)| {
                let upto = BUCKETS_MS.get(index + 1).map_or(u64::MAX, |next| next * 1_000_000);
                let from = bucket_ms * 1_000_000;
                let reads = self.ages.iter().filter(|age| (from..upto).contains(&age.since));
                let (stale, all) = reads.fold((0_u32, 0_u32), |(stale, all), age| {
                    (stale + u32::from(age.stale), all + 1)
                });
                (all > 0).then(|| (*bucket_ms, f64::from(stale) / f64::from(all)))
            })
            .collect()
    }
}

/// Measures the staleness of all reads of registers, sets and lists.
pub(crate) fn staleness(visibility: &Visibility<'_>) -> Staleness {
    let ages = visibility.reads().filter_map(|(read, object, observed)| {
        let called = visibility.operations[read].invoked;
        let acknowledged: Vec<_> = visibility.acknowledged_before(object, called).collect();
        let newest = acknowledged.iter().max_by_key(|effect| effect.returned)?;
        let missed =
            acknowledged.iter().filter(|effect| !observed.may_contain(effect.position)).count();
        let since = called - newest.returned.unwrap_or(called);
        Some(Age { read, called, since, missed, stale: !observed.may_contain(newest.position) })
    });
    let mut ages: Vec<Age> = ages.collect();
    ages.sort_by_key(|age| (age.since, age.read));
    Staleness { ages }
}
