//! Renders member tables and progress for the terminal.

use std::cmp::Reverse;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::{IsTerminal, Write as _},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use sixbells::{Role, Why, storage::LogId, why::Report};

use crate::trust;

const HEAD: [&str; 10] = [
    "node",
    "address",
    "role",
    "term",
    "applied",
    "lag (entries)",
    "apply lag",
    "writes/s",
    "disk p99",
    "version",
];

/// Renders `sixbells status`: one row per member, then a summary line.
pub(crate) fn status(why: &Why) -> String {
    if !why.replicas.is_empty() {
        return replicas(why);
    }
    let leader = why.reports.iter().find(|report| Some(report.status.id) == why.leader());
    let mut rows: Vec<(u64, [String; 10])> =
        why.reports.iter().map(|report| (report.status.id, row(report, leader))).collect();
    rows.extend(why.silent.iter().map(|(node, silent)| {
        let role = "unreachable".to_owned();
        let dash = || "-".to_owned();
        let row = [
            node.to_string(),
            silent.addr.clone(),
            role,
            dash(),
            dash(),
            dash(),
            dash(),
            dash(),
            dash(),
            dash(),
        ];
        (*node, row)
    }));
    let mut out = table(HEAD, rows);
    out += &trust::describe(why);
    if let Some(reach) = why
        .reports
        .iter()
        .filter_map(|report| report.log_reach)
        .max_by_key(|reach| (reach.observed_seconds / 60, Reverse(reach.seconds)))
    {
        let minutes = reach.observed_seconds.div_ceil(60);
        let _ = write!(out, "\nAt the rate of the last {minutes} min, the log holds {reach}.");
    }
    let _ = write!(out, "\n{}.", why.who_leads());
    if let Some(sentence) = active_version(why) {
        let _ = write!(out, " {sentence}");
    }
    if let Some(time) = leader.or(why.reports.first()).and_then(|report| report.status.time) {
        let _ = write!(out, " Cluster time is {time}.");
    }
    if !why.findings.is_empty() {
        let _ = write!(out, " {}", problems_found(why));
    }
    out.push('\n');
    out
}

/// Renders `sixbells members`: the membership as the most up-to-date reachable node knows it.
pub(crate) fn members(why: &Why) -> String {
    let mut members = BTreeMap::new();
    if let Some(replica) = why.replicas.iter().max_by_key(|replica| replica.stable) {
        members.extend(replica.members.iter().map(|(id, addr)| (*id, (addr, "member"))));
    } else if let Some(report) = why.reports.iter().max_by_key(|report| report.status.applied) {
        let status = &report.status;
        for (id, member) in &status.voters {
            members.insert(*id, (&member.addr, "voter"));
        }
        for (id, member) in &status.learners {
            let is_reader = status.readers.contains(id);
            let kind = if is_reader { "learner (reader)" } else { "learner (joining)" };
            members.insert(*id, (&member.addr, kind));
        }
    }

    let strong = why.reports.iter().map(|report| (report.status.id, report.status.running_release));
    let eventual = why.replicas.iter().map(|replica| (replica.id, replica.running_release));
    let versions: BTreeMap<_, _> = strong.chain(eventual).collect();
    let rows = members.into_iter().map(|(id, (addr, kind))| {
        let version = version_cell(versions.get(&id).copied().flatten());
        (id, [id.to_string(), addr.clone(), kind.to_owned(), version])
    });
    table(["node", "address", "membership", "version"], rows.collect()) + &footer(why)
}

/// Renders the application version that a member runs, if it has reported one.
fn version_cell(version: Option<u32>) -> String {
    version.map_or_else(|| "-".into(), |version| version.to_string())
}

/// Names the active application version. A cluster has none before its first command.
fn active_version(why: &Why) -> Option<String> {
    let strong = why.reports.iter().map(|report| (report.status.encoding, report.status.release));
    let eventual = why.replicas.iter().map(|replica| (replica.encoding, replica.release));
    let versions =
        strong.chain(eventual).filter_map(|(encoding, version)| encoding.and(Some(version)));
    let version = versions.max()?;
    if version == 0 {
        return Some("Version 0 is active.".into());
    }

    let waiting = Vec::from_iter(members_without_snapshot(why, version).iter().map(u64::to_string));
    let guards = match &waiting[..] {
        [] => "Its guards can be deleted".to_owned(),
        [node] => format!("Keep its guards until node {node} reports a snapshot of it"),
        nodes => {
            format!("Keep its guards until nodes {} report a snapshot of it", nodes.join(", "))
        }
    };
    Some(format!("Version {version} is active. {guards}."))
}

