//! Membership changes on a node that has only just met its peers.

use std::time::Duration;

use sixbells::{
    Config, Error,
    runtime::{AsyncRuntime, TokioRuntime},
};

use super::operator::formed_cluster;
use crate::support::{EventualCluster, IDS, addr};

/// A new node waits for every member, so it must stop being new before it adds an absent one.
#[tokio::test(start_paused = true)]
async fn node_that_adds_an_absent_member_at_once_can_write_and_remove_it() {
    let mut trio = EventualCluster::new(Config::default());
    for id in IDS {
        trio.start_node(id).await;
        // Keep the nodes' timers from firing together.
        TokioRuntime::sleep(Duration::from_millis(7)).await;
    }

    let node = &trio.nodes[&3];
    let added = TokioRuntime::timeout(Duration::from_mins(1), async {
        loop {
            match node.add(7, "n7").await {
                Err(Error::Unavailable(_)) => TokioRuntime::sleep(Duration::from_millis(1)).await,
                result => return result,
            }
        }
    });
    added.await.unwrap().unwrap();

    assert_eq!(node.handle().write(1).await, Ok(Ok(99)));
    node.remove(7).await.unwrap();
}

/// The second addition needs the vote of node 2, which must not be left waiting for node 3.
#[tokio::test(start_paused = true)]
async fn addition_lets_its_voters_finish_joining() {
    for (delay_ms, pause_ms) in [(0, 100), (30, 100), (120, 0)] {
        let mut cluster = formed_cluster(1).await;
        cluster.network.delay(Duration::from_millis(delay_ms));
        cluster.nodes[&1].add(2, addr(2)).await.unwrap();
        cluster.start_node(2).await;
        TokioRuntime::sleep(Duration::from_millis(pause_ms)).await;
        cluster.nodes[&1].add(3, addr(3)).await.unwrap();

        assert_eq!(cluster.nodes[&2].handle().write(1).await, Ok(Ok(98)), "{delay_ms} ms");
        cluster.nodes[&1].remove(3).await.unwrap();
    }
}
