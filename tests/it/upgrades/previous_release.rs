//! Tests that a data directory of the previous release opens with all of its data.

use std::time::Duration;

use sixbells::Node;

use crate::support::{
    eventually,
    fixture_machine::{Shop, check_state},
    free_ports, real_time, tar,
};

#[tokio::test]
async fn released_data_starts_as_a_replica_and_heals() {
    let dir = tempfile::tempdir().unwrap();
    let archive =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/7095c113/strong-wal.tar.gz");
    tar::unpack(archive, dir.path());
    let addrs = free_ports(3);
    let start = async |index: usize, volume: &str| {
        let builder = Node::<Shop>::replica(&addrs).advertise(&addrs[index]);
        let builder = builder.config(real_time::cluster_config()).data_dir(dir.path().join(volume));
        builder.heal_interval(Duration::ZERO).start().await.unwrap()
    };

    let founder = start(0, "strong-wal").await;
    eventually("the new address is recorded", || {
        founder.status().voters.get(&1).is_some_and(|voter| voter.addr == addrs[0])
    })
    .await;
    let _others = [start(1, "second").await, start(2, "third").await];
    founder.shutdown().await;
    let healed = start(0, "empty").await;

    assert_eq!(healed.status().id, 101);
    check_state(&healed.handle()).await;
}
