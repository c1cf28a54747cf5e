//! What a node refuses at its start. A wildcard listen address puts a node on a network, while its
//! traffic stays on loopback.

use sixbells::{Builder, MemoryCluster, Node, Rights, Secret, StartError, Tls, why::Cause};
use tempfile::TempDir;

use crate::{
    access::certificate,
    support::{Command, Ledger, TcpCluster, free_ports, wait_for_why, with_retries},
};

pub(crate) fn on_all_interfaces(cluster: &TcpCluster<Ledger>, id: u64) -> Builder<Ledger> {
    let (_, port) = cluster.addrs[usize::try_from(id).unwrap() - 1].rsplit_once(':').unwrap();
    cluster.builder(id).listen(format!("0.0.0.0:{port}"))
}

#[track_caller]
fn assert_refused<T>(started: Result<T, StartError>, expected: &str) {
    let error = started.err();
    let is_expected = matches!(&error, Some(StartError::Config(text)) if text.contains(expected));
    assert!(is_expected, "expected {expected:?}, found {error:?}");
}

async fn assert_both_modes_refuse(builder: Builder<Ledger>, expected: &str) {
    assert_refused(builder.clone().start().await, expected);
    assert_refused(builder.start_eventual().await, expected);
}

#[tokio::test]
async fn node_on_a_network_needs_a_secret_before_it_writes_anything() {
    let cluster = TcpCluster::<Ledger>::new(1);
    let own = &cluster.addrs[0];
    // This is a name for loopback, but only once it is resolved.
    let named = free_ports(1)[0].replace("127.0.0.1", "127.1");

    assert_both_modes_refuse(on_all_interfaces(&cluster, 1), "SIXBELLS_SECRET").await;
    assert_both_modes_refuse(cluster.builder(1).peers([(2, &named)]), "SIXBELLS_SECRET").await;
    for builder in [
        Node::<Ledger>::builder(1).listen(own).join([&named]),
        Node::builder(1).listen(own).advertise(&named),
        Node::replica([own, &named]).advertise(own),
        Node::replica([&named]).advertise(&named),
    ] {
        assert_refused(builder.data_dir(cluster.path("1")).start().await, "SIXBELLS_SECRET");
    }

    assert!(!cluster.path("1").exists());
}

#[tokio::test]
async fn node_on_localhost_needs_no_setting() {
    let dir = TempDir::new().unwrap();
    let builder = Node::<Ledger>::builder(1).peers([(1, "localhost:0")]);
    let node = builder.data_dir(dir.path()).start().await.unwrap();

    assert_eq!(with_retries(async || node.handle().read(1).await).await, 0);
    node.shutdown().await;
}

#[tokio::test]
async fn empty_nodes_on_a_network_bootstrap_only_if_told_to() {
    let secret = Secret::generate();
    let mut cluster = TcpCluster::<Ledger>::new(3);
    let builders = [1, 2, 3].map(|id| on_all_interfaces(&cluster, id).secret(secret.clone()));

    for (id, builder) in (1..).zip(builders.clone()) {
        cluster.start_with(id, builder).await;
    }
    let diagnose = async || cluster.node(1).why().await;
    wait_for_why(diagnose, |why| {
        why.findings.iter().any(|it| it.cause == Cause::BootstrapForbidden)
    })
    .await;
    assert!(cluster.nodes.values().all(|node| node.status().voters.is_empty()));

    for (id, builder) in (1..).zip(builders) {
        cluster.start_with(id, builder.bootstrap(true)).await;
    }
    let leader = cluster.leader().await;
    let unmet = cluster.node(leader).why().await.with_production_checks().to_string();
    assert!(unmet.contains("bootstrap is allowed"), "{unmet}");
}

#[tokio::test]
async fn eventual_node_with_plaintext_allowed_forms_and_is_reported() {
    let cluster = TcpCluster::<Ledger>::new(1);
    let node = on_all_interfaces(&cluster, 1)
        .allow_plaintext(true)
        .bootstrap(true)
        .start_eventual()
        .await
        .unwrap();
    with_retries(async || node.handle().write(Command::Add(1, 1)).await).await;

    let unmet = node.why().await.with_production_checks().to_string();
    assert!(unmet.contains("`allow_plaintext`"), "{unmet}");
    node.shutdown().await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn node_on_a_network_opens_a_directory_on_tmpfs_but_creates_none() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let cluster = TcpCluster::<Ledger>::new(1);
    let builder = on_all_interfaces(&cluster, 1).secret(Secret::generate());

    for path in [dir.path().to_owned(), dir.path().join("not/yet")] {
        assert_both_modes_refuse(builder.clone().data_dir(path), "would be on tmpfs").await;
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);

    let local = cluster.builder(1).data_dir(dir.path()).start().await.unwrap();
    let sum = with_retries(async || local.handle().write(Command::Add(1, 1)).await).await;
    local.shutdown().await;

    let node = builder.data_dir(dir.path()).start().await.unwrap();
    assert_eq!(with_retries(async || node.handle().read(1).await).await, sum);
    wait_for_why(async || node.why().await, |why| why.to_string().contains("is on tmpfs")).await;
    node.shutdown().await;
}

#[tokio::test]
async fn certificates_need_a_cluster_name_and_a_rule_for_other_clients() {
    let dir = TempDir::new().unwrap();
    let tls = certificate(dir.path(), "node-1.sixbells").grant("shop.example", Rights::Write);
    let cluster = TcpCluster::<Ledger>::new(1);

    let unnamed = cluster.builder(1).tls(tls.clone().only_granted());
    assert_both_modes_refuse(unnamed, "SIXBELLS_CLUSTER").await;
    let undecided = cluster.builder(1).cluster("sixbells").tls(tls);
    assert_both_modes_refuse(undecided, "`Tls::only_granted`").await;

    assert!(!cluster.path("1").exists());
}

#[tokio::test]
async fn access_rule_that_would_be_ignored_is_an_error() {
    let dir = TempDir::new().unwrap();
    let strict = certificate(dir.path(), "node-1.sixbells").only_granted();
    let secret = || Tls::from(Secret::generate());
    let cluster = TcpCluster::<Ledger>::new(1);
    let builder = |tls: Tls| cluster.builder(1).cluster("sixbells").tls(tls);

    let twice = strict.clone().grant("a.example", Rights::Read).grant("a.example", Rights::Write);
    for (tls, expected) in [
        (secret().refuse("a.example"), "shared secret"),
        (secret().grant("a.example", Rights::Read), "shared secret"),
        (secret().grant_others(Rights::Read), "shared secret"),
        (twice, "different rights for a.example"),
        (strict.clone().grant_others(Rights::Read), "different rights for clients"),
    ] {
        assert_both_modes_refuse(builder(tls), expected).await;
    }
    assert_both_modes_refuse(builder(strict).allow_plaintext(true), "`allow_plaintext`").await;
}

#[tokio::test(start_paused = true)]
async fn custom_environment_refuses_a_secret() {
    let started = MemoryCluster::<Ledger>::start_with(|node| node.secret(Secret::generate())).await;
    assert_refused(started, "custom `Environment`");
}
