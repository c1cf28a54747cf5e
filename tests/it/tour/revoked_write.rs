//! A revoked write: in eventual mode, a response is tentative until the nodes agree on the order.

use std::time::Duration;

use sixbells::{
    Config, Settled,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{EventualCluster, IDS};

#[tokio::test(start_paused = true)]
async fn double_spend_during_partition_revokes_one_payment() {
    // Three nodes replicate an account that holds 100, and cannot be overdrawn. A command is the
    // amount to pay, and its response is the new balance.
    let cluster = EventualCluster::start(Config::default()).await;
    let final_before = cluster.final_count(1);

    // Node 3 is cut off. Both sides accept a payment, because neither has seen the other's.
    cluster.isolate(3);
    let earlier = cluster.nodes[&1].write_with_receipt(80).await.unwrap();
    TokioRuntime::sleep(Duration::from_millis(10)).await;
    let later = cluster.nodes[&3].write_with_receipt(90).await.unwrap();
    assert_eq!(earlier.response, Ok(20));
    assert_eq!(later.response, Ok(10));

    // Finality needs every member, so the final state has neither payment yet.
    assert_eq!(cluster.nodes[&1].read_stable(&()).unwrap(), 100);

    // The partition heals, and every node applies the payments in timestamp order. The earlier
    // one stands. The later one finds too little money, so its response is revoked.
    cluster.network.heal();
    assert_eq!(earlier.settled().await, Ok(Settled::Final));
    let new_response = Err("insufficient funds".to_owned());
    assert_eq!(later.settled().await, Ok(Settled::Revoked(Some(new_response))));

    // The application gets a notice, so that it can compensate for the revoked response. It reads
    // the notices from the first one on.
    let notice = cluster.nodes[&3].revoked_answers(0).next().await.unwrap();
    assert_eq!((notice.command, notice.receipt), (90, later.id()));

    // All nodes end with the same final state. To get there, one had to apply a command again.
    cluster.assert_converges_to(20).await;
    assert!(IDS.into_iter().all(|id| cluster.final_count(id) > final_before));
    assert!(cluster.nodes.values().any(|node| node.status().revised > 0));
}
