//! Tests forced recoveries that are interrupted, or that start from an unusual survivor.

use std::{fs, io};

use sixbells::{StartError, storage::Disk};

use crate::support::{Deployment, FIVE_PEERS, PEERS, eventually, logging};

const LOST: [u64; 3] = [3, 4, 5];

/// The survivor's snapshot is from when it was the only voter, so it looks like that of a recovery.
#[tokio::test(start_paused = true)]
async fn survivor_stays_in_its_cluster_if_the_recovery_stored_no_snapshot() {
    let alone = &PEERS[..1];
    let mut deployment = Deployment::default();
    deployment.start_all(alone).await;
    deployment.increment("n1", 1, 1).await;
    deployment.start(2, "n2", &[]).await;
    deployment.start(3, "n3", &[]).await;
    let founder = &deployment.nodes["n1"];
    let (two, three) = tokio::join!(founder.add(2, "n2"), founder.add(3, "n3"));
    two.and(three).unwrap();
    for (_, addr) in PEERS {
        deployment.stop(addr).await;
    }

    // Keep only the recovery's first write, which is the file `former`.
    let interrupted = deployment.storage["n1"].copy();
    deployment.recover(1, "n1", alone, &[2, 3]).await.unwrap();
    deployment.stop("n1").await;
    let mut former = deployment.storage["n1"].disk.open("former").unwrap();
    io::copy(&mut former, &mut interrupted.disk.create("former").unwrap()).unwrap();
    deployment.storage.insert("n1".into(), interrupted);

    deployment.start(1, "n1", alone).await;
    deployment.start(2, "n2", &[]).await;
    deployment.start(3, "n3", &[]).await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
    assert_eq!(deployment.nodes["n1"].handle().read(1).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn member_that_has_applied_its_own_removal_can_be_recovered() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.nodes["n1"].transfer_leadership(3).await.unwrap();
    deployment.nodes["n3"].remove(3).await.unwrap();
    eventually("node 3 stops", || deployment.nodes["n3"].fault_code().is_some()).await;
    for (_, addr) in PEERS {
        deployment.stop(addr).await;
    }

    deployment.recover(3, "n3", &PEERS, &[1, 2]).await.unwrap();

    assert_eq!(deployment.increment("n3", 1, 1).await, 2);
    deployment.start(4, "n4", &[]).await;
    deployment.nodes["n3"].add(4, "n4").await.unwrap();
    assert_eq!(deployment.increment("n4", 1, 1).await, 3);
}

/// Returns a cluster of five that has lost the nodes in [`LOST`].
async fn two_survivors() -> Deployment {
    let mut deployment = Deployment::start_five().await;
    for addr in ["n3", "n4", "n5"] {
        deployment.wipe(addr).await;
    }
    deployment
}

impl Deployment {
    /// Restarts a survivor of [`two_survivors`] with a forced recovery.
    async fn recover_survivor(&mut self, id: u64, addr: &str) -> Result<(), StartError> {
        self.stop(addr).await;
        self.recover(id, addr, &FIVE_PEERS, &LOST).await
    }
}

/// The survivors share their settings, and a supervisor restarts the second one.
#[tokio::test(start_paused = true)]
async fn second_survivor_is_not_recovered_beside_the_first() {
    for added in [&[][..], &[(6, "n6"), (7, "n7")], &[(6, "n3")]] {
        let mut deployment = two_survivors().await;
        deployment.recover_survivor(1, "n1").await.unwrap();
        for (id, addr) in added {
            deployment.start(*id, addr, &[]).await;
            deployment.nodes["n1"].add(*id, *addr).await.unwrap();
        }
        assert_eq!(deployment.increment("n1", 1, 10).await, 11);

        let error = deployment.recover_survivor(2, "n2").await.unwrap_err().to_string();

        assert!(error.contains("node 1 at n1 has already been recovered"), "{error}");
        assert!(error.contains("empty data directory"), "{error}");
        assert_eq!(deployment.increment("n1", 1, 1).await, 12);
    }
}

#[tokio::test(start_paused = true)]
async fn second_survivor_can_be_recovered_once_the_first_has_stopped() {
    let mut deployment = two_survivors().await;
    deployment.recover_survivor(1, "n1").await.unwrap();
    deployment.recover_survivor(2, "n2").await.unwrap_err();

    deployment.stop("n1").await;
    deployment.recover(2, "n2", &FIVE_PEERS, &LOST).await.unwrap();

    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn unrelated_fork_at_the_address_of_a_survivor_does_not_block_a_recovery() {
    let mut deployment = two_survivors().await;
    deployment.wipe("n2").await;
    // A call from node 1 would make the new cluster reject writes.
    deployment.network.isolate("n1", &["n2"]);
    let unrelated = [(2, "n2"), (9, "n9")];
    deployment.start_all(&unrelated).await;
    deployment.increment("n2", 1, 100).await;
    deployment.wipe("n9").await;
    deployment.stop("n2").await;
    deployment.recover(2, "n2", &unrelated, &[9]).await.unwrap();
    deployment.network.heal();

    deployment.recover_survivor(1, "n1").await.unwrap();

    assert_eq!(deployment.increment("n1", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn survivors_that_were_recovered_apart_do_not_call_each_other_the_original() {
    let mut deployment = two_survivors().await;
    deployment.network.isolate("n1", &["n2"]);
    deployment.recover_survivor(1, "n1").await.unwrap();
    deployment.recover_survivor(2, "n2").await.unwrap();

    deployment.network.heal();

    deployment.wait_for_warning("n1", "another recovered cluster is serving on nodes 2.").await;
    deployment.wait_for_warning("n2", "another recovered cluster is serving on nodes 1.").await;
}

#[tokio::test(start_paused = true)]
async fn sole_survivor_logs_its_setting_if_the_others_fail_one_after_another() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    let log = logging::isolated(subscriber.with_writer(file.reopen().unwrap()));
    let _log = tracing::dispatcher::set_default(&log);
    let mut deployment = two_survivors().await;
    deployment.wait_for_warning("n1", "names the survivor").await;

    deployment.stop("n2").await;
    deployment.wait_for_warning("n1", "SIXBELLS_RECOVER=2,3,4,5@").await;

    let logged = fs::read_to_string(file.path()).unwrap();
    assert_eq!(logged.matches("SIXBELLS_RECOVER=2,3,4,5@").count(), 1, "{logged}");
}
