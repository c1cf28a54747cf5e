//! Diagnostic rules for unreachable members and broken links in strong mode.
//!
//! The advice depends on the [`ErrorCode`] of the failed RPC. A
//! member that rejects a connection is alive, so it must not be treated as crashed or permanently
//! lost.
//!
//! Each member pings all others to build its [`Report`]. In a report, `ways` has the round-trip
//! time or error for each peer, `heard` lists the peers whose pings arrived, and `follows` names a
//! leader that the member receives from but cannot reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::{
    advice,
    finding::{Finding, UnreachableMember},
    healing, progress,
    view::{ClusterView, capitalize, finding, format_micros, format_nodes},
};
use crate::{
    config::address::is_loopback,
    error::ErrorCode,
    status::{cause::Cause, report::Report},
    types::ids::NodeId,
};

const CHECK_FIREWALLS: &str =
    "Check the network between these nodes for firewalls, packet loss and a wrong MTU.";

/// Describes why `node` sent no report, if it is unreachable.
fn unreachable_evidence(view: &ClusterView<'_>, node: NodeId) -> Option<String> {
    let UnreachableMember { addr, reason, .. } = view.unreachable.get(&node)?;
    Some(format!("node {node} at {addr}: {reason}"))
}

/// Finds unreachable members whose address is loopback, while a reporting member's is not. Their
/// own warning about it cannot be collected.
pub(super) fn loopback_member(view: &ClusterView<'_>) -> Vec<Finding> {
    // A host name may resolve to a loopback address too, so only an IP address counts.
    let is_remote = |addr: &str| addr.parse::<SocketAddr>().is_ok() && !is_loopback(addr);
    let remote = view.reports.iter().find(|report| report.addr().is_some_and(is_remote));
    let Some(remote) = remote.map(|report| report.status.id) else { return Vec::new() };

    let unreachable = view.unreachable.iter().filter(|(_, member)| is_loopback(&member.addr));
    let findings = unreachable.map(|(node, member)| {
        finding(
            Cause::LoopbackAddress,
            format!(
                "Node {node} advertises the loopback address {}, so node {remote} cannot connect \
                 from another machine.",
                member.addr
            ),
            unreachable_evidence(view, *node).into_iter().collect(),
            advice::for_cause(Cause::LoopbackAddress),
        )
    });
    findings.collect()
}

/// Finds members that reject each other's secrets or certificates.
pub(super) fn tls_mismatch(view: &ClusterView<'_>) -> Vec<Finding> {
    // For each error code, the failed RPCs as `[from, to]` with a line of evidence.
    let mut failures = BTreeMap::<ErrorCode, Vec<([u64; 2], String)>>::new();
    for report in view.reports {
        let from = report.status.id;
        for (to, reason) in
            report.unreachable_peers().filter(|(_, reason)| reason.code.is_tls_error())
        {
            let evidence = format!("node {from} to node {to}: {reason}");
            failures.entry(reason.code).or_default().push(([from, to], evidence));
        }
    }

    let findings = failures.into_iter().map(|(code, calls)| {
        let (endpoints, evidence): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
        let summary = format!(
            "{} {}.",
            capitalize(&describe_endpoints(&endpoints)),
            advice::describe_tls_failure(code)
        );
        finding(
            Cause::Certificates,
            summary,
            evidence,
            advice::for_rpc_error(code).unwrap_or_default(),
        )
    });
    findings.collect()
}

/// Names the endpoints of the failed RPCs. A node that is involved in all of them is singled out,
/// because it is probably the misconfigured one.
fn describe_endpoints(endpoints: &[[u64; 2]]) -> String {
    let all: BTreeSet<NodeId> = endpoints.iter().flatten().copied().collect();
    let all: Vec<NodeId> = all.into_iter().collect();
    let outlier = all.iter().find(|node| endpoints.iter().all(|call| call.contains(node)));
    match outlier.filter(|_| all.len() > 2) {
        Some(outlier) => {
            let others: Vec<NodeId> = all.iter().copied().filter(|node| node != outlier).collect();
            format!("node {outlier} on one side and {} on the other", format_nodes(&others))
        }
        None => format_nodes(&all),
    }
}

/// Returns whether RPCs to `node_id` fail because of TLS, which [`tls_mismatch`] reports.
fn has_tls_failure(view: &ClusterView<'_>, node_id: NodeId) -> bool {
    let mut failed = view.reports.iter().flat_map(Report::unreachable_peers);
    failed.any(|(to, reason)| to == node_id && reason.code.is_tls_error())
}

