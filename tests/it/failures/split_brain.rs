//! Tests split-brain handling after a forced recovery or the loss of disks. Once the two resulting
//! clusters can reach each other, at most one of them acknowledges writes.
//!
//! A node is *fenced* if it rejects writes because it has detected the other cluster. Every write
//! adds to one counter, so the sum that it returns shows which writes that cluster has applied.

use std::{assert_matches, io::Write, path::Path, time::Duration};

use sixbells::{
    Error,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
};

use crate::support::{
    Command, Deployment, FIVE_PEERS, PEERS, eventually, sleep_secs, tar, with_retries,
};

/// The `peers` of a node that forms a cluster alone.
const ALONE: [(u64, &str); 1] = [(1, "n1")];

impl Deployment {
    /// Adds `n` to the counter through the node at `addr`, and returns the sum.
    async fn add(&self, addr: &str, n: i64) -> i64 {
        self.increment(addr, 1, n).await
    }

    /// Starts an empty node, and adds it to the cluster of node 1.
    async fn add_member(&mut self, id: u64, addr: &str) {
        self.start(id, addr, &[]).await;
        self.nodes["n1"].add(id, addr).await.unwrap();
    }

    async fn restart(&mut self, id: u64, addr: &str, peers: &[(u64, &str)]) {
        self.stop(addr).await;
        self.start(id, addr, peers).await;
    }

    /// Asserts that the node at `addr` rejects a write, with an error that contains `reason`.
    async fn assert_fenced(&self, addr: &str, reason: &str) {
        let error = self.nodes[addr].handle().write(Command::Add(1, 1)).await.unwrap_err();
        let is_fenced = matches!(&error, Error::Unavailable(text) if text.text.contains(reason));
        assert!(is_fenced, "{addr}: {error:?}");
    }

    /// Waits until the node at `addr` warns of a split brain, and asserts that it is fenced.
    async fn wait_until_fenced(&self, addr: &str) {
        self.wait_for_warning(addr, "split brain").await;
        self.assert_fenced(addr, "split brain").await;
    }
}

/// Force-recovers node 1 while it is partitioned from the other two nodes, which keep serving.
///
/// The sum is then 11 in the *recovered* cluster of node 1, and 2 in the *original* cluster.
async fn create_split_brain() -> Deployment {
    let mut deployment = Deployment::start_cluster().await;

    deployment.stop("n1").await;
    deployment.network.isolate("n1", &["n2", "n3"]);
    deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap();

    assert_eq!(deployment.add("n1", 10).await, 11, "node 1 cannot detect the split brain yet");
    assert_eq!(deployment.add("n2", 1).await, 2);
    deployment
}

/// A member that still responds is not lost, and recovering without it would cause a split brain.
#[tokio::test(start_paused = true)]
async fn forced_recovery_is_rejected_while_lost_nodes_respond() {
    let mut deployment = Deployment::start_cluster().await;

    deployment.stop("n1").await;
    let error = deployment.recover(1, "n1", &PEERS, &[2, 3]).await.unwrap_err();
    assert!(error.to_string().contains("is not lost: it responds"), "{error}");

    // The attempt has changed nothing.
    deployment.start(1, "n1", &PEERS).await;
    assert_eq!(deployment.add("n1", 1).await, 2);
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
    deployment.restart(1, "n1", &PEERS).await;
    let written = deployment.nodes["n1"].handle().write(Command::Add(1, 1)).await;
    assert!(written.is_err(), "{written:?}");

    // The original cluster keeps serving, even through a member that has restarted.
    sleep_secs(90).await;
    assert_eq!(deployment.add("n3", 1).await, 3);
    deployment.restart(2, "n2", &PEERS).await;
    sleep_secs(90).await;
    assert_eq!(deployment.add("n2", 1).await, 4);
}

/// A mistaken forced recovery must fence the recovered cluster, not the healthy original.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn cluster_that_never_lost_its_leader_wins_split_brain() {
    let mut deployment = create_split_brain().await;
    deployment.add_member(4, "n4").await;

    deployment.network.heal();

    deployment.wait_until_fenced("n1").await;
    deployment.wait_until_fenced("n4").await;
    for sum in 3..20 {
        sleep_secs(3).await;
        assert_eq!(deployment.add("n2", 1).await, sum);
    }
    assert!(deployment.has_warning("n2", "never lost its leader and remains available"));
}

