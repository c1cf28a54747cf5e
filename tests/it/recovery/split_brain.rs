//! Tests split-brain handling after a forced recovery or the loss of disks. Once the two resulting
//! clusters can reach each other, at most one of them acknowledges writes.

use std::{io::Write, time::Duration};

use sixbells::{
    Error,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
};

use crate::support::{Command, Deployment, PEERS, eventually, sleep_secs, with_retries};

/// Force-recovers node 1 while it is partitioned from the other two nodes, which keep serving.
async fn create_split_brain() -> Deployment {
    let mut deployment = Deployment::start_cluster().await;
    deployment.stop("n1").await;
    deployment.network.isolate("n1", &["n2", "n3"]);
    deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap();
    assert_eq!(
        deployment.increment("n1", 1, 10).await,
        11,
        "node 1 cannot detect the split brain yet"
    );
    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
    deployment
}

async fn assert_writes_fenced(deployment: &Deployment, addr: &str) {
    deployment.wait_for_warning(addr, "split brain").await;
    let rejected = deployment.nodes[addr].handle().write(Command::Add(1, 1)).await;
    assert!(
        matches!(&rejected, Err(Error::Unavailable(reason)) if reason.contains("split brain")),
        "{rejected:?}"
    );
}

/// A member that still responds is not lost, and recovering without it would cause a split brain.
#[tokio::test(start_paused = true)]
async fn forced_recovery_is_rejected_while_lost_nodes_respond() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.stop("n1").await;
    let error = deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap_err();
    assert!(error.to_string().contains("is not lost: it responds"), "{error}");
    deployment.start(1, "n1", &PEERS).await;
    assert_eq!(deployment.increment("n1", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn force_recovered_node_stops_when_it_reaches_live_majority() {
    let mut deployment = create_split_brain().await;
    deployment.network.heal();
    eventually("node 1 stops", || deployment.nodes["n1"].status().fault.is_some()).await;
    let fault = deployment.nodes["n1"].status().fault.unwrap();
    assert!(fault.contains("this node was force-recovered, but the original cluster"), "{fault}");
    // If a supervisor restarts the node, it must not acknowledge writes even briefly.
    deployment.stop("n1").await;
    deployment.start(1, "n1", &PEERS).await;
    let written = deployment.nodes["n1"].handle().write(Command::Add(1, 1)).await;
    assert!(written.is_err(), "{written:?}");
    sleep_secs(90).await;
    assert_eq!(deployment.increment("n3", 1, 1).await, 3, "the majority keeps serving");
    deployment.stop("n2").await;
    deployment.start(2, "n2", &PEERS).await;
    sleep_secs(90).await;
    assert_eq!(
        deployment.increment("n2", 1, 1).await,
        4,
        "a restarted member of the majority keeps serving"
    );
}

/// A mistaken forced recovery must fence the recovered cluster, not the healthy original.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn cluster_that_never_lost_its_leader_wins_split_brain() {
    let mut deployment = create_split_brain().await;
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].add(4, "n4").await.unwrap();
    deployment.network.heal();
    for addr in ["n1", "n4"] {
        assert_writes_fenced(&deployment, addr).await;
    }
    for sum in 3..20 {
        sleep_secs(3).await;
        assert_eq!(deployment.increment("n2", 1, 1).await, sum);
    }
    assert!(deployment.has_warning("n2", "never lost its leader and remains available"));
}

/// The original cluster must notify every member of the recovered one. If it contacted only the
/// survivor, stopping that node would let both clusters accept writes again.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn recovered_cluster_stays_fenced_after_survivor_stops() {
    let mut deployment = create_split_brain().await;
    for (id, addr) in [(4, "n4"), (5, "n5")] {
        deployment.start(id, addr, &[]).await;
        deployment.nodes["n1"].add(id, addr).await.unwrap();
    }
    for (id, from, to) in [(2, "n2", "new2"), (3, "n3", "new3")] {
        deployment.stop(from).await;
        let disk = deployment.storage.remove(from).unwrap();
        deployment.storage.insert(to.into(), disk);
        deployment.start(id, to, &[(1, "n1"), (2, "new2"), (3, "new3")]).await;
    }
    assert_writes_fenced(&deployment, "n4").await;
    deployment.stop("n1").await;
    sleep_secs(60).await;
    assert_writes_fenced(&deployment, "n4").await;
    assert_writes_fenced(&deployment, "n5").await;
}

