//! Tests founders that restart in the middle of a bootstrap or a restore, with the same settings
//! and volume or with others.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use sixbells::{
    Config, Role, Why, inspect,
    storage::{Disk, LogStore},
    why::Cause,
};
use tempfile::TempDir;

use crate::support::{
    Cluster, Command, Deployment, NodeStorage, PEERS, eventually, sleep_secs, tar, wait_for_why,
    with_retries,
};

/// Returns a deployment whose links are so slow that a test can act between two messages.
fn slow_deployment() -> Deployment {
    let deployment = Deployment::default();
    deployment.network.delay(Duration::from_millis(30));
    deployment
}

/// Writes a backup in which the counter is `value`, which is also the write's idempotency key.
async fn backup_of(value: i64, dir: &TempDir) -> PathBuf {
    let path = dir.path().join(format!("{value}.backup"));
    let cluster = Cluster::start(1, Config::default()).await;
    cluster
        .node(1)
        .handle()
        .write_once_checked(value.to_string(), Command::Add(1, value))
        .await
        .unwrap();
    cluster.node(1).backup(&path).await.unwrap();
    path
}

impl Deployment {
    async fn start_restoring(&mut self, id: u64, addr: &str, backup: &Path) {
        self.start_with(id, addr, &PEERS, |builder| builder.restore(backup)).await.unwrap();
    }

    fn stored_cluster_id(&self, addr: &str) -> u64 {
        inspect::cluster_id(&self.storage[addr].disk).unwrap()
    }

    /// Waits until the node at `addr` has committed to an attempt, and returns the attempt's ID.
    async fn wait_for_commitment(&self, addr: &str) -> u64 {
        eventually("the node commits", || self.stored_cluster_id(addr) != 0).await;
        self.stored_cluster_id(addr)
    }

    /// Starts three founders, and stops node 3 once node 2 has committed to node 1's attempt.
    /// Returns the attempt's ID.
    async fn interrupt_bootstrap(&mut self) -> u64 {
        self.start_all(&PEERS).await;
        let attempt = self.wait_for_commitment("n2").await;
        self.stop("n3").await;
        attempt
    }

    /// Stops the node at `addr`, and returns its volume.
    async fn detach_volume(&mut self, addr: &str) -> NodeStorage {
        self.stop(addr).await;
        self.storage.remove(addr).unwrap()
    }

    async fn counter(&self, addr: &str) -> i64 {
        with_retries(async || self.nodes[addr].handle().read(1).await).await
    }

    async fn assert_refuses_writes(&self, addr: &str) {
        let error = self.nodes[addr].handle().write(Command::Add(1, 1)).await.unwrap_err();
        assert!(error.is_definite(), "{error}");
    }

    async fn wait_until_stalled(&self, addr: &str) {
        let is_stalled = |why: &Why| {
            why.findings.first().is_some_and(|finding| finding.cause == Cause::BootstrapStalled)
        };
        wait_for_why(async || self.nodes[addr].why().await, is_stalled).await;
    }
}

#[tokio::test(start_paused = true)]
async fn founder_that_crashes_during_the_bootstrap_needs_no_operator() {
    for (id, addr) in &PEERS[..2] {
        let mut deployment = slow_deployment();
        deployment.interrupt_bootstrap().await;

        deployment.stop(addr).await;
        deployment.start(*id, addr, &PEERS).await;
        deployment.start(3, "n3", &PEERS).await;

        assert_eq!(deployment.counter("n3").await, 0);
    }
}

/// A released build stored the same commitment, but not the file that names its coordinator.
#[tokio::test(start_paused = true)]
async fn bootstrap_that_an_older_build_began_is_finished() {
    let mut deployment = slow_deployment();
    deployment.interrupt_bootstrap().await;
    for addr in ["n1", "n2"] {
        deployment.stop(addr).await;
        deployment.storage[addr].disk.remove("attempt").unwrap();
    }

    deployment.start_all(&PEERS).await;

    assert_eq!(deployment.counter("n3").await, 0);
}

