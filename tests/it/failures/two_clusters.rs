//! Tests that forced recovery and `why` tell a cluster from its restored successor or its copy.

use sixbells::{AdminClient, Why, why::Cause};

use crate::support::{
    Command, Deployment, Ledger, PEERS, TcpCluster, free_ports, real_time, sleep_secs,
    wait_for_why, with_retries,
};

/// Stops a cluster, and restores its backup on `peers`, which reuse the machines n2 and n3. Then
/// the machine n1 returns with its old data.
async fn restore_without_n1(peers: [(u64, &str); 3]) -> Deployment {
    let mut deployment = Deployment::start_cluster().await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    deployment.nodes["n1"].backup(&backup).await.unwrap();
    deployment.stop("n1").await;
    deployment.wipe("n2").await;
    deployment.wipe("n3").await;

    for (id, addr) in peers {
        deployment.start_with(id, addr, &peers, |builder| builder.restore(&backup)).await.unwrap();
    }
    assert_eq!(deployment.increment("n2", 1, 10).await, 11);

    deployment.start(1, "n1", &PEERS).await;
    deployment.wait_for_warning("n1", "quorum lost").await;
    deployment
}

const RESTORED: [(u64, &str); 3] = [(1, "new1"), (2, "n2"), (3, "n3")];

fn causes(why: &Why) -> Vec<Cause> {
    why.findings.iter().map(|finding| finding.cause).collect()
}

fn node_ids(why: &Why) -> Vec<u64> {
    why.reports.iter().map(|report| report.status.id).collect()
}