/// The recovered node probes only the old addresses, so members that moved must contact it.
#[tokio::test(start_paused = true)]
async fn former_members_at_new_addresses_fence_recovered_node() {
    let mut deployment = Deployment::start_cluster().await;
    for (_, addr) in PEERS {
        deployment.stop(addr).await;
    }
    deployment.recover(2, "n2", &PEERS, &[1, 3]).await.unwrap();
    assert_eq!(deployment.increment("n2", 1, 10).await, 11);
    let moved = [(1, "new1"), (2, "n2"), (3, "new3")];
    for (id, from, to) in [(1, "n1", "new1"), (3, "n3", "new3")] {
        let disk = deployment.storage.remove(from).unwrap();
        deployment.storage.insert(to.into(), disk);
        deployment.start(id, to, &moved).await;
    }
    assert_writes_fenced(&deployment, "n2").await;
    assert!(!deployment.nodes["n2"].ready().is_ok());
    assert_eq!(deployment.increment("new1", 1, 1).await, 2);
}

/// Node 4 replaces node 3, and the three original nodes then restart on empty disks. Clients must
/// not write to the empty cluster while node 4 still has the data.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn empty_cluster_is_fenced_while_member_with_data_runs() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].replace(3, 4, "n4").await.unwrap();
    for (_, addr) in PEERS {
        deployment.wipe(addr).await;
    }
    deployment.start_all(&PEERS).await;
    for (_, addr) in PEERS {
        deployment.wait_for_warning(addr, "node 4 has the data").await;
        let error = deployment.nodes[addr].handle().write(Command::Add(1, 1)).await.unwrap_err();
        assert!(error.is_definite() && error.to_string().contains("empty disks"), "{error}");
    }
    deployment.stop("n4").await;
    sleep_secs(40).await;
    assert_eq!(deployment.increment("n3", 1, 5).await, 5, "stopping node 4 lifts the fence");
    sleep_secs(15).await;
    deployment.start(4, "n4", &[]).await;
    deployment.wait_for_warning("n1", "probably a decommissioned machine").await;
    assert_eq!(
        deployment.increment("n1", 1, 1).await,
        6,
        "a stale node must not fence a cluster that is in use"
    );
}

#[tokio::test(start_paused = true)]
async fn empty_cluster_reports_no_staleness_bound_once_fenced() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].replace(3, 4, "n4").await.unwrap();
    deployment.stop("n4").await;
    for (_, addr) in PEERS {
        deployment.wipe(addr).await;
    }
    deployment.start_all(&PEERS).await;
    let handle = deployment.nodes["n1"].handle();
    with_retries(async || handle.read_within(Duration::ZERO, 1).await).await;
    assert!(handle.read_with_age(1).await.unwrap().age.is_some());

    deployment.start(4, "n4", &[]).await;
    deployment.wait_for_warning("n1", "node 4 has the data").await;
    assert_eq!(handle.read_with_age(1).await.unwrap().age, None);
}

/// Both clusters have several members and acknowledged writes, so only an operator can choose.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn ambiguous_split_brain_fences_both_clusters_until_one_stops() {
    let mut deployment = create_split_brain().await;
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].add(4, "n4").await.unwrap();
    // After a restart, these nodes cannot rule out that they are decommissioned machines.
    for (id, addr) in &PEERS[1..] {
        deployment.stop(addr).await;
        deployment.start(*id, addr, &PEERS).await;
    }
    sleep_secs(20).await;
    deployment.network.heal();
    let all = ["n1", "n4", "n2", "n3"];
    // Wait for every node: the leader enforces the fence, but a follower may find out first.
    eventually("all nodes detect the split brain", || {
        all.iter().all(|addr| deployment.has_warning(addr, "split brain"))
    })
    .await;
    for addr in all {
        assert_writes_fenced(&deployment, addr).await;
    }
    assert_eq!(deployment.nodes["n2"].handle().read(1).await, Ok(2), "reads are still served");
    for addr in ["n1", "n4"] {
        deployment.stop(addr).await;
    }
    eventually("the remaining cluster lifts its fence", || {
        !deployment.has_warning("n2", "split brain")
    })
    .await;
    sleep_secs(5).await;
    assert_eq!(deployment.increment("n3", 1, 1).await, 3);
}

