//! Tests that traffic and session tokens do not grow with the number of restarts, each of which
//! adds an entry to every version vector.

use std::time::Duration;

use sixbells::{
    Token,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{EventualCluster, IDS};

/// Restarts the nodes in turn. Each run accepts a write.
async fn restart(cluster: &mut EventualCluster, times: usize) {
    for id in IDS.into_iter().cycle().take(times) {
        cluster.restart(id).await;
        cluster.pay(id, 0).await.unwrap();
    }
    cluster.converge().await;
}

async fn new_token(cluster: &EventualCluster, id: u64) -> Token {
    let mut session = cluster.nodes[&id].session(Token::default());
    session.read(()).await.unwrap();
    session.token().clone()
}

/// Returns the bytes that the nodes exchange in five seconds with a few writes, and a token's size.
async fn steady_sizes(cluster: &EventualCluster) -> [u64; 2] {
    TokioRuntime::sleep(Duration::from_secs(1)).await;
    let before = cluster.traffic.total_bytes();
    for id in IDS {
        cluster.pay(id, 0).await.unwrap();
    }
    TokioRuntime::sleep(Duration::from_secs(5)).await;

    let token = serde_json::to_vec(&new_token(cluster, 1).await).unwrap();
    [cluster.traffic.total_bytes() - before, token.len() as u64]
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn traffic_and_tokens_do_not_grow_with_restarts() {
    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1");
    let restarts = if is_long { 1_000 } else { 60 };
    let mut cluster = EventualCluster::start_paused().await;
    let [new_traffic, new_token] = steady_sizes(&cluster).await;

    restart(&mut cluster, restarts).await;
    let [traffic, token] = steady_sizes(&cluster).await;

    println!("traffic: {new_traffic} to {traffic} bytes; token: {new_token} to {token} bytes");
    assert!(2 * traffic <= 3 * new_traffic, "traffic grew from {new_traffic} to {traffic} bytes");
    assert!(token <= 3 * new_token, "a token grew from {new_token} to {token} bytes");
}

#[tokio::test(start_paused = true)]
async fn folded_token_is_served_during_a_partition() {
    let mut cluster = EventualCluster::start_paused().await;
    restart(&mut cluster, 7).await;
    let token = new_token(&cluster, 1).await;

    cluster.isolate(3);
    cluster.nodes.remove(&3);
    cluster.start_node(3).await;

    assert_eq!(cluster.nodes[&3].session(token).read(()).await, Ok(100));
}

/// Applications may have stored tokens from early builds, which list every incarnation.
#[tokio::test(start_paused = true)]
async fn unfolded_token_is_served_and_replaced() {
    let mut cluster = EventualCluster::start_paused().await;
    restart(&mut cluster, 9).await;
    let seen = Vec::from_iter(cluster.nodes[&1].status().have);
    let token = serde_json::from_value(serde_json::json!({ "seen": seen, "stamp": 0 })).unwrap();

    let mut session = cluster.nodes[&2].session(token);
    assert_eq!(session.read(()).await, Ok(100));

    let renewed = serde_json::to_value(session.token()).unwrap();
    assert!(renewed["seen"].as_array().unwrap().len() < seen.len(), "{renewed}");
}