#[tokio::test(start_paused = true)]
async fn recovery_is_refused_until_the_restored_cluster_stops() {
    for peers in [RESTORED, [(4, "new1"), (5, "n2"), (6, "n3")]] {
        let mut deployment = restore_without_n1(peers).await;
        assert!(!deployment.has_warning("n1", "SIXBELLS_RECOVER"), "{peers:?}");
        assert!(deployment.has_warning("n1", "stop that cluster first"), "{peers:?}");

        deployment.stop("n1").await;
        let error = deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap_err();
        assert!(error.to_string().contains("stop that cluster first"), "{error}");
        assert_eq!(deployment.increment("n2", 1, 1).await, 12);

        for (_, addr) in peers {
            deployment.stop(addr).await;
        }
        deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap();
        assert_eq!(deployment.increment("n1", 1, 1).await, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_is_offered_and_accepted_beside_empty_nodes() {
    let mut deployment = Deployment::start_cluster().await;
    for (id, addr) in &PEERS[1..] {
        deployment.wipe(addr).await;
        deployment.start(*id, addr, &PEERS).await;
    }

    deployment.wait_for_warning("n1", "SIXBELLS_RECOVER=2,3@").await;
    deployment.stop("n1").await;
    deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap();
    assert_eq!(deployment.increment("n1", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn why_describes_one_cluster_and_names_the_other() {
    let deployment = restore_without_n1(RESTORED).await;
    let old = deployment.nodes["n1"].why().await;
    let restored = deployment.nodes["n2"].why().await;

    assert_eq!(causes(&old), [Cause::TwoClusters], "{old}");
    assert!(old.findings[0].next.contains("stop node 1 at n1"), "{old}");

    let from_old = old.clone().merge(restored.clone());
    assert_eq!((node_ids(&from_old), from_old.leader()), (vec![1], None));
    assert_eq!(causes(&from_old), [Cause::TwoClusters], "{from_old}");
    assert!(from_old.to_string().contains("node 1 at new1"), "{from_old}");
    assert!(!from_old.to_string().contains("SIXBELLS_RECOVER"), "{from_old}");

    let from_restored = restored.merge(old);
    assert_eq!(node_ids(&from_restored), [1, 2, 3]);
    assert_eq!(causes(&from_restored), [Cause::TwoClusters], "{from_restored}");
    assert!(from_restored.to_string().contains("node 1 at n1"), "{from_restored}");
}

/// The old node cannot see the restored cluster, but the operator's machine can.
#[tokio::test(start_paused = true)]
async fn why_offers_no_recovery_if_the_operator_reaches_another_cluster() {
    let deployment = restore_without_n1(RESTORED).await;
    deployment.network.isolate("n1", &["n2", "n3"]);
    let offers_recovery = |why: &Why| why.to_string().contains("SIXBELLS_RECOVER");
    let old = wait_for_why(async || deployment.nodes["n1"].why().await, offers_recovery).await;

    let why = old.merge(deployment.nodes["n2"].why().await);

    assert!(why.findings[0].cause == Cause::TwoClusters && !offers_recovery(&why), "{why}");
}

/// All nodes are moved by copying their directories, and the old machines then boot again.
#[tokio::test(start_paused = true)]
async fn why_reports_node_ids_that_respond_from_two_processes() {
    let mut deployment = Deployment::start_cluster().await;
    let moved = [(1, "new1"), (2, "new2"), (3, "new3")];
    for ((_, from), (_, to)) in PEERS.into_iter().zip(moved) {
        deployment.stop(from).await;
        deployment.storage.insert(to.into(), deployment.storage[from].copy());
    }
    deployment.start_all(&moved).await;
    for (_, addr) in moved {
        deployment.wait_for_voters(addr, ["new1", "new2", "new3"]).await;
    }

    deployment.start_all(&PEERS).await;
    assert_eq!(deployment.increment("n1", 1, 1).await, 2);
    sleep_secs(2).await;

    let why = deployment.nodes["new1"].why().await.merge(deployment.nodes["n1"].why().await);
    assert_eq!(causes(&why), [Cause::TwoClusters], "{why}");
    assert!(why.findings[0].summary.contains("1, 2 and 3 each respond from two"), "{why}");
    assert!(why.findings[0].evidence[1].contains("node 2 at n2"), "{why}");
}

/// Node 3 loses its disk, and the operator restores a backup on it alone.
#[tokio::test]
async fn admin_client_describes_the_cluster_of_most_addresses() {
    let mut cluster = TcpCluster::<Ledger>::start(3, real_time::cluster_config()).await;
    let backup = cluster.path("backup");
    with_retries(async || {
        cluster.node(1).handle().write_once_checked("a", Command::Add(1, 1)).await
    })
    .await;
    with_retries(async || cluster.node(1).backup(&backup).await).await;
    cluster.shut_down(3).await;

    let alone = real_time::builder(3).data_dir(cluster.path("new")).restore(&backup);
    cluster.start_with(3, alone.peers([(3, &cluster.addrs[2])])).await;

    for (order, shown) in [(&[0][..], &[1, 2][..]), (&[2, 0, 1], &[1, 2]), (&[2, 0], &[3])] {
        let admin = AdminClient::connect(order.iter().map(|at| &cluster.addrs[*at]), "").unwrap();
        let is_expected = |why: &Why| {
            node_ids(why) == shown
                && causes(why).contains(&Cause::TwoClusters)
                && why.to_string().contains("not shown is cluster")
        };
        wait_for_why(async || admin.why().await.unwrap_or_default(), is_expected).await;
    }
}

#[tokio::test]
async fn admin_client_does_not_merge_eventual_clusters_with_the_same_name() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(2);
    let mut nodes = Vec::new();
    for (name, addr) in ["a", "b"].into_iter().zip(&addrs) {
        let builder = real_time::builder::<Ledger>(1).data_dir(dir.path().join(name));
        nodes.push(builder.peers([(1, addr)]).start_eventual().await.unwrap());
    }

    let admin = AdminClient::connect(&addrs, "").unwrap();
    let names_second = |why: &Why| {
        causes(why).contains(&Cause::TwoClusters) && why.to_string().contains(&addrs[1])
    };
    wait_for_why(async || admin.why().await.unwrap_or_default(), names_second).await;
}
