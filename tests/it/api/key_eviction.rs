//! Tests that all members evict the same idempotency keys, whatever the sizes of their responses.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sixbells::{Config, Node, StateMachine};

use crate::support::{Hosts, eventually, sleep_secs, with_retries};

/// Counts payments. Each response is `EXTRA` bytes longer than the command asks for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Till<const EXTRA: usize>(u64);

impl<const EXTRA: usize> StateMachine for Till<EXTRA> {
    type Command = usize;
    type Response = String;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, receipt_bytes: usize) -> String {
        self.0 += 1;
        "x".repeat(receipt_bytes + EXTRA)
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// A key with a receipt of this size takes about a tenth of the limit.
const RECEIPT_BYTES: usize = 10_000;

fn hosts() -> Hosts {
    let keys_time = Duration::from_secs(1);
    Hosts::new(3, Config { keys_bytes_max: 100 << 10, keys_time, ..Config::default() })
}

/// Makes `node` the leader, once its own start no longer raises the limits.
async fn lead_with(node: &Node<Till<0>>) {
    with_retries(async || node.handle().write(0).await).await;
    let id = node.status().id;
    with_retries(async || node.transfer_leadership(id).await).await;
    eventually("the node leads", || node.status().leader == Some(id)).await;
    sleep_secs(2).await;
}

async fn pay(node: &Node<Till<0>>, payment: u64, receipt_bytes: usize) {
    node.handle().write_once_checked(payment.to_string(), receipt_bytes).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn member_with_longer_responses_evicts_the_same_keys() {
    let mut hosts = hosts();
    let leader = hosts.start::<Till<0>>(1).await;
    let _follower = hosts.start::<Till<0>>(2).await;
    let reworded = hosts.start::<Till<3_000>>(3).await;
    lead_with(&leader).await;
    for payment in 0..15 {
        pay(&leader, payment, RECEIPT_BYTES).await;
        sleep_secs(1).await;
    }
    let payments = leader.handle().read(()).await.unwrap();

    // This retries the oldest key that the leader has kept.
    pay(&leader, 5, RECEIPT_BYTES).await;

    assert_eq!(leader.handle().read(()).await, Ok(payments));
    assert_eq!(reworded.handle().read(()).await, Ok(payments));
    assert_eq!([leader.status().idempotency_keys, reworded.status().idempotency_keys], [10, 10]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn large_responses_displace_many_small_ones() {
    let mut hosts = hosts();
    let nodes: [Node<Till<0>>; 3] =
        [hosts.start(1).await, hosts.start(2).await, hosts.start(3).await];
    let leader = &nodes[0];
    lead_with(leader).await;
    for payment in 0..200 {
        pay(leader, payment, 0).await;
    }
    assert_eq!(leader.status().idempotency_keys, 200);

    for payment in 200..212 {
        sleep_secs(2).await;
        pay(leader, payment, RECEIPT_BYTES).await;
    }

    assert_eq!(leader.status().idempotency_keys, 10);
}
