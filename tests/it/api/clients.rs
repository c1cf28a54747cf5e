//! Tests clients and handles, mostly over TCP: oversized messages, unresponsive nodes, misconfiguration,
//! and clusters whose members change.

use std::{
    assert_matches,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream};
use serde::{Deserialize, Serialize};
use sixbells::{
    AdminClient, Client, ClientConfig, Config, Error, ErrorCode, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};

use crate::support::{
    Cluster, Command, Ledger, TcpCluster, addr, assert_refused_with, free_ports, real_time,
    sleep_secs, with_retries,
};

/// A length that exceeds the maximum message size.
const TOO_LONG: usize = 40 << 20;

/// Counts commands, and returns responses and query results of any requested length.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Talker(usize);

/// How many query results of length `TOO_LONG` this process has built.
static OVERSIZED_RESULTS: AtomicUsize = AtomicUsize::new(0);

impl StateMachine for Talker {
    /// The length of the response, and padding that makes the command itself large.
    type Command = (usize, String);
    type Response = String;
    /// The length of the result, or `None` to read the number of applied commands.
    type Query = Option<usize>;
    type Answer = String;

    fn apply(&mut self, (length, _): (usize, String)) -> String {
        self.0 += 1;
        "x".repeat(length)
    }

    fn query(&self, length: Option<usize>) -> String {
        let Some(length) = length else { return self.0.to_string() };
        OVERSIZED_RESULTS.fetch_add(usize::from(length == TOO_LONG), Relaxed);
        "x".repeat(length)
    }
}

/// Starts a cluster, and waits until it serves reads.
async fn start_cluster(size: usize, config: Config) -> TcpCluster<Talker> {
    let cluster = TcpCluster::start(size, config).await;
    with_retries(async || cluster.node(1).handle().read(None).await).await;
    cluster
}

/// An oversized command, response or query result must fail at once instead of being retried until
/// the deadline. If only the response is too large, the error says that the command was applied.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn oversized_messages_fail_without_retries() {
    let cluster = start_cluster(3, real_time::stable_leader_config()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let config = ClientConfig { command_bytes_max: 16 << 20, ..real_time::client_config() };
    let client = Client::<Talker>::connect(&cluster.addrs, config).await.unwrap();
    client.write((0, String::new())).await.unwrap();

    let error = client.read(Some(TOO_LONG)).await.unwrap_err();
    assert_matches!(&error, Error::TooLarge(_));
    assert_eq!(OVERSIZED_RESULTS.load(Relaxed), 1, "the query is not retried");

    let error = client.write((0, "x".repeat(2 << 20))).await.unwrap_err();
    assert_matches!(&error, Error::TooLarge(reason) if reason.text.contains("command_bytes_max"));

    let error = client.write((TOO_LONG, String::new())).await.unwrap_err();
    assert_eq!((error.code(), error.is_definite()), (ErrorCode::CarriedOut, false), "{error}");
    let forwarded = cluster.node(follower).handle().write((TOO_LONG, String::new())).await;
    assert_eq!(forwarded, Err(error), "a follower's handle returns the same error");
    let local = cluster.node(leader).handle().write((TOO_LONG, String::new())).await;
    assert_eq!(local.unwrap().len(), TOO_LONG, "the leader's handle sends no message");
    assert_eq!(client.read(None).await.unwrap(), "4", "each command is applied once");
}

/// Proxies connections to `node`, limiting responses to about 32 KB/s per connection.
async fn throttling_proxy(listener: TcpListener, node: &str) {
    let callers = stream::repeat(()).then(|()| listener.accept());
    let forward = async |caller: TcpStream| -> std::io::Result<()> {
        let (mut requests, mut caller) = caller.into_split();
        let (mut replies, mut node) = TcpStream::connect(node).await?.into_split();
        let forward_replies = async {
            let mut chunk = vec![0; 4 << 10];
            while let length @ 1.. = replies.read(&mut chunk).await? {
                caller.write_all(&chunk[..length]).await?;
                TokioRuntime::sleep(Duration::from_millis(length as u64 / 32)).await;
            }
            Ok(())
        };
        tokio::try_join!(copy(&mut requests, &mut node), forward_replies).map(drop)
    };
    callers.for_each_concurrent(None, async |caller| drop(forward(caller.unwrap().0).await)).await;
}

