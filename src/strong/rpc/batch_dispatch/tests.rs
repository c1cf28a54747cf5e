//! Tests of batched requests against real nodes with an in-memory network and disks.

use std::{
    assert_matches,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::*;
use crate::{
    Config, Encoding, Environment, Node, Role, StateMachine,
    command::{applier::Outcome, batch::ProposalBatch, proposal::ProposalKind, test_machine::Sum},
    encoding::codec,
    error::Error,
    runtime::{AsyncRuntime, BoxFuture, TokioRuntime, sync::Mutex},
    storage::{LogStore, MemoryDisk, MemoryLog, Record},
    transport::{
        Lane, Message, Peer, RpcError, Service, Transport, memory::MemoryNetwork, rpc,
        wrapper::Wrapper,
    },
    types::ids::LogId,
};

/// A transport wrapper that counts RPCs on [`Lane::Control`].
struct SpyTransport {
    inner: Arc<dyn Transport>,
    spy: Arc<ServiceSpy>,
}

#[derive(Default)]
struct ServiceSpy {
    service: OnceLock<Arc<dyn Service>>,
    control_rpcs: AtomicUsize,
}

impl ServiceSpy {
    async fn serve(&self, requests: impl IntoIterator<Item = Request>) {
        self.service.get().unwrap().serve_batch(requests.into_iter().collect()).await;
    }
}

impl std::fmt::Debug for SpyTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Wrapper for SpyTransport {
    fn inner(&self) -> &dyn Transport {
        &*self.inner
    }

    fn on_call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        if lane == Lane::Control {
            self.spy.control_rpcs.fetch_add(1, Ordering::Relaxed);
        }
        self.inner.call(cluster, to, lane, request, timeout)
    }
}

async fn start<S: StateMachine>(
    (id, size): (u64, u64),
    network: &MemoryNetwork,
    log: MemoryLog,
    disk: MemoryDisk,
) -> (Node<S>, Arc<ServiceSpy>) {
    let spy = Arc::new(ServiceSpy::default());
    let transport_network = network.clone();
    let transport_spy = spy.clone();
    let environment = Environment {
        disk: Arc::new(disk),
        log: Arc::new(log),
        transport: Box::new(move |identity| {
            let inner = transport_network.node::<TokioRuntime>(format!("n{id}"), identity);
            Arc::new(SpyTransport { inner, spy: transport_spy })
        }),
    };
    let peers = (1..=size).map(|id| (id, format!("n{id}")));
    let builder = Node::<S>::builder(id).peers(peers).config(Config::default());
    let node = builder.start_on(environment).await.unwrap();
    spy.service.get_or_init(|| network.service_at(&format!("n{id}")));
    (node, spy)
}

async fn start_single_node<S: StateMachine>() -> (Node<S>, Arc<ServiceSpy>) {
    start((1, 1), &MemoryNetwork::default(), MemoryLog::new(), MemoryDisk::default()).await
}

/// Starts a three-node cluster. The leader is the first element.
async fn start_three_nodes(network: &MemoryNetwork) -> Vec<(Node<Sum>, Arc<ServiceSpy>)> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start((id, 3), network, MemoryLog::new(), MemoryDisk::default()).await);
    }
    nodes[0].0.handle().write(0).await.unwrap();
    nodes.sort_by_key(|(node, _)| node.status().role != Role::Leader);
    assert_eq!(nodes[0].0.status().role, Role::Leader);
    nodes
}

async fn shutdown_all(nodes: Vec<(Node<Sum>, Arc<ServiceSpy>)>) {
    for (node, _) in nodes {
        node.shutdown().await;
    }
}

fn add_proposal(id: u128, n: u64) -> Bytes {
    let key = id.to_le_bytes();
    let origin = ProposalKind::Keyed { key: &key, keys_max: u64::MAX };
    Proposal::new(id, origin, &codec::encode(&n)).bytes().clone()
}

type Replies = Arc<Mutex<Vec<(u128, Result<Outcome, Error>)>>>;

fn write_request(
    kind: Kind,
    (id, body): (u128, Bytes),
    timeout_ms: u64,
    replies: &Replies,
) -> Request {
    let replies = replies.clone();
    Request {
        message: Message { kind, request: id, body },
        remaining: Duration::from_millis(timeout_ms),
        answer: Box::new(move |reply| {
            replies.lock().push((reply.request, rpc::read_reply(&reply)));
        }),
    }
}

fn sum(n: u64) -> Result<Outcome, Error> {
    Ok(Outcome::Response(codec::encode(&n).into()))
}

