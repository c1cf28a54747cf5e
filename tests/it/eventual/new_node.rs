//! Membership changes on a node that has only just met its peers.

use std::time::Duration;

use sixbells::{
    Config, Error,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{EventualCluster, IDS};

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
    let added = TokioRuntime::timeout(Duration::from_secs(60), async {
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
