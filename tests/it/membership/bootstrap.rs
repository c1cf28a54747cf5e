//! Tests cluster bootstrap with incomplete or inconsistent peer lists.

use sixbells::{Node, StartError};

use crate::support::{Command, Deployment, Ledger, eventually, sleep_secs};

/// An operator copies a peer list and changes only two of the three addresses. The third node must
/// not vote in both clusters or apply commands from both.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn node_listed_by_two_clusters_joins_only_one() {
    let (a, b) = ([(1, "a1"), (2, "a2"), (3, "x3")], [(1, "b1"), (2, "b2"), (3, "x3")]);
    for order in [[0, 1], [1, 0]] {
        let mut deployment = Deployment::default();
        deployment.start(3, "x3", &a).await;
        for cluster in order {
            let (peers, addr1, addr2) =
                if cluster == 0 { (a, "a1", "a2") } else { (b, "b1", "b2") };
            deployment.start(1, addr1, &peers).await;
            deployment.start(2, addr2, &peers).await;
        }

        assert_eq!(deployment.increment("a1", 1, 1).await, 1);
        assert_eq!(
            deployment.increment("x3", 1, 1).await,
            2,
            "x3 joins the cluster in its own peer list"
        );

        deployment.wait_for_warning("b1", "node 3").await;
        sleep_secs(30).await;
        assert!(
            deployment.nodes["b1"].status().voters.is_empty(),
            "a cluster must not bootstrap with a member of another cluster"
        );
        assert_eq!(deployment.nodes["x3"].handle().read(1).await, Ok(2));
    }
}

/// Two clusters list a node that has no peer list, so only its bootstrap vote decides between them.
#[tokio::test(start_paused = true)]
async fn bootstrap_vote_goes_to_only_one_cluster() {
    let (a, b) = ([(1, "a1"), (3, "x3")], [(1, "b1"), (3, "x3")]);
    let mut deployment = Deployment::default();
    deployment.start(3, "x3", &[]).await;
    deployment.start(1, "a1", &a).await;
    deployment.start(1, "b1", &b).await;
    let formed = |deployment: &Deployment| {
        ["a1", "b1"]
            .into_iter()
            .filter(|addr| !deployment.nodes[*addr].status().voters.is_empty())
            .count()
    };
    eventually("one cluster has bootstrapped", || formed(&deployment) == 1).await;
    sleep_secs(30).await;
    assert_eq!(formed(&deployment), 1);
}

/// A duplicate ID would silently produce a cluster with fewer members than intended.
#[tokio::test]
async fn duplicate_peer_id_is_rejected() {
    let builder = || Node::<Ledger>::builder(1);
    let [addr1, addr2, addr3] = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
    let list = [(1, addr1), (2, addr2)];

    for wrong in [
        builder().peers([(1, addr1), (2, addr2), (2, addr3)]),
        builder().peers([(1, addr1), (2, addr2), (2, addr2)]),
        builder().peers(list).peers([(2, addr3)]),
    ] {
        let Err(StartError::Config(reason)) = wrong.start().await else {
            panic!("expected a config error")
        };
        assert!(reason.contains("node 2 is listed twice") && reason.contains(addr2), "{reason}");
    }

    let again = builder().peers(list).peers(list).start().await;
    let reason = again.err().map_or(String::new(), |reason| reason.to_string());
    assert!(!reason.contains("twice"), "repeating an identical list is allowed: {reason}");
}

/// Nodes with different peer lists must warn instead of bootstrapping separate clusters.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn every_node_warns_about_mismatched_peer_lists() {
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &[(1, "n1"), (3, "n3")]).await;
    deployment.start(2, "n2", &[(2, "n2"), (3, "n3")]).await;
    deployment.start(3, "n3", &[(1, "n1"), (2, "n2"), (3, "n3")]).await;

    for addr in ["n1", "n2", "n3"] {
        deployment.wait_for_warning(addr, "a different `peers` list").await;
    }
    sleep_secs(30).await;
    assert!(deployment.nodes.values().all(|node| node.status().voters.is_empty()));

    // Apply the remedy that the warning suggests.
    for (id, addr) in [(1, "n1"), (2, "n2")] {
        deployment.stop(addr).await;
        deployment.start(id, addr, &[(1, "n1"), (2, "n2"), (3, "n3")]).await;
    }

    assert_eq!(deployment.increment("n2", 1, 1).await, 1);
    eventually("the warnings clear", || {
        deployment.nodes.values().all(|node| node.status().warnings.is_empty())
    })
    .await;
}