/// The `peers` of a node that forms a cluster alone.
const ALONE: [(u64, &str); 1] = [(1, "n1")];

/// Grows a cluster from node 1 to three nodes, and writes once.
async fn grow_cluster() -> Deployment {
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &ALONE).await;
    for (id, addr) in &PEERS[1..] {
        deployment.start(*id, addr, &[]).await;
        deployment.nodes["n1"].add(*id, *addr).await.unwrap();
    }
    deployment.increment("n2", 1, 1).await;
    deployment
}

/// A cluster grows from one node to three, and the first node is then wiped. Its peer list still
/// names only itself, so it bootstraps a second cluster, which must not serve requests.
#[tokio::test(start_paused = true)]
async fn wiped_seed_node_does_not_serve_as_new_cluster() {
    let mut deployment = grow_cluster().await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &ALONE).await;
    deployment.wait_for_warning("n1", "node 1 has lost its data").await;
    let wiped = deployment.nodes["n1"].handle();
    assert!(matches!(wiped.write(Command::Add(1, 1)).await, Err(Error::Unavailable(_))));
    assert!(matches!(wiped.read(1).await, Err(Error::Unavailable(_))));
    let readiness = deployment.nodes["n1"].ready();
    assert!(!readiness.is_ok() && readiness.to_string().contains("lost its data"), "{readiness}");
    assert!(deployment.nodes["n1"].alive().is_ok());
    assert_eq!(deployment.increment("n3", 1, 1).await, 2);
}

/// After a restart, the real cluster may take seconds to connect to the wiped founder again.
#[tokio::test(start_paused = true)]
async fn wiped_seed_node_restarts_fenced_until_contact_has_ceased() {
    let mut deployment = grow_cluster().await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &ALONE).await;
    deployment.wait_for_warning("n1", "has lost its data").await;

    deployment.network.isolate("n1", &["n2", "n3"]);
    for _ in 0..2 {
        deployment.stop("n1").await;
        deployment.start(1, "n1", &ALONE).await;
        assert_founder_is_fenced(&deployment).await;
        sleep_secs(20).await;
        assert_founder_is_fenced(&deployment).await;
    }

    // Once the fence has lifted, a restart does not bring it back.
    sleep_secs(15).await;
    assert_eq!(deployment.increment("n1", 1, 10).await, 10);
    deployment.stop("n1").await;
    deployment.start(1, "n1", &ALONE).await;
    assert_eq!(deployment.increment("n1", 1, 10).await, 20);
}

async fn assert_founder_is_fenced(deployment: &Deployment) {
    let error = deployment.nodes["n1"].handle().write(Command::Add(1, 1)).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("has lost its data"), "{error}");
}

/// Restarts a single-node cluster with `marker` as its `fenced` file.
async fn restart_with_fence_marker(marker: &[u8]) -> Deployment {
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &ALONE).await;
    deployment.increment("n1", 1, 1).await;
    deployment.stop("n1").await;

    deployment.storage["n1"].disk.create("fenced").unwrap().write_all(marker).unwrap();
    deployment.start(1, "n1", &ALONE).await;
    deployment
}

#[tokio::test(start_paused = true)]
async fn released_fence_marker_is_honoured_unless_corrupt() {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/5261c24/fenced.tar.gz");
    let tar = std::process::Command::new("tar").args(["xzOf", archive]).output().unwrap();
    assert_founder_is_fenced(&restart_with_fence_marker(&tar.stdout).await).await;

    let deployment = restart_with_fence_marker(&tar.stdout[1..]).await;
    assert_eq!(deployment.increment("n1", 1, 1).await, 2);
}

