//! Tests a member whose data directory is rolled back to an older copy.

use std::assert_matches;

use sixbells::{Config, Error, Role};

use crate::support::{Cluster, addr, eventually, sleep_secs};

/// A rolled-back follower has lost entries that it acknowledged and that may have been committed on
/// that basis, so it must not vote again. The leader warns, the follower stops, and the rest of the
/// cluster stays available.
#[tokio::test(start_paused = true)]
async fn leader_detects_follower_with_rolled_back_data_dir() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let member = cluster.others(leader)[0];
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.converged_value(1).await;
    let backup = cluster.storage[&member].copy();
    for _ in 0..20 {
        cluster.increment(leader, 1, 1).await.unwrap();
    }
    cluster.converged_value(1).await;
    cluster.crash(member).await;
    cluster.storage.insert(member, backup);
    cluster.start_node(member).await;

    let reason = cluster.node(member).stopped().await;
    assert!(reason.contains("lost entries that it had acknowledged"), "{reason}");
    assert!(reason.contains("replace it with a new node"), "no remedy in: {reason}");
    assert_eq!(cluster.status(member).role, Role::Stopped);
    let warned = || cluster.status(leader).warnings.iter().any(|w| w.contains("lost entries"));
    eventually("the leader warns", warned).await;
    assert_eq!(cluster.increment(leader, 1, 1).await, Ok(22));

    cluster.start_empty_node(4).await;
    cluster.node(leader).replace(member, 4, addr(4)).await.expect("the suggested remedy works");
    eventually("the warnings clear", || cluster.status(leader).warnings.is_empty()).await;
    sleep_secs(5).await;
    assert_eq!(cluster.increment(4, 1, 1).await, Ok(23));
    let stopped = cluster.increment(member, 1, 1).await;
    assert_matches!(stopped, Err(Error::Stopped(_)));
}
