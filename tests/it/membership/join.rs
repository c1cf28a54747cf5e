//! Tests joining a cluster through seed addresses, on real disks and TCP.

use std::path::Path;

use futures_util::FutureExt;
use sixbells::{Builder, Node, StartError};

use crate::support::{Command, Ledger, eventually, free_ports, real_time, with_retries};

fn builder(id: u64, dir: &Path, addr: &str) -> Builder<Ledger> {
    Node::builder(id)
        .data_dir(dir.join(id.to_string()))
        .listen(addr)
        .config(real_time::cluster_config())
}

#[tokio::test]
async fn node_joins_once_and_its_id_cannot_be_reused() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(3);
    let joiner = |id, addr| builder(id, dir.path(), addr).join(&addrs);
    // The seed need not be running yet.
    let founder = builder(1, dir.path(), &addrs[0]).peers([(1, &addrs[0])]);
    let (second, first) = tokio::join!(joiner(2, &addrs[1]).start(), founder.start());
    let first = first.unwrap();
    let second = second.unwrap();
    with_retries(async || second.handle().write_once_checked("k", Command::Add(1, 5)).await).await;

    let third = builder(3, dir.path(), &addrs[2]).join([&addrs[1]]).start().await.unwrap();
    assert_eq!(third.handle().read_local(1).await, Ok(5));
    eventually("three voters", || first.status().voters.len() == 3).await;
    third.shutdown().await;

    let wiped = joiner(3, &addrs[2]).data_dir(dir.path().join("wiped"));
    let error = wiped.clone().start().await.unwrap_err();
    assert!(error.to_string().contains("different address or disk"), "{error}");
    assert!(error.to_string().contains("a new ID"), "{error}");
    with_retries(async || first.remove(3).await).await;
    let error = wiped.start().await.unwrap_err();
    assert!(error.to_string().contains("belonged to a removed member"), "{error}");

    second.shutdown().await;
    first.shutdown().await;
    joiner(2, &addrs[1]).start().await.unwrap().shutdown().await;
}

#[tokio::test]
async fn interrupted_join_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(3);
    let founder = builder(1, dir.path(), &addrs[0]).peers([(1, &addrs[0])]);
    let first = founder.start().await.unwrap();
    let second = builder(2, dir.path(), &addrs[1]).start().await.unwrap();
    with_retries(async || first.handle().read(1).await).await;

    // Abandon the addition as soon as the node is a learner.
    let mut add = Box::pin(first.add(2, &addrs[1]));
    let is_learner = || first.status().learners.contains_key(&2);
    eventually("node 2 is a learner", || is_learner() || (&mut add).now_or_never().is_some()).await;
    drop(add);
    eventually("node 2 has a log", || second.status().learners.contains_key(&2)).await;
    second.shutdown().await;

    // No node listens at this seed.
    let second = builder(2, dir.path(), &addrs[1]).join([&addrs[2]]).start().await.unwrap();
    eventually("node 2 is a voter", || second.status().voters.contains_key(&2)).await;
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn conflicting_settings_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let addrs = free_ports(2);
    let unseeded = || builder(2, dir.path(), &addrs[1]);
    let joiner = || unseeded().join(&addrs);

    for (error, expected) in [
        (joiner().peers([(2, &addrs[1])]).start().await.err(), "would bootstrap"),
        (joiner().advertise("0.0.0.0:1").start().await.err(), "wildcard address"),
        (unseeded().join([&addrs[1]]).start().await.err(), "no other node"),
        (joiner().start_eventual().await.err(), "eventual mode"),
    ] {
        let is_expected =
            matches!(&error, Some(StartError::Config(text)) if text.contains(expected));
        assert!(is_expected, "{error:?}");
    }
}