/// Returns the members that may still replay commands from before the activation of `version`.
/// That includes learners, and every member that has not responded.
fn members_without_snapshot(why: &Why, version: u32) -> BTreeSet<u64> {
    let mut members: BTreeSet<u64> = why.silent.keys().copied().collect();
    let mut reported = BTreeMap::new();
    for Report { status, .. } in &why.reports {
        members.extend(status.voters.keys().chain(status.learners.keys()));
        reported.insert(status.id, status.snapshot_release);
    }
    for replica in &why.replicas {
        members.extend(replica.members.keys());
        reported.insert(replica.id, replica.snapshot_release);
    }
    members.retain(|id| reported.get(id).copied().flatten() < Some(version));
    members
}

/// Renders the line below a table, if there is anything to say.
fn footer(why: &Why) -> String {
    let mut sentences = Vec::from_iter(active_version(why));
    if !why.findings.is_empty() {
        sentences.push(problems_found(why));
    }
    if sentences.is_empty() { String::new() } else { format!("\n{}\n", sentences.join(" ")) }
}

/// Names the nodes that the tables leave out, one per line.
pub(crate) fn not_shown(why: &Why) -> String {
    let mut out = String::new();
    for other in &why.others {
        let addr = one_line(other.addr().unwrap_or("an unknown address"));
        let is_copy = why.reports.iter().any(|shown| shown.cluster_id == other.cluster_id);
        let reason = if is_copy || other.cluster_id == 0 {
            "a second process with this ID".to_owned()
        } else {
            format!("in another cluster, with ID {:016x}", other.cluster_id)
        };
        let _ = writeln!(out, "Not shown: node {} at {addr} ({reason}).", other.status.id);
    }
    out
}

/// Names the findings, which explain the non-zero exit code. A brief problem may be gone by the
/// time that the operator runs `sixbells why`.
fn problems_found(why: &Why) -> String {
    let count = why.findings.len();
    let noun = if count == 1 { "problem" } else { "problems" };
    let mut out = format!("Found {count} {noun}; run `sixbells why` for details.");
    for finding in &why.findings {
        let _ = write!(out, "\n  - {}", one_line(&finding.summary));
    }
    out
}

/// Renders a header and aligned rows, sorted by their keys.
pub(crate) fn table<const N: usize>(head: [&str; N], mut rows: Vec<(u64, [String; N])>) -> String {
    rows.sort_by_key(|(node, _)| *node);
    let rows: Vec<[String; N]> =
        rows.into_iter().map(|(_, row)| row.map(|cell| one_line(&cell))).collect();
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([head[column].len()]).max().unwrap_or(0)
    };
    let widths: [usize; N] = std::array::from_fn(width);
    let mut out = String::new();
    let mut line = |cells: [&str; N]| {
        let cells = cells.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end());
    };
    line(head);
    rows.iter().for_each(|row| line(std::array::from_fn(|column| row[column].as_str())));
    out
}

/// The table of members in eventual mode, which has no leader.
fn replicas(why: &Why) -> String {
    const HEAD: [&str; 8] =
        ["node", "address", "state", "final", "tentative", "revoked", "waiting for", "version"];
    let mut rows: Vec<(u64, [String; 8])> = Vec::new();
    for replica in &why.replicas {
        let state = match (&replica.fault, &replica.outdated, replica.waits_for) {
            (Some(_), ..) => "stopped",
            (_, Some(_), _) => "needs upgrade",
            (_, _, Some(_)) => "joining",
            _ if !replica.accepts_writes() => "rejecting writes",
            _ => "accepting writes",
        };
        let waits =
            replica.waits.map(|waits| format!("node {}, {} s", waits.node, waits.ms / 1_000));
        let row = [
            replica.id.to_string(),
            replica.members.get(&replica.id).cloned().unwrap_or_else(|| "-".into()),
            state.into(),
            replica.stable.to_string(),
            replica.tentative.to_string(),
            replica.revoked.to_string(),
            waits.unwrap_or_else(|| "-".into()),
            version_cell(replica.running_release),
        ];
        rows.push((replica.id, row));
    }
    for (node, silent) in &why.silent {
        let mut row = [const { String::new() }; 8].map(|_| "-".to_owned());
        (row[0], row[1], row[2]) = (node.to_string(), silent.addr.clone(), "unreachable".into());
        rows.push((*node, row));
    }
    table(HEAD, rows) + &trust::describe(why) + &footer(why)
}

