//! Tests that a node whose consumer has stopped rejects writes instead of evicting its notices.

use std::time::Duration;

use sixbells::{
    Error,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{EventualCluster, sleep_secs};

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn unread_notice_blocks_writes_until_it_is_consumed() {
    let cluster = EventualCluster::start_paused().await;
    cluster.pay(2, 0).await.unwrap();
    cluster.converge().await;
    cluster.isolate(2);
    cluster.pay(1, 1).await.unwrap();
    sleep_secs(1).await;
    cluster.pay(2, 1).await.unwrap();
    cluster.network.heal();
    cluster.converge().await;

    // Only the next poll acknowledges the notice.
    let node = &cluster.nodes[&2];
    let mut feed = node.revoked_answers(0);
    feed.next().await.unwrap();
    cluster.isolate(2);

    let handle = node.handle();
    let error = loop {
        if let Err(error) = handle.write(0).await {
            break error;
        }
    };
    let names_notices = |text: String| text.contains("1 unread revocation notices");
    assert!(matches!(error, Error::Overloaded(_)) && names_notices(error.to_string()), "{error}");
    assert!(names_notices(node.why().await.to_string()));

    assert!(TokioRuntime::timeout(Duration::from_millis(10), feed.next()).await.is_err());
    assert_eq!(handle.write(1).await, Ok(Ok(97)));
}
