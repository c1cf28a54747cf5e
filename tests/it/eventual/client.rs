//! Tests `Client` in eventual mode, which must preserve the order of its writes across failovers.

use std::{assert_matches, time::Duration};

use sixbells::{ClientConfig, Config, Error, ErrorCode, EventualStatus, Mode, Node, Token};

use crate::support::{Account, EventualCluster, IDS, addr, assert_refused};

/// Returns a client configuration whose attempt timeout is short.
fn eventual_config() -> ClientConfig {
    let (mode, attempt_timeout) = (Mode::Eventual, Duration::from_millis(500));
    ClientConfig { mode, attempt_timeout, ..ClientConfig::default() }
}

/// Waits until every node accepts writes, which requires their clocks to be close enough.
async fn wait_until_writable(cluster: &EventualCluster) {
    for id in IDS {
        cluster.pay(id, 0).await.unwrap();
    }
    cluster.converge().await;
}

/// A client writes on node 1, then on node 2, whose clock is behind. The second write declares that
/// the first will not be retried. If it received an earlier timestamp, the final order would skip
/// the first write even though it was acknowledged.
#[tokio::test(start_paused = true)]
async fn failover_to_node_with_lagging_clock_loses_no_write() {
    let cluster = EventualCluster::start_with_lagging_clock().await;
    wait_until_writable(&cluster).await;
    let client = cluster.client("client", eventual_config(), &[1, 2]);
    assert_eq!(client.write(1).await, Ok(Ok(99)));
    cluster.converge().await;
    cluster.isolate(1);
    assert_eq!(client.write(10).await, Ok(Ok(89)));
    cluster.network.isolate("n1", &["client"]);
    assert_eq!(client.write(20).await, Ok(Ok(79)), "node 2 has not seen the payment of 10");
    cluster.network.heal();
    cluster.assert_converges_to(69).await;
}

/// A node goes down before replicating a session that a client opened on it. Other nodes must not
/// accept a command in that session. It would have no effect at first, be retried in a new session,
/// and then take effect a second time once the original session is replicated.
#[tokio::test(start_paused = true)]
async fn client_replaces_session_lost_with_its_node() {
    let mut cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;

    cluster.isolate(1);
    let client = cluster.client("client", eventual_config(), &IDS);
    assert_eq!(client.write(10).await, Ok(Ok(90)));

    cluster.shut_down(1).await;
    assert_eq!(client.write(20).await, Ok(Ok(80)));
    assert_eq!(client.write(20).await, Ok(Ok(60)));
    assert_eq!(client.read(()).await, Ok(60));

    cluster.network.heal();
    cluster.start_node(1).await;
    cluster.assert_converges_to(50).await;
}

/// The response is lost, so the client retries on another node, and both nodes log the write.
#[tokio::test(start_paused = true)]
async fn retry_on_another_node_is_applied_once() {
    let cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;
    let client = cluster.client("client", eventual_config(), &IDS);
    assert_eq!(client.write(1).await, Ok(Ok(99)));
    cluster.converge().await;

    cluster.isolate(1);
    cluster.network.cut("n1", "client");
    assert_eq!(client.write(10).await, Ok(Ok(89)), "from node 2");
    assert_eq!(cluster.funds(1).await, 89, "node 1 also applied the write");

    cluster.network.heal();
    cluster.assert_converges_to(89).await;
}

/// The response is lost, and no other node knows the session. A retry in a new session could apply
/// the write twice, so the client reports an unknown outcome.
#[tokio::test(start_paused = true)]
async fn lost_response_is_not_retried_in_new_session() {
    let cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;

    cluster.isolate(1);
    let config = ClientConfig { deadline: Duration::from_secs(2), ..eventual_config() };
    let client = cluster.client("client", config, &IDS);
    assert_eq!(client.write(1).await, Ok(Ok(99)));

    cluster.network.cut("n1", "client");
    let unknown = client.write(10).await.unwrap_err();
    assert_matches!(unknown, Error::Unknown(_));

    cluster.network.heal();
    cluster.converge().await;
    assert_eq!(cluster.funds(2).await, 89, "the write was in fact applied");
}

/// A node that stopped after a fatal error still responds, but only with errors.
#[tokio::test(start_paused = true)]
async fn client_fails_over_from_stopped_node() {
    let cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;
    let client = cluster.client("client", eventual_config(), &IDS);
    assert_eq!(client.write(1).await, Ok(Ok(99)));
    cluster.converge().await;
    cluster.storage[&1].log.fail_next_sync();
    assert!(cluster.nodes[&1].handle().write(50).await.is_err());
    cluster.nodes[&1].stopped().await;
    assert_eq!(client.write(1).await, Ok(Ok(98)));
    assert_eq!(client.read(()).await, Ok(98));
}