/// Node 2 has seen node 1 without a backup, and must not rely on that once node 3 starts.
#[tokio::test(start_paused = true)]
async fn backup_of_the_lowest_id_wins_although_it_came_later() {
    let dir = TempDir::new().unwrap();
    let mut deployment = Deployment::default();
    deployment.start(1, "n1", &PEERS).await;
    deployment.start_restoring(2, "n2", &backup_of(1, &dir).await).await;
    deployment.wait_for_warning("n2", "until node 3").await;

    deployment.stop("n1").await;
    deployment.start_restoring(1, "n1", &backup_of(1000, &dir).await).await;
    // Only node 2 can reach every founder.
    deployment.network.cut("n1", "n3");
    deployment.start(3, "n3", &PEERS).await;
    sleep_secs(2).await;
    deployment.network.heal();

    for (_, addr) in PEERS {
        assert_eq!(deployment.counter(addr).await, 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn second_restorer_does_not_reuse_the_cluster_id_of_the_first() {
    let dir = TempDir::new().unwrap();
    let backups = [backup_of(1000, &dir).await, backup_of(1, &dir).await];
    let mut deployment = slow_deployment();
    deployment.start(1, "n1", &PEERS).await;
    deployment.start_restoring(2, "n2", &backups[1]).await;
    deployment.start(3, "n3", &PEERS).await;
    let first_attempt = deployment.wait_for_commitment("n1").await;

    deployment.stop("n1").await;
    deployment.start_restoring(1, "n1", &backups[0]).await;

    for (_, addr) in PEERS {
        assert_eq!(deployment.counter(addr).await, 1000);
        assert_ne!(deployment.stored_cluster_id(addr), first_attempt);
    }
}

#[tokio::test(start_paused = true)]
async fn founder_forms_no_cluster_alone_while_its_attempt_may_succeed() {
    let dir = TempDir::new().unwrap();
    let backup = backup_of(7, &dir).await;
    let mut deployment = slow_deployment();
    deployment.start(1, "n1", &PEERS).await;
    deployment.start_restoring(2, "n2", &backup).await;
    deployment.start(3, "n3", &PEERS).await;
    eventually("node 2 restores", || deployment.nodes["n2"].status().applied.is_some()).await;

    deployment.network.isolate("n1", &["n2", "n3"]);
    deployment.stop("n1").await;
    deployment.start(1, "n1", &[(1, "n1")]).await;
    deployment.assert_refuses_writes("n1").await;

    deployment.network.heal();
    assert_eq!(deployment.counter("n1").await, 7);
}

#[tokio::test(start_paused = true)]
async fn founder_that_restarts_alone_forms_a_cluster_with_another_id() {
    let mut deployment = slow_deployment();
    let first_attempt = deployment.interrupt_bootstrap().await;

    deployment.stop("n2").await;
    deployment.start(2, "n2", &[(2, "n2")]).await;
    assert_eq!(deployment.increment("n2", 1, 100).await, 100);
    assert_ne!(deployment.stored_cluster_id("n2"), first_attempt);

    deployment.start(3, "n3", &PEERS).await;
    for addr in ["n1", "n3"] {
        deployment.wait_for_warning(addr, "has already formed a cluster without").await;
    }
    assert_eq!(deployment.counter("n2").await, 100);
}

#[tokio::test(start_paused = true)]
async fn released_commitment_binds_its_founder_to_the_coordinator() {
    let mut deployment = Deployment::default();
    deployment.start(2, "n2", &PEERS).await;
    deployment.stop("n2").await;
    let disk = &deployment.storage["n2"].disk;
    for name in ["belonging", "attempt"] {
        let contents = tar::read_fixture(&format!("5c242498/{name}.tar.gz"));
        let mut file = disk.create(name).unwrap();
        file.write_all(&contents).unwrap();
    }

    deployment.start_all(&PEERS).await;

    deployment.wait_for_warning("n2", "agreed to form a cluster with node 1").await;
    deployment.assert_refuses_writes("n1").await;
}

/// The first volume holds a cluster that nobody else has heard of yet. If the others formed a second
/// one, the first could return and take a member from it.
#[tokio::test(start_paused = true)]
async fn founders_wait_for_the_volume_of_their_coordinator() {
    let mut deployment = slow_deployment();
    deployment.start_all(&PEERS).await;
    eventually("node 1 has a log", || deployment.storage["n1"].log.state().last.is_some()).await;
    deployment.network.isolate("n1", &["n2", "n3"]);
    let first_volume = deployment.detach_volume("n1").await;
    deployment.network.heal();

    deployment.start(1, "n1", &PEERS).await;
    deployment.assert_refuses_writes("n1").await;
    deployment.wait_until_stalled("n1").await;

    deployment.wipe("n1").await;
    deployment.storage.insert("n1".into(), first_volume);
    deployment.start(1, "n1", &PEERS).await;
    assert_eq!(deployment.counter("n3").await, 0);
}

/// Nodes 2 and 3 have voted for the restorer, but have none of its data.
#[tokio::test(start_paused = true)]
async fn why_names_the_remedy_if_the_restorer_loses_its_disk() {
    let dir = TempDir::new().unwrap();
    let backup = backup_of(7, &dir).await;
    let mut deployment = slow_deployment();
    deployment.start_restoring(1, "n1", &backup).await;
    deployment.start(2, "n2", &PEERS).await;
    deployment.start(3, "n3", &PEERS).await;
    eventually("node 1 leads", || deployment.nodes["n1"].status().role == Role::Leader).await;
    deployment.network.isolate("n1", &["n2", "n3"]);
    deployment.wipe("n1").await;
    deployment.network.heal();
    deployment.start_restoring(1, "n1", &backup).await;

    for (id, addr) in &PEERS[1..] {
        deployment.wait_until_stalled("n1").await;
        deployment.wait_for_warning(addr, "on an empty data directory").await;
        deployment.wipe(addr).await;
        deployment.start(*id, addr, &PEERS).await;
    }

    assert_eq!(deployment.counter("n3").await, 7);
}

/// Whoever reads only the next step must not end up with an empty cluster.
#[tokio::test(start_paused = true)]
async fn next_step_of_a_stalled_restore_repeats_the_restore() {
    let dir = TempDir::new().unwrap();
    let backup = backup_of(7, &dir).await;
    let mut deployment = slow_deployment();
    deployment.start_restoring(1, "n1", &backup).await;
    deployment.start(2, "n2", &PEERS).await;
    deployment.start(3, "n3", &PEERS).await;
    deployment.wait_for_commitment("n3").await;
    deployment.wipe("n1").await;
    deployment.start(1, "n1", &PEERS).await;
    deployment.wait_until_stalled("n1").await;
    deployment.wait_for_warning("n3", "on an empty data directory").await;

    let next = deployment.nodes["n1"].why().await.findings.remove(0).next;
    assert!(next.contains("stop all members") && next.contains("restore the backup"), "{next}");

    deployment.stop("n1").await;
    deployment.wipe("n2").await;
    deployment.wipe("n3").await;
    deployment.start(1, "n1", &PEERS).await;
    deployment.start(2, "n2", &PEERS).await;
    deployment.start_restoring(3, "n3", &backup).await;
    assert_eq!(deployment.counter("n1").await, 7);
}

#[tokio::test(start_paused = true)]
async fn why_names_a_failed_restore_alone_and_beside_another_finding() {
    let dir = TempDir::new().unwrap();
    let backup = backup_of(7, &dir).await;
    let aside = dir.path().join("aside");
    let mut deployment = Deployment::default();
    deployment.start_restoring(1, "n1", &backup).await;
    fs::rename(&backup, &aside).unwrap();
    deployment.start(2, "n2", &PEERS).await;
    deployment.start(3, "n3", &PEERS).await;
    deployment.wait_for_warning("n1", "cannot restore the backup").await;

    let alone = deployment.nodes["n2"].why().await;
    let causes = Vec::from_iter(alone.findings.iter().map(|it| it.cause.to_string()));
    assert_eq!(causes, ["restore-failed"], "{alone}");
    let error = deployment.nodes["n1"].handle().write(Command::Add(1, 1)).await.unwrap_err();
    assert!(error.to_string().contains("cannot restore the backup"), "{error}");

    deployment.stop("n3").await;
    deployment.wait_for_warning("n1", "until node 3").await;
    let why = deployment.nodes["n2"].why().await;
    assert!(why.findings.len() > 1, "{why}");
    assert_eq!(why.findings[0].cause, alone.findings[0].cause, "{why}");

    fs::rename(&aside, &backup).unwrap();
    deployment.start(3, "n3", &PEERS).await;
    assert_eq!(deployment.counter("n1").await, 7);
    assert!(!deployment.has_warning("n1", "cannot restore"));
}

#[tokio::test(start_paused = true)]
async fn backup_that_is_replaced_during_the_wait_is_not_mixed_with_the_first() {
    for is_in_place in [false, true] {
        let dir = TempDir::new().unwrap();
        let first = backup_of(1, &dir).await;
        let second = backup_of(2, &dir).await;
        let mut deployment = Deployment::default();
        deployment.start_restoring(1, "n1", &first).await;

        if is_in_place {
            fs::write(&first, fs::read(second).unwrap()).unwrap();
        } else {
            fs::rename(second, &first).unwrap();
        }
        deployment.start(2, "n2", &PEERS).await;
        deployment.start(3, "n3", &PEERS).await;

        // The restored write is deduplicated, and the other backup's write is not.
        assert_eq!(deployment.counter("n3").await, 2);
        let handle = deployment.nodes["n3"].handle();
        assert_eq!(handle.write_once_checked("2", Command::Add(1, 2)).await, Ok(2));
        assert_eq!(handle.write_once_checked("1", Command::Add(1, 1)).await, Ok(3));
    }
}

/// The learner has voted, but has no log. It keeps the other founders from forming a cluster.
#[tokio::test(start_paused = true)]
async fn learner_of_a_lost_cluster_says_why_no_new_one_forms() {
    let mut deployment = slow_deployment();
    deployment.start(4, "n4", &[(4, "n4")]).await;
    deployment.increment("n4", 1, 1).await;
    deployment.start(2, "n2", &[]).await;
    let log = deployment.storage["n2"].log.clone();
    let has_voted = || log.state().vote.is_some_and(|vote| vote.term > 0);
    tokio::select! {
        added = deployment.nodes["n4"].add(2, "n2") => panic!("added too early: {added:?}"),
        () = eventually("node 2 votes", has_voted) => {}
    }
    deployment.network.isolate("n4", &["n2"]);
    deployment.wipe("n4").await;
    deployment.stop("n2").await;
    assert_eq!(log.state().last, None);

    deployment.start_all(&PEERS).await;

    deployment.wait_until_stalled("n2").await;
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_add_the_founder_of_another_cluster() {
    for peers in [&PEERS[..], &[]] {
        let mut deployment = slow_deployment();
        let attempt = deployment.interrupt_bootstrap().await;
        deployment.stop("n2").await;
        deployment.start(2, "n2", peers).await;
        deployment.start(4, "n4", &[(4, "n4")]).await;
        deployment.increment("n4", 1, 1).await;

        let error = deployment.nodes["n4"].add(2, "n2").await.unwrap_err();

        assert!(error.to_string().contains("agreed to bootstrap another cluster"), "{error}");
        assert_eq!(deployment.stored_cluster_id("n2"), attempt);
    }
}

#[tokio::test(start_paused = true)]
async fn founder_names_the_coordinator_whose_attempt_holds_it() {
    let mut deployment = slow_deployment();
    deployment.interrupt_bootstrap().await;
    deployment.move_storage("n2", "n5").await;
    deployment.start(2, "n5", &[(2, "n5")]).await;
    deployment.wait_for_warning("n5", "If this lasts, restart node 1").await;

    deployment.stop("n1").await;
    deployment.start(1, "n1", &PEERS).await;

    assert_eq!(deployment.counter("n5").await, 0);
}

#[tokio::test(start_paused = true)]
async fn coordinator_that_is_only_down_is_no_stall() {
    for peers in [&PEERS[..], &[]] {
        let mut deployment = slow_deployment();
        deployment.interrupt_bootstrap().await;
        deployment.stop("n1").await;
        deployment.stop("n2").await;
        deployment.start(2, "n2", peers).await;
        sleep_secs(20).await;

        let why = deployment.nodes["n2"].why().await;
        assert!(why.findings.iter().all(|it| it.cause != Cause::BootstrapStalled), "{why}");
    }
}
