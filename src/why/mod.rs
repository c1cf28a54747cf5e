//! Cluster diagnosis: what is wrong, and how to fix it.
//!
//! [`Node::why`](crate::Node::why), [`AdminClient::why`](crate::AdminClient::why) and the
//! `sixbells why` command collect data from every reachable member and return a [`Why`]. It lists
//! [`Finding`]s, most likely cause first, each with evidence and a next step. A healthy cluster has
//! no findings. [`docs/runbook.md`] has a section for each [`Cause`].
//!
//! Diagnosis does not change the cluster. The findings are a pure function of the collected data,
//! and are based on error codes ([`ErrorCode`]) rather than on message text.
//!
//! [`docs/runbook.md`]: https://docs.rs/crate/sixbells/latest/source/docs/runbook.md

mod advice;
mod clusters;
mod connectivity;
mod eventual_rules;
pub(crate) mod finding;
mod healing;
mod production;
mod progress;
mod roster;
mod settings;
mod strong_rules;
mod trust;
mod unfinished_upgrade;
mod view;
pub(crate) mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use crate::{
    config::shard_name,
    error::{CodedError, ErrorCode},
    status::eventual::EventualStatus,
    types::{
        ids::NodeId,
        text::{format_list, printable},
    },
};

pub use self::finding::{Finding, UnreachableMember};
pub(crate) use self::strong_rules::{LAG_THRESHOLD_ENTRIES, STALLED_MEMBERSHIP_CHANGE_MS};
pub use crate::status::{
    cause::Cause,
    log_reach::LogReach,
    report::{MemberWarning, Recovery, Report, SnapshotProgress, SnapshotSendFailure, StatsSample},
    tls::TlsStatus,
};

/// A diagnosis of a cluster, and the data it is based on.
///
/// `Display` gives the output of `sixbells why`.
#[doc(alias("diagnosis", "troubleshooting"))]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Why {
    /// The ID of the node that collected the data.
    pub from: u64,
    /// The problems found, most likely cause first. Empty if the cluster is healthy.
    pub findings: Vec<Finding>,
    /// The report of each reachable member. Empty in eventual mode.
    pub reports: Vec<Report>,
    /// The members that did not respond, by node ID.
    pub silent: BTreeMap<u64, UnreachableMember>,
    /// The status of each reachable member in eventual mode. Empty in strong mode.
    #[serde(default)]
    pub replicas: Vec<EventualStatus>,
    /// The reports that are not part of the cluster described here: those of another cluster with
    /// the same name, or of a second process with a member's ID. Empty in eventual mode.
    #[serde(default)]
    pub others: Vec<Report>,
}

impl Why {
    /// Diagnoses a strong-mode cluster from the collected reports, starting with the collector's.
    pub(crate) fn from_reports(
        collector_id: u64,
        reports: Vec<Report>,
        unreachable: BTreeMap<NodeId, UnreachableMember>,
    ) -> Self {
        let (reports, others) = clusters::split(reports);
        Self::from_one_cluster(collector_id, reports, unreachable, others)
    }

    /// Diagnoses the cluster that `reports` belong to, and names the `others`.
    fn from_one_cluster(
        collector_id: u64,
        mut reports: Vec<Report>,
        unreachable: BTreeMap<NodeId, UnreachableMember>,
        others: Vec<Report>,
    ) -> Self {
        reports.sort_by_key(|report| report.status.id);
        let others = clusters::without_repeats(&reports, others);

        let mut findings = strong_rules::diagnose(&reports, &unreachable);
        let view = view::ClusterView::new(&reports, &unreachable);
        clusters::report_others(&view, &others, &mut findings);
        findings.extend(trust::diagnose(reports.iter().map(|it| (it.status.id, &it.tls))));
        findings.extend(unfinished_upgrade::from_reports(&reports));
        Self {
            from: collector_id,
            findings,
            reports,
            silent: unreachable,
            others,
            ..Self::default()
        }
    }

    /// Diagnoses an eventual-mode cluster from the collected statuses.
    pub(crate) fn from_eventual(
        collector_id: u64,
        mut replicas: Vec<EventualStatus>,
        unreachable: BTreeMap<NodeId, UnreachableMember>,
    ) -> Self {
        replicas.sort_by_key(|replica| replica.id);
        let mut findings = eventual_rules::diagnose(&replicas, &unreachable);
        findings.extend(trust::diagnose(replicas.iter().map(|it| (it.id, &it.tls))));
        findings.extend(unfinished_upgrade::from_eventual(&replicas));
        Self { from: collector_id, findings, silent: unreachable, replicas, ..Self::default() }
    }