/// The original cluster must notify every member of the recovered one. If it contacted only the
/// survivor, stopping that node would let both clusters accept writes again.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn recovered_cluster_stays_fenced_after_survivor_stops() {
    let mut deployment = create_split_brain().await;
    deployment.add_member(4, "n4").await;
    deployment.add_member(5, "n5").await;

    // The original members move to addresses that are not partitioned from node 1.
    let moved = [(1, "n1"), (2, "new2"), (3, "new3")];
    for (id, from, to) in [(2, "n2", "new2"), (3, "n3", "new3")] {
        deployment.move_storage(from, to).await;
        deployment.start(id, to, &moved).await;
    }
    deployment.wait_until_fenced("n4").await;

    deployment.stop("n1").await;
    sleep_secs(60).await;
    deployment.wait_until_fenced("n4").await;
    deployment.wait_until_fenced("n5").await;
}

/// The recovered node probes only the old addresses, so members that moved must contact it.
#[tokio::test(start_paused = true)]
async fn former_members_at_new_addresses_fence_recovered_node() {
    let mut deployment = Deployment::start_cluster().await;
    for (_, addr) in PEERS {
        deployment.stop(addr).await;
    }
    deployment.recover(2, "n2", &PEERS, &[1, 3]).await.unwrap();
    assert_eq!(deployment.add("n2", 10).await, 11);

    // The members that were declared lost return.
    let moved = [(1, "new1"), (2, "n2"), (3, "new3")];
    for (id, from, to) in [(1, "n1", "new1"), (3, "n3", "new3")] {
        deployment.move_storage(from, to).await;
        deployment.start(id, to, &moved).await;
    }

    deployment.wait_until_fenced("n2").await;
    assert!(!deployment.nodes["n2"].ready().is_ok());
    assert_eq!(deployment.add("new1", 1).await, 2);
}

/// Backs up a cluster, stops it, and force-recovers node 3. The sum is 1.
async fn back_up_and_recover_node_3(backup: &Path) -> Deployment {
    let mut deployment = Deployment::start_cluster().await;
    deployment.nodes["n3"].backup(backup).await.unwrap();
    for (_, addr) in PEERS {
        deployment.stop(addr).await;
    }
    deployment.recover(3, "n3", &PEERS, &[1, 2]).await.unwrap();
    deployment
}

async fn restore(deployment: &mut Deployment, backup: &Path, peers: &[(u64, &str)]) {
    for (id, addr) in peers {
        deployment.start_with(*id, addr, peers, |builder| builder.restore(backup)).await.unwrap();
    }
}

/// The restored cluster has taken two IDs and addresses of a fork, and has removed a node with the
/// ID of that fork's survivor.
#[tokio::test(start_paused = true)]
async fn notice_to_a_fork_does_not_fence_a_restored_cluster_at_its_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let mut deployment = back_up_and_recover_node_3(&backup).await;
    for (id, addr) in [(4, "n4"), (5, "n5")] {
        deployment.start(id, addr, &[]).await;
        deployment.nodes["n3"].add(id, addr).await.unwrap();
    }
    deployment.wipe("n4").await;
    deployment.wipe("n5").await;
    restore(&mut deployment, &backup, &[(3, "n6"), (4, "n4"), (5, "n5")]).await;
    assert_eq!(deployment.add("n4", 10).await, 11);
    deployment.start(7, "n7", &[]).await;
    deployment.nodes["n4"].replace(3, 7, "n7").await.unwrap();
    deployment.stop("n6").await;

    deployment.start(1, "n1", &PEERS).await;
    deployment.start(2, "n2", &PEERS).await;
    deployment.wait_for_warning("n3", "split brain").await;
    sleep_secs(3).await;

    assert_eq!(deployment.add("n7", 1).await, 12);
}

#[tokio::test(start_paused = true)]
async fn restored_cluster_at_the_address_of_a_stopped_fork_is_no_fork() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let mut deployment = back_up_and_recover_node_3(&backup).await;

    // Node 1 finds the fork. It must not lead, because a leader's probes would make it forget.
    deployment.start(1, "n1", &PEERS).await;
    sleep_secs(3).await;
    deployment.start(2, "n2", &PEERS).await;
    eventually("the fork stops", || deployment.nodes["n3"].fault_code().is_some()).await;
    deployment.wipe("n3").await;
    deployment.nodes["n1"].transfer_leadership(2).await.unwrap();

    // The original first meets the new node 3 once that has been restored.
    deployment.network.isolate("n3", &["n1", "n2"]);
    restore(&mut deployment, &backup, &[(1, "n4"), (2, "n5"), (3, "n3")]).await;
    assert_eq!(deployment.add("n3", 10).await, 11);
    deployment.network.heal();
    sleep_secs(5).await;

    assert_eq!(deployment.add("n4", 1).await, 12);
    assert_eq!(deployment.add("n1", 1).await, 2);
}

