//! Tests the warning about a loopback address that members on other machines cannot reach.

use sixbells::{Config, Node, Why};

use crate::support::{
    Deployment, Hosts, Ledger, PausedRuntime, eventually, free_ports, real_time, sleep_secs,
    wait_for_why,
};

const FOUNDER: &str = "127.0.0.1:7001";
const REMOTE: &str = "10.0.0.2:7001";

fn blames_loopback(why: &Why, addr: &str) -> bool {
    why.findings.first().is_some_and(|finding| {
        finding.cause.to_string() == "loopback-address" && finding.summary.contains(addr)
    })
}

/// Grows a cluster from a founder that advertises a loopback address, and is reached at `addr`.
async fn add_remote_member(addr: &str) -> Deployment {
    let mut deployment = Deployment::default();
    deployment.start(1, addr, &[(1, FOUNDER)]).await;
    deployment.increment(addr, 1, 1).await;
    deployment.start_with(2, REMOTE, &[], |node| node.listen(REMOTE).join([addr])).await.unwrap();
    deployment
}

#[tokio::test(start_paused = true)]
async fn founder_with_a_loopback_address_is_named_on_both_machines() {
    let deployment = add_remote_member("10.0.0.1:7001").await;

    deployment.wait_for_warning("10.0.0.1:7001", "real address in `peers`").await;

    for node in deployment.nodes.values() {
        let why = node.why().await;
        assert!(blames_loopback(&why, FOUNDER), "{why}");
    }
}

/// A tunnel or a proxy can make a loopback address work.
#[tokio::test(start_paused = true)]
async fn loopback_address_that_members_reach_is_no_problem() {
    let deployment = add_remote_member(FOUNDER).await;

    sleep_secs(10).await;

    assert_eq!(deployment.nodes[FOUNDER].why().await.findings, []);
}

#[tokio::test(start_paused = true)]
async fn eventual_node_warns_about_its_loopback_address() {
    let environment = Hosts::new(1, Config::default()).environment_at(1, FOUNDER);
    let builder = Node::<Ledger>::builder(1).peers([(1, FOUNDER), (2, REMOTE)]);
    let node = builder.start_eventual_with::<PausedRuntime>(environment).await.unwrap();

    wait_for_why(async || node.why().await, |why| blames_loopback(why, FOUNDER)).await;
}

/// Like Debian's 127.0.1.1, the resolver's short form 127.1 is loopback only once it is resolved.
#[tokio::test]
async fn node_whose_name_resolves_to_loopback_names_the_setting() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(2);
    let name = addrs[0].replace("127.0.0.1", "127.1");
    // The route keeps the calls to node 2 on this machine.
    let builder = real_time::builder::<Ledger>(1).data_dir(dir.path()).route(2, &addrs[1]);
    let builder = builder.allow_plaintext(true).bootstrap(true);
    let node = builder.peers([(1, &*name), (2, REMOTE)]).start().await.unwrap();

    let warns = || node.status().to_string().contains("`listen` set to 0.0.0.0");
    eventually("node 1 warns", warns).await;

    let is_expected = |why: &Why| blames_loopback(why, &format!("resolves to {}", addrs[0]));
    wait_for_why(async || node.why().await, is_expected).await;
}
