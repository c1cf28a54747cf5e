//! Tests forced recoveries that are interrupted, or that start from an unusual survivor.

use std::io;

use sixbells::storage::Disk;

use crate::support::{Deployment, PEERS, eventually};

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
