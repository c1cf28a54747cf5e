//! Tests disaster recovery: backup, restore, and forced recovery from a single survivor.

use std::{assert_matches, future::pending, path::Path};

use sixbells::{
    Config, Encoding, Error, Handle, LogEngine, Node, StartError,
    storage::{LogStore, Vote},
};
use tempfile::TempDir;

use crate::support::{
    Cluster, Command, Ledger, TcpCluster, eventually,
    fixture_machine::{self, EXPECTED, Shop},
    free_ports, real_time, tar, with_retries,
};

/// Starts three members, and waits until they serve reads.
async fn start_cluster() -> TcpCluster<Ledger> {
    let cluster = TcpCluster::start(3, real_time::cluster_config()).await;
    with_retries(async || cluster.node(1).handle().read(0).await).await;
    cluster
}

async fn add(ledger: &Handle<Ledger>, key: &str, n: i64) -> i64 {
    with_retries(async || ledger.write_once_checked(key, Command::Add(7, n)).await).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn backup_taken_under_load_is_restored_only_once() {
    let mut old = start_cluster().await;
    let file = old.path("ledger.backup");
    let ledger = old.node(2).handle();

    for n in 1..=50 {
        assert_eq!(add(&ledger, &format!("payment {n}"), 1).await, n);
    }

    let writes = async {
        for n in 0..200 {
            ledger.write(Command::Add(8, n)).await.unwrap();
        }
    };
    let (saved, ()) = tokio::join!(old.node(3).backup(&file), writes);
    let saved = saved.unwrap();
    assert_eq!((saved.cluster.as_str(), saved.encoding), ("sixbells", Encoding::MessagePack));
    add(&ledger, "after the backup", 100).await;

    // Only node 2 has the backup, although node 1 would normally bootstrap the cluster.
    let mut new = TcpCluster::<Ledger>::new(3);
    new.start_with(1, new.builder(1)).await;
    new.start_with(2, new.builder(2).restore(&file)).await;
    new.start_with(3, new.builder(3)).await;
    let restored = new.node(1).handle();
    assert_eq!(add(&restored, "payment 50", 1).await, 50, "an earlier write is still deduplicated");
    assert_eq!(add(&restored, "payment 51", 1).await, 51);
    let know_voters = || new.nodes.values().all(|node| node.status().voters.len() == 3);
    eventually("every node has the restored membership", know_voters).await;

    for id in 1..=3 {
        new.shut_down(id).await;
    }
    new.start_all(&|builder| builder.restore(&file)).await;
    let restarted = new.node(1).handle();
    let sum = with_retries(async || restarted.read(7).await).await;
    assert_eq!(sum, 51, "a restart does not restore again");

    // Start a member of the old cluster at the address of a member of the new one.
    new.shut_down(3).await;
    old.start_with(3, old.builder(3).listen(&new.addrs[2])).await;
    assert_eq!(add(&restarted, "payment 52", 1).await, 52);
    let stray = with_retries(async || old.node(3).handle().read(7).await).await;
    assert_eq!(stray, 150, "the stray node stays in its old cluster");
    assert_eq!(restarted.read(7).await.unwrap(), 52);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_downloads_backup_with_progress() {
    let cluster = start_cluster().await;
    add(&cluster.node(1).handle(), "payment", 5).await;
    let client = cluster.client().await;

    let (file, progress) = (cluster.path("b"), std::sync::Mutex::new(Vec::new()));
    let saved =
        client.backup(&file, |done, total| progress.lock().unwrap().push((done, total))).await;
    let saved = saved.unwrap();
    assert_eq!(progress.into_inner().unwrap().last(), Some(&(saved.bytes, saved.bytes)));

    let error = client.backup("/no/such/dir/b", |_, _| {}).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("/no/such/dir"), "{error}");

    // A node refuses to start from a corrupt backup.
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[40] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let error = TcpCluster::<Ledger>::new(3).builder(1).restore(&file).start().await.unwrap_err();
    assert_matches!(&error, StartError::Damaged(corruption) if corruption.file == file);
}

/// Restoring a backup migrates a bincode cluster to MessagePack, which supports schema evolution.
/// Sessions and idempotency keys are preserved.
#[tokio::test]
async fn restore_migrates_bincode_data_to_message_pack() {
    let dir = TempDir::new().unwrap();
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/data/bff0375");
    tar::unpack(fixtures.join("strong-wal.tar.gz"), dir.path());
    let node = |name: &str| real_time::single_node::<Shop>(dir.path().join(name));

    let old = node("strong-wal").log_engine(LogEngine::Wal).start().await.unwrap();
    let file = dir.path().join("shop.backup");
    assert_eq!(old.backup(&file).await.unwrap().encoding, Encoding::Bincode);

    let new = node("new").restore(&file).start().await.unwrap();
    let shop = new.handle();
    assert_eq!(with_retries(async || shop.read(()).await).await, EXPECTED);
    let retry = shop
        .write_once_checked("order 299", fixture_machine::Command::Take("item 5".into(), 2))
        .await;
    assert_matches!(retry, Ok(fixture_machine::Reply::Count(_)));
    assert_eq!(shop.read(()).await.unwrap(), EXPECTED, "the retry is not applied again");
    assert_eq!(new.status().encoding, Some(Encoding::MessagePack));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn forced_recovery_continues_with_survivor_and_excludes_lost_nodes() {
    let mut cluster = start_cluster().await;
    assert_eq!(add(&cluster.node(1).handle(), "payment 1", 1).await, 1);
    let recover = cluster.builder(1).recover([2, 3]);

    cluster.shut_down(1).await;
    cluster.shut_down(2).await;
    let error = recover.clone().start().await.unwrap_err();
    assert!(error.to_string().contains("node 3 is not lost"), "{error}");

    cluster.shut_down(3).await;
    let survivor = recover.clone().start().await.unwrap();
    assert_eq!(
        add(&survivor.handle(), "payment 1", 1).await,
        1,
        "an earlier write is still deduplicated"
    );
    assert_eq!(add(&survivor.handle(), "payment 2", 1).await, 2);
    assert_eq!(survivor.status().voters.into_keys().collect::<Vec<_>>(), [1]);
    survivor.shutdown().await;

    let survivor = recover.start().await.unwrap();
    assert_eq!(add(&survivor.handle(), "payment 3", 1).await, 3, "forced recovery runs only once");

    // This write may only fail at its deadline, so keep that short.
    let returned = cluster.builder(3).config(Config::default()).start().await.unwrap();
    let result = returned.handle().write(Command::Add(7, 100)).await;
    assert!(!matches!(result, Ok(_) | Err(Error::Unknown(_))), "{result:?}");
    returned.shutdown().await;

    let fresh = cluster.builder(4).listen(&cluster.addrs[2]).start().await.unwrap();
    survivor.add(4, &cluster.addrs[2]).await.unwrap();
    assert_eq!(add(&fresh.handle(), "payment 4", 1).await, 4);
}

/// Starts a leader task on `node` and returns its fencing token.
async fn next_fencing_token(node: &Node<Ledger>) -> u64 {
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let task = node.while_leading(|guard| {
        sender.send(guard.token()).unwrap();
        pending()
    });
    tokio::select! {
        () = task => panic!("the node has stopped"),
        token = receiver.recv() => token.unwrap(),
    }
}

/// A restored cluster must issue higher fencing tokens than the original, or external services that
/// have seen the old tokens would reject the new ones.
#[tokio::test(flavor = "multi_thread")]
async fn fencing_tokens_keep_increasing_after_restore() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("ledger.backup");
    let node = |name: &str| {
        real_time::builder::<Ledger>(1)
            .peers([(1, free_ports(1).remove(0))])
            .data_dir(dir.path().join(name))
    };

    let old = node("old").start().await.unwrap();
    let first = next_fencing_token(&old).await;
    with_retries(async || old.backup(&file).await).await;

    let mut last = next_fencing_token(&old).await;
    assert!(last > first, "{last} after {first}");
    old.shutdown().await;

    // The backup is restored twice.
    for name in ["new", "again"] {
        let new = node(name).restore(&file).start().await.unwrap();
        let next = next_fencing_token(&new).await;
        assert!(next > last, "{next} after {last}");
        last = next;
        new.shutdown().await;
    }
}

/// After an interrupted restore, starting without the backup must not bootstrap an empty cluster.
#[tokio::test(flavor = "multi_thread")]
async fn node_refuses_to_start_without_backup_after_interrupted_restore() {
    let old = start_cluster().await;
    let file = old.path("ledger.backup");
    assert_eq!(add(&old.node(1).handle(), "payment", 5).await, 5);
    old.node(1).backup(&file).await.unwrap();
    let new = TcpCluster::<Ledger>::new(3);

    // The restore cannot finish, because the other members have not started yet.
    let first = new.builder(1).restore(&file).start().await.unwrap();
    assert_eq!(first.status().restoring, Some(0));
    first.shutdown().await;
    let error = new.builder(1).start().await.unwrap_err().to_string();
    assert!(error.contains("ledger.backup") && error.contains("did not finish"), "{error}");

    let mut new_nodes = vec![new.builder(1).restore(&file).start().await.unwrap()];
    for id in [2, 3] {
        new_nodes.push(new.builder(id).start().await.unwrap());
    }
    assert_eq!(add(&new_nodes[2].handle(), "another", 1).await, 6);
    assert_eq!(new_nodes[0].status().restoring, None);
    new_nodes.remove(0).shutdown().await;
    let restarted = new.builder(1).start().await.unwrap();
    assert_eq!(with_retries(async || restarted.handle().read(7).await).await, 6);
}

/// A restore stores a vote before its snapshot, and the vote's term depends on the backup.
#[tokio::test(start_paused = true)]
async fn interrupted_restore_can_be_repeated_with_backup_of_earlier_term() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("ledger.backup");
    let old = Cluster::start(1, Config::default()).await;
    old.increment(old.leader().await, 7, 5).await.unwrap();
    old.node(1).backup(&file).await.unwrap();

    let mut new = Cluster::new(2, Config::default());
    new.start_with(1, new.builder(1).restore(&file)).await.unwrap();
    new.shut_down(1).await;
    let interrupted = Vote { term: 9, voted_for: u64::MAX, committed: true };
    new.storage[&1].log.save_vote(interrupted, Box::new(|_| {}));

    new.start_with(1, new.builder(1).restore(&file)).await.unwrap();
    new.start_node(2).await;
    assert_eq!(new.increment(new.leader().await, 7, 1).await, Ok(6));
}

