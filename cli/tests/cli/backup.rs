//! Tests the rotation of backups in a directory.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Child,
};

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

fn back_up(cluster: &Cluster, dir: &Path, keep: &str) -> Child {
    let at = Vec::from_iter(cluster.addrs.values().cloned()).join(",");
    sixbells(&["backup", "--json", "--at", &at, "--dir", dir.to_str().unwrap(), "--keep", keep])
}

fn saved_file(command: Child) -> PathBuf {
    let saved: serde_json::Value = serde_json::from_str(&assert_exit(command, 0)).unwrap();
    saved["file"].as_str().unwrap().into()
}

fn files(dir: &Path) -> BTreeSet<PathBuf> {
    dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test]
async fn rotation_keeps_the_newest_verified_backups_of_each_cluster() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("backups");
    let mut cluster = Cluster::start(3).await;
    saved_file(back_up(&cluster, &dir, "2"));
    let second = saved_file(back_up(&cluster, &dir, "2"));
    cluster.stop(1, 2).await;
    let third = saved_file(back_up(&cluster, &dir, "2"));
    sixbells::storage::Backup::stage(&third, root.path().join("restored")).unwrap();
    let mut expected = BTreeSet::from([second.clone(), third]);
    assert_eq!(files(&dir), expected);

    // The last node still reports the cluster ID, but cannot serve a backup.
    cluster.stop(2, 0).await;
    assert_exit(back_up(&cluster, &dir, "2"), 3);
    assert_eq!(files(&dir), expected);

    // A lower count makes room before the download.
    assert_exit(back_up(&cluster, &dir, "1"), 3);
    expected.remove(&second);
    assert_eq!(files(&dir), expected);

    let successor = Cluster::start(1).await;
    expected.insert(saved_file(back_up(&successor, &dir, "1")));
    assert_eq!(files(&dir), expected);
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn full_volume_gets_room_and_costs_only_one_member_a_snapshot() {
    use std::{fs::File, process::Command, time::SystemTime};

    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(3).await;
    saved_file(back_up(&cluster, dir.path(), "9"));
    let newest = saved_file(back_up(&cluster, dir.path(), "9"));
    let killed = File::create(newest.with_extension("backup.partial")).unwrap();
    killed.set_modified(SystemTime::UNIX_EPOCH).unwrap();

    cluster.nodes[&1].handle().write(()).await.unwrap();
    let snapshots = || cluster.nodes.values().map(|node| node.status().snapshot);
    let before = Vec::from_iter(snapshots());

    // With this limit, files can be created and deleted, but not written.
    let script = r#"trap '' XFSZ; ulimit -f 0; exec "$0" backup --keep 1 --at "$1" --dir "$2""#;
    let at = Vec::from_iter(cluster.addrs.values().cloned()).join(",");
    let mut command = Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_sixbells"), &at]).arg(dir.path());
    let output = command.output().unwrap();

    let text = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && text.contains("was not written"), "{text}");
    assert!(snapshots().zip(before).filter(|(after, before)| after != before).count() <= 1);
    assert_eq!(files(dir.path()), [newest].into());
}

#[tokio::test]
async fn entry_that_cannot_be_deleted_does_not_stop_the_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(1).await;
    let oldest = saved_file(back_up(&cluster, dir.path(), "9"));
    let second = saved_file(back_up(&cluster, dir.path(), "9"));
    std::fs::remove_file(&oldest).unwrap();
    std::fs::create_dir(&oldest).unwrap();

    assert_exit(back_up(&cluster, dir.path(), "1"), 3);

    assert!(!second.exists());
}

#[tokio::test]
async fn rotates_in_eventual_mode() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(1);
    let node = cluster.builder(1).start_eventual().await.unwrap();
    eventually(async || node.status().number != 0).await;
    saved_file(back_up(&cluster, dir.path(), "1"));
    let newest = saved_file(back_up(&cluster, dir.path(), "1"));
    assert_eq!(files(dir.path()), [newest].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_the_tentative_writes_that_it_omits() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.builder(id).start_eventual().await.unwrap());
    }
    eventually(async || nodes.iter().all(|node| node.ready().is_ok())).await;
    eventually(async || nodes.iter().all(|node| node.status().number != 0)).await;
    nodes[0].handle().write(()).await.unwrap();
    eventually(async || nodes.iter().all(|node| node.status().tentative == 0)).await;

    nodes.pop().unwrap().shutdown().await;
    for _ in 0..5 {
        nodes[0].handle().write(()).await.unwrap();
    }
    let tentative = nodes[0].status().tentative;
    assert!(tentative >= 5);

    let file = dir.path().join("backup");
    let text =
        assert_exit(sixbells(&["backup", "--at", &cluster.addrs[&1], file.to_str().unwrap()]), 0);
    assert!(text.contains(&format!("omits about {tentative} tentative writes")), "{text}");
    let json = assert_exit(back_up(&cluster, dir.path(), "1"), 0);
    let saved: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(saved["omitted_tentative_writes"], tentative);
}

#[test]
fn rejects_invalid_destinations() {
    let cluster = Cluster::new(1);
    for args in ["", "--keep 1", "file --keep 1", "file --dir dir", "--dir dir --keep 0"] {
        let line = format!("backup --at {} {args}", cluster.addrs[&1]);
        assert_exit(sixbells(&Vec::from_iter(line.split_whitespace())), 2);
    }
}
