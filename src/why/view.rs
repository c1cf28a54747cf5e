//! All reports together, as the rules ask for them.
//!
//! Owns [`View`], who leads and who works, and the small phrases that findings share.
//!
//! Invariant: a member that any other member reaches or hears is not down, whatever the node that asks has found.
//!
//! Does not: find anything; `rules` and `reach` do.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, Silent};
use crate::{
    base::fact::{Explained, Fact},
    facts::{cause::Cause, report::Report, status::CUT_OFF},
};

/// See the module.
pub(super) struct View<'a> {
    pub(super) reports: &'a [Report],
    pub(super) silent: &'a BTreeMap<u64, Silent>,
    pub(super) voters: BTreeSet<u64>,
    /// The voters and the learners. Empty before the cluster exists.
    members: BTreeSet<u64>,
    /// The report of the leader that a majority answers.
    pub(super) leader: Option<&'a Report>,
    /// That leader, or else one that cannot be asked and that a member hears.
    pub(super) leads: Option<u64>,
    /// Members that came back without their data, and what was said to that.
    pub(super) lost: BTreeMap<u64, String>,
    /// Members that have moved, and that the others do not find.
    pub(super) astray: Vec<u64>,
    /// Members that have stopped, and why. The processes of some have ended.
    pub(super) stopped: BTreeMap<u64, Explained>,
}

impl<'a> View<'a> {
    pub(super) fn is_reader(&self, node: u64) -> bool {
        self.reports.iter().any(|report| report.status.readers.contains(&node))
    }

    pub(super) fn new(reports: &'a [Report], silent: &'a BTreeMap<u64, Silent>) -> Self {
        let newest = reports.iter().max_by_key(|report| report.status.applied);
        let all =
            newest.iter().flat_map(|r| r.status.voters.keys().chain(r.status.learners.keys()));
        let members: BTreeSet<u64> = all.copied().collect();
        let voters = match newest {
            Some(newest) if members.is_empty() => newest.peers.keys().copied().collect(),
            Some(newest) => newest.status.voters.keys().copied().collect(),
            None => BTreeSet::new(),
        };
        let unasked = silent.iter().map(|(node, it)| (*node, it.fact().because(&it.reason)));
        let unreached = reports.iter().flat_map(Report::failed_ways).chain(unasked);
        let lost = unreached.filter(|(_, reason)| reason.fact == Fact::OtherDisk);
        let lost = lost.map(|(node, reason)| (node, reason.text)).collect();
        let told = reports.iter().flat_map(Report::stopped_others);
        let told = told.filter(|(node, _)| silent.contains_key(node));
        let own = reports.iter().filter_map(|report| Some((report.status.id, report.fault()?)));
        let stopped = told.chain(own).collect();
        let answered = reports.iter().filter(|report| report.status.leads_a_quorum(CUT_OFF));
        let leader = answered.max_by_key(|report| report.status.term);
        let heard = reports.iter().filter_map(|report| report.follows);
        let mut heard = heard.filter(|leader| silent.contains_key(leader));
        let leads = leader.map(|report| report.status.id).or_else(|| heard.next());
        let astray = reports.iter().filter(|report| {
            let misses_others = leads.is_none() && report.ways.values().any(Result::is_err);
            match report.moved_to {
                Some(_) => misses_others,
                // It cannot tell the others where it is.
                None => report.is_misplaced,
            }
        });
        let astray = astray.map(|report| report.status.id).collect();
        Self { reports, silent, voters, members, leader, leads, lost, astray, stopped }
    }

    /// Whether the cluster exists.
    pub(super) fn is_formed(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn is_member(&self, node: u64) -> bool {
        self.members.contains(&node)
    }

    pub(super) fn report(&self, node: u64) -> Option<&Report> {
        self.reports.iter().find(|report| report.status.id == node)
    }

    /// What happened when a member was asked for its report in vain.
    pub(super) fn silence(&self, node: u64) -> Fact {
        self.silent.get(&node).map_or(Fact::Unknown, Silent::fact)
    }

    /// Voters that answer and work.
    pub(super) fn working(&self) -> usize {
        let works = |node: &&u64| {
            let there = match self.report(**node) {
                Some(report) => report.status.fault.is_none(),
                None => self.witness(**node).is_some(),
            };
            there && !self.lost.contains_key(*node)
        };
        self.voters.iter().filter(works).count()
    }

    /// A member that knows that this silent one lives: the leader, if that is one of them.
    pub(super) fn witness(&self, node: u64) -> Option<u64> {
        // A report may be older than the end of a process.
        let may_live = self.silence(node) != Fact::NotListening;
        let reaches =
            |report: &Report| may_live && report.ways.get(&node).is_some_and(Result::is_ok);
        let mut all = self.leader.into_iter().chain(self.reports);
        let witness = all.find(|report| reaches(report) || report.follows == Some(node));
        witness.map(|report| report.status.id)
    }

    /// How many voters have to work. To form a cluster, all.
    pub(super) fn majority(&self) -> usize {
        if self.is_formed() { self.voters.len() / 2 + 1 } else { self.voters.len() }
    }

    /// Whether the voters that give no report, and that may run, are enough to have a leader.
    pub(super) fn may_be_led_elsewhere(&self) -> bool {
        let may_run = |node: &&u64| {
            self.report(**node).is_none()
                && self.silence(**node) != Fact::NotListening
                && !self.lost.contains_key(*node)
                && !self.stopped.contains_key(*node)
        };
        self.is_formed() && self.voters.iter().filter(may_run).count() >= self.majority()
    }
}

pub(super) fn finding(cause: Cause, summary: String, evidence: Vec<String>, next: &str) -> Finding {
    Finding { cause, summary, evidence, next: next.to_owned() }
}

/// `node 1`, `nodes 1 and 2`, `nodes 1, 2 and 3`.
pub(super) fn nodes(ids: &[u64]) -> String {
    let names: Vec<String> = ids.iter().map(u64::to_string).collect();
    match &names[..] {
        [] => "no node".into(),
        [one] => format!("node {one}"),
        [most @ .., last] => format!("nodes {} and {last}", most.join(", ")),
    }
}

pub(super) fn capital(sentence: &str) -> String {
    // A path has to stay as it is.
    if sentence.split(' ').next().is_some_and(|word| word.contains(['/', '.'])) {
        return sentence.to_owned();
    }
    let mut letters = sentence.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

pub(super) fn show_ms(us: u64) -> String {
    match us {
        0..10_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        10_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}