    /// Merges the data collected by two nodes and recomputes the findings.
    ///
    /// A member counts as unreachable only if neither node reached it. If `other` describes another
    /// cluster, or a copy of this one, its reports become [`others`](Self::others).
    pub fn merge(self, other: Self) -> Self {
        let mut others = [self.others, other.others].concat();
        if clusters::are_separate(&self.reports, &other.reports) {
            others.extend(other.reports);
            return Self::from_one_cluster(self.from, self.reports, self.silent, others);
        }

        let mut reports = self.reports;
        let mut unreachable = self.silent;
        let mut replicas = self.replicas;

        for replica in other.replicas {
            if replicas.iter().all(|known| known.id != replica.id) {
                replicas.push(replica);
            }
        }
        for report in other.reports {
            if reports.iter().all(|known| known.status.id != report.status.id) {
                // The clock offset was measured against a different collector's clock.
                reports.push(Report { ahead_ms: 0, ..report });
            }
        }

        unreachable.extend(other.silent);
        // Drop the members that either node reached. If the cluster is in eventual mode (`replicas`
        // is not empty), a strong-mode report does not count, because that member is unusable.
        unreachable.retain(|node, _| {
            !replicas.is_empty() || reports.iter().all(|report| report.status.id != *node)
        });
        unreachable.retain(|node, _| replicas.iter().all(|replica| replica.id != *node));

        if replicas.is_empty() {
            Self::from_one_cluster(self.from, reports, unreachable, others)
        } else {
            Self::from_eventual(self.from, replicas, unreachable)
        }
    }

    /// Adds a finding for each item of the production checklist that the members can see, and that
    /// is not met or is unknown. This is `sixbells why --production`. See [`docs/runbook.md`].
    ///
    /// [`docs/runbook.md`]: https://docs.rs/crate/sixbells/latest/source/docs/runbook.md
    pub fn with_production_checks(mut self) -> Self {
        self.findings.retain(|finding| finding.cause != Cause::ProductionChecklist);
        self.findings.extend(production::check(&self));
        self
    }

    /// Returns what each responding member has reported about TLS, in either mode.
    fn tls_statuses(&self) -> impl Iterator<Item = (NodeId, &Option<TlsStatus>)> {
        let strong = self.reports.iter().map(|report| (report.status.id, &report.tls));
        strong.chain(self.replicas.iter().map(|replica| (replica.id, &replica.tls)))
    }

    /// Returns the ID of a cluster in eventual mode, once it has one.
    fn eventual_cluster_id(&self) -> Option<u64> {
        self.replicas.iter().map(|replica| replica.number).find(|id| *id != 0)
    }

    /// Returns the cluster's name.
    pub(crate) fn cluster_name(&self) -> &str {
        let strong = self.reports.iter().map(|report| &report.status.cluster);
        strong
            .chain(self.replicas.iter().map(|replica| &replica.cluster))
            .next()
            .map_or("", |name| name)
    }

    /// Returns the ID of the leader that a majority has recently acknowledged.
    ///
    /// If the leader could not be queried, returns the leader from which a member still receives
    /// messages, if any. Always `None` in eventual mode.
    pub fn leader(&self) -> Option<u64> {
        view::ClusterView::new(&self.reports, &self.silent).leader_id
    }

    /// Describes the leadership in a clause such as "Node 1 is the leader".
    ///
    /// If the unreachable members could have elected a leader, the text says only that no leader is
    /// reachable. In eventual mode, it reports whether every node accepts writes.
    pub fn who_leads(&self) -> String {
        if self.is_outside_cluster() {
            return format!("Node {} has not joined a cluster yet", self.from);
        }

        let view = view::ClusterView::new(&self.reports, &self.silent);
        match view.leader_id {
            _ if self.replicas.iter().any(|replica| !replica.accepts_writes()) => {
                "Not every node accepts writes".into()
            }
            _ if !self.replicas.is_empty() && !self.silent.is_empty() => {
                "Every responding node accepts writes".into()
            }
            _ if !self.replicas.is_empty() => "Every node accepts writes".into(),
            Some(leader) => format!("Node {leader} is the leader"),
            None if view.may_have_unreachable_leader() => "No leader is reachable".into(),
            None => "The cluster has no leader".into(),
        }
    }

    /// Whether all reports come from nodes that are waiting to join, and so know no members.
    fn is_outside_cluster(&self) -> bool {
        let is_waiting = |report: &Report| {
            report.status.voters.is_empty()
                && report.peers.is_empty()
                && report.status.fault.is_none()
        };
        self.replicas.is_empty() && !self.reports.is_empty() && self.reports.iter().all(is_waiting)
    }
}

/// Returns the diagnoses to merge, starting with the cluster that most addresses belong to. Those
/// that [`Why::merge`] could not keep apart are replaced by findings: clusters with another name
/// and, in eventual mode, with another ID.
pub(crate) fn select_main_cluster(mut responses: Vec<(&String, Why)>) -> (Vec<Why>, Vec<Finding>) {
    let mut findings = Vec::new();

    let other_names =
        drop_minority(&mut responses, |why| Some(format!("{:?}", why.cluster_name())));
    if let Some((name, evidence)) = other_names {
        findings.push(view::finding(
            Cause::NotAMember,
            format!("The addresses belong to different clusters; only {name} is shown."),
            evidence,
            "Query each cluster or shard separately. If a listed node should belong to this \
             cluster, correct its cluster name or group.",
        ));
    }

    let other_ids = drop_minority(&mut responses, |why| {
        why.eventual_cluster_id().map(|id| format!("cluster {id:016x}"))
    });
    if let Some((id, evidence)) = other_ids {
        findings.push(view::finding(
            Cause::TwoClusters,
            format!("Another cluster with the same name is running; only {id} is shown."),
            evidence,
            "Query each cluster separately. List each node in the `peers` of only one cluster, and \
             give each cluster a unique name.",
        ));
    }

    let mut diagnoses: Vec<Why> = responses.into_iter().map(|(_, why)| why).collect();
    clusters::sort_main_cluster_first(&mut diagnoses);
    (diagnoses, findings)
}

