//! Tests that a copy of a data directory stays out of its cluster, and that only a copy does.

use std::{io::Write, sync::Arc};

use sixbells::{ErrorCode, Node, storage::Disk, why::Cause};

use crate::support::{
    Deployment, DiskFaults, FaultyDisk, Ledger, PEERS, eventually, sleep_secs, tar,
};

const WITH_COPY: [(u64, &str); 3] = [(1, "n1"), (2, "copy"), (3, "n3")];

impl Deployment {
    /// Starts a copy of the running node 2 at the address "copy".
    pub(super) async fn start_copy(&mut self) {
        self.storage.insert("copy".into(), self.storage["n2"].copy());
        self.start(2, "copy", &WITH_COPY).await;
    }

    async fn wait_until_copy_stops(&self) {
        let has_stopped = || self.nodes["copy"].fault_code() == Some(ErrorCode::Replaced);
        eventually("the copy stops", has_stopped).await;
    }

    fn is_marked(&self, addr: &str) -> bool {
        self.storage[addr].disk.open("copied").is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn copy_stays_out_during_a_rolling_restart() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.start_copy().await;
    deployment.wait_until_copy_stops().await;
    assert_eq!(deployment.nodes["copy"].why().await.findings[0].cause, Cause::CopiedDisk);
    deployment.stop("copy").await;

    // Node 3 forgets the copy, and a supervisor restarts the copy while the original is down.
    deployment.stop("n3").await;
    deployment.start(3, "n3", &PEERS).await;
    deployment.stop("n2").await;
    let error = deployment.recover(2, "copy", &WITH_COPY, &[]).await.unwrap_err().to_string();
    assert!(error.contains("is a copy") && error.contains("at n2"), "{error}");

    deployment.start(2, "n2", &PEERS).await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn rejection_by_peers_does_not_mark_a_copy() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.network.cut("copy", "n2");
    deployment.start_copy().await;

    deployment.wait_for_warning("n1", "from a copy of its data directory").await;
    sleep_secs(5).await;
    assert!(!deployment.is_marked("copy"));

    deployment.network.heal();
    deployment.wait_until_copy_stops().await;
    assert!(deployment.is_marked("copy") && !deployment.is_marked("n2"));
}

#[tokio::test(start_paused = true)]
async fn operator_can_clear_the_mark_for_a_forced_recovery() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.start_copy().await;
    deployment.wait_until_copy_stops().await;
    for addr in ["copy", "n1", "n2", "n3"] {
        deployment.stop(addr).await;
    }

    let error = deployment.recover(2, "copy", &WITH_COPY, &[1, 3]).await.unwrap_err();
    assert!(error.to_string().contains("delete the file"), "{error}");

    deployment.storage["copy"].disk.remove("copied").unwrap();
    deployment.recover(2, "copy", &WITH_COPY, &[1, 3]).await.unwrap();
    assert_eq!(deployment.increment("copy", 1, 1).await, 2);
}

/// Node 2 restarts before its move is recorded, and an empty node 2 appears at its old address.
#[tokio::test(start_paused = true)]
async fn moved_member_is_not_marked_even_if_it_restarts_at_once() {
    let mut deployment = Deployment::start_cluster().await;
    let moved = [(1, "n1"), (2, "new2"), (3, "n3")];
    deployment.move_storage("n2", "new2").await;
    deployment.start(2, "n2", &[]).await;

    deployment.start(2, "new2", &moved).await;
    deployment.stop("new2").await;
    deployment.start(2, "new2", &moved).await;

    deployment.wait_for_voters("new2", ["n1", "new2", "n3"]).await;
    assert_eq!(deployment.increment("new2", 1, 1).await, 2);
    assert!(!deployment.is_marked("new2"));
}

/// The old machines start again before the new addresses are recorded.
#[tokio::test(start_paused = true)]
async fn moved_cluster_that_has_accepted_writes_is_not_marked() {
    let mut deployment = Deployment::start_cluster().await;
    let moved = [(1, "new1"), (2, "new2"), (3, "new3")];
    for ((_, from), (_, to)) in PEERS.into_iter().zip(moved) {
        deployment.stop(from).await;
        deployment.storage.insert(to.into(), deployment.storage[from].copy());
        // A leader that cannot reach its own new address does not record it.
        deployment.network.cut(to, to);
    }
    deployment.start_all(&moved).await;
    assert_eq!(deployment.increment("new2", 1, 1).await, 2);

    assert!(!deployment.has_voters("new2", ["new1", "new2", "new3"]));
    deployment.start_all(&PEERS).await;
    deployment.network.heal();
    sleep_secs(5).await;

    for (_, addr) in moved {
        assert!(!deployment.is_marked(addr), "{addr}");
    }
    assert_eq!(deployment.increment("new2", 1, 1).await, 3);
}

#[tokio::test(start_paused = true)]
async fn moved_member_with_newer_writes_is_not_marked_after_a_restart() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.stop("n2").await;
    let original = deployment.storage["n2"].copy();

    // Node 2 finds nobody at its old address, and replicates. Its new address does not work yet,
    // so the leader cannot record it.
    deployment.network.cut("n2", "n2");
    deployment.start(2, "n2", &WITH_COPY).await;
    deployment.increment("n2", 1, 1).await;
    assert_eq!(deployment.nodes["n2"].handle().read(1).await, Ok(2));

    deployment.move_storage("n2", "copy").await;
    deployment.stop("n1").await;
    deployment.stop("n3").await;
    deployment.network.heal();
    deployment.storage.insert("n2".into(), original);
    deployment.start(2, "n2", &PEERS).await;
    deployment.start(2, "copy", &WITH_COPY).await;
    sleep_secs(5).await;

    assert!(!deployment.is_marked("copy"));
    assert_eq!(deployment.nodes["copy"].fault_code(), None);
}

