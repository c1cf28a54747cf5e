//! Client tests on a scripted network with paused time.
//!
//! [`MockNetwork`] is a mock transport that records every request and lets a script decide its
//! fate. All addresses share one real [`Applier`], so commands are subject to the real session and
//! deduplication rules. There are no elections and no replication; `cluster` tests the client
//! against real nodes.

mod cluster;
mod discovery;
mod outages;
mod writes;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use super::{Client, ClientConfig};
use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::{Proposal, ProposalKind},
        test_machine::Sum,
    },
    encoding::{codec, payload::Encoding},
    error::{Error, ErrorCode, StartError},
    machine::erased::TypedMachine,
    runtime::{AsyncRuntime, BoxFuture, Instant, TokioRuntime, sync::Mutex},
    status::strong::{Role, Status},
    transport::{
        Kind, Lane, Message, Peer, RpcError, Service, Transport, cluster_ids_compatible, rpc,
        versioned,
    },
};

/// What the mock network does with a request.
#[derive(Clone, Debug)]
enum MockAction {
    /// Executes it and responds after 1 ms.
    Serve,
    /// Like `Serve`, but first evicts all existing sessions.
    EvictSessions,
    /// Executes it, then breaks the connection before responding.
    LoseReply,
    /// Never executes it and never responds.
    Hang,
    /// Executes it and responds after this delay.
    Delay(Duration),
    /// No node listens at the address.
    NotSent,
    /// The node is at its connection limit.
    Full,
    /// Responds with this error after 1 ms, without executing the request.
    Fail(Error),
}

/// A recorded request.
#[derive(Clone, Debug, PartialEq)]
struct SentRequest {
    /// Its zero-based position among all recorded requests.
    index: usize,
    at: Duration,
    to: String,
    kind: Kind,
    request: u128,
    /// The session ID, sequence number and floor, for a command in a session.
    sequence: Option<(u64, u64, u64)>,
    /// Whether it opens a session.
    opens_session: bool,
    timeout: Duration,
}

type MockScript = Box<dyn FnMut(&SentRequest) -> MockAction + Send>;

struct MockNetwork {
    start: <TokioRuntime as AsyncRuntime>::Instant,
    inner: Mutex<MockNetworkState>,
}

struct MockNetworkState {
    script: MockScript,
    sent: Vec<SentRequest>,
    applier: Applier,
    applied: u64,
    /// The cluster ID and status by address, for tests that override the defaults.
    nodes: BTreeMap<String, (u64, Status)>,
    /// Until this time, the transport reports incoming bytes, as if large responses were arriving.
    receiving_until: Duration,
}

impl MockNetwork {
    fn new(script: impl FnMut(&SentRequest) -> MockAction + Send + 'static) -> Arc<Self> {
        let applier = Applier::new(TypedMachine::<Sum>::boxed());
        let (script, sent, nodes) = (Box::new(script), Vec::new(), BTreeMap::new());
        let inner =
            MockNetworkState { script, sent, applier, applied: 0, nodes, receiving_until: ms(0) };
        let start = <TokioRuntime as AsyncRuntime>::Instant::now();
        Arc::new(Self { start, inner: Mutex::new(inner) })
    }

    /// Returns a client for nodes `a`, `b` and `c` that skips discovery.
    fn client(self: &Arc<Self>) -> Client<Sum> {
        self.client_with(ClientConfig::default())
    }

    fn client_with(self: &Arc<Self>, config: ClientConfig) -> Client<Sum> {
        let client = Client::with_transport::<TokioRuntime>(self.clone(), ["a", "b", "c"], config);
        let client = client.unwrap();
        client.backend.assume_encoding(Encoding::Bincode);
        client
    }

    fn sent(&self) -> Vec<SentRequest> {
        self.inner.lock().sent.clone()
    }

    /// Returns the destinations of all requests after the first `n`.
    fn destinations_since(&self, n: usize) -> Vec<String> {
        self.sent().into_iter().skip(n).map(|sent| sent.to).collect()
    }

    fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }
}

impl MockNetworkState {
    fn apply(&mut self, proposal: &Proposal) -> Outcome {
        self.applied += 1;
        self.applier.apply(self.applied, proposal).unwrap()
    }

    fn serve(&mut self, to: &str, message: &Message) -> Message {
        let id = message.request;
        match message.kind {
            Kind::Propose => {
                let proposal = Proposal::from_bytes(message.body.clone()).unwrap();
                rpc::reply(id, &Ok(self.apply(&proposal)))
            }
            Kind::Read | Kind::ReadLocal => {
                let answer = self.applier.query(&message.body).unwrap();
                rpc::reply(id, &Ok(answer))
            }
            Kind::Status => {
                let known = self.nodes.get(to).map(|(_, status)| status.clone());
                versioned::reply(id, &Ok(known.unwrap_or_else(|| status(to))))
            }
            other => panic!("a client sent {other:?}"),
        }
    }
}

