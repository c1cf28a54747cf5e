//! Cluster states for the mock node to serve, in the format of `/why?json`.
//!
//! Each fixture includes the verdict that the page must show for it.

use serde_json::{Value as Json, json};

/// Text that an attacker might send to run a script, hide text or break the page's markup.
pub(crate) const MALICIOUS_TEXT: &str = "<img src=x onerror=\"document.title='gone'\"><script>document.title='gone'</script>\u{202e}\u{0}";

/// A `/why?json` response, and the verdict expected at the top of the page.
pub(crate) struct ClusterFixture {
    pub(crate) response: Json,
    pub(crate) verdict: String,
}

/// Returns two minutes of per-second statistics, all with the same term and leader.
fn stats_samples(term: u64, leader: u64) -> Vec<Json> {
    let sample = |i: u64| {
        json!({
            "term": term, "leader": leader, "commands": 1000 + i, "repeated": 0, "refused": 0, "failed": 0,
            "commit_p50_us": 590, "commit_p99_us": 2900, "sync_p99_us": 800,
        })
    };
    (0..120).map(sample).collect()
}

/// Returns the report of one healthy member.
fn report(id: u64, leader: u64, members: u64) -> Json {
    let all = 1..=members;
    let address = |id: u64| format!("10.0.0.{id}:7001");
    let others = || all.clone().filter(move |other| *other != id);
    let map = |ids: &mut dyn Iterator<Item = u64>, value: &dyn Fn(u64) -> Json| -> Json {
        ids.map(|id| (id.to_string(), value(id))).collect::<serde_json::Map<_, _>>().into()
    };
    let is_leader = id == leader;
    json!({
        "status": {
            "cluster": "bank", "id": id, "role": if is_leader { "leader" } else { "follower" }, "leader": leader,
            "term": 5, "last_log_index": 1204, "committed": { "term": 5, "index": 1204 },
            "applied": { "term": 5, "index": 1204 }, "snapshot": null, "purged": null,
            "voters": map(&mut all.clone(), &|id| json!({ "addr": address(id), "disk": 76 + id })),
            "learners": {}, "lag": if is_leader { map(&mut others(), &|_| 0.into()) } else { json!({}) },
            "quorum_ack_age_ms": if is_leader { json!(12) } else { Json::Null }, "sessions": 4, "idempotency_keys": 0,
            "duplicates": 0, "agreed": 1000, "fault": null, "warnings": [], "encoding": "MessagePack", "release": 0,
        },
        "date_ms": 1_766_258_663_000_u64, "up_ms": 3_600_000,
        "peers": map(&mut all.clone(), &|id| address(id).into()),
        "ways": map(&mut others(), &|id| json!({ "Ok": 400 + 10 * id })),
        "seconds": stats_samples(5, leader), "disk_free_bytes": 81_604_378_624_u64, "in_flight": 3, "in_flight_max": 4096,
    })
}

fn fixture(verdict: &str, response: Json) -> ClusterFixture {
    ClusterFixture { response, verdict: verdict.to_owned() }
}

pub(crate) fn healthy() -> ClusterFixture {
    let reports = [1, 2, 3].map(|id| report(id, 2, 3));
    fixture(
        "Healthy: node 2 is the leader, 3 of 3 members responded.",
        json!({ "from": 1, "findings": [], "reports": reports, "silent": {} }),
    )
}

/// Node 3 was the leader until 40 s ago and is now down. As a lesser problem, node 1 is out of disk
/// space.
pub(crate) fn one_down() -> ClusterFixture {
    let reason = "Connection refused (os error 111)";
    let mut reports = [1, 2].map(|id| report(id, 1, 3));
    for report in &mut reports {
        for sample in &mut report["seconds"].as_array_mut().unwrap()[..80] {
            sample["term"] = 4.into();
            sample["leader"] = 3.into();
        }
        for sample in &mut report["seconds"].as_array_mut().unwrap()[78..80] {
            sample["leader"] = Json::Null;
        }
    }
    reports[0]["ways"]["3"] = json!({ "Err": reason });
    reports[0]["status"]["lag"]["3"] = 88_012.into();
    reports[0]["status"]["warnings"] = json!(["no room for a snapshot: 5 bytes are missing"]);
    let findings = json!([
        {
            "cause": "member-down", "summary": "Node 3 does not run, or its machine is down.",
            "evidence": ["node 1 to node 3: Connection refused", "node 2 to node 3: Connection refused"],
            "next": "Start node 3 again.",
        },
        {
            "cause": "disk-full", "summary": "Node 1 has no room for a snapshot.",
            "evidence": ["5 bytes are missing"], "next": "Free room on the disk of node 1.",
        },
    ]);
    fixture(
        "Node 3 does not run, or its machine is down.",
        json!({
            "from": 1, "findings": findings, "reports": reports,
            "silent": { "3": { "addr": "10.0.0.3:7001", "reason": reason } },
        }),
    )
}

