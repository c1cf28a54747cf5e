//! The results of many seeds, and what they left untested.
//!
//! A passing sweep says nothing about faults and states that it never reached, so [`Sweep::gaps`]
//! reports them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    time::Duration,
};

use sixbells::Mode;
use sixbells_jepsen::internal::run::RunResult;

use super::{AnyKind, Campaign, corpus::Corpus};
use crate::sim::case::Case;

/// A sweep of at least this many seeds must cover every fault kind and every required state.
pub(crate) const THOROUGH_SEEDS_MIN: u64 = 200;

/// Coverage points that a thorough sweep must hit, in addition to every fault kind.
const REQUIRED_COVERAGE: &[&str] = &[
    "a client cancelled an operation",
    "a disk was full",
    "a failed fsync lost a sector",
    "sectors were written out of order",
    "a log write failed",
    "a log was purged",
    "a directory update was lost",
    "a node stopped itself",
    "a state was restored",
    "an fsync failed",
    "a write was torn",
    "an operation definitely failed",
    "an operation had an unknown outcome",
    "an operation succeeded",
    "power failed during a disk operation",
];

/// Coverage points that a thorough sweep must hit in strong mode, in addition to
/// [`REQUIRED_COVERAGE`].
const REQUIRED_STRONG_COVERAGE: &[&str] = &[
    "a leader was elected",
    "a log was truncated",
    "a joint configuration was appended",
    "a snapshot was built",
    "a snapshot was received",
    "commands were batched in one entry",
    "leadership was transferred",
];

/// Further points in strong mode, if an operator chooses the node IDs.
const REQUIRED_OPERATOR_COVERAGE: &[&str] = &[
    "a lost node was replaced",
    "a node joined",
    "a node left",
    "decommissioned nodes were restarted",
    "the operator followed advice from `why`",
    "the operator restored a backup",
    "the operator forced a recovery",
];

/// Further points in strong mode, if the nodes are replicas.
const REQUIRED_REPLICA_COVERAGE: &[&str] = &[
    "a forced recovery completed",
    "replicas: a corrupt volume was refused, and was emptied",
    "replicas: a majority ran on empty volumes",
    "replicas: a wrong data path stalled a rollout",
    "replicas: an empty replica got a new ID",
    "replicas: an old volume stopped, and was emptied",
    "replicas: an operator confirmed a second lost disk",
    "replicas: interrupted after the promotion",
    "replicas: interrupted before the addition",
    "replicas: interrupted during the catch-up",
    "replicas: interrupted in the joint step",
    "replicas: the next disk was lost as soon as the probes passed",
];

/// The combined results of many seeds.
#[derive(Debug, Default)]
pub struct Sweep {
    /// The number of seeds that ran.
    pub seeds: u64,
    /// The total simulated time.
    pub simulated: Duration,
    /// The number of plans that included each fault kind.
    pub(crate) planned: BTreeMap<AnyKind, u64>,
    /// The hit count of each coverage point.
    pub reached: BTreeMap<&'static str, u64>,
    /// The number of checks that each oracle performed.
    pub check_counts: BTreeMap<&'static str, u64>,
    /// The first failing case and its result.
    pub failed: Option<(Case, RunResult)>,
    /// The event pairs covered so far, and the seeds that covered them first.
    pub corpus: Corpus,
}

impl Sweep {
    pub(super) fn record_run(&mut self, case: Case, outcome: RunResult) {
        self.seeds += 1;
        self.simulated += outcome.stats.simulated;
        for kind in BTreeSet::from_iter(AnyKind::all_in(&case)) {
            *self.planned.entry(kind).or_default() += 1;
        }
        for (point, count) in &outcome.stats.reached {
            *self.reached.entry(point).or_default() += count;
        }
        for (oracle, count) in &outcome.check_counts {
            *self.check_counts.entry(oracle).or_default() += count;
        }
        if outcome.violation.is_some() && self.failed.is_none() {
            self.failed = Some((case, outcome));
        }
    }

    fn hit_count(&self, point: &str) -> u64 {
        self.reached.get(point).copied().unwrap_or(0)
    }