fn row(report: &Report, leader: Option<&Report>) -> [String; 10] {
    let status = &report.status;
    let member = status.voters.get(&status.id).or_else(|| status.learners.get(&status.id));
    let addr = member.map(|member| member.addr.clone());
    let addr = addr.or_else(|| report.peers.get(&status.id).cloned());
    let lag = leader.and_then(|leader| leader.status.lag.get(&status.id));
    // The leader's `apply_lag` is sampled once per tick, so it would not match the applied column.
    let apply_lag = match (leader.and_then(|leader| leader.status.committed), status.applied) {
        (Some(committed), Some(applied)) => Some(committed.index.saturating_sub(applied.index)),
        _ => None,
    };
    let last = report.seconds.last();
    let sync = last.and_then(|second| second.sync_p99_us);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    [
        status.id.to_string(),
        or_dash(addr),
        match status.role {
            Role::Learner if status.readers.contains(&status.id) => "reader".into(),
            // A leader keeps its role after losing contact with the majority, but cannot commit.
            Role::Leader if leader.is_none_or(|leader| leader.status.id != status.id) => {
                "leader (no quorum)".into()
            }
            role => role.to_string(),
        },
        status.term.to_string(),
        or_dash(status.applied.map(|LogId { index, .. }| index.to_string())),
        or_dash(lag.map(u64::to_string)),
        or_dash(apply_lag.map(|entries| entries.to_string())),
        or_dash(last.map(|second| second.commands.to_string())),
        #[expect(clippy::cast_precision_loss, reason = "it is shown with one digit")]
        or_dash(sync.map(|us| format!("{:.1} ms", us as f64 / 1e3))),
        version_cell(status.running_release),
    ]
}

/// Strips control characters except newlines, because names from peers and files are untrusted.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().filter(|c| *c == '\n' || !c.is_control()).collect()
}