/// The reply to a liveness probe queues behind a large response on a slow link. The client must not
/// conclude that the node is unresponsive and repeat the request.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn node_sending_large_response_is_not_considered_unresponsive() {
    const LONG: usize = 320 << 10;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = TcpCluster::<Talker>::new(1);
    let proxy_addr = listener.local_addr().unwrap().to_string();
    let node_addr = std::mem::replace(&mut cluster.addrs[0], proxy_addr);

    let requests = async {
        let node = cluster.builder(1).listen(&node_addr).start().await.unwrap();
        // Each response takes 10 s, which exceeds the attempt timeout.
        let config =
            ClientConfig { attempt_timeout: Duration::from_secs(8), ..real_time::client_config() };
        let connect =
            async || Client::<Talker>::connect(&cluster.addrs, config.clone()).await.unwrap();
        let (reader, local_reader, writer) = tokio::join!(connect(), connect(), connect());

        let (read, local_read, long, short) = tokio::join!(
            reader.read(Some(LONG)),
            local_reader.read_local(Some(LONG)),
            writer.write((LONG, String::new())),
            writer.read(Some(1)),
        );
        assert_eq!(read.map(|it| it.len()), Ok(LONG));
        assert_eq!(local_read.map(|it| it.len()), Ok(LONG));
        assert_eq!((long.map(|it| it.len()), short), (Ok(LONG), Ok("x".into())));
        node.shutdown().await;
    };
    tokio::select! {
        () = requests => {}
        () = throttling_proxy(listener, &node_addr) => panic!("the proxy has stopped"),
    }
}

/// The first address never responds, like a hung process. A burst of
/// requests from a new client must fail over to the healthy nodes without running out of retries.
#[tokio::test(start_paused = true)]
async fn unresponsive_first_address_fails_no_request() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    let unresponsive = cluster.others(leader)[0];
    cluster.network.cut(&addr(unresponsive), "client");
    let ids = [vec![unresponsive], cluster.others(unresponsive)].concat();
    let client = cluster.connect::<Ledger>("client", ClientConfig::default(), &ids);

    let results = join_all((0..1_000).map(|_| client.read(1))).await;
    let failed: Vec<_> = results.iter().filter_map(|results| results.as_ref().err()).collect();
    assert!(failed.is_empty(), "{} failed: {}", failed.len(), failed[0]);
    let next = TokioRuntime::timeout(Duration::from_millis(100), client.read(1)).await;
    assert!(next.is_ok(), "the unresponsive address is no longer tried first");
}

/// Every original member is replaced by one at a new address. The client must learn the new
/// addresses, or it would be stranded by the next election.
#[tokio::test(flavor = "multi_thread")]
async fn client_survives_replacement_of_all_members() {
    let mut cluster = start_cluster(3, real_time::cluster_config()).await;
    let client = cluster.client().await;
    let empty_command = || (0, String::new());
    client.write(empty_command()).await.unwrap();

    for (new, addr) in (4..).zip(free_ports(3)) {
        let old = new - 3;
        cluster.start_with(new, cluster.builder(new).listen(&addr)).await;
        with_retries(async || cluster.node(old).add(new, &addr).await).await;
        with_retries(async || cluster.node(new).remove(old).await).await;
        cluster.shut_down(old).await;
        client.write(empty_command()).await.unwrap();
    }
    cluster.shut_down(cluster.leader().await).await;

    client.write(empty_command()).await.unwrap();
    assert_eq!(client.read(None).await.unwrap(), "5");
}

/// A client rejects an address list that spans two clusters with the default name, but follows its
/// own cluster when that is restored from a backup at the same address.
#[tokio::test(flavor = "multi_thread")]
async fn client_rejects_mixed_clusters_but_follows_restored_cluster() {
    let mut first = start_cluster(1, real_time::config()).await;
    let second = start_cluster(1, real_time::config()).await;
    let empty_command = || (0, String::new());

    let addrs = [first.addrs[0].clone(), second.addrs[0].clone()];
    let mixed = Client::<Talker>::connect(&addrs, real_time::client_config()).await.unwrap();
    let error = mixed.write(empty_command()).await.unwrap_err();
    for addr in &addrs {
        assert_refused_with(&error, ErrorCode::Misconfigured, addr);
    }
    assert_eq!(first.node(1).handle().read(None).await.unwrap(), "0");
    assert_eq!(second.node(1).handle().read(None).await.unwrap(), "0");

    let client = first.client().await;
    client.write(empty_command()).await.unwrap();
    let backup = first.path("backup");
    client.backup(&backup, |_, _| {}).await.unwrap();
    first.start_with(1, first.builder(1).data_dir(first.path("restored")).restore(&backup)).await;

    client.write(empty_command()).await.unwrap();
    assert_eq!(first.node(1).handle().read(None).await.unwrap(), "2");
}

