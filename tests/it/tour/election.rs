//! An election: a majority replaces a leader that it cannot reach.

use sixbells::{Config, Role};

use crate::support::{Cluster, eventually};

#[tokio::test(start_paused = true)]
async fn majority_elects_a_new_leader_and_the_old_one_follows() {
    // Three nodes start and elect a leader, which commits a write. The write adds 1 to counter 7,
    // and returns the new value.
    let cluster = Cluster::start(3, Config::default()).await;
    let old = cluster.leader().await;
    assert_eq!(cluster.increment(old, 7, 1).await, Ok(1));
    let old_term = cluster.status(old).term;

    // A partition cuts the leader off. Its followers miss its heartbeats, and one of them wins
    // the other's vote in a later term.
    cluster.isolate(old);
    let is_leader = |id| cluster.status(id).role == Role::Leader;
    eventually("a follower wins", || cluster.others(old).into_iter().any(is_leader)).await;
    let new = cluster.leader().await;
    let new_term = cluster.status(new).term;
    assert_ne!(new, old);
    assert!(new_term > old_term);

    // The new leader has every committed write, and two of three nodes can commit more.
    assert_eq!(cluster.increment(new, 7, 1).await, Ok(2));

    // The old leader cannot confirm its leadership with a majority, so it serves no stale read.
    assert!(cluster.node(old).handle().read(7).await.is_err());

    // The partition heals. The old leader learns of the later term, follows, and catches up.
    cluster.network.heal();
    eventually("the old leader follows", || cluster.status(old).leader == Some(new)).await;
    assert_eq!(cluster.status(old).term, new_term);
    assert_eq!(cluster.converged_value(7).await, 2);
}
