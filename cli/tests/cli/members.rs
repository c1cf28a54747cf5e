//! Tests `sixbells members`.

use std::time::Duration;

use sixbells::AdminClient;

use crate::cluster::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn replacement_takes_the_address_of_the_lost_member_under_a_new_id_in_eventual_mode() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.builder(id).start_eventual().await.unwrap());
    }
    eventually(async || nodes.iter().all(|node| node.ready().is_ok())).await;
    nodes.pop().unwrap().shutdown().await;

    // The request is refused for as long as node 3 counts as running.
    let admin = AdminClient::connect([&cluster.addrs[&1]], "").unwrap();
    let replace = async || admin.replace(3, 4, &cluster.addrs[&3]).await.is_ok();
    let replaced = tokio::time::timeout(Duration::from_mins(1), eventually(replace)).await;

    replaced.expect("the replacement ends");
    let members = nodes[0].status().members;
    assert!(members.keys().eq(&[1, 2, 4]));
    assert_eq!(members[&4], cluster.addrs[&3]);
}