/// A member of the fork runs at the address of one of the original's members.
#[tokio::test(start_paused = true)]
async fn fork_does_not_name_its_own_member_among_those_of_the_original() {
    let mut deployment = Deployment::start_five().await;
    for (_, addr) in FIVE_PEERS {
        deployment.stop(addr).await;
    }
    deployment.storage.remove("n2");
    deployment.recover(1, "n1", &FIVE_PEERS, &[2, 3, 4, 5]).await.unwrap();
    deployment.add_member(102, "n2").await;

    // The original's notice replaces the warning from the fork's poll. Both have the same period, so
    // without latency, the notice could follow every poll before the test sees its warning.
    deployment.network.delay(Duration::from_millis(5));
    for (id, addr) in &FIVE_PEERS[2..] {
        deployment.start(*id, addr, &FIVE_PEERS).await;
    }

    deployment.wait_for_warning("n1", "still serving on nodes 3, 4 and 5.").await;
}

/// Starts a cluster in which node 4 has replaced node 3.
async fn cluster_with_replacement() -> Deployment {
    let mut deployment = Deployment::start_cluster().await;
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n1"].replace(3, 4, "n4").await.unwrap();
    deployment
}

/// Restarts nodes 1 to 3 on empty disks, so that they form a new, empty cluster.
async fn wipe_founders(deployment: &mut Deployment) {
    for (_, addr) in PEERS {
        deployment.wipe(addr).await;
    }
    deployment.start_all(&PEERS).await;
}

/// Clients must not write to the empty cluster while node 4 still has the data.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn empty_cluster_is_fenced_while_member_with_data_runs() {
    let mut deployment = cluster_with_replacement().await;

    wipe_founders(&mut deployment).await;
    for (_, addr) in PEERS {
        deployment.wait_for_warning(addr, "node 4 has the data").await;
        deployment.assert_fenced(addr, "empty disks").await;
    }

    // Stopping node 4 lifts the fence.
    deployment.stop("n4").await;
    sleep_secs(40).await;
    assert_eq!(deployment.add("n3", 5).await, 5);

    // Once the new cluster is in use, the stale node must not fence it again.
    sleep_secs(15).await;
    deployment.start(4, "n4", &[]).await;
    deployment.wait_for_warning("n1", "probably a decommissioned machine").await;
    assert_eq!(deployment.add("n1", 1).await, 6);
}

#[tokio::test(start_paused = true)]
async fn empty_cluster_reports_no_staleness_bound_once_fenced() {
    let mut deployment = cluster_with_replacement().await;
    deployment.stop("n4").await;
    wipe_founders(&mut deployment).await;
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
    deployment.add_member(4, "n4").await;
    // After a restart, these nodes cannot rule out that they are decommissioned machines.
    deployment.restart(2, "n2", &PEERS).await;
    deployment.restart(3, "n3", &PEERS).await;
    sleep_secs(20).await;

    deployment.network.heal();

    // Wait for every node: the leader enforces the fence, but a follower may find out first.
    let all = ["n1", "n4", "n2", "n3"];
    let all_warn = || all.iter().all(|addr| deployment.has_warning(addr, "split brain"));
    eventually("all nodes detect the split brain", all_warn).await;
    for addr in all {
        deployment.wait_until_fenced(addr).await;
    }
    assert_eq!(deployment.nodes["n2"].handle().read(1).await, Ok(2), "reads are still served");

    // The operator chooses the original cluster.
    deployment.stop("n1").await;
    deployment.stop("n4").await;
    eventually("the fence lifts", || !deployment.has_warning("n2", "split brain")).await;
    sleep_secs(5).await;
    assert_eq!(deployment.add("n3", 1).await, 3);
}

/// Grows a cluster from its founder, node 1, to three nodes. The sum is 1.
async fn grow_cluster() -> Deployment {
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &ALONE).await;
    deployment.add_member(2, "n2").await;
    deployment.add_member(3, "n3").await;
    deployment.add("n2", 1).await;
    deployment
}

/// The founder's peer list still names only itself. After a wipe, it therefore bootstraps a second
/// cluster, which must not serve requests.
#[tokio::test(start_paused = true)]
async fn wiped_seed_node_does_not_serve_as_new_cluster() {
    let mut deployment = grow_cluster().await;

    deployment.wipe("n1").await;
    deployment.start(1, "n1", &ALONE).await;

    deployment.wait_for_warning("n1", "node 1 has lost its data").await;
    deployment.assert_fenced("n1", "has lost its data").await;
    let founder = &deployment.nodes["n1"];
    assert_matches!(founder.handle().read(1).await, Err(Error::Unavailable(_)));
    let readiness = founder.ready();
    assert!(!readiness.is_ok() && readiness.to_string().contains("lost its data"), "{readiness}");
    assert!(founder.alive().is_ok());
    assert_eq!(deployment.add("n3", 1).await, 2);
}