/// Returns whether the reporting members receive from a leader that they cannot reach. Their failed
/// RPCs then say nothing about the health of the other members.
fn follows_unreachable_leader(view: &ClusterView<'_>) -> bool {
    // The leader's ID is known, but there is no report from it.
    view.leader.is_none()
        && view.leader_id.is_some()
        && view.reports.iter().any(|report| report.follows == view.leader_id)
}

/// Blames the leader if several followers reported, and none of them can call it.
fn leader_port_blocked(view: &ClusterView<'_>) -> Option<Finding> {
    let leader = view.leader_id?;
    if view.reports.len() < 2 {
        return None;
    }

    let mut codes = Vec::new();
    let mut evidence = Vec::new();
    for report in view.reports {
        let mut failed = report.unreachable_peers();
        let (_, reason) =
            failed.find(|(to, reason)| *to == leader && !reason.code.is_tls_error())?;
        codes.push(reason.code);
        evidence.push(format!("node {} to node {leader}: {reason}", report.status.id));
    }

    let check = advice::for_rpc_errors(codes.into_iter()).unwrap_or(
        "Check the firewall in front of the leader's port, and the leader's link for packet loss \
         and a wrong MTU.",
    );
    Some(finding(
        Cause::BrokenLink,
        format!("No follower can send requests to the leader, node {leader}."),
        evidence,
        &with_last_resort(view, leader, check),
    ))
}

/// Extends `advice` about the unreachable `node`, if it is a leader that the others could replace.
/// With a wrong MTU, neither its report nor its entries arrive, but it does not hand over.
fn with_last_resort(view: &ClusterView<'_>, node: NodeId, advice: &str) -> String {
    let running = view
        .reports
        .iter()
        .filter(|report| view.voters.contains(&report.status.id) && report.status.fault.is_none());
    if view.leader_id != Some(node) || running.count() < view.quorum_size() {
        return advice.to_owned();
    }
    format!(
        "{advice} If writes keep failing on every other member, stop node {node}, so that they \
         elect a new leader."
    )
}

/// Finds followers that receive messages from the leader but cannot send requests to it.
pub(super) fn outbound_blocked(view: &ClusterView<'_>) -> Vec<Finding> {
    if !follows_unreachable_leader(view) {
        return Vec::new();
    }
    if let Some(finding) = leader_port_blocked(view) {
        return vec![finding];
    }

    let findings = view.reports.iter().filter_map(|report| {
        let id = report.status.id;
        let leader = report.follows?;
        let failed = report.unreachable_peers().filter(|(_, reason)| !reason.code.is_tls_error());
        let (unreachable, reasons): (Vec<NodeId>, Vec<_>) = failed.unzip();
        let evidence = unreachable.iter().zip(&reasons);
        let next = advice::for_rpc_errors(reasons.iter().map(|reason| reason.code));
        let next = next.unwrap_or("Check that node's routing and firewall, and the firewall in front of the leader's port.");

        unreachable.contains(&leader).then(|| {
            finding(
                Cause::BrokenLink,
                format!(
                    "Node {id} cannot send requests to {}, but still receives messages from the \
                     leader, node {leader}.",
                    format_nodes(&unreachable)
                ),
                evidence.map(|(to, reason)| format!("node {id} to node {to}: {reason}")).collect(),
                &format!("{next} For the state of the rest of the cluster, query another member."),
            )
        })
    });
    findings.collect()
}

/// Finds members that cannot be reached because their address has changed.
pub(super) fn address_changed(view: &ClusterView<'_>) -> Vec<Finding> {
    let evidence = view.moved.iter().filter_map(|node| {
        let report = view.report(*node)?;
        let expected = &report.status.voters.get(node)?.addr;
        let actual = report.moved_to.as_deref().unwrap_or("another address");
        Some(format!("node {node} is at {actual}, but its registered address is {expected}"))
    });
    let evidence: Vec<String> = evidence.collect();
    if evidence.is_empty() {
        return Vec::new();
    }

    let nodes = format_nodes(&view.moved);
    let have = if view.moved.len() == 1 { "has" } else { "have" };
    vec![finding(
        if view.leader_id.is_some() { Cause::BrokenLink } else { Cause::NoMajority },
        format!(
            "{} {have} moved to a new address, and the members cannot reach each other.",
            capitalize(&nodes)
        ),
        evidence,
        "Restart each member with the new addresses of all members in `peers` or `join`.",
    )]
}