/// A node that is behind the session token returns an error. If the client knows another node, it
/// retries there.
#[tokio::test(start_paused = true)]
async fn session_fails_over_to_node_that_has_its_writes() {
    let cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;

    cluster.isolate(3);
    let mut session = cluster.client("here", eventual_config(), &[1]).session(Token::default());
    assert_eq!(session.write(20).await, Ok(Ok(80)));
    assert_eq!(session.read(()).await, Ok(80));

    let config = ClientConfig { deadline: Duration::from_secs(2), ..eventual_config() };
    let isolated_client = cluster.client("there", config, &[3]);
    assert_eq!(isolated_client.read(()).await, Ok(100), "without the token");
    let mut isolated_session = isolated_client.session(session.token().clone());
    let missing = isolated_session.read(()).await.unwrap_err();
    assert_matches!(missing, Error::NotYet(_));
    assert_matches!(isolated_session.write(1).await, Err(Error::NotYet(_)), "a definite error");

    let failover_client = cluster.client("both", eventual_config(), &[3, 2]);
    let mut failover_session = failover_client.session(session.token().clone());
    assert_eq!(failover_session.read(()).await, Ok(80), "node 2 serves the read");
    assert_eq!(failover_session.write(30).await, Ok(Ok(50)));
    cluster.network.heal();
    let mut healed_session = cluster.nodes[&3].session(failover_session.token().clone());
    assert_eq!(healed_session.read(()).await, Ok(50));

    cluster.converge().await;
    assert_eq!(isolated_client.read_stable(()).await, Ok(50));
    let status = isolated_client.eventual_status().await.unwrap();
    assert_eq!((status.id, status.tentative), (3, 0));
    assert_eq!(isolated_client.eventual_status_of("n1").await.unwrap().id, 1);
    assert_eq!(
        isolated_client.eventual_status().await.unwrap().id,
        3,
        "the client keeps its preferred node"
    );
}

/// Services store session tokens in cookies and show the status as JSON, which allows only strings
/// as map keys.
#[tokio::test(start_paused = true)]
async fn token_and_status_round_trip_through_json() {
    let cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;
    let mut session = cluster.nodes[&1].session(Token::default());
    session.read(()).await.unwrap();
    let text = serde_json::to_string(session.token()).unwrap();
    assert_eq!(serde_json::from_str::<Token>(&text).unwrap(), *session.token());
    let status = cluster.nodes[&1].status();
    let text = serde_json::to_string(&status).unwrap();
    assert_eq!(serde_json::from_str::<EventualStatus>(&text).unwrap(), status);
}

/// A client that is configured for the other mode would not get the guarantees that it expects.
#[tokio::test(start_paused = true)]
async fn client_with_wrong_mode_is_rejected() {
    fn rejection_reason<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
        let error = result.unwrap_err();
        assert_refused(&error, ErrorCode::Misconfigured);
        error.to_string()
    }
    let mut cluster = EventualCluster::start(Config::default()).await;
    wait_until_writable(&cluster).await;
    let strong = cluster.client("strong", ClientConfig::default(), &IDS);

    for message in
        [rejection_reason(strong.write(1).await), rejection_reason(strong.read(()).await)]
    {
        assert!(message.contains("set ClientConfig::mode to eventual"), "{message}");
    }
    assert!(rejection_reason(strong.status().await).contains("eventual_status"));
    assert!(rejection_reason(strong.read_stable(()).await).contains("ClientConfig::mode"));
    assert!(
        rejection_reason(strong.session(Token::default()).read(()).await)
            .contains("ClientConfig::mode")
    );
    assert_eq!(strong.read_local(()).await, Ok(100), "local reads work in both modes");

    // Node 9 forms a separate cluster in strong mode.
    let builder = Node::<Account>::builder(9).peers([(9, addr(9))]);
    let node = builder.start_on(cluster.environment(9)).await.unwrap();
    node.handle().write(1).await.unwrap().unwrap();
    let client = cluster.client("eventual", eventual_config(), &[9]);

    let mut session = client.session(Token::default());
    for message in [
        rejection_reason(client.write(1).await),
        rejection_reason(session.write(1).await),
        rejection_reason(session.read(()).await),
        rejection_reason(client.read_stable(()).await),
    ] {
        assert!(message.contains("set ClientConfig::mode to strong"), "{message}");
    }
    assert!(rejection_reason(client.eventual_status().await).contains("strong mode: use `status`"));
    assert_eq!(client.read(()).await, Ok(99), "an eventual read needs no guarantee");
    assert_eq!(client.status().await.unwrap().id, 9);
}