fn sorted(replies: &Replies) -> Vec<(u128, Result<Outcome, Error>)> {
    let mut replies = replies.lock().clone();
    replies.sort_by_key(|(id, _)| *id);
    replies
}

/// A malformed or expired request is rejected without affecting the rest of its batch.
#[tokio::test(start_paused = true)]
async fn batched_proposals_fail_independently() {
    let (node, spy) = start_single_node::<Sum>().await;
    node.handle().read(()).await.unwrap();
    let replies = Replies::default();
    let bodies = [
        add_proposal(1, 10),
        Bytes::from_static(b"garbage"),
        add_proposal(3, 5),
        add_proposal(4, 1),
        add_proposal(1, 10),
    ];
    let requests = (1..).zip(bodies).map(|(id, body)| {
        write_request(Kind::Propose, (id, body), if id == 4 { 0 } else { 5_000 }, &replies)
    });
    spy.serve(requests).await;
    let replies = sorted(&replies);
    assert_eq!(replies.len(), 5);
    assert_eq!((&replies[0].1, &replies[2].1), (&sum(10), &sum(15)));
    assert_matches!(replies[1].1, Err(Error::Refused(_)), "{:?}", replies[1]);
    assert_matches!(replies[3].1, Err(Error::Overloaded(_)), "{:?}", replies[3]);
    assert_eq!(replies[4].1, sum(10), "a duplicate within a batch is applied once");
    assert_eq!(node.handle().read(()).await, Ok(15));
    node.shutdown().await;
}

/// A partitioned leader returns `Unknown` to each caller at that caller's own deadline. A caller
/// with a later deadline still gets the outcome.
#[tokio::test(start_paused = true)]
async fn batched_proposals_keep_their_own_deadlines() {
    let network = MemoryNetwork::default();
    let nodes = start_three_nodes(&network).await;
    let replies = Replies::default();
    network.isolate(&format!("n{}", nodes[0].0.status().id), &["n1", "n2", "n3"]);
    let requests = [(1, 50), (2, 8_000)]
        .map(|(id, ms)| write_request(Kind::Propose, (id, add_proposal(id, 1)), ms, &replies));
    let serve = async {
        nodes[0].1.serve(requests).await;
    };
    let heal = async {
        // Shorter than the lease, so that the node is still the leader when the partition heals.
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        let early = sorted(&replies);
        assert_matches!(early[..], [(1, Err(Error::Unknown(_)))], "{early:?}");
        network.heal();
    };
    tokio::join!(serve, heal);
    assert_eq!(sorted(&replies)[1], (2, sum(2)), "both were applied");
    shutdown_all(nodes).await;
}

/// A partitioned leader has an in-flight batch that never commits. Once its lease expires,
/// proposals queued after that batch must fail with `NotLeader` rather than time out as `Unknown`.
#[tokio::test(start_paused = true)]
async fn queued_proposals_are_rejected_after_lease_expires() {
    let network = MemoryNetwork::default();
    let nodes = start_three_nodes(&network).await;
    network.isolate(&format!("n{}", nodes[0].0.status().id), &["n1", "n2", "n3"]);
    let replies = Replies::default();
    let request = |id| [write_request(Kind::Propose, (id, add_proposal(id, 1)), 60_000, &replies)];
    let late = async {
        TokioRuntime::sleep(Duration::from_millis(700)).await;
        let started = <TokioRuntime as AsyncRuntime>::Instant::now();
        // The batch delay has already elapsed for the first request. For the second, only the timer
        // can wake the propose loop.
        let queued = async {
            nodes[0].1.serve(request(3)).await;
            nodes[0].1.serve(request(4)).await;
        };
        TokioRuntime::timeout(Duration::from_secs(2), queued).await.expect("the requests hung");
        for (_, result) in sorted(&replies) {
            assert_matches!(result, Err(Error::NotLeader { .. }));
        }
        assert_eq!(replies.lock().len(), 2);
        assert!(started.elapsed() < Duration::from_millis(20), "the rejection must be prompt");
        network.heal();
    };
    let second = async {
        // Wait, so that this request goes into a second batch.
        TokioRuntime::sleep(Duration::from_millis(10)).await;
        nodes[0].1.serve(request(2)).await;
    };
    tokio::join!(nodes[0].1.serve(request(1)), second, late);
    shutdown_all(nodes).await;
}

fn read_request(id: u128, body: Vec<u8>, timeout_ms: u64, replies: &ReadReplies) -> Request {
    let replies = replies.clone();
    Request {
        message: Message { kind: Kind::Read, request: id, body: body.into() },
        remaining: Duration::from_millis(timeout_ms),
        answer: Box::new(move |reply| {
            replies.lock().push((reply.request, rpc::read_reply(&reply)));
        }),
    }
}