/// Detects quorum loss, or a bootstrap that is waiting for founders.
pub(super) fn quorum_lost(view: &ClusterView<'_>) -> Vec<Finding> {
    // `address_changed` and `outbound_blocked` report these cases, in which the unreachable voters
    // may well be running.
    if !view.moved.is_empty() || follows_unreachable_leader(view) {
        return Vec::new();
    }

    let is_unreachable =
        |node: &NodeId| view.report(*node).is_none() && view.find_member_reaching(*node).is_none();
    let (tls_failing, missing): (Vec<NodeId>, Vec<NodeId>) = view
        .voters
        .iter()
        .copied()
        .filter(|node| is_unreachable(node) && !view.in_other_cluster.contains_key(node))
        .partition(|node| has_tls_failure(view, *node));
    // Other rules cover voters that are reachable but have stopped, or that reject TLS.
    if missing.is_empty() || view.live_voter_count() + tls_failing.len() >= view.quorum_size() {
        return Vec::new();
    }

    let evidence = missing.iter().filter_map(|node| unreachable_evidence(view, *node));
    let evidence = evidence.chain(recovery_instructions(view)).collect();
    let all = view.voters.len();
    let needed = view.quorum_size();
    let codes = || missing.iter().map(|node| view.unreachable_code(*node));
    let (summary, restart_advice) = if view.is_formed() {
        (
            format!(
                "Quorum lost: {} of {all} voters are not responding ({}). Reads and writes \
                 require {needed} voters.",
                missing.len(),
                format_nodes(&missing)
            ),
            "Restart those nodes, or restore network connectivity to them. If they have stopped by \
             themselves, first fix the cause that their logs give.",
        )
    } else {
        (
            format!(
                "The cluster has not formed yet, because {} did not respond.",
                format_nodes(&missing)
            ),
            "Start every founder, with the same replica list or `peers`. If one has stopped by \
             itself, first fix the cause that its log gives.",
        )
    };

    // Suggest a restart only if some node's error has no more specific advice.
    let mut next_steps = Vec::new();
    next_steps.extend(
        codes().any(|code| advice::for_rpc_error(code).is_none()).then_some(restart_advice),
    );
    next_steps.extend(advice::for_rpc_errors(codes()));
    let may_be_lost = view.is_formed() && !codes().all(ErrorCode::is_rejection);
    next_steps.extend(
        may_be_lost.then_some("If their disks are permanently lost, see docs/recovery.md."),
    );
    if may_be_lost && codes().any(|code| code == ErrorCode::HungUp) {
        next_steps.push(
            "In the recovery setting, append `!` to the ID of each lost node whose proxy still \
             accepts connections.",
        );
    }
    vec![finding(Cause::NoMajority, summary, evidence, &next_steps.join(" "))]
}

/// Returns the forced-recovery instructions for the survivor with the most up-to-date log.
pub(super) fn recovery_instructions(view: &ClusterView<'_>) -> Vec<String> {
    if !view.in_other_cluster.is_empty() {
        return Vec::new();
    }

    let candidates = view
        .reports
        .iter()
        .filter_map(|report| Some((report.status.id, report.recovery.as_ref()?)));
    // Between equally recent logs, prefer a node that is not a reader.
    let best = candidates.max_by_key(|(node, recovery)| (recovery.last, !view.is_reader(*node)));
    let Some((node, recovery)) = best else { return Vec::new() };

    // A survivor suggests no setting if it has moved, or has not noticed the quorum loss yet.
    let mut lines = Vec::new();
    for report in view.reports {
        if report.recovery.is_none() && report.status.last_log_index > Some(recovery.last.index) {
            lines.push(format!(
                "node {} has a longer log than node {node}, but suggests no recovery setting. \
                 Check again before you choose a survivor",
                report.status.id
            ));
        }
    }
    lines.push(recovery.instructions(&format!("node {node}")));
    lines
}

/// Returns the error code if messages from `from` do not arrive at `to`, and no other rule explains
/// why. A failed ping could mean a lost request or a lost response, so this also checks that `to`
/// did not receive the ping.
fn link_failure(view: &ClusterView<'_>, from: &Report, to: &Report) -> Option<ErrorCode> {
    let from_id = from.status.id;
    let to_id = to.status.id;
    let (_, reason) = from.unreachable_peers().find(|(node, _)| *node == to_id)?;
    let is_explained = view.lost_disks.contains_key(&from_id)
        || view.lost_disks.contains_key(&to_id)
        || reason.code.is_tls_error();
    (!is_explained && !to.heard.contains(&from_id)).then_some(reason.code)
}

