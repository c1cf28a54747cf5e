//! Tests that a command whose session was evicted is resent only if it cannot have been applied.

use sixbells::{ClientConfig, Config, Error, Handle};
use tokio::sync::Notify;

use crate::support::{Cluster, Command, EventualCluster, Ledger, Wait, addr};

const KEY: u64 = 7;

/// Starts a cluster in which each new session evicts the previous one.
async fn start_cluster() -> Cluster {
    Cluster::start(3, Config { sessions_max: 1, ..Config::default() }).await
}

fn connect(cluster: &Cluster, host: &str) -> Handle<Ledger> {
    cluster.connect(host, ClientConfig::default(), &[1, 2, 3]).into()
}

async fn evict_session(cluster: &Cluster) {
    connect(cluster, "other").write(Command::Add(KEY, 0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn first_attempt_is_resent_in_a_new_session() {
    let cluster = start_cluster().await;
    cluster.leader().await;
    let handles = cluster.nodes.values().map(|node| node.handle());

    for (key, writer) in (10..).zip(handles.chain([connect(&cluster, "client")])) {
        let add = Command::Add(key, 1);
        assert_eq!(writer.write(add.clone()).await, Ok(1));
        evict_session(&cluster).await;
        assert_eq!(writer.write(add.clone()).await, Ok(2));
        evict_session(&cluster).await;
        assert_eq!(writer.write_many([add.clone(), add]).await, [Ok(3), Ok(4)]);
    }
}

/// The command is applied, its reply is lost, and the session is evicted before the retry.
#[tokio::test(start_paused = true)]
async fn applied_command_is_not_resent_in_a_new_session() {
    for (is_client, count) in [(true, 1), (true, 2), (false, 1), (false, 2)] {
        let cluster = start_cluster().await;
        let leader = cluster.leader().await;
        let followers = cluster.others(leader);
        let (writer, host) = if is_client {
            (connect(&cluster, "client"), "client".to_owned())
        } else {
            (cluster.node(followers[0]).handle(), addr(followers[0]))
        };
        writer.write(Command::Add(KEY, 0)).await.unwrap();

        cluster.network.cut(&addr(leader), &host);
        let evict_then_force_retry = async {
            let mut wait = Wait::new("the commands are applied");
            while cluster.node(leader).handle().read(KEY).await != Ok(count) {
                wait.tick().await;
            }
            evict_session(&cluster).await;
            cluster.node(leader).transfer_leadership(followers[1]).await.unwrap();
        };
        let write = writer.write_many((0..count).map(|_| Command::Add(KEY, 1)));
        let (results, ()) = tokio::join!(write, evict_then_force_retry);

        assert!(results.iter().all(|result| *result == Err(Error::SessionExpired)), "{results:?}");
        assert_eq!(writer.write(Command::Add(KEY, 0)).await, Ok(count));
    }
}

#[tokio::test(start_paused = true)]
async fn leader_task_resends_in_a_new_session() {
    let cluster = &start_cluster().await;
    let leader = cluster.leader().await;
    let finished = &Notify::new();
    let task = cluster.node(leader).while_leading(move |lead| async move {
        assert_eq!(lead.write(Command::Add(KEY, 1)).await, Ok(1));
        evict_session(cluster).await;
        assert_eq!(lead.write(Command::Add(KEY, 1)).await, Ok(2));
        finished.notify_one();
        std::future::pending::<()>().await;
    });
    tokio::select! {
        _ = task => panic!("the node stopped"),
        () = finished.notified() => {}
    }
}

#[tokio::test(start_paused = true)]
async fn eventual_node_resends_in_a_new_session() {
    let cluster = EventualCluster::start(Config { sessions_max: 1, ..Config::default() }).await;
    for node in [1, 2] {
        cluster.pay(node, 1).await.unwrap();
        cluster.converge().await;
    }
    assert_eq!(cluster.nodes[&1].handle().write(1).await, Ok(Ok(97)));
    cluster.assert_converges_to(97).await;
}
