//! Checks the items of the production checklist in `docs/runbook.md` that the members can see.
//!
//! A member that does not report an item is named as unknown, so that it never looks fine.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{
    Why,
    finding::Finding,
    view::{finding, format_nodes},
};
use crate::{
    config::address::{host, is_loopback},
    status::{cause::Cause, report::Report, strong::Member, tls::TlsStatus},
    types::ids::NodeId,
};

/// The time to notice a mistake and to copy a data directory, since the last backup.
const LOG_REACH_SECS_MIN: u64 = 2 * 60 * 60;

/// Returns a finding for each item that is not met.
pub(super) fn check(why: &Why) -> Vec<Finding> {
    let newest = why.reports.iter().max_by_key(|report| report.status.applied);
    let voters = newest.map(|report| &report.status.voters).filter(|voters| !voters.is_empty());

    let tls = |is_unmet: fn(&TlsStatus) -> bool| {
        let unmet = why.tls_statuses().filter(|(_, tls)| tls.as_ref().is_some_and(is_unmet));
        unmet.map(|(node, _)| node).collect()
    };
    let reports = |is_unmet: &dyn Fn(&Report) -> bool| {
        why.reports.iter().filter(|it| is_unmet(it)).map(|it| it.status.id).collect()
    };
    let settings: [(Vec<NodeId>, &str, &str); 3] = [
        (
            tls(|tls| tls.accepts_plaintext),
            "Anyone who can connect can read and write all data, because TLS is off or optional on",
            "Enable TLS on every node and client, without `allow_plaintext` \
             (SIXBELLS_ALLOW_PLAINTEXT); see docs/security.md.",
        ),
        (
            tls(|tls| tls.admits_ungranted),
            "Every certificate from a trusted CA may write, because `only_granted` is off on",
            "Grant rights to each client, call `Tls::only_granted` instead of `grant_others`, and \
             restart the nodes one at a time.",
        ),
        (
            reports(&|report| report.may_bootstrap == Some(true)),
            "If the disks were lost, an empty cluster would form, because a bootstrap is allowed on",
            "Remove `bootstrap(true)` (SIXBELLS_BOOTSTRAP), and restart the nodes one at a time. A \
             node on loopback needs SIXBELLS_BOOTSTRAP=false.",
        ),
    ];

    let mut findings = Vec::new();
    findings.extend(voters.and_then(voter_count));
    findings.extend(voters.and_then(shared_hosts));
    for (nodes, problem, next) in settings.into_iter().filter(|(nodes, ..)| !nodes.is_empty()) {
        findings.push(unmet(format!("{problem} {}.", format_nodes(&nodes)), Vec::new(), next));
    }
    findings.extend(unknown_log_rate(&why.reports));
    findings.extend(short_log(&why.reports));
    findings.extend(unknown_items(why));
    findings
}

fn unmet(summary: String, evidence: Vec<String>, next: &str) -> Finding {
    finding(Cause::ProductionChecklist, summary, evidence, next)
}

fn voter_count(voters: &BTreeMap<NodeId, Member>) -> Option<Finding> {
    let summary = match voters.len() {
        ..3 => "The cluster survives no failure, because it has fewer than 3 voters.".to_owned(),
        count if count % 2 == 0 => {
            format!("The {count} voters survive no more failures than {} would.", count - 1)
        }
        _ => return None,
    };
    Some(unmet(summary, Vec::new(), "Run three or five voters; see docs/members.md."))
}

/// Compares the hosts as they are written, because a diagnosis resolves no names.
fn shared_hosts(voters: &BTreeMap<NodeId, Member>) -> Option<Finding> {
    const LOOPBACK: &str = "the loopback address";

    let mut by_host = BTreeMap::<String, Vec<NodeId>>::new();
    for (node, Member { addr, .. }) in voters {
        let host = match addr.parse::<SocketAddr>() {
            _ if is_loopback(addr) => LOOPBACK.to_owned(),
            Ok(addr) => addr.ip().to_canonical().to_string(),
            Err(_) => host(addr).trim_end_matches('.').to_ascii_lowercase(),
        };
        by_host.entry(host).or_default().push(*node);
    }
    by_host.retain(|host, nodes| nodes.len() > 1 || host == LOOPBACK);
    if by_host.is_empty() {
        return None;
    }

    Some(unmet(
        "The voters do not run on separate hosts.".into(),
        by_host.iter().map(|(host, nodes)| format!("{} at {host}", format_nodes(nodes))).collect(),
        "Run each voter on a host of its own, in a separate availability zone.",
    ))
}

fn short_log(reports: &[Report]) -> Option<Finding> {
    let evidence = Vec::from_iter(reports.iter().filter_map(|report| {
        let reach = report.log_reach.filter(|reach| reach.is_below(LOG_REACH_SECS_MIN))?;
        Some(format!("the log of node {} would hold {reach}", report.status.id))
    }));
    (!evidence.is_empty()).then(|| {
        unmet(
            "At the last hour's rate, the log would hold less than two hours, so a mistake could \
             not be undone."
                .into(),
            evidence,
            "Raise the named setting in `Config`, so that the log covers the backup interval plus \
             the time to notice a mistake; see docs/recovery.md#keep-enough-log.",
        )
    })
}

fn unknown_log_rate(reports: &[Report]) -> Option<Finding> {
    (!reports.is_empty() && reports.iter().all(|report| report.is_log_rate_unknown)).then(|| {
        unmet(
            "It is unknown how much time the log holds, because every member has just restarted."
                .into(),
            Vec::new(),
            "Check again in ten minutes.",
        )
    })
}

