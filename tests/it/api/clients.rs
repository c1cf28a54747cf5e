//! Tests clients and handles, mostly over TCP: oversized messages, unresponsive nodes, misconfiguration,
//! and clusters whose members change.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream};
use serde::{Deserialize, Serialize};
use sixbells::{
    AdminClient, Builder, Client, ClientConfig, Config, Error, Node, Role, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};

use crate::support::{Cluster, Ledger, addr, eventually, free_ports, real_time, with_retries};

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

struct TcpCluster {
    nodes: Vec<Node<Talker>>,
    addrs: Vec<String>,
    dir: TempDir,
}

fn builder(id: u64, dir: &TempDir) -> Builder<Talker> {
    let config = real_time::cluster_config();
    Node::builder(id).data_dir(dir.path().join(id.to_string())).config(config)
}

impl TcpCluster {
    async fn start(config: Config) -> Self {
        let (dir, addrs) = (TempDir::new().unwrap(), free_ports(3));
        let mut nodes = Vec::new();
        for id in 1..=3 {
            let node = builder(id, &dir).peers((1..).zip(addrs.iter().cloned()));
            nodes.push(node.config(config.clone()).start().await.unwrap());
        }
        let handle = nodes[0].handle();
        with_retries(async || handle.read(None).await).await;
        Self { nodes, addrs, dir }
    }

    /// Returns the leader if `is_leader` is true, and a follower otherwise.
    fn find_node(&self, is_leader: bool) -> &Node<Talker> {
        let has_role = |node: &&Node<Talker>| (node.status().role == Role::Leader) == is_leader;
        self.nodes.iter().find(has_role).unwrap()
    }
}