#[tokio::test]
async fn second_restore_says_what_the_directory_already_holds() {
    let dir = TempDir::new().unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/6b5308b/shop.backup");
    let stage = || sixbells::storage::Backup::stage(fixture, dir.path());
    stage().unwrap();
    let error = stage().unwrap_err().to_string();
    assert!(error.contains("already holds a backup"), "{error}");

    let node = real_time::single_node::<Shop>(dir.path());
    node.start().await.unwrap().shutdown().await;
    let error = stage().unwrap_err().to_string();
    assert!(error.contains("already belongs to a node"), "{error}");
}

/// Stages a backup in `data_dir`, and returns the path of the copy.
fn stage_fixture(data_dir: &Path) -> std::path::PathBuf {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/6b5308b/shop.backup");
    sixbells::storage::Backup::stage(fixture, data_dir).unwrap();
    data_dir.join("restore.backup")
}

#[test]
fn concurrent_restores_place_the_backup_that_they_report() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/data");
    let backups = ["6b5308b", "0d115aa"].map(|it| fixtures.join(it).join("shop.backup"));
    for _ in 0..20 {
        let dir = tempfile::tempdir().unwrap();
        let stage = |backup| sixbells::storage::Backup::stage(backup, dir.path()).is_ok();
        let succeeded = std::thread::scope(|scope| {
            let threads = backups.each_ref().map(|backup| scope.spawn(move || stage(backup)));
            threads.map(|thread| thread.join().unwrap())
        });

        let placed = std::fs::read(dir.path().join("restore.backup")).unwrap();
        assert_eq!(succeeded, backups.each_ref().map(|it| std::fs::read(it).unwrap() == placed));
    }
}

