//! Tests members that restart at a new address, and telling them apart from clones.

use std::assert_matches;

use sixbells::{Error, Role};

use crate::support::{Deployment, PEERS, eventually, sleep_secs};

/// When a pod moves to another machine with its disk, its peers must learn the new address.
#[tokio::test(start_paused = true)]
async fn peers_learn_new_address_of_moved_member() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.move_storage("n2", "new2").await;
    deployment.start(2, "new2", &[(1, "n1"), (2, "new2"), (3, "n3")]).await;
    for addr in ["n1", "new2", "n3"] {
        deployment.wait_for_voters(addr, ["n1", "new2", "n3"]).await;
    }
    deployment.stop("n1").await;
    assert_eq!(deployment.increment("new2", 1, 1).await, 2, "the node counts toward the quorum");
}

/// All addresses change at once, so the nodes must use their new peer lists to elect a leader.
#[tokio::test(start_paused = true)]
async fn whole_cluster_can_change_addresses() {
    let mut deployment = Deployment::start_cluster().await;
    let moved = [(1, "new1"), (2, "new2"), (3, "new3")];
    for ((_, from), (_, to)) in PEERS.into_iter().zip(moved) {
        deployment.move_storage(from, to).await;
    }
    deployment.start_all(&moved).await;
    for (_, addr) in moved {
        deployment.wait_for_voters(addr, ["new1", "new2", "new3"]).await;
    }
    assert_eq!(deployment.increment("new3", 1, 1).await, 2);
}

/// A copy of a data directory must not be mistaken for a moved member while the original runs.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn clone_of_running_member_is_rejected() {
    let mut deployment = Deployment::start_cluster().await;

    // A copy that can reach its original would stop by itself.
    deployment.network.cut("copy", "n2");
    deployment.start_copy().await;

    for addr in ["n1", "n3"] {
        deployment.wait_for_warning(addr, "from a copy of its data directory").await;
    }

    sleep_secs(30).await;
    assert!(deployment.has_voters("n1", ["n1", "n2", "n3"]));
    assert_ne!(deployment.nodes["copy"].status().role, Role::Leader);
    let rejected = deployment.nodes["copy"].handle().read(1).await;
    assert_matches!(rejected, Err(Error::NotLeader { .. } | Error::Unavailable(_)));

    assert_eq!(deployment.increment("n2", 1, 1).await, 2, "the original keeps serving");
    deployment.stop("copy").await;
    sleep_secs(15).await;
    assert_eq!(deployment.nodes["n1"].status().warnings, [""; 0]);
}

/// Peers must remember a clone. Otherwise, a member that is partitioned together with the clone
/// would form a second quorum with it, and both sides would acknowledge writes.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn detected_clone_stays_excluded_during_partition() {
    let mut deployment = Deployment::start_cluster().await;

    // A copy that can reach its original would stop by itself.
    deployment.network.cut("copy", "n2");
    deployment.start_copy().await;

    for addr in ["n1", "n3"] {
        deployment.wait_for_warning(addr, "from a copy of its data directory").await;
    }

    for (one, other) in [("n1", "n2"), ("n1", "n3"), ("copy", "n2"), ("copy", "n3")] {
        deployment.network.cut(one, other);
        deployment.network.cut(other, one);
    }
    assert_eq!(deployment.increment("n2", 1, 1).await, 2, "nodes 2 and 3 are the majority");

    sleep_secs(60).await;
    for addr in ["n1", "copy"] {
        let rejected = deployment.nodes[addr].handle().read(1).await;
        assert_matches!(
            rejected,
            Err(Error::Unavailable(_) | Error::NotLeader { .. }),
            "{addr}: {rejected:?}"
        );
    }

    deployment.network.heal();
    assert_eq!(deployment.increment("n1", 1, 1).await, 3);
}

/// Node 3 moves, then moves back while node 2 is isolated. Node 2 must drop the outdated address.
#[tokio::test(start_paused = true)]
async fn isolated_peer_learns_that_member_moved_back() {
    let mut deployment = Deployment::start_cluster().await;

    deployment.move_storage("n3", "new3").await;
    deployment.start(3, "new3", &[(1, "n1"), (2, "n2"), (3, "new3")]).await;
    for addr in ["n1", "n2", "new3"] {
        deployment.wait_for_voters(addr, ["n1", "n2", "new3"]).await;
    }

    deployment.network.isolate("n2", &["n1", "n3", "new3"]);
    deployment.move_storage("new3", "n3").await;
    deployment.start(3, "n3", &PEERS).await;
    for addr in ["n1", "n3"] {
        deployment.wait_for_voters(addr, ["n1", "n2", "n3"]).await;
    }

    deployment.network.heal();
    deployment.wait_for_voters("n2", ["n1", "n2", "n3"]).await;

    sleep_secs(15).await;
    deployment.stop("n1").await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 2, "nodes 2 and 3 can reach each other");
}

/// Two hosts are mistakenly started on the data of an older cluster that had removed its node 3.
/// The current node 3 must not accept their claim that it was removed.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn removal_claim_from_another_cluster_is_ignored() {
    let mut deployment = Deployment::default();
    deployment.start_all(&[(1, "o1"), (2, "o2"), (3, "o3")]).await;
    deployment.start(4, "o4", &[]).await;
    deployment.increment("o1", 1, 1).await;
    deployment.nodes["o1"].replace(3, 4, "o4").await.unwrap();
    deployment.increment("o2", 1, 1).await;

    deployment.start_all(&PEERS).await;
    deployment.increment("n3", 1, 1).await;

    for (from, to) in [("o1", "n1"), ("o2", "n2")] {
        deployment.stop(to).await;
        deployment.move_storage(from, to).await;
    }
    for (id, addr) in &PEERS[..2] {
        deployment.start(*id, addr, &PEERS).await;
    }

    sleep_secs(30).await;
    assert_eq!(deployment.nodes["n3"].status().fault, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn moved_member_finds_a_leader_that_is_not_in_its_log() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.nodes["n1"].transfer_leadership(1).await.unwrap();
    deployment.network.isolate("n3", &["n1", "n2"]);
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].add(4, "n4").await.unwrap();
    // Node 4 asks its peers about moves only until it has reached each of them once.
    sleep_secs(15).await;

    deployment.move_storage("n3", "new3").await;
    deployment.nodes["n1"].transfer_leadership(4).await.unwrap();

    deployment.start(3, "new3", &[(1, "n1"), (2, "n2"), (3, "new3")]).await;
    eventually("node 3 catches up", || deployment.nodes["new3"].status().voters.len() == 4).await;
}