type ReadReplies = Arc<Mutex<Vec<(u128, Result<Bytes, Error>)>>>;

/// One heartbeat round confirms leadership for the whole batch. An oversized query is rejected
/// individually.
#[tokio::test(start_paused = true)]
async fn batched_reads_share_one_read_index() {
    let network = MemoryNetwork::default();
    let nodes = start_three_nodes(&network).await;
    nodes[0].0.handle().write(3).await.unwrap();
    let (spy, replies) = (&nodes[0].1, ReadReplies::default());
    let before = spy.control_rpcs.load(Ordering::Relaxed);
    let body = |id| if id == 7 { vec![0; 2 << 20] } else { Vec::new() };
    spy.serve((0..40).map(|id| read_request(id, body(id), 5_000, &replies))).await;
    let rpcs = spy.control_rpcs.load(Ordering::Relaxed) - before;
    assert!((2..=4).contains(&rpcs), "{rpcs} messages for 40 reads");
    let replies = std::mem::take(&mut *replies.lock());
    assert_eq!(replies.len(), 40);
    for (id, answer) in replies {
        match answer {
            Err(Error::TooLarge(_)) => assert_eq!(id, 7),
            answer => assert_eq!(answer, Ok(codec::encode(&3_u64).into()), "{id}"),
        }
    }
    shutdown_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn batched_reads_keep_their_own_deadlines() {
    let network = MemoryNetwork::default();
    let nodes = start_three_nodes(&network).await;
    network.isolate(&format!("n{}", nodes[0].0.status().id), &["n1", "n2", "n3"]);
    let replies = ReadReplies::default();
    let reads = [(1, 20), (2, 200)].map(|(id, ms)| read_request(id, Vec::new(), ms, &replies));
    let early = async {
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        let replies = replies.lock().clone();
        assert_matches!(replies[..], [(1, Err(Error::NotLeader { .. }))], "{replies:?}");
    };
    tokio::join!(nodes[0].1.serve(reads), early);
    assert_eq!(replies.lock().len(), 2);
    shutdown_all(nodes).await;
}

/// A state machine that panics on the query 13.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Touchy;

impl StateMachine for Touchy {
    const ENCODING: Encoding = Encoding::Bincode;

    type Command = ();
    type Response = ();
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, (): ()) {}

    fn query(&self, n: u64) -> u64 {
        assert_ne!(n, 13, "on purpose");
        n
    }
}

/// The client of a panicking query gets an error instead of waiting until its deadline.
#[tokio::test(start_paused = true)]
async fn panicking_query_does_not_affect_its_batch() {
    let (node, spy) = start_single_node::<Touchy>().await;
    node.handle().write(()).await.unwrap();
    let replies = ReadReplies::default();
    let requests =
        (10..16).map(|n: u64| read_request(n.into(), codec::encode(&n), 5_000, &replies));
    spy.serve(requests).await;
    let replied_ids: Vec<u128> = replies.lock().iter().map(|(id, _)| *id).collect();
    assert_eq!(replied_ids, [10, 11, 12, 13, 14, 15]);
    let result = node.handle().read(13).await;
    assert_matches!(&result, Err(Error::Refused(message)) if message.text.contains("on purpose"));
    node.shutdown().await;
}

/// If the second command of an entry is undecodable, the first has already been applied. No query
/// may observe that intermediate state.
#[tokio::test(start_paused = true)]
async fn partly_applied_entry_is_never_visible() {
    let network = MemoryNetwork::default();
    let (log, disk) = (MemoryLog::new(), MemoryDisk::default());
    let (node, _) = start::<Sum>((1, 1), &network, log.clone(), disk.clone()).await;
    node.handle().write(3).await.unwrap();
    node.shutdown().await;
    let last = log.state().last.unwrap();
    let origin = |key| ProposalKind::Keyed { key, keys_max: 9 };
    let good = Proposal::new(1, origin(b"a"), &codec::encode(&1_u64));
    let bad = Proposal::new(2, origin(b"b"), b"not a u64");
    let id = LogId { index: last.index + 1, ..last };
    let payload = ProposalBatch::new(&[&good, &bad], None).bytes().clone();
    let (log, network) = (log.crash(), MemoryNetwork::default());
    log.append(vec![Record { id, payload }], Box::new(|written| written.unwrap()));
    let (node, _) = start::<Sum>((1, 1), &network, log, disk).await;
    let reason = node.stopped().await;
    assert!(reason.contains(&format!("log entry {id}")), "{reason}");
    let result = node.handle().read_local(()).await;
    assert_matches!(result, Err(Error::Stopped(_)));
}