#[tokio::test]
async fn replica_advises_another_restore_if_its_backup_is_incomplete_or_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let start_error = async || {
        let builder = Node::<Shop>::replica(free_ports(1)).data_dir(dir.path());
        builder.start().await.unwrap_err().to_string()
    };

    std::fs::write(dir.path().join("restore.partial"), "partial").unwrap();
    let error = start_error().await;
    assert!(error.contains("repeat `sixbells restore`"), "{error}");

    let staged = stage_fixture(dir.path());
    let mut bytes = std::fs::read(&staged).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&staged, bytes).unwrap();
    let error = start_error().await;
    assert!(error.contains("Restore an intact backup"), "{error}");
}

#[tokio::test]
async fn staged_backup_is_removed_once_its_node_has_restored_it() {
    let mut cluster = TcpCluster::<Shop>::new(3);
    let [restored, unused] = ["1", "2"].map(|node| stage_fixture(&cluster.path(node)));
    cluster.start_with(1, cluster.builder(1)).await;
    assert!(restored.exists(), "the restore still waits for the other members");

    cluster.start_all(&|builder| builder).await;
    eventually("the staged backup is removed", || !restored.exists()).await;
    eventually("node 2 has joined", || cluster.node(2).status().restoring.is_none()).await;
    assert!(unused.exists(), "it may differ from the backup that was restored");

    cluster.start_with(1, cluster.builder(1)).await;
    assert_eq!(cluster.node(1).handle().read_local(()).await, Ok(EXPECTED));
}

#[tokio::test]
async fn staged_backup_is_removed_in_eventual_mode() {
    let dir = TempDir::new().unwrap();
    let staged = stage_fixture(dir.path());

    for _ in 0..2 {
        let node = real_time::single_node::<Shop>(dir.path()).start_eventual().await.unwrap();
        assert!(!staged.exists());
        assert_eq!(node.handle().read(()).await, Ok(EXPECTED));
        node.shutdown().await;
    }
}