/// Node 2 lists only itself as a peer, so it bootstraps before node 1 can contact it.
#[tokio::test(start_paused = true)]
async fn peer_that_bootstrapped_alone_is_reported() {
    let all = [(1, "n1"), (2, "n2")];
    let mut deployment = Deployment::default();
    deployment.start(2, "n2", &[(2, "n2")]).await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 1);
    deployment.start(1, "n1", &all).await;
    for addr in ["n1", "n2"] {
        deployment.wait_for_warning(addr, "a different `peers` list").await;
    }
    assert!(deployment.has_warning("n1", "formed a cluster without node 1"));
    deployment.stop("n1").await;
    sleep_secs(15).await;
    assert!(deployment.nodes["n2"].status().warnings.is_empty(), "the warning expires");
}

/// Members may know each other by different addresses, for example through a proxy or DNS. That
/// does not count as a mismatch.
#[tokio::test(start_paused = true)]
async fn peer_lists_may_use_different_addresses_for_a_node() {
    let mut deployment = Deployment::default();
    deployment.start(2, "n2", &[(1, "n1"), (2, "0.0.0.0")]).await;
    deployment.start(1, "n1", &[(1, "n1"), (2, "n2")]).await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 1);
}

/// The node that initiates the bootstrap is wiped before it completes, and starts over.
#[tokio::test(start_paused = true)]
async fn bootstrap_vote_is_released_when_initiator_is_wiped() {
    let all = [(1, "n1"), (2, "n2"), (3, "n3")];
    let mut deployment = Deployment::default();
    deployment.start(2, "n2", &all).await;
    deployment.start(1, "n1", &all).await;
    sleep_secs(5).await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &all).await;
    deployment.start(3, "n3", &all).await;
    assert_eq!(deployment.increment("n3", 1, 1).await, 1);
}

/// If a peer is down or its address is mistyped, the others report which peer they are waiting for.
#[tokio::test(start_paused = true)]
async fn peer_missing_at_bootstrap_is_reported() {
    let mut deployment = Deployment::default();
    let peers = [(1, "n1"), (2, "n2"), (3, "n3")];
    deployment.start(1, "n1", &peers).await;
    deployment.start(2, "n2", &peers).await;

    for addr in ["n1", "n2"] {
        deployment.wait_for_warning(addr, "until node 3 at n3 responds").await;
    }
    let error = deployment.nodes["n1"].handle().read(1).await.unwrap_err();
    assert!(error.to_string().contains("node 3 at n3"), "{error}");

    deployment.start(3, "n3", &peers).await;
    assert_eq!(deployment.increment("n1", 1, 1).await, 1);
    let warns = |deployment: &Deployment| {
        deployment.nodes.values().any(|node| !node.status().warnings.is_empty())
    };
    eventually("the warnings clear", || !warns(&deployment)).await;
}

/// A fourth node starts with all four nodes as its `peers`. The resulting warnings must clear as
/// soon as it is added, without waiting to expire.
#[tokio::test(start_paused = true)]
async fn peer_list_warning_clears_when_node_is_added() {
    let peers = [(1, "n1"), (2, "n2"), (3, "n3"), (4, "n4")];
    let mut deployment = Deployment::default();
    deployment.start_all(&peers[..3]).await;
    eventually("all nodes are ready", || {
        deployment.nodes.values().all(|node| node.ready().is_ok())
    })
    .await;

    deployment.start(4, "n4", &peers).await;
    let warns = |(_, addr): &(u64, &str)| deployment.has_warning(addr, "a different `peers` list");
    eventually("all nodes warn", || peers.iter().all(warns)).await;

    deployment.nodes["n1"].add(4, "n4").await.unwrap();
    sleep_secs(3).await;
    assert!(!peers.iter().any(warns));
}

/// A node that was never added must not misreport its state as a loss of quorum.
#[tokio::test(start_paused = true)]
async fn node_never_added_reports_that_it_is_not_a_member() {
    let mut deployment = Deployment::default();
    deployment.start(4, "n4", &[]).await;
    let (node, dir) = (&deployment.nodes["n4"], tempfile::TempDir::new().unwrap());
    let messages = [
        node.backup(dir.path().join("backup")).await.unwrap_err().to_string(),
        node.handle().write(Command::Add(1, 1)).await.unwrap_err().to_string(),
        node.remove(1).await.unwrap_err().to_string(),
        node.ready().to_string(),
    ];
    assert!(
        messages.iter().all(|text| text.contains("not a member of a cluster yet")),
        "{messages:#?}"
    );
}