/// Drops the responses whose `label` differs from the most common one. If there were any, returns
/// that label, and a line of evidence for each of them.
fn drop_minority(
    responses: &mut Vec<(&String, Why)>,
    label: fn(&Why) -> Option<String>,
) -> Option<(String, Vec<String>)> {
    let labels: Vec<String> = responses.iter().filter_map(|(_, why)| label(why)).collect();
    // `max_by_key` returns the last maximum, so reverse to let the first address win a tie.
    let main = labels.iter().rev().max_by_key(|it| labels.iter().filter(|l| l == it).count())?;

    let mut evidence = Vec::new();
    responses.retain(|(addr, why)| match label(why) {
        Some(other) if other != *main => {
            evidence.push(format!("{addr} is in {other}"));
            false
        }
        _ => true,
    });
    (!evidence.is_empty()).then(|| (main.clone(), evidence))
}

/// Returns a finding for the addresses at which the caller failed to reach running members. The
/// members cannot see such a fault themselves.
///
/// `reached` holds the members that responded directly, and `failures` the other addresses with
/// their errors.
pub(crate) fn unreachable_from_here(
    diagnosis: &Why,
    reached: &BTreeSet<NodeId>,
    mut failures: Vec<(&String, CodedError)>,
) -> Option<Finding> {
    // A member that its peers cannot reach either already has a finding.
    failures.retain(|(addr, _)| diagnosis.silent.values().all(|member| member.addr != **addr));
    let running = diagnosis.reports.iter().map(|report| report.status.id);
    let running = running.chain(diagnosis.replicas.iter().map(|replica| replica.id));
    let indirect: Vec<NodeId> = running.filter(|node| !reached.contains(node)).collect();
    if failures.is_empty() || indirect.is_empty() {
        return None;
    }

    // A member that has rejected the connection is reachable, so the network is not to blame.
    let is_rejected = failures
        .iter()
        .all(|(_, error)| error.code.is_permanent() || error.code == ErrorCode::CertificateInvalid);
    let advice = if failures.iter().any(|(_, error)| error.code == ErrorCode::OlderBuild) {
        advice::UPGRADE_SIXBELLS
    } else if is_rejected {
        "Compare the secret or certificates, and the cluster name, on this host and at that \
         address. Nodes reload changed files within seconds."
    } else {
        "Check DNS, firewalls and routes on this host. If an address is out of date, replace it \
         with the member's current one."
    };

    let (addrs, mut evidence): (Vec<_>, Vec<_>) =
        failures.into_iter().map(|(addr, error)| (addr, error.text)).unzip();
    evidence.push(format!("the other members can reach {}", view::format_nodes(&indirect)));
    Some(view::finding(
        Cause::BrokenLink,
        format!("This host cannot reach {}.", format_list(&addrs)),
        evidence,
        advice,
    ))
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = roster::Roster::new(&self.reports, &self.silent);
        let responded = members.responding_count() + self.replicas.len();
        let total = responded + members.missing_count();
        if let Some((index, count)) = shard_name::parse(self.cluster_name()) {
            write!(f, "Group {index} of {count}: ")?;
        }
        if self.is_outside_cluster() {
            writeln!(f, "{}.", self.who_leads())?;
        } else {
            writeln!(f, "{}. Members responding: {responded} of {total}.", self.who_leads())?;
        }
        if self.findings.is_empty() {
            return writeln!(f, "No problems found.");
        }
        let recoveries = self.reports.iter().filter_map(|report| report.recovery.as_ref());
        let settings: Vec<String> = recoveries.map(Recovery::setting).collect();
        for (number, finding) in (1..).zip(&self.findings) {
            let Finding { cause, summary, evidence, next } = finding;
            // A forced recovery can lose data, so the reader must see the safe next step first.
            let (last_resort, evidence): (Vec<_>, Vec<_>) = evidence
                .iter()
                .partition(|line| settings.iter().any(|setting| line.contains(setting)));

            writeln!(f, "\n{number}. {}", printable(summary))?;
            for line in evidence {
                writeln!(f, "   - {}", printable(line))?;
            }
            writeln!(f, "   Next: {}", printable(next))?;
            for line in last_resort {
                writeln!(f, "   {}", printable(&view::capitalize(line)))?;
            }
            writeln!(f, "   More: docs/runbook.md#{cause}")?;
        }
        Ok(())
    }
}