/// The cluster has no leader, and the node has no finding yet.
pub(crate) fn leaderless() -> ClusterFixture {
    let reports = [1, 2].map(|id| {
        let mut report = report(id, 3, 3);
        report["status"]["leader"] = Json::Null;
        for sample in &mut report["seconds"].as_array_mut().unwrap()[110..] {
            sample["leader"] = Json::Null;
            sample["term"] = 7.into();
        }
        report
    });
    let unresponsive = json!({ "3": { "addr": "10.0.0.3:7001", "reason": "no reply: timed out" } });
    fixture(
        "The cluster has no leader.",
        json!({ "from": 1, "findings": [], "reports": reports, "silent": unresponsive }),
    )
}

/// Seven members. Node 1 was isolated and has not noticed that node 4 is now the leader.
pub(crate) fn two_leaders() -> ClusterFixture {
    let mut reports: Vec<Json> = (1..=7).map(|id| report(id, 4, 7)).collect();
    for (field, value) in [
        ("role", json!("leader")),
        ("leader", json!(1)),
        ("term", json!(4)),
        ("quorum_ack_age_ms", json!(44_000)),
    ] {
        reports[0]["status"][field] = value;
    }
    fixture(
        "Node 1 still acts as leader, but has lost its quorum.",
        json!({ "from": 2, "findings": [], "reports": reports, "silent": {} }),
    )
}

/// The first of three nodes has started, and most fields have no value yet.
pub(crate) fn bootstrapping() -> ClusterFixture {
    let report = json!({
        "status": { "cluster": "bank", "id": 1, "role": "follower", "leader": null, "term": 0, "voters": {} },
        "up_ms": 3000, "peers": { "1": "10.0.0.1:7001", "2": "10.0.0.2:7001", "3": "10.0.0.3:7001" },
        "seconds": [{ "term": 0, "leader": null, "commands": 0 }],
    });
    let unresponsive = json!({ "2": { "addr": "10.0.0.2:7001", "reason": "no reply" } });
    fixture(
        "The cluster has not formed yet: 1 of 3 members responded.",
        json!({ "from": 1, "findings": [], "reports": [report], "silent": unresponsive }),
    )
}

/// A cluster whose free-text fields contain [`MALICIOUS_TEXT`] followed by a very long word.
pub(crate) fn malicious() -> ClusterFixture {
    let text = format!("{MALICIOUS_TEXT}{}", "W".repeat(2000));
    let mut response = healthy().response;
    let status = &mut response["reports"][1]["status"];
    status["cluster"] = text.clone().into();
    status["fault"] = text.clone().into();
    status["warnings"] = json!([text, text]);
    status["voters"]["1"]["addr"] = text.clone().into();
    response["reports"][1]["ways"]["3"] = json!({ "Err": text });
    response["silent"] = json!({ text.clone(): { "addr": text, "reason": text } });
    response["findings"] =
        json!([{ "cause": text, "summary": text, "evidence": [text], "next": text }]);
    fixture("<img src=x onerror=\"document.title='gone'\"><script>", response)
}

/// A cluster in eventual mode, which has no leader. Node 3 is unreachable.
pub(crate) fn eventual() -> ClusterFixture {
    let members = json!({ "1": "10.0.0.1:7001", "2": "10.0.0.2:7001", "3": "10.0.0.3:7001" });
    let replicas = [1, 2].map(|id| {
        json!({
            "cluster": "bank", "id": id, "have": [], "stable": 4201, "tentative": 17, "revised": 2, "rollbacks": 9, "applies": 4300,
            "heard": {}, "clock_ahead_ms": 0, "waits_for": null, "fault": null, "encoding": "MessagePack", "release": 4,
            "members": members, "revoked": 2, "tentative_max": 100_000, "waits": { "node": 3, "ms": 72_000 }, "number": 7,
            "outdated": null,
        })
    });
    let summary = "Node 3 does not answer. 17 operations wait for it to become final.";
    let reason = "no reply: timed out";
    let finding = json!({
        "cause": "member-down", "summary": summary, "evidence": [reason], "next": "Start it again.",
    });
    fixture(
        summary,
        json!({
            "from": 1, "findings": [finding], "reports": [], "replicas": replicas,
            "silent": { "3": { "addr": "10.0.0.3:7001", "reason": reason } },
        }),
    )
}

pub(crate) fn all() -> [ClusterFixture; 7] {
    [healthy(), one_down(), leaderless(), two_leaders(), bootstrapping(), eventual(), malicious()]
}
