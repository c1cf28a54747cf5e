//! Tests that a client's last retry does not turn a definite error into an unknown outcome.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::{join, join_all};
use sixbells::{
    Client, ClientConfig, Config,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::Kind,
};

use crate::support::{Cluster, Command, Ledger, addr, intercept, sleep_secs};

#[tokio::test(start_paused = true)]
async fn writes_without_a_majority_fail_definitely_on_slow_links() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let clients = Vec::from_iter((0..20).map(|_| cluster.client::<Ledger>()));
    for client in &clients {
        client.write(Command::Add(0, 1)).await.unwrap();
    }

    let leader = cluster.leader().await;
    cluster.crash(cluster.others(leader)[0]).await;
    cluster.crash(leader).await;
    cluster.network.delay(Duration::from_millis(40));
    sleep_secs(5).await;

    for result in join_all(clients.iter().map(|client| client.write(Command::Add(0, 1)))).await {
        let error = result.unwrap_err();
        assert!(error.is_definite(), "{error}");
    }
}

/// The rejection takes more than half of the deadline, which must not rule out further attempts.
#[tokio::test(start_paused = true)]
async fn write_survives_a_slow_rejection_that_is_followed_by_an_election() {
    static DELAYS_REPLY: AtomicBool = AtomicBool::new(false);
    let mut cluster = Cluster::start(3, Config::default()).await;
    let deadline = Duration::from_secs(8);
    let config = ClientConfig { deadline, attempt_timeout: deadline, ..ClientConfig::default() };
    let transport = cluster.network.client::<TokioRuntime>("client", &config.cluster);
    let transport = intercept(transport, async |call| {
        let reply = call.send().await;
        if call.request.kind == Kind::Propose && DELAYS_REPLY.swap(false, Ordering::Relaxed) {
            TokioRuntime::sleep(Duration::from_millis(4_100)).await;
        }
        reply
    });
    let addrs = [1, 2, 3].map(addr);
    let client =
        Client::<Ledger>::with_transport::<TokioRuntime>(transport, addrs, config).unwrap();
    client.write(Command::Add(0, 1)).await.unwrap();

    let successor = cluster.others(cluster.leader().await)[0];
    cluster.node(successor).transfer_leadership(successor).await.unwrap();
    DELAYS_REPLY.store(true, Ordering::Relaxed);
    let election = async {
        sleep_secs(4).await;
        cluster.crash(successor).await;
    };
    let (result, ()) = join(client.write(Command::Add(0, 1)), election).await;

    result.unwrap();
    assert_eq!(cluster.converged_value(0).await, 2);
}