/// With a wrong cluster name or an invalid address, the error tells the user what to correct.
#[tokio::test(flavor = "multi_thread")]
async fn every_request_reports_client_misconfiguration() {
    let cluster = start_cluster(1, real_time::config()).await;
    let addrs = &cluster.addrs;
    let config = || ClientConfig { cluster: "shop".into(), ..ClientConfig::default() };
    let client = Client::<Talker>::connect(addrs, config()).await.unwrap();
    let admin = AdminClient::connect(addrs, "shop").unwrap();
    let copy = cluster.path("copy");

    for error in [
        client.write((0, String::new())).await.unwrap_err(),
        client.read(None).await.unwrap_err(),
        client.read_local(None).await.unwrap_err(),
        client.status().await.unwrap_err(),
        client.status_of(&addrs[0]).await.unwrap_err(),
        client.backup(&copy, |_, _| {}).await.unwrap_err(),
        admin.backup(&copy, |_, _| {}).await.unwrap_err(),
        admin.why().await.unwrap_err(),
        admin.snapshot().await.unwrap_err(),
        admin.remove(2).await.unwrap_err(),
        admin.trace(&"1".repeat(32)).await.unwrap_err(),
    ] {
        let cause = r#"the address belongs to cluster "sixbells", not "shop""#;
        assert!(error.is_definite() && error.to_string().contains(cause), "{error}");
    }

    for (input, expected) in [
        ("foo", "the address \"foo\" has no port; use host:port, such as foo:7001"),
        ("http://node-1:7001", "write it without http://, such as node-1:7001"),
        ("node-1:0", "has the port 0"),
    ] {
        let rejected = Client::<Talker>::connect([input], config()).await.unwrap_err();
        assert!(rejected.to_string().contains(expected), "{rejected}");
    }

    let input = format!(" {}\n", addrs[0]);
    let client = Client::<Talker>::connect([&input], real_time::client_config()).await.unwrap();
    assert_eq!(client.read(None).await.unwrap(), "0");
    assert_eq!(client.status_of(input).await.unwrap().id, 1);
}

/// A connection's timer runs on the runtime that first used the client. If the caller's timer on
/// another runtime fires first, the caller must still learn that nothing was sent.
#[test]
fn request_that_times_out_in_the_send_queue_fails_definitely() {
    let [stalled, current] = [(); 2].map(|()| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().start_paused(true).build().unwrap()
    });
    let addrs = free_ports(2);
    let client = Client::<Talker>::connect(&addrs, ClientConfig::default());
    let client = stalled.block_on(client).unwrap();
    stalled.block_on(client.status_of(&addrs[0])).unwrap_err();

    let error = current.block_on(client.status_of(&addrs[1])).unwrap_err();
    assert!(error.is_definite(), "{error}");
}

/// While a node is being replaced, its address is served by a node that belongs to no cluster yet.
#[tokio::test(start_paused = true)]
async fn new_client_never_reads_from_an_empty_node() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    cluster.increment(1, 7, 1).await.unwrap();
    assert_eq!(cluster.converged_value(7).await, 1);
    cluster.start_empty_node(4).await;
    let connect = |name, ids: &[u64]| cluster.connect::<Ledger>(name, ClientConfig::default(), ids);

    let reader = connect("reader", &[4, 2, 3]);
    for _ in 0..10 {
        assert_eq!(reader.read_local(7).await, Ok(1));
        assert_eq!(reader.read_with_age(7).await.unwrap().answer, 1);
        sleep_secs(1).await;
    }
    assert_eq!(connect("writer", &[4, 2, 3]).write(Command::Add(7, 1)).await, Ok(2));
    let error = connect("alone", &[4]).read_local(7).await.unwrap_err();
    assert!(error.to_string().contains("no data yet"), "{error}");

    // Once the node has joined, it is the nearest member again.
    cluster.node(1).add(4, addr(4)).await.unwrap();
    assert_eq!(cluster.converged_value(7).await, 2);
    sleep_secs(3).await;
    reader.read_local(7).await.unwrap();
    sleep_secs(1).await;
    cluster.isolate(4);
    cluster.increment(1, 7, 1).await.unwrap();
    sleep_secs(1).await;
    assert_eq!(reader.read_local(7).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn connected_client_avoids_a_node_that_returns_without_its_data() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let client = cluster.client::<Ledger>();
    client.write(Command::Add(7, 1)).await.unwrap();
    assert_eq!(cluster.converged_value(7).await, 1);

    cluster.crash(1).await;
    cluster.storage.remove(&1);
    cluster.start_node(1).await;
    // The client finds out when it next refreshes the membership.
    sleep_secs(10).await;
    client.read_local(7).await.unwrap();

    for _ in 0..10 {
        sleep_secs(1).await;
        assert_eq!(client.read_local(7).await, Ok(1));
    }
}