/// The founder's code still calls `restore`, so it restores the backup when it loses its disk.
#[tokio::test(start_paused = true)]
async fn restored_single_node_is_fenced_until_the_old_cluster_stops() {
    let mut deployment = grow_cluster().await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    deployment.nodes["n1"].backup(&backup).await.unwrap();

    deployment.wipe("n1").await;
    deployment.start_with(1, "n1", &ALONE, |builder| builder.restore(&backup)).await.unwrap();

    deployment.wait_for_warning("n1", "a second cluster").await;
    let error = deployment.nodes["n1"].handle().write(Command::Add(1, 1)).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("deliberate restore"), "{error}");
    assert_eq!(deployment.increment("n3", 1, 1).await, 2);

    // The operator decides to keep the restored node instead.
    deployment.stop("n2").await;
    deployment.stop("n3").await;
    eventually("the fence lifts", || deployment.nodes["n1"].ready().is_ok()).await;
    assert_eq!(deployment.increment("n1", 1, 10).await, 11);
}

#[tokio::test(start_paused = true)]
async fn new_node_is_told_to_drop_a_leftover_restore() {
    let mut deployment = Deployment::default();
    let started = deployment.start_with(4, "n4", &[], |builder| builder.restore("backup")).await;
    let error = started.unwrap_err().to_string();
    assert!(error.contains("remove the call to `restore`"), "{error}");
}

/// Two members move at once, and must learn each other's address through the third.
#[tokio::test(start_paused = true)]
async fn members_that_move_together_find_each_other() {
    let mut deployment = Deployment::start_cluster().await;
    for (id, from, to) in [(1, "n1", "new1"), (2, "n2", "new2")] {
        deployment.stop(from).await;
        let disk = deployment.storage.remove(from).unwrap();
        deployment.storage.insert(to.into(), disk);
        // Each node is configured with only its own new address.
        let peers: Vec<(u64, &str)> = PEERS
            .iter()
            .map(|(node, addr)| (*node, if *node == id { to } else { *addr }))
            .collect();
        deployment.start(id, to, &peers).await;
    }
    let knows_new_addrs = |deployment: &Deployment, addr: &str| {
        let voters = deployment.nodes[addr].status().voters;
        voters.values().map(|member| member.addr.as_str()).eq(["new1", "new2", "n3"])
    };
    for addr in ["new1", "new2", "n3"] {
        eventually("the node knows the new addresses", || knows_new_addrs(&deployment, addr)).await;
    }
    deployment.stop("n3").await;
    assert_eq!(deployment.increment("new2", 1, 1).await, 2);
}

/// All members move and none knows the others' addresses. `why` must not blame the network.
#[tokio::test(start_paused = true)]
async fn why_reports_address_change_when_all_members_moved() {
    let mut deployment = Deployment::start_cluster().await;
    let moved = [(1, "n1", "new1"), (2, "n2", "new2"), (3, "n3", "new3")];
    for (_, from, to) in moved {
        deployment.stop(from).await;
        let disk = deployment.storage.remove(from).unwrap();
        deployment.storage.insert(to.into(), disk);
    }
    for (id, _, to) in moved {
        deployment.start(id, to, &[(id, to)]).await;
    }
    let why = deployment.nodes["new1"].why().await;
    assert_eq!(why.findings.len(), 1, "{why}");
    assert!(why.findings[0].summary.starts_with("Node 1 has moved"), "{why}");
    let all: Vec<(u64, &str)> = moved.iter().map(|(id, _, to)| (*id, *to)).collect();
    for (id, _, to) in moved {
        deployment.stop(to).await;
        deployment.start(id, to, &all).await;
    }
    assert_eq!(
        deployment.increment("new1", 1, 1).await,
        2,
        "updating the peer lists restores the cluster"
    );
}

/// RPCs from different peers must not toggle the warning, which would flood the log.
#[tokio::test(start_paused = true)]
async fn wiped_member_warning_does_not_flap() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &PEERS).await;
    let (mut previous, mut changes) = (Vec::new(), 0);
    for _ in 0..600 {
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        let warnings = deployment.nodes["n1"].status().warnings;
        changes += usize::from(warnings != previous);
        previous = warnings;
    }
    assert!(!previous.is_empty() && changes <= 4, "{changes} changes, last: {previous:?}");
}