fn unknown_items(why: &Why) -> Option<Finding> {
    let mut unknown = BTreeMap::<NodeId, Vec<&str>>::new();
    for (node, _) in why.tls_statuses().filter(|(_, tls)| tls.is_none()) {
        unknown.entry(node).or_default().push("TLS");
    }
    for report in why.reports.iter().filter(|report| report.may_bootstrap.is_none()) {
        unknown.entry(report.status.id).or_default().extend(["bootstrap", "log"]);
    }
    for node in why.silent.keys() {
        unknown.entry(*node).or_default().push("any");
    }
    if unknown.is_empty() {
        return None;
    }

    let nodes = format_nodes(&Vec::from_iter(unknown.keys().copied()));
    let evidence = unknown
        .iter()
        .map(|(node, items)| format!("node {node} has not reported {} settings", items.join(", ")));
    Some(unmet(
        format!("Some items of the checklist are unknown for {nodes}."),
        evidence.collect(),
        "Make sure that every member responds and runs the current sixbells build. If you use a \
         custom transport, check its security yourself.",
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        status::log_reach::LogReach,
        why::{UnreachableMember, strong_rules::tests::healthy},
    };

    fn with_certificates() -> TlsStatus {
        TlsStatus { trusts: ["ca".into()].into(), ..TlsStatus::default() }
    }

    /// A cluster that meets every item.
    fn ready() -> Why {
        let reports = healthy().into_iter().map(|report| Report {
            tls: Some(with_certificates()),
            may_bootstrap: Some(false),
            log_reach: Some(LogReach {
                seconds: 7_200,
                is_limited_by_bytes: true,
                observed_seconds: 3_600,
            }),
            ..report
        });
        Why { reports: reports.collect(), ..Why::default() }
    }

    /// Asserts that `change` causes exactly one finding, which contains `expected`.
    #[track_caller]
    fn assert_unmet(expected: &str, change: impl Fn(&mut Report)) {
        let mut why = ready();
        why.reports.iter_mut().for_each(change);
        let why = why.with_production_checks();
        assert!(why.findings.len() == 1 && why.to_string().contains(expected), "{why}");
    }

    fn move_voter(report: &mut Report, node: NodeId, addr: &str) {
        report.status.voters.insert(node, Member { addr: addr.into(), disk: node });
    }

    #[test]
    fn cluster_that_meets_every_item_has_no_finding() {
        let mut why = ready();
        why.reports[0].log_reach = None;
        assert_eq!(check(&why), []);
    }

    #[test]
    fn voters_must_be_odd_and_on_separate_hosts() {
        assert_unmet("fewer than 3 voters", |report| drop(report.status.voters.remove(&3)));
        assert_unmet("4 voters survive no more", |report| move_voter(report, 4, "d:7001"));
        assert_unmet("nodes 1 and 3 at 10.0.0.1", |it| move_voter(it, 3, "[::ffff:10.0.0.1]:7003"));
        assert_unmet("node 3 at the loopback", |report| move_voter(report, 3, "localhost:7001"));
        assert_unmet("nodes 2 and 3 at b.example", |report| {
            move_voter(report, 2, "b.example:7001");
            move_voter(report, 3, "B.example.:7002");
        });
    }

    #[test]
    fn each_unsafe_setting_is_named() {
        assert_unmet("TLS is off", |report| report.tls = Some(TlsStatus::off()));
        assert_unmet("`only_granted` is off", |report| {
            report.tls = Some(TlsStatus { admits_ungranted: true, ..with_certificates() });
        });
        assert_unmet("is allowed on node 2.", |it| it.may_bootstrap = Some(it.status.id == 2));
        assert_unmet("119 min, limited by `log_keep_bytes`", |report| {
            report.log_reach = Some(LogReach {
                seconds: 7_199,
                is_limited_by_bytes: true,
                observed_seconds: 3_600,
            });
        });
    }

    #[test]
    fn log_is_unknown_once_every_member_has_restarted() {
        assert_unmet("has just restarted", |report| report.is_log_rate_unknown = true);

        let mut why = ready();
        why.reports[0].is_log_rate_unknown = true;
        assert_eq!(check(&why), []);
    }

    #[test]
    fn older_or_unreachable_member_is_unknown() {
        assert_unmet("node 3 has not reported TLS, bootstrap, log", |report| {
            if report.status.id == 3 {
                (report.tls, report.may_bootstrap, report.log_reach) = (None, None, None);
            }
        });

        let why = Why { silent: [(4, UnreachableMember::default())].into(), ..ready() };
        assert!(check(&why)[0].summary.contains("unknown for node 4"));
    }

    #[test]
    fn eventual_mode_has_only_the_items_about_tls() {
        let findings = |tls: Option<TlsStatus>| {
            let status = json!({
                "cluster": "sixbells", "id": 1, "have": [], "stable": 5, "tentative": 0, "revised": 0,
                "rollbacks": 0, "applies": 5, "heard": {}, "clock_ahead_ms": 0, "tls": tls,
            });
            let replicas = vec![serde_json::from_value(status).unwrap()];
            check(&Why { replicas, ..Why::default() }).len()
        };
        assert_eq!(findings(Some(with_certificates())), 0);
        assert_eq!(findings(Some(TlsStatus::off())), 1);
        assert_eq!(findings(None), 1);
    }
}
