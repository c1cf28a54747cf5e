//! Tests clients behind a load balancer, which cannot reach the members' own addresses.

use sixbells::{AdminClient, ClientConfig, Config};
use tempfile::TempDir;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use crate::{
    operations::admin,
    support::{Cluster, Command, Ledger, addr},
};

/// A redirect is useless to a client that cannot reach the leader, so the follower must forward.
#[tokio::test(start_paused = true)]
async fn follower_forwards_writes_when_client_cannot_reach_leader() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let [follower, other] = cluster.others(leader)[..] else { panic!("expected two followers") };
    let client = cluster.connect::<Ledger>("client", ClientConfig::default(), &[follower]);

    cluster.network.isolate("client", &[&addr(leader), &addr(other)]);

    for sum in 1..=8 {
        assert_eq!(client.write(Command::Add(1, 1)).await, Ok(sum));
    }
    for _ in 0..2 {
        assert_eq!(client.write_once_checked("ninth", Command::Add(1, 1)).await, Ok(9));
    }
}

/// A load balancer closes a connection that it routed to a dead node. The admin client must
/// reconnect instead of reporting that no member is reachable.
#[tokio::test(flavor = "multi_thread")]
async fn admin_client_retries_when_load_balancer_closes_connection() {
    let dir = TempDir::new().unwrap();
    let admin::AdminNode { node, addr, .. } = admin::start(&dir, 1).await.remove(0);
    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let admin_client =
        AdminClient::connect([balancer.local_addr().unwrap().to_string()], "").unwrap();
    let proxy = async {
        drop(balancer.accept().await.unwrap());
        let (mut caller, _) = balancer.accept().await.unwrap();
        copy_bidirectional(&mut caller, &mut TcpStream::connect(&addr).await.unwrap()).await
    };
    tokio::select! {
        why = admin_client.why() => assert_eq!(why.unwrap().leader(), Some(1)),
        ended = proxy => panic!("the connection closed before the response: {ended:?}"),
    }
    node.shutdown().await;
}