/// Finds full and one-way partitions between the members that reported.
pub(super) fn broken_links(view: &ClusterView<'_>) -> Vec<Finding> {
    if !view.moved.is_empty() {
        return Vec::new();
    }

    let mut codes = BTreeMap::new();
    for (from, to) in view.reports.iter().flat_map(|a| view.reports.iter().map(move |b| (a, b))) {
        codes.extend(
            link_failure(view, from, to).map(|code| ((from.status.id, to.status.id), code)),
        );
    }
    let mut broken: BTreeSet<(NodeId, NodeId)> = codes.keys().copied().collect();

    // Chooses the advice for the links between two sets of nodes.
    let advice_for = |side_a: &[NodeId], side_b: &[NodeId]| {
        let joins = |a: &u64, b: &u64| side_a.contains(a) && side_b.contains(b);
        let links = codes.iter().filter(|((a, b), _)| joins(a, b) || joins(b, a));
        advice::for_rpc_errors(links.map(|(_, code)| *code)).unwrap_or(CHECK_FIREWALLS)
    };
    let describe_link = |from: u64, to: u64| match view.report(from)?.ways.get(&to)? {
        Ok(us) => Some(format!("node {from} to node {to}: {}", format_micros(*us))),
        Err(reason) => Some(format!("node {from} to node {to}: {reason}")),
    };

    let ids: Vec<NodeId> = view.reports.iter().map(|report| report.status.id).collect();
    let mut findings = Vec::new();
    // A node is isolated if each of its links is broken in at least one direction. Report such a
    // node once, instead of each of its links.
    let others = |node: NodeId| ids.iter().copied().filter(move |other| *other != node);
    let isolated: Vec<NodeId> = ids
        .iter()
        .copied()
        .filter(|node| {
            ids.len() > 2
                && others(*node)
                    .all(|o| broken.contains(&(*node, o)) || broken.contains(&(o, *node)))
        })
        .collect();
    // If nearly all nodes are isolated, singling one out would be misleading.
    for node in isolated.iter().copied().filter(|_| isolated.len() < ids.len() - 1) {
        let outbound_only = others(node).all(|other| !broken.contains(&(other, node)));
        let inbound_only = others(node).all(|other| !broken.contains(&(node, other)));
        let summary = match (outbound_only, inbound_only) {
            (true, _) => {
                format!(
                    "Messages from node {node} do not reach the other members (one-way partition)."
                )
            }
            (_, true) => {
                format!(
                    "Messages from the other members do not reach node {node} (one-way partition)."
                )
            }
            _ => format!("Node {node} is partitioned from the other members."),
        };
        let evidence = others(node)
            .flat_map(|o| [describe_link(node, o), describe_link(o, node)])
            .flatten()
            .collect();
        findings.push(finding(Cause::BrokenLink, summary, evidence, advice_for(&[node], &ids)));
        broken.retain(|(from, to)| *from != node && *to != node);
    }

    // List a link that is broken in both directions only once.
    let pairs = broken.iter().filter(|(from, to)| from < to || !broken.contains(&(*to, *from)));
    let pairs = pairs.map(|(from, to)| {
        let summary = if broken.contains(&(*to, *from)) {
            format!("Nodes {from} and {to} cannot reach each other.")
        } else {
            format!("Messages from node {from} do not reach node {to} (one-way partition).")
        };
        let evidence: Vec<String> =
            [describe_link(*from, *to), describe_link(*to, *from)].into_iter().flatten().collect();
        finding(Cause::BrokenLink, summary, evidence, advice_for(&[*from], &[*to]))
    });
    let pairs: Vec<Finding> = pairs.collect();

    if pairs.len() > 2 {
        let summary = format!("{} links between members are broken.", pairs.len());
        let evidence = pairs
            .into_iter()
            .flat_map(|pair| [pair.summary].into_iter().chain(pair.evidence))
            .collect();
        findings.push(finding(Cause::BrokenLink, summary, evidence, advice_for(&ids, &ids)));
        return findings;
    }
    findings.extend(pairs);
    findings
}