#[tokio::test(start_paused = true)]
async fn abandoned_move_does_not_protect_a_later_copy() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.network.isolate("copy", &["n1", "n2", "n3"]);
    deployment.move_storage("n2", "copy").await;
    deployment.start(2, "copy", &WITH_COPY).await;
    eventually("the move is stored", || deployment.storage["copy"].disk.open("moved").is_ok())
        .await;
    deployment.move_storage("copy", "n2").await;
    deployment.network.heal();
    deployment.start(2, "n2", &PEERS).await;
    deployment.increment("n2", 1, 1).await;
    assert_eq!(deployment.nodes["n2"].handle().read(1).await, Ok(2));

    deployment.start_copy().await;

    eventually("the copy is marked", || deployment.is_marked("copy")).await;
}

#[tokio::test(start_paused = true)]
async fn volume_that_was_detached_from_a_running_node_is_not_marked() {
    let mut deployment = Deployment::start_cluster().await;
    deployment.stop("n2").await;
    // A node watches its directory only on a disk that reports its free space.
    let faults = DiskFaults::default();
    faults.report_free(1 << 40);
    let mut environment = deployment.storage["n2"].environment(&deployment.network, "n2");
    environment.disk = Arc::new(FaultyDisk(deployment.storage["n2"].disk.clone(), faults));
    let old = Node::<Ledger>::builder(2).peers(PEERS).start_on(environment).await.unwrap();
    assert_eq!(old.handle().read(1).await, Ok(1));
    deployment.nodes.insert("n2".into(), old);

    deployment.storage.insert("copy".into(), deployment.storage["n2"].copy());
    deployment.storage["n2"].disk.remove("identity").unwrap();
    deployment.wait_for_warning("n2", "was deleted or moved").await;
    deployment.start(2, "copy", &WITH_COPY).await;
    deployment.wait_until_copy_stops().await;
    assert!(!deployment.is_marked("copy"));

    deployment.stop("copy").await;
    deployment.stop("n2").await;
    deployment.start(2, "copy", &WITH_COPY).await;
    deployment.wait_for_voters("copy", ["n1", "copy", "n3"]).await;
    assert_eq!(deployment.increment("copy", 1, 1).await, 2);
}

#[tokio::test(start_paused = true)]
async fn copies_of_a_whole_running_cluster_are_marked() {
    let mut deployment = Deployment::start_cluster().await;
    let copies = [(1, "copy1"), (2, "copy2"), (3, "copy3")];
    for ((_, from), (_, to)) in PEERS.into_iter().zip(copies) {
        deployment.storage.insert(to.into(), deployment.storage[from].copy());
    }

    deployment.start_all(&copies).await;

    let are_marked = || copies.iter().all(|(_, addr)| deployment.is_marked(addr));
    eventually("every copy is marked", are_marked).await;
    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
}

/// Node 2 advertises a new name, but its recorded address still leads to it.
#[tokio::test(start_paused = true)]
async fn member_with_an_alias_is_not_marked() {
    let mut deployment = Deployment::start_cluster().await;

    deployment.stop("n2").await;
    deployment.start(2, "n2", &[(1, "n1"), (2, "alias"), (3, "n3")]).await;
    sleep_secs(5).await;

    assert_eq!(deployment.increment("n2", 1, 1).await, 2);
    assert!(!deployment.is_marked("n2"));
}

/// A node that listens on all interfaces does not know whether its address has changed.
#[tokio::test(start_paused = true)]
async fn copy_without_an_address_is_marked() {
    let deployment = Deployment::start_cluster().await;

    let environment = deployment.storage["n2"].copy().environment(&deployment.network, "copy");
    let copy = Node::<Ledger>::builder(2).start_on(environment).await.unwrap();

    eventually("the copy stops", || copy.fault_code() == Some(ErrorCode::Replaced)).await;
}

#[tokio::test(start_paused = true)]
async fn released_copy_marker_is_honoured_even_if_corrupt() {
    let marker = tar::read_fixture("8fe0d4b/copied.tar.gz");
    let mut deployment = Deployment::start_cluster().await;
    deployment.stop("n2").await;

    for (contents, addr) in [(&marker[..], "at 127.0.0.1:"), (&marker[1..], "at another address")] {
        deployment.storage["n2"].disk.create("copied").unwrap().write_all(contents).unwrap();
        let error = deployment.recover(2, "n2", &PEERS, &[]).await.unwrap_err().to_string();
        assert!(error.contains("is a copy") && error.contains(addr), "{error}");
    }
}

/// The fixture records a move away from "n2", before the last write below.
#[tokio::test(start_paused = true)]
async fn released_move_marker_is_honoured() {
    let marker = tar::read_fixture("1d9001d/moved.tar.gz");
    let mut deployment = Deployment::start_cluster().await;
    deployment.increment("n2", 1, 1).await;
    assert_eq!(deployment.nodes["n2"].handle().read(1).await, Ok(2));

    deployment.storage["n2"].disk.create("moved").unwrap().write_all(&marker).unwrap();
    deployment.start_copy().await;
    sleep_secs(5).await;

    assert!(!deployment.is_marked("copy"));
}
