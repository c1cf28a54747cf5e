//! Tests replicas with real sockets and files.

use std::fs;

use futures_util::future::join_all;
use sixbells::Node;

use crate::support::{Command, Ledger, free_ports, real_time, with_retries};

/// The listed addresses lead nowhere, so every connection depends on the route of its position.
#[tokio::test]
async fn corrupt_replica_heals_by_following_its_error() {
    let dir = tempfile::tempdir().unwrap();
    let listed = free_ports(3);
    let real = free_ports(3);
    let start = |index: usize| {
        let builder =
            Node::<Ledger>::replica(&listed).advertise(&listed[index]).listen(&real[index]);
        let builder = (1..).zip(&real).fold(builder, |it, (position, to)| it.route(position, to));
        let builder = builder.config(real_time::stable_leader_config());
        builder.data_dir(dir.path().join(index.to_string())).start()
    };
    let nodes: Vec<_> =
        join_all([0, 1, 2].map(start)).await.into_iter().map(Result::unwrap).collect();
    nodes[0].handle().write(Command::Add(0, 7)).await.unwrap();

    nodes[1].shutdown().await;
    // The advice below is given only while the others are a healthy majority.
    assert_eq!(with_retries(async || nodes[2].handle().read(0).await).await, 7);
    fs::remove_dir_all(dir.path().join("1/wal")).unwrap();
    let error = start(1).await.unwrap_err().to_string();
    assert!(error.contains("move its data directory aside, and restart it"), "{error}");

    fs::rename(dir.path().join("1"), dir.path().join("aside")).unwrap();
    start(1).await.unwrap().shutdown().await;
    let healed = start(1).await.unwrap();
    assert_eq!(with_retries(async || healed.handle().read(0).await).await, 7);
    assert!(healed.status().voters.keys().eq(&[1, 3, 102]));

    // Without a majority, the directory may hold the last copy of a write.
    drop(nodes);
    healed.shutdown().await;
    fs::remove_dir_all(dir.path().join("1/wal")).unwrap();
    let error = start(1).await.unwrap_err().to_string();
    assert!(error.contains("Keep this data directory") && !error.contains("aside"), "{error}");
}
