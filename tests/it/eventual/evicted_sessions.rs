//! Tests that an eviction on one side of a partition discards no write of the other side.

use sixbells::{Client, ClientConfig, Config, Mode};

use crate::support::{Account, EventualCluster, addr, sleep_secs};

/// Returns a cluster whose only session belongs to the client of node 3. That node reaches node 1
/// only through a relay.
async fn start_with_full_table() -> (EventualCluster, Client<Account>) {
    let mut cluster = EventualCluster::new(Config { sessions_max: 1, ..Config::default() });
    cluster.network.isolate(&addr(3), &[&addr(1)]);
    cluster.start_all().await;
    // The nodes compare their protocol versions once a second.
    sleep_secs(3).await;
    let config = ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() };
    let client = cluster.client("regular", config, &[3]);
    client.write(1).await.unwrap().unwrap();
    cluster.converge().await;
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_the_eviction_of_their_session() {
    for restarts in [false, true] {
        let (mut cluster, client) = start_with_full_table().await;
        for id in [1, 2] {
            cluster.network.cut(&addr(3), &addr(id));
            cluster.network.cut(&addr(id), &addr(3));
        }
        cluster.pay(1, 1).await.unwrap();
        if restarts {
            cluster.restart(3).await;
        }
        sleep_secs(2).await;

        for _ in 0..10 {
            client.write(1).await.unwrap().unwrap();
        }
        cluster.network.heal();

        cluster.assert_converges_to(88).await;
    }
}
