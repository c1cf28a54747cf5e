//! Tests the admin HTTP server and `AdminClient`: health checks, metrics, diagnosis and tracing.

use std::{
    assert_matches,
    io::{self, Write},
    net::{Shutdown, TcpStream},
};

use sixbells::{
    AdminClient, Backup, Config, Node,
    trace::{Step, Trace},
    why::Cause,
    within_trace,
};
use tempfile::TempDir;

use crate::support::{
    Cluster, Command, Ledger, TcpCluster, Wait, eventually, free_ports, real_time, sleep_secs,
    wait_for_why, with_retries,
};

/// A node on loopback, with its admin HTTP address and its RPC address.
pub(crate) struct AdminNode {
    pub(crate) node: Node<Ledger>,
    pub(crate) http: String,
    pub(crate) addr: String,
}

/// Starts `size` nodes with their admin servers enabled, and waits until all are ready.
pub(crate) async fn start(dir: &TempDir, size: usize) -> Vec<AdminNode> {
    start_with(dir, size, &real_time::cluster_config()).await
}

async fn start_with(dir: &TempDir, size: usize, config: &Config) -> Vec<AdminNode> {
    let (addrs, http_addrs) = (free_ports(size), free_ports(size));
    let mut nodes = Vec::new();
    for (id, http) in (1..).zip(http_addrs) {
        let builder = real_time::builder(id).peers((1..).zip(addrs.clone())).admin(&http);
        let builder = builder.admin_name("bank.example").config(config.clone());
        let node = builder.data_dir(dir.path().join(id.to_string())).start().await.unwrap();
        let addr = addrs[nodes.len()].clone();
        nodes.push(AdminNode { node, http, addr });
    }
    let all_ready = || nodes.iter().all(|server| server.node.ready().is_ok());
    eventually("all nodes are ready", all_ready).await;
    nodes
}

/// Sends a GET request and returns the status code, headers and body.
pub(crate) fn get(http: &str, path: &str) -> (u16, String, String) {
    get_with_host(http, http, path)
}

/// Like `get`, but sends `host` in the `Host` header.
fn get_with_host(http: &str, host: &str, path: &str) -> (u16, String, String) {
    let response = send(http, &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), body.to_owned())
}

