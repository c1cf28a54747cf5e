//! Tests `sixbells init`.

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

#[tokio::test(flavor = "multi_thread")]
async fn init_forms_the_cluster_once() {
    let cluster = Cluster::new(3);
    let start = |id| cluster.builder(id).bootstrap(false).start();
    let nodes = tokio::try_join!(start(1), start(2), start(3)).unwrap();
    let addr = &cluster.addrs[&2];
    eventually(async || nodes.1.why().await.to_string().contains("sixbells init")).await;

    let first_is_down = format!("127.0.0.1:1,{addr}");
    let formed = assert_exit(sixbells(&["init", "--at", &first_is_down]), 0);
    assert!(formed.contains("has formed"), "{formed}");
    assert_eq!(nodes.1.status().voters.len(), 3);

    let refused = assert_exit(sixbells(&["init", "--at", addr]), 3);
    assert!(refused.contains("already exists"), "{refused}");
}