/// Escapes control characters, including line breaks, so that a member's text cannot forge a line.
pub(crate) fn one_line(text: &str) -> String {
    let escape =
        |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// A progress indicator, shown only if stderr is a terminal.
#[derive(Default)]
pub(crate) struct Progress {
    shown: AtomicU64,
}

impl Progress {
    pub(crate) fn update(&self, written: u64, total: u64) {
        let percent = written * 100 / total.max(1);
        if std::io::stderr().is_terminal() && self.shown.swap(percent + 1, Relaxed) != percent + 1 {
            let mut out = std::io::stderr().lock();
            // Progress that cannot be shown is no reason to fail.
            let _ = write!(out, "\r{} of {} MiB, {percent} %", written >> 20, total >> 20);
            let _ = out.flush();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.shown.load(Relaxed) > 0 {
            crate::output::note("");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A diagnosis from node 1, a leader that last heard from a majority `ack_age_ms` ago.
    fn diagnosis(ack_age_ms: u64) -> Why {
        let member = |addr: &str| json!({ "addr": addr, "disk": 1 });
        let status = json!({
            "cluster": "bank", "id": 1, "role": "leader", "term": 2, "lag": {},
            "voters": { "1": member("a:1"), "2": member("b:1") },
            "learners": { "3": member("c:1"), "4": member("d:1") }, "readers": [3],
            "quorum_ack_age_ms": ack_age_ms, "sessions": 0, "idempotency_keys": 0, "duplicates": 0,
        });
        let why = json!({
            "from": 1, "findings": [], "reports": [{ "status": status }], "silent": {},
        });
        serde_json::from_value(why).unwrap()
    }

    #[test]
    fn status_marks_a_leader_that_has_lost_its_quorum() {
        let lost = status(&diagnosis(60_000));
        assert!(lost.contains("leader (no quorum)") && lost.contains("has no leader"), "{lost}");
        let healthy = status(&diagnosis(10));
        assert!(!healthy.contains("no quorum"), "{healthy}");
    }

    #[test]
    fn status_shows_apply_lag() {
        let mut why = diagnosis(10);
        let leader = &mut why.reports[0].status;
        leader.committed = Some(LogId { term: 2, index: 1100 });
        leader.applied = Some(LogId { term: 2, index: 19 });
        // The leader's own sample is older than `applied`.
        leader.apply_lag.insert(1, 1095);
        let text = status(&why);
        let column = |line, cell| text.lines().nth(line).unwrap().find(cell).unwrap();
        assert_eq!(column(0, "apply lag"), column(1, "1081"));
    }

    #[test]
    fn status_gives_the_unit_of_replication_lag() {
        assert!(status(&diagnosis(10)).contains("lag (entries)"));
    }

    #[test]
    fn the_number_of_problems_does_not_read_like_a_node_id() {
        let mut why = diagnosis(10);
        let finding = json!({ "cause": "member-down", "summary": "", "evidence": [], "next": "" });
        for expected in ["Found 1 problem;", "Found 2 problems;"] {
            why.findings.push(serde_json::from_value(finding.clone()).unwrap());
            for text in [status(&why), members(&why)] {
                assert!(text.contains(expected), "{text}");
            }
        }
    }

    #[test]
    fn tables_name_each_problem() {
        let mut why = diagnosis(10);
        for summary in ["Node 2 is down.", "Node\n3"] {
            let finding =
                json!({ "cause": "member-down", "summary": summary, "evidence": [], "next": "" });
            why.findings.push(serde_json::from_value(finding).unwrap());
        }
        for text in [status(&why), members(&why)] {
            assert!(text.ends_with("\n  - Node 2 is down.\n  - Node\\n3\n"), "{text}");
        }
    }

    #[test]
    fn members_lists_voters_and_learners_even_if_they_did_not_respond() {
        let expected = [
            "node  address  membership         version",
            "1     a:1      voter              -",
            "2     b:1      voter              -",
            "3     c:1      learner (reader)   -",
            "4     d:1      learner (joining)  -",
        ];
        assert_eq!(members(&diagnosis(10)).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn nodes_of_other_clusters_are_named() {
        let mut why = diagnosis(10);
        assert_eq!(not_shown(&why), "");

        why.reports[0].cluster_id = 7;
        why.others = vec![why.reports[0].clone(); 2];
        why.others[0].moved_to = Some("copy:1".into());
        why.others[1].cluster_id = 8;
        let expected = [
            "Not shown: node 1 at copy:1 (a second process with this ID).",
            "Not shown: node 1 at a:1 (in another cluster, with ID 0000000000000008).",
        ];
        assert_eq!(not_shown(&why).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn tables_show_the_running_and_the_active_version() {
        let mut why = diagnosis(10);
        let leader = &mut why.reports[0].status;
        leader.encoding = Some(sixbells::Encoding::MessagePack);
        leader.release = 3;
        leader.running_release = Some(4);
        for text in [status(&why), members(&why)] {
            assert!(text.lines().nth(1).unwrap().ends_with(" 4"), "{text}");
            assert!(text.contains("Version 3 is active."), "{text}");
        }
    }

    #[test]
    fn guards_can_be_deleted_only_once_every_member_has_reported_a_snapshot() {
        let cases: [(&[Option<u32>], &str); 4] = [
            (&[Some(3); 4], "Its guards can be deleted."),
            (&[Some(3); 3], "Keep its guards until node 4 reports"),
            (&[Some(3), Some(3), Some(2), Some(3)], "Keep its guards until node 3 reports"),
            (&[Some(3), None, Some(3)], "Keep its guards until nodes 2, 4 report"),
        ];
        for (snapshots, expected) in cases {
            let mut why = diagnosis(10);
            let mut report = why.reports.remove(0);
            report.status.encoding = Some(sixbells::Encoding::MessagePack);
            report.status.release = 3;
            for (id, snapshot_release) in (1..).zip(snapshots) {
                report.status.id = id;
                report.status.snapshot_release = *snapshot_release;
                why.reports.push(report.clone());
            }
            assert!(status(&why).contains(expected), "{}", status(&why));
        }
    }

    #[test]
    fn a_cell_cannot_forge_a_row() {
        assert_eq!(table(["address"], vec![(1, ["a\nb".into()])]), "address\na\\nb\n");
    }
}