/// An oversized command, response or query result must fail at once instead of being retried until
/// the deadline. If only the response is too large, the error says that the command was applied.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_messages_fail_without_retries() {
    let cluster = TcpCluster::start(real_time::stable_leader_config()).await;
    let config = ClientConfig { command_bytes_max: 16 << 20, ..real_time::client_config() };
    let client = Client::<Talker>::connect(&cluster.addrs, config).await.unwrap();
    client.write((0, String::new())).await.unwrap();

    let error = client.read(Some(TOO_LONG)).await.unwrap_err();
    assert!(matches!(&error, Error::TooLarge(_)), "{error}");
    assert_eq!(OVERSIZED_RESULTS.load(Relaxed), 1, "the query is not retried");

    let error = client.write((0, "x".repeat(2 << 20))).await.unwrap_err();
    assert!(
        matches!(&error, Error::TooLarge(reason) if reason.contains("command_bytes_max")),
        "{error}"
    );

    let error = client.write((TOO_LONG, String::new())).await.unwrap_err();
    assert!(!error.is_definite() && error.to_string().contains("was carried out"), "{error}");
    let forwarded = cluster.find_node(false).handle().write((TOO_LONG, String::new())).await;
    assert_eq!(forwarded, Err(error), "a follower's handle returns the same error");
    let local = cluster.find_node(true).handle().write((TOO_LONG, String::new())).await;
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
async fn node_sending_large_response_is_not_considered_unresponsive() {
    const LONG: usize = 320 << 10;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (dir, node_addr) = (TempDir::new().unwrap(), free_ports(1).remove(0));
    let addrs = [listener.local_addr().unwrap().to_string()];
    let requests = async {
        let node = builder(1, &dir).peers([(1, addrs[0].clone())]).listen(&node_addr);
        let node = node.start().await.unwrap();
        // Each response takes 10 s, which exceeds the attempt timeout.
        let config =
            ClientConfig { attempt_timeout: Duration::from_secs(8), ..real_time::client_config() };
        let client = Client::<Talker>::connect(&addrs, config).await.unwrap();
        assert_eq!(client.read(Some(LONG)).await.map(|it| it.len()), Ok(LONG));
        assert_eq!(client.read_local(Some(LONG)).await.map(|it| it.len()), Ok(LONG));
        let (long, short) = tokio::join!(client.write((LONG, String::new())), client.read(Some(1)));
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

/// Connects a client whose deadline is long enough to wait out an election.
async fn connect_with_long_deadline(addrs: &[String]) -> Client<Talker> {
    Client::connect(addrs, real_time::client_config()).await.unwrap()
}

/// Every original member is replaced by one at a new address. The client must learn the new
/// addresses, or it would be stranded by the next election.
#[tokio::test(flavor = "multi_thread")]
async fn client_survives_replacement_of_all_members() {
    let mut cluster = TcpCluster::start(real_time::cluster_config()).await;
    let client = connect_with_long_deadline(&cluster.addrs).await;
    let empty_command = || (0, String::new());
    client.write(empty_command()).await.unwrap();
    for (id, addr) in (4..).zip(free_ports(3)) {
        let new = builder(id, &cluster.dir).listen(&addr).start().await.unwrap();
        with_retries(async || cluster.nodes[0].add(id, addr.clone()).await).await;
        with_retries(async || new.remove(id - 3).await).await;
        cluster.nodes.remove(0).shutdown().await;
        cluster.nodes.push(new);
        client.write(empty_command()).await.unwrap();
    }
    let mut leader_index = None;
    eventually("a leader", || {
        leader_index = cluster.nodes.iter().position(|node| node.status().role == Role::Leader);
        leader_index.is_some()
    })
    .await;
    cluster.nodes.remove(leader_index.unwrap()).shutdown().await;
    client.write(empty_command()).await.unwrap();
    assert_eq!(client.read(None).await.unwrap(), "5");
}

/// A client rejects an address list that spans two clusters with the default name, but follows its
/// own cluster when that is restored from a backup at the same address.
#[tokio::test(flavor = "multi_thread")]
async fn client_rejects_mixed_clusters_but_follows_restored_cluster() {
    let (dirs, addrs) = ([(); 3].map(|()| TempDir::new().unwrap()), free_ports(2));
    let single_node = |dir: usize, addr: &String| builder(1, &dirs[dir]).peers([(1, addr.clone())]);
    let first = single_node(0, &addrs[0]).start().await.unwrap();
    let second = single_node(1, &addrs[1]).start().await.unwrap();
    for node in [&first, &second] {
        with_retries(async || node.handle().read(None).await).await;
    }
    let empty_command = || (0, String::new());
    let error = connect_with_long_deadline(&addrs).await.write(empty_command()).await.unwrap_err();
    let message = error.to_string();
    assert!(
        matches!(error, Error::Refused(_)) && addrs.iter().all(|a| message.contains(a)),
        "{message}"
    );
    assert_eq!(first.handle().read(None).await.unwrap(), "0");
    assert_eq!(second.handle().read(None).await.unwrap(), "0");

    let client = connect_with_long_deadline(&addrs[..1]).await;
    client.write(empty_command()).await.unwrap();
    let backup = dirs[0].path().join("backup");
    client.backup(&backup, |_, _| {}).await.unwrap();
    first.shutdown().await;
    let restored = single_node(2, &addrs[0]).restore(&backup).start().await.unwrap();
    client.write(empty_command()).await.unwrap();
    assert_eq!(restored.handle().read(None).await.unwrap(), "2");
}

/// With a wrong cluster name or an invalid address, the error tells the user what to correct.
#[tokio::test(flavor = "multi_thread")]
async fn every_request_reports_client_misconfiguration() {
    let (dir, addrs) = (TempDir::new().unwrap(), free_ports(1));
    let node = builder(1, &dir).peers([(1, addrs[0].clone())]).start().await.unwrap();
    with_retries(async || node.handle().read(None).await).await;
    let config = || ClientConfig { cluster: "shop".into(), ..ClientConfig::default() };
    let client = Client::<Talker>::connect(&addrs, config()).await.unwrap();
    let admin = AdminClient::connect(&addrs, "shop").unwrap();
    let copy = dir.path().join("copy");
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
        let cause = r#"this is cluster "sixbells", not "shop""#;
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