/// Returns a node's default status. Node 1 is at `a`, node 2 at `b`, and so on.
fn status(addr: &str) -> Status {
    Status {
        cluster: "sixbells".into(),
        id: u64::from(addr.as_bytes()[0] - b'a') + 1,
        role: Role::Follower,
        leader: None,
        term: 1,
        last_log_index: None,
        committed: None,
        applied: None,
        snapshot: None,
        purged: None,
        voters: BTreeMap::default(),
        learners: BTreeMap::default(),
        readers: [].into(),
        lag: BTreeMap::default(),
        apply_lag: [].into(),
        running_release: None,
        snapshot_release: None,
        quorum_ack_age_ms: None,
        sessions: 0,
        idempotency_keys: 0,
        duplicates: 0,
        agreed: None,
        fault: None,
        warnings: Vec::new(),
        encoding: Some(Encoding::Bincode),
        release: 0,
        restoring: None,
        time: None,
    }
}

fn redirect_to(node: u64, addr: &str) -> MockAction {
    MockAction::Fail(Error::NotLeader { leader: Some((node, addr.to_owned())) })
}

fn no_leader() -> MockAction {
    MockAction::Fail(Error::NotLeader { leader: None })
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

impl fmt::Debug for MockNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Net")
    }
}

impl Transport for MockNetwork {
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        assert_eq!(lane, Lane::Client);
        if !cluster_ids_compatible(cluster, self.cluster_of(to)) {
            let reason = ErrorCode::OtherCluster.with_message("it belongs to another cluster");
            return Box::pin(async { Err(RpcError::not_sent(to, reason)) });
        }
        // The scripts treat a forwarded command like a direct one.
        let request = match (request.kind, codec::decode(&request.body)) {
            (Kind::Admin, Ok(rpc::AdminRequest::Forward { proposal })) => {
                Message { kind: Kind::Propose, body: proposal, ..request }
            }
            _ => request,
        };
        let (action, reply) = {
            let inner = &mut *self.inner.lock();
            let proposal = (request.kind == Kind::Propose)
                .then(|| Proposal::from_bytes(request.body.clone()).unwrap());
            let origin = proposal.as_ref().map(Proposal::kind);
            let sent = SentRequest {
                index: inner.sent.len(),
                at: self.elapsed(),
                to: to.addr.clone(),
                kind: request.kind,
                request: request.request,
                sequence: match origin {
                    Some(ProposalKind::Session {
                        session_id: session,
                        sequence,
                        retry_floor: floor,
                    }) => Some((session, sequence, floor)),
                    _ => None,
                },
                opens_session: matches!(origin, Some(ProposalKind::OpenSession { .. })),
                timeout,
            };
            let action = (inner.script)(&sent);
            inner.sent.push(sent);
            if matches!(action, MockAction::EvictSessions) {
                inner.apply(&Proposal::new(0, ProposalKind::OpenSession { sessions_max: 1 }, &[]));
            }
            let reply = match &action {
                MockAction::Serve
                | MockAction::EvictSessions
                | MockAction::LoseReply
                | MockAction::Delay(_) => Some(inner.serve(&to.addr, &request)),
                MockAction::Fail(error) => {
                    Some(rpc::reply::<()>(request.request, &Err(error.clone())))
                }
                MockAction::Hang | MockAction::NotSent | MockAction::Full => None,
            };
            (action, reply)
        };
        let reason = "scripted";
        Box::pin(async move {
            match (action, reply) {
                (
                    MockAction::Serve | MockAction::EvictSessions | MockAction::Fail(_),
                    Some(reply),
                ) if timeout > ms(1) => {
                    TokioRuntime::sleep(ms(1)).await;
                    Ok(reply)
                }
                (MockAction::Delay(time), Some(reply)) if timeout > time => {
                    TokioRuntime::sleep(time).await;
                    Ok(reply)
                }
                (MockAction::NotSent, _) => Err(RpcError::not_sent(to, reason.into())),
                (MockAction::Full, _) => Err(RpcError::not_sent(
                    to,
                    ErrorCode::Full.with_message("too many connections"),
                )),
                (MockAction::LoseReply, _) => Err(RpcError::lost(to, reason)),
                _ => {
                    TokioRuntime::sleep(timeout).await;
                    Err(RpcError::lost(to, reason))
                }
            }
        })
    }

    fn cluster_of(&self, node: &Peer) -> u64 {
        self.inner.lock().nodes.get(&node.addr).map_or(0, |(cluster, _)| *cluster)
    }

    fn recv_progress(&self, _node: &Peer) -> u64 {
        self.elapsed().min(self.inner.lock().receiving_until).as_millis().try_into().unwrap()
    }

    fn listen(&self, _service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async { panic!("a client does not listen") })
    }

    fn close(&self) {}
}