/// After a restart, the real cluster may take seconds to connect to the wiped founder again.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn wiped_seed_node_restarts_fenced_until_contact_has_ceased() {
    let mut deployment = grow_cluster().await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &ALONE).await;
    deployment.wait_for_warning("n1", "has lost its data").await;

    // The fence lifts after 30 s without contact, counted from the latest start.
    deployment.network.isolate("n1", &["n2", "n3"]);
    for _ in 0..2 {
        deployment.restart(1, "n1", &ALONE).await;
        deployment.assert_fenced("n1", "has lost its data").await;
        sleep_secs(20).await;
        deployment.assert_fenced("n1", "has lost its data").await;
    }

    // Once the fence has lifted, a restart does not bring it back.
    sleep_secs(15).await;
    assert_eq!(deployment.add("n1", 10).await, 10);
    deployment.restart(1, "n1", &ALONE).await;
    assert_eq!(deployment.add("n1", 10).await, 20);
}

/// Restarts a single-node cluster with `marker` as its `fenced` file.
async fn restart_with_fence_marker(marker: &[u8]) -> Deployment {
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &ALONE).await;
    deployment.add("n1", 1).await;
    deployment.stop("n1").await;

    deployment.storage["n1"].disk.create("fenced").unwrap().write_all(marker).unwrap();
    deployment.start(1, "n1", &ALONE).await;
    deployment
}

#[tokio::test(start_paused = true)]
async fn released_fence_marker_is_honoured_unless_corrupt() {
    let marker = tar::read_fixture("5261c24/fenced.tar.gz");

    let intact = restart_with_fence_marker(&marker).await;
    intact.assert_fenced("n1", "has lost its data").await;

    let corrupt = restart_with_fence_marker(&marker[1..]).await;
    assert_eq!(corrupt.add("n1", 1).await, 2);
}

/// The founder's code still calls `restore`, so it restores the backup when it loses its disk.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn restored_single_node_is_fenced_until_the_old_cluster_stops() {
    let mut deployment = grow_cluster().await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    deployment.nodes["n1"].backup(&backup).await.unwrap();

    deployment.wipe("n1").await;
    deployment.start_with(1, "n1", &ALONE, |builder| builder.restore(&backup)).await.unwrap();

    deployment.wait_for_warning("n1", "a second cluster").await;
    deployment.assert_fenced("n1", "deliberate restore").await;
    assert_eq!(deployment.add("n3", 1).await, 2);

    // The operator decides to keep the restored node instead.
    deployment.stop("n2").await;
    deployment.stop("n3").await;
    eventually("the fence lifts", || deployment.nodes["n1"].ready().is_ok()).await;
    assert_eq!(deployment.add("n1", 10).await, 11);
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

    // Each node is configured with only its own new address.
    deployment.move_storage("n1", "new1").await;
    deployment.start(1, "new1", &[(1, "new1"), (2, "n2"), (3, "n3")]).await;
    deployment.move_storage("n2", "new2").await;
    deployment.start(2, "new2", &[(1, "n1"), (2, "new2"), (3, "n3")]).await;

    let addrs = ["new1", "new2", "n3"];
    for addr in addrs {
        deployment.wait_for_voters(addr, addrs).await;
    }
    deployment.stop("n3").await;
    assert_eq!(deployment.add("new2", 1).await, 2, "the moved members form a quorum");
}

/// All members move and none knows the others' addresses. `why` must not blame the network.
#[tokio::test(start_paused = true)]
async fn why_reports_address_change_when_all_members_moved() {
    let mut deployment = Deployment::start_cluster().await;

    let moved = [(1, "new1"), (2, "new2"), (3, "new3")];
    for ((_, from), (_, to)) in PEERS.into_iter().zip(moved) {
        deployment.move_storage(from, to).await;
    }
    for (id, addr) in moved {
        deployment.start(id, addr, &[(id, addr)]).await;
    }

    let why = deployment.nodes["new1"].why().await;
    assert_eq!(why.findings.len(), 1, "{why}");
    assert!(why.findings[0].summary.starts_with("Node 1 has moved"), "{why}");

    // Updating the peer lists restores the cluster.
    for (id, addr) in moved {
        deployment.restart(id, addr, &moved).await;
    }
    assert_eq!(deployment.add("new1", 1).await, 2);
}

/// RPCs from different peers must not toggle the warning, which would flood the log.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn wiped_member_warning_does_not_flap() {
    let mut deployment = Deployment::start_cluster().await;

    deployment.wipe("n1").await;
    deployment.start(1, "n1", &PEERS).await;

    let mut previous = Vec::new();
    let mut changes = 0;
    for _ in 0..600 {
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        let warnings = deployment.nodes["n1"].status().warnings;
        changes += usize::from(warnings != previous);
        previous = warnings;
    }
    assert!(!previous.is_empty() && changes <= 4, "{changes} changes, last: {previous:?}");
}