    /// Describes the coverage gaps: the faults of `campaign` that never fired, required states that
    /// were never reached, and oracles that were never exercised.
    pub fn gaps(&self, campaign: &Campaign) -> Vec<String> {
        let is_thorough = self.seeds >= THOROUGH_SEEDS_MIN;
        let is_requested = campaign.constraints.uses_all_faults;

        let mut gaps = Vec::new();
        for kind in campaign.faults().filter(|kind| self.hit_count(kind.coverage_point()) == 0) {
            let name = kind.name();
            match self.planned.get(&kind) {
                // A fault cannot fire if all nodes are down when it is due. In a short sweep over
                // all fault kinds, some rarely planned kind is likely to be that unlucky.
                None | Some(1 | 2) if !is_thorough && !is_requested => {}
                Some(plans) => gaps.push(format!("{name} never fired, although {plans} plans included it")),
                None => gaps.push(format!(
                    "{name} never fired, because no plan included it: run more seeds, or check that \
                     there are enough nodes"
                )),
            }
        }
        if !is_thorough {
            return gaps;
        }

        if !is_requested {
            gaps.extend(self.unreached(campaign).map(|state| format!("never reached: {state}")));
        }
        for (oracle, count) in &self.check_counts {
            // Leader completeness needs a second election, which a subset of the faults may never
            // cause.
            if *count == 0 && !(is_requested && *oracle == "leader completeness") {
                gaps.push(format!("the {oracle} check was never exercised"));
            }
        }
        gaps
    }

    /// Returns the coverage points that a thorough sweep must hit, and that this one has not.
    fn unreached(&self, campaign: &Campaign) -> impl Iterator<Item = &'static str> {
        let mut points = REQUIRED_COVERAGE.to_vec();
        if campaign.constraints.mode == Mode::Strong {
            points.extend(REQUIRED_STRONG_COVERAGE);
            points.extend(if campaign.has_replicas() {
                REQUIRED_REPLICA_COVERAGE
            } else {
                REQUIRED_OPERATOR_COVERAGE
            });
        }
        points.into_iter().filter(|point| self.hit_count(point) == 0)
    }

    /// Formats the coverage counters as a table.
    pub fn table(&self, campaign: &Campaign) -> String {
        let mut rows: Vec<(String, u64, u64)> = Vec::new();
        for kind in BTreeSet::from_iter(campaign.faults().chain(self.planned.keys().copied())) {
            let planned = self.planned.get(&kind).copied().unwrap_or(0);
            rows.push((
                kind.coverage_point().to_owned(),
                self.hit_count(kind.coverage_point()),
                planned,
            ));
        }
        let other = self.reached.iter().filter(|(label, _)| !label.starts_with("fault: "));
        rows.extend(other.map(|(label, count)| ((*label).to_owned(), *count, 0)));
        rows.extend(self.unreached(campaign).map(|state| (state.to_owned(), 0, 0)));
        let oracle_counts = self.check_counts.iter();
        rows.extend(oracle_counts.map(|(oracle, count)| (format!("oracle: {oracle}"), *count, 0)));
        rows.push((
            "distinct event pairs within one second".to_owned(),
            self.corpus.pairs() as u64,
            self.corpus.kept() as u64,
        ));
        let mut table = format!("{:<42} {:>12} {:>8}\n", "", "times", "plans");
        for (label, count, plans) in rows {
            let plans = if plans == 0 { String::new() } else { plans.to_string() };
            // Writing to a string cannot fail.
            let _ = writeln!(table, "{label:<42} {count:>12} {plans:>8}");
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use sixbells_jepsen::internal::plan::Kind;

    use super::*;

    #[test]
    fn sweep_of_replicas_in_which_nothing_heals_has_a_gap() {
        let sweep = Sweep { seeds: THOROUGH_SEEDS_MIN, ..Sweep::default() };
        let campaign = Campaign::new(Mode::Strong);
        let gap = "never reached: replicas: interrupted after the promotion".to_owned();

        assert!(!sweep.gaps(&campaign).contains(&gap));
        assert!(sweep.gaps(&campaign.with_replicas()).contains(&gap));
    }

    #[test]
    fn short_sweep_tolerates_an_unlucky_fault_unless_it_was_requested() {
        let unlucky = AnyKind::Fault(Kind::Snapshots);
        let sweep = Sweep { seeds: 2, planned: [(unlucky, 1)].into(), ..Sweep::default() };
        let campaign = Campaign::new(Mode::Strong);

        assert_eq!(sweep.gaps(&campaign), [""; 0]);
        assert_eq!(sweep.gaps(&campaign.clone().with_replicas()), [""; 0]);
        assert_eq!(sweep.gaps(&campaign.with_only(&[unlucky])).len(), 1);
    }
}