/// Sends `request` as it is, and returns all that arrives until the server closes the connection.
fn send(http: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(http).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    io::read_to_string(stream).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_health_checks_metrics_and_status_page() {
    let dir = TempDir::new().unwrap();
    let server = start(&dir, 1).await.remove(0);
    with_retries(async || server.node.handle().write(Command::Add(1, 1)).await).await;

    for (path, expected) in [
        ("/livez", "node: ok\nok\n"),
        ("/readyz", "leader: ok"),
        ("/metrics", "sixbells_raft_commit_duration_seconds_bucket{le=\"+Inf\"}"),
        ("/metrics", "\nsixbells_ready 1\n"),
        ("/status", "\"role\":\"leader\""),
        ("/why", "No problems found."),
        ("/why?json", "\"findings\":[]"),
        ("/", "<html"),
        ("/page.js", "fetch"),
    ] {
        // On a busy machine, the node may be unready or report a slow disk for a while.
        let mut wait = Wait::new(expected);
        let (head, body) = loop {
            match get(&server.http, path) {
                (200, head, body) if body.contains(expected) => break (head, body),
                _ => wait.tick().await,
            }
        };
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{head}");
    }

    // DNS rebinding: an attacker's site points its own host name at this node in order to read the
    // status through an operator's browser.
    for (host, path, expected) in [
        ("evil.example", "/status", 421),
        ("evil.example:9001", "/", 421),
        ("évil example", "/status", 421),
        ("localhost", "http://evil.example/status", 421),
        ("evil.example", "/metrics", 200),
        ("bank.example", "/status", 200),
        ("LOCALHOST:9001", "/", 200),
        ("[::1]", "/why", 200),
    ] {
        assert_eq!(get_with_host(&server.http, host, path).0, expected, "{host} {path}");
    }
    assert_eq!(get(&server.http, "/etc/passwd").0, 404);
    assert_eq!(get(&server.http, "/trace?none").0, 400);

    // POSTs and malformed requests are rejected, and do not block the next caller.
    for (request, expected) in [
        ("POST / HTTP/1.1\r\n\r\n", "405 Method Not Allowed\r\nAllow: GET, HEAD\r\n"),
        ("\0\0\0\x10", "400"),
        (&format!("GET / HTTP/1.1\r\nCookie: {}\r\n\r\n", "x".repeat(20_000)), "431"),
    ] {
        let response = send(&server.http, request);
        assert!(response.starts_with(&format!("HTTP/1.1 {expected}")), "{response}");
    }

    server.node.shutdown().await;
    assert!(TcpStream::connect(&server.http).is_err(), "shutdown releases the admin port");
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_every_legal_form_of_a_request() {
    let dir = TempDir::new().unwrap();
    let AdminNode { node, http, .. } = start(&dir, 1).await.remove(0);

    for request in [
        "GET http://localhost/status HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "\r\nGET /status HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "GET /status HTTP/1.1\nHost: localhost\n\n",
        "GET /why?json= HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "GET /why?json=1 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    ] {
        let response = send(&http, request);
        for expected in ["HTTP/1.1 200 OK\r\n", "\r\nDate: ", "Content-Type: application/json"] {
            assert!(response.contains(expected), "{request:?}: {response}");
        }
    }

    let head = send(&http, "HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let length = format!("Content-Length: {}\r\n", get(&http, "/").2.len());
    assert!(head.contains(&length) && head.ends_with("\r\n\r\n"), "{head}");

    let mut half_closed = TcpStream::connect(&http).unwrap();
    half_closed.write_all(b"GET /status HTTP/1.0\r\n\r\n").unwrap();
    half_closed.shutdown(Shutdown::Write).unwrap();
    assert!(io::read_to_string(half_closed).unwrap().contains(" 200 OK\r\n"));
    node.shutdown().await;
}

/// In eventual mode, the host allow-list includes members that were added after startup.
#[tokio::test(flavor = "multi_thread")]
async fn eventual_node_allows_host_name_of_added_member() {
    let (dir, http) = (TempDir::new().unwrap(), free_ports(1).remove(0));
    let builder = real_time::builder::<Ledger>(1).peers([(1, "127.0.0.1:0")]).admin(&http);
    let node = builder.data_dir(dir.path()).start_eventual().await.unwrap();
    assert_eq!(get_with_host(&http, "bank-2.example", "/status").0, 421);
    node.add(2, "bank-2.example:7000").await.unwrap();
    assert_eq!(get_with_host(&http, "bank-2.example", "/status").0, 200);
    node.shutdown().await;
}

/// A client's first write also opens a session. If the write is rejected, the trace must not
/// present the session's log entry as that of the write.
#[tokio::test(flavor = "multi_thread")]
async fn trace_of_rejected_write_has_no_log_entry() {
    let config = Config { command_bytes_max: 1, ..real_time::config() };
    let cluster = TcpCluster::<Ledger>::start(1, config).await;
    let node = cluster.node(1);
    eventually("the node is the leader", || node.ready().is_ok()).await;
    let client = cluster.client().await;

    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let rejected = within_trace(traceparent, client.write(Command::Add(1, 1))).await;
    assert!(rejected.is_err_and(|error| error.is_definite()));
    assert_eq!(node.status().sessions, 1, "the session opens before the write is rejected");

    let admin = AdminClient::connect(&cluster.addrs, "").unwrap();
    let trace = with_retries(async || admin.trace(traceparent).await).await;
    assert_eq!(trace.entry, None, "{trace}");
    node.shutdown().await;
}

#[tokio::test]
async fn admin_client_reports_the_cluster_id_once_the_cluster_has_formed() {
    let mut cluster = TcpCluster::<Ledger>::new(2);
    let admin = AdminClient::connect(&cluster.addrs, "").unwrap();
    assert!(admin.cluster_id().await.is_err());

    cluster.start_with(1, cluster.builder(1)).await;
    assert_eq!(with_retries(async || admin.cluster_id().await).await, None);

    cluster.start_with(2, cluster.builder(2)).await;
    eventually("node 1 is ready", || cluster.node(1).ready().is_ok()).await;
    let why = with_retries(async || admin.why().await).await;
    let id = with_retries(async || admin.cluster_id().await).await;
    assert_eq!(id, Some(why.reports[0].cluster_id));
}

#[tokio::test]
async fn admin_client_reports_the_cluster_id_in_eventual_mode() {
    let cluster = TcpCluster::<Ledger>::new(1);
    let node = cluster.builder(1).start_eventual().await.unwrap();
    eventually("the cluster has an ID", || node.status().number != 0).await;

    let admin = AdminClient::connect(&cluster.addrs, "").unwrap();
    let id = with_retries(async || admin.cluster_id().await).await;
    assert_eq!(id, Some(node.status().number));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_client_needs_only_one_address_and_no_application_types() {
    let dir = TempDir::new().unwrap();
    let mut nodes = start_with(&dir, 3, &real_time::stable_leader_config()).await;
    let admin = AdminClient::connect([&nodes[0].addr], "").unwrap();
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    // Open the session first, so that its log entry is not part of the trace.
    with_retries(async || nodes[1].node.handle().write(Command::Add(1, 1)).await).await;
    within_trace(traceparent, nodes[1].node.handle().write(Command::Add(1, 2))).await.unwrap();

    let mut trace = with_retries(async || admin.trace(traceparent).await).await;
    // Followers learn of the commit slightly later than the leader.
    let mut wait = Wait::new("all nodes apply the write");
    let count_rows = |trace: &Trace, step| trace.rows.iter().filter(|row| row.step == step).count();
    while count_rows(&trace, Step::Applied) < 3 || count_rows(&trace, Step::Disk) < 3 {
        wait.tick().await;
        trace = with_retries(async || admin.trace(traceparent).await).await;
    }
    let steps = [Step::Disk, Step::Applied, Step::Proposed];
    assert_eq!(steps.map(|step| count_rows(&trace, step)), [3, 3, 1], "{trace}");
    assert!(trace.slowest.is_some(), "{trace}");

    let diagnose = async || with_retries(async || admin.why().await).await;
    let why =
        wait_for_why(diagnose, |why| why.reports.len() == 3 && real_time::findings(why).is_empty())
            .await;
    let target = (1..=3).find(|id| Some(*id) != why.leader()).unwrap();
    admin.transfer_leadership(target).await.unwrap();
    assert_matches!(admin.transfer_leadership(9).await, Err(sixbells::Error::Refused(_)));
    admin.snapshot().await.unwrap();
    assert!(nodes[0].node.status().snapshot.is_some());

    let file = dir.path().join("ledger.backup");
    let backup = admin.backup(&file, |_, _| {}).await.unwrap();
    let stopped = nodes.remove(2);
    stopped.node.shutdown().await;
    drop(stopped);
    // Reports are cached for up to half a second.
    wait_for_why(diagnose, |why| {
        real_time::findings(why).first().is_some_and(|first| {
            first.cause == Cause::MemberDown && first.summary.contains("Node 3")
        })
    })
    .await;

    // A node that finds a backup in its data directory bootstraps a new cluster from it.
    let restore_dir = dir.path().join("new");
    // A partial copy from an interrupted attempt does not block the next one.
    std::fs::create_dir_all(&restore_dir).unwrap();
    std::fs::write(restore_dir.join("restore.partial"), "partial").unwrap();
    assert_eq!(Backup::stage(&file, &restore_dir).unwrap(), backup);
    assert!(Backup::stage(&file, &restore_dir).is_err(), "the directory is no longer empty");
    let builder = || {
        real_time::builder::<Ledger>(7).peers([(7, free_ports(1).remove(0))]).data_dir(&restore_dir)
    };
    let node = builder().start().await.unwrap();
    eventually("the node is the leader", || node.ready().is_ok()).await;
    assert_eq!(node.handle().read(1).await.unwrap(), 3);
    node.shutdown().await;
    drop(node);
    let node = builder().start().await.unwrap();
    assert!(
        !restore_dir.join("restore.backup").exists(),
        "the backup is deleted after the restore"
    );
    node.shutdown().await;
}

#[tokio::test]
async fn admin_operation_waits_for_failover() {
    let dir = TempDir::new().unwrap();
    let mut nodes = start(&dir, 3).await;
    let mut leader = None;
    eventually("a leader", || {
        leader = nodes[0].node.status().leader;
        leader.is_some()
    })
    .await;
    nodes.retain(|server| Some(server.node.status().id) != leader);
    let admin = AdminClient::connect(nodes.iter().map(|server| &server.addr), "").unwrap();
    // Node 9 was never a member, so this only has to reach a leader.
    admin.remove(9).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn replayed_commands_do_not_count_as_writes() {
    let mut cluster = Cluster::start(1, Config::default()).await;
    for _ in 0..100 {
        cluster.increment(1, 0, 1).await.unwrap();
    }
    sleep_secs(5).await;
    cluster.crash(1).await;
    cluster.start_node(1).await;
    sleep_secs(3).await;

    // The crash may have lost the last update of the commit index.
    let seconds = cluster.node(1).why().await.reports.remove(0).seconds;
    assert_matches!(seconds.iter().map(|second| second.commands).max(), Some(0..=1), "{seconds:?}");
}

#[tokio::test]
async fn why_names_an_address_that_only_this_host_cannot_reach() {
    let dir = TempDir::new().unwrap();
    let nodes = start(&dir, 3).await;
    let blocked = free_ports(1).remove(0);
    let names_blocked = |why: &sixbells::Why| {
        let mut broken = why.findings.iter().filter(|finding| finding.cause == Cause::BrokenLink);
        broken.any(|finding| finding.summary.contains(&blocked))
    };

    let admin = AdminClient::connect([&blocked, &nodes[1].addr, &nodes[2].addr], "").unwrap();
    let why = wait_for_why(async || admin.why().await.unwrap(), |why| why.reports.len() == 3).await;
    assert!(names_blocked(&why), "{why}");

    // If every member responds at another address, the extra one is merely retired.
    let addrs = nodes.iter().map(|server| &server.addr).chain([&blocked]);
    let why = AdminClient::connect(addrs, "").unwrap().why().await.unwrap();
    assert!(!names_blocked(&why), "{why}");
}
