//! A failover: a write's outcome is unknown, and an idempotency key makes it safe to retry.

use sixbells::{Config, Role};

use crate::support::{Cluster, Command, eventually};

#[tokio::test(start_paused = true)]
async fn write_that_is_retried_after_a_failover_is_applied_once() {
    let cluster = Cluster::start(3, Config::default()).await;
    let old = cluster.leader().await;
    let survivor = cluster.others(old)[0];

    // Each deposit adds 10 to counter 7, and carries a key that identifies it. The cluster also
    // checks that a key is not reused for another command.
    let deposit = async |node: u64, key: &str| {
        cluster.node(node).handle().write_once_checked(key, Command::Add(7, 10)).await
    };
    assert_eq!(deposit(old, "first").await, Ok(10));

    // The leader is cut off, and appends the second deposit to its log before it notices. It
    // cannot tell whether a follower has received the entry, so the error is not definite.
    cluster.isolate(old);
    let error = deposit(old, "second").await.unwrap_err();
    assert!(!error.is_definite(), "{error}");

    // The other two nodes have elected a leader. The caller retries there, with the same key.
    assert_eq!(deposit(survivor, "second").await, Ok(20));

    // Keys are replicated state. The new leader knows the one that the old leader committed, and
    // returns the original response without applying the command again.
    assert_eq!(deposit(survivor, "first").await, Ok(10));

    // The old leader returns, and the new leader's log replaces its uncommitted entry. Every node
    // has applied each deposit once.
    cluster.network.heal();
    eventually("the old leader follows", || cluster.status(old).role == Role::Follower).await;
    assert_eq!(cluster.converged_value(7).await, 20);
}