/// Reports each unreachable member whose absence no other rule explains, unless the quorum is lost.
/// If another member can reach it, the finding is a broken link instead.
pub(super) fn member_down(view: &ClusterView<'_>) -> Vec<Finding> {
    let tls_failing = view
        .voters
        .iter()
        .filter(|node| view.report(**node).is_none() && has_tls_failure(view, **node));
    let tls_failing =
        tls_failing.filter(|node| view.find_member_reaching(**node).is_none()).count();
    // Voters that only fail TLS are running, so they count toward the quorum here.
    if view.live_voter_count() + tls_failing < view.quorum_size() {
        return Vec::new();
    }

    let is_explained = |node: NodeId| {
        // If other members have changed their address, this one may have too.
        let may_have_moved = view.leader_id.is_none() && !view.moved.is_empty();
        may_have_moved
            || view.replay_entries_left(node).is_some()
            || view.lost_disks.contains_key(&node)
            || view.in_other_cluster.contains_key(&node)
            || view.stopped.contains_key(&node)
            || has_tls_failure(view, node)
    };

    let down = view
        .unreachable
        .keys()
        .copied()
        .filter(|node| view.is_member(*node) && !is_explained(*node));
    let down = down.filter_map(|node| {
        let code = view.unreachable_code(node);
        let evidence = unreachable_evidence(view, node).into_iter().collect();
        let observer = view.find_member_reaching(node);

        // The fault is probably in the reporting members' own outbound links, which
        // `outbound_blocked` reports.
        if follows_unreachable_leader(view)
            && (observer.is_some() || view.reports.iter().all(|r| r.follows.is_some()))
        {
            return None;
        }
        if let Some(observer) = observer {
            let observer = if view.leader_id == Some(observer) {
                "the leader".into()
            } else {
                format_nodes(&[observer])
            };
            let check = advice::for_rpc_error(code).unwrap_or(
                "Check the path between the queried node and the unreachable node for firewalls, \
                 packet loss and a wrong MTU, and check whether the unreachable node is overloaded.",
            );
            return Some(finding(
                Cause::BrokenLink,
                format!(
                    "Node {node} is unreachable from the queried node, but {observer} can \
                     reach it."
                ),
                evidence,
                &with_last_resort(view, node, check),
            ));
        }

        let summary = member_down_summary(view, node);

        let read_error = advice::read_own_error(node);
        let next_step = match code {
            // The node may catch up from the leader's snapshot, and so decide the comparison.
            _ if view.undecided_comparison().is_some() => &format!(
                "The members' states differ, so move leadership to a member with the correct state \
                 before you bring node {node} back."
            ),
            // A replacement needs a majority.
            ErrorCode::NotListening if view.live_voter_count() < view.quorum_size() => {
                &format!("{read_error} Start the node again.")
            }
            ErrorCode::NotListening if healing::is_replica(view, node) => &format!(
                "{read_error} Start node {node} again. If its disk is lost or its data is \
                 unusable, {}.",
                healing::remedy(view, node)
            ),
            ErrorCode::NotListening if !view.voters.contains(&node) => &format!(
                "{read_error} Start node {node} again. If its disk is lost, remove it with \
                 `sixbells members remove`."
            ),
            ErrorCode::NotListening => &format!(
                "{read_error} Start node {node} again. If its disk is lost, replace it with \
                 `sixbells members replace`, or use `sixbells members remove` if its replacement \
                 is already a voter."
            ),
            code => advice::for_rpc_error(code).unwrap_or(
                "Check that the machine is up, and that no firewall blocks the node's port. If the \
                 process is still starting, wait for it. If the process is hung or paused, resume \
                 or restart it.",
            ),
        };
        Some(finding(Cause::MemberDown, summary, evidence, next_step))
    });
    down.collect()
}

/// Describes a member that is down, and what that means for the cluster's availability.
fn member_down_summary(view: &ClusterView<'_>, node: NodeId) -> String {
    let spare_voters = view.live_voter_count().saturating_sub(view.quorum_size());
    match spare_voters {
        _ if view.leader_id.is_none() => format!("Node {node} is not responding."),
        _ if !view.voters.contains(&node) && !view.is_reader(node) => format!(
            "Node {node} is not responding. Writes are not affected, but adding it as a voter is \
             unfinished."
        ),
        _ if !view.voters.contains(&node) => {
            format!(
                "Node {node} is not responding. It is a learner, so writes are not \
                 affected."
            )
        }
        _ if progress::writes_are_waiting(view) => {
            format!(
                "Node {node} is not responding. The cluster has a leader, but writes are waiting."
            )
        }
        0 => format!(
            "Node {node} is not responding. The cluster is available, but cannot \
             tolerate another failure."
        ),
        _ => format!("Node {node} is not responding. The cluster is still available."),
    }
}
