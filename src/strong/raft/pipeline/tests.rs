//! Tests of the replication pipeline, using a transport whose replies the test controls.

use std::{collections::VecDeque, sync::Arc};

use futures_util::stream;
use openraft::{EntryPayload, network::RaftNetworkFactory};
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::{
    command::{
        batch::ProposalBatch,
        proposal::{Proposal, ProposalKind},
    },
    encoding::codec,
    error::{Error, StartError},
    runtime::{AsyncRuntime, TokioRuntime, sync::Mutex},
    status::strong::Member,
    storage::{ClusterMeta, MemoryDisk, MemoryLog, Peers},
    strong::raft::{
        network::RaftClientFactory, tests::storage_suite::empty_store, types::log_id_to_raft,
    },
    transport::{Lane, Message, Peer, RpcError, Service, Transport, rpc},
    types::ids::LogId,
};

type AppendResponder = oneshot::Sender<AppendReply<TokioRuntime>>;

/// A transport that holds each RPC until the test responds to it.
#[derive(Debug, Default)]
struct ManualTransport(Mutex<VecDeque<(Request<TokioRuntime>, AppendResponder)>>);

impl Transport for ManualTransport {
    fn call<'a>(
        &'a self,
        _cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        assert_eq!(lane, Lane::Log);
        let (responder, response) = oneshot::channel();
        self.0.lock().push_back((codec::decode(&request.body).unwrap(), responder));
        Box::pin(async move {
            let lost = |_| RpcError::lost(to, "dropped");
            Ok(rpc::reply(0, &Ok::<_, Error>(response.await.map_err(lost)?)))
        })
    }

    fn listen(&self, _service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async { Ok(()) })
    }

    fn close(&self) {}
}

impl ManualTransport {
    fn in_flight(&self) -> Vec<u64> {
        self.0.lock().iter().map(|(request, _)| last_index(request)).collect()
    }

    fn respond(&self, at: usize, response: AppendReply<TokioRuntime>) {
        let (_, responder) = self.0.lock().remove(at).unwrap();
        let _closed = responder.send(response);
    }
}

fn id(index: u64) -> LogIdOf<TypeConfig<TokioRuntime>> {
    log_id_to_raft::<TokioRuntime>(LogId { term: 1, index })
}

fn batch(bytes: usize) -> ProposalBatch {
    let origin = ProposalKind::Session { session_id: 1, sequence: 1, retry_floor: 0 };
    ProposalBatch::new(&[&Proposal::new(1, origin, &vec![0; bytes])], None)
}

/// Builds a request with `count` entries after `prev`, and `prev` as its commit index.
fn request(prev: u64, count: u64) -> Request<TokioRuntime> {
    let entry = |index| {
        let payload = EntryPayload::Normal(batch(8));
        openraft::Entry { log_id: id(index), payload }
    };
    AppendEntriesRequest {
        vote: openraft::impls::Vote::new(1, 1),
        prev_log_id: Some(id(prev)),
        entries: (prev + 1..=prev + count).map(entry).collect(),
        leader_commit: Some(id(prev)),
    }
}

fn last_index(request: &Request<TokioRuntime>) -> u64 {
    let entry = request.entries.last().map(|entry| entry.log_id.index);
    entry.unwrap_or_else(|| request.prev_log_id.as_ref().unwrap().index)
}

/// Reduces a pipeline result to the follower's match index.
fn match_index(outcome: Option<AppendOutcome<TokioRuntime>>) -> Result<u64, String> {
    match outcome {
        Some(Ok(Ok(matching))) => Ok(matching.unwrap().index),
        Some(Ok(Err(rejection))) => Err(rejection.to_string()),
        Some(Err(error)) => Err(error.to_string()),
        None => Err("the end".into()),
    }
}

struct PipelineHarness {
    transport: Arc<ManualTransport>,
    requests: mpsc::UnboundedSender<Request<TokioRuntime>>,
    outcomes: mpsc::UnboundedReceiver<Result<u64, String>>,
}

async fn peer_client(transport: &Arc<ManualTransport>) -> RaftPeerClient<TokioRuntime> {
    let cluster_meta =
        ClusterMeta::open::<TokioRuntime>(Arc::new(MemoryDisk::default()), Peers::new(), None);
    let (config, cluster_meta) = (Arc::<Config>::default(), Arc::new(cluster_meta.await.unwrap()));
    let store = empty_store(Arc::new(MemoryLog::new()));
    let mut factory = RaftClientFactory::<TokioRuntime>::new(
        1,
        transport.clone(),
        config,
        cluster_meta,
        Arc::default(),
        &store,
    );
    let member = Member { addr: "n2".into(), disk: 2 };
    factory.new_client(2, &member).await
}

async fn start_pipeline() -> PipelineHarness {
    let transport = Arc::new(ManualTransport::default());
    let client = peer_client(&transport).await;
    let (requests, receiver) = mpsc::unbounded_channel();
    let (sender, outcomes) = mpsc::unbounded_channel();
    TokioRuntime::spawn(async move {
        let input = Box::pin(stream::unfold(receiver, |mut receiver| async move {
            Some((receiver.recv().await?, receiver))
        }));
        let mut outcomes = ReplicationPipeline::new(&client, input);
        outcomes.commit_update_delay = DELAY;
        loop {
            let result = match_index(outcomes.next().await);
            let ended = result.as_ref().is_err_and(|message| message == "the end");
            if sender.send(result).is_err() || ended {
                return;
            }
        }
    });
    PipelineHarness { transport, requests, outcomes }
}

/// The commit update delay in these tests, well above the timer resolution of 1 ms.
const DELAY: Duration = Duration::from_millis(100);

async fn let_pipeline_run() {
    TokioRuntime::sleep(DELAY / 10).await;
}

#[tokio::test(start_paused = true)]
async fn appends_are_pipelined_and_results_stay_ordered() {
    let mut harness = start_pipeline().await;
    for prev in 0..20 {
        harness.requests.send(request(prev, 1)).unwrap();
    }
    let_pipeline_run().await;
    assert_eq!(
        harness.transport.in_flight(),
        (1..=SERIAL_IN_FLIGHT_MAX as u64).collect::<Vec<_>>()
    );
    // The second reply arrives first, and must wait for the first.
    harness.transport.respond(1, AppendReply::Success);
    let_pipeline_run().await;
    assert!(harness.outcomes.try_recv().is_err());
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(1)));
    assert_eq!(harness.outcomes.recv().await, Some(Ok(2)));
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight().last(), Some(&10), "two more were sent");
}

#[tokio::test(start_paused = true)]
async fn commit_update_waits_briefly_for_entries() {
    let mut harness = start_pipeline().await;
    harness.requests.send(request(1, 0)).unwrap();
    let_pipeline_run().await;
    assert!(harness.transport.in_flight().is_empty());
    harness.requests.send(request(1, 2)).unwrap();
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight(), [3], "one message for both");
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(3)));

    harness.requests.send(request(3, 0)).unwrap();
    TokioRuntime::sleep(DELAY / 2).await;
    harness.requests.send(request(3, 0)).unwrap();
    assert!(harness.transport.in_flight().is_empty());
    TokioRuntime::sleep(DELAY * 3 / 4).await;
    assert_eq!(harness.transport.in_flight(), [3], "the delay runs from the first update");
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(3)));
    // A replication probe is also an empty request, and the input ends after it.
    harness.requests.send(request(3, 0)).unwrap();
    drop(harness.requests);
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight(), [3]);
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(3)));
    assert_eq!(harness.outcomes.recv().await, Some(Err("the end".into())));
}

/// Deferred requests share one timer. A timer that was set for a superseded request must not
/// shorten a later request's delay.
#[tokio::test(start_paused = true)]
async fn each_commit_update_gets_full_delay() {
    let mut harness = start_pipeline().await;
    harness.requests.send(request(1, 0)).unwrap();
    TokioRuntime::sleep(DELAY / 2).await;
    harness.requests.send(request(1, 1)).unwrap();
    let_pipeline_run().await;
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(2)));
    harness.requests.send(request(2, 0)).unwrap();
    TokioRuntime::sleep(DELAY * 3 / 4).await;
    assert!(harness.transport.in_flight().is_empty(), "the first wait would be over");
    TokioRuntime::sleep(DELAY / 2).await;
    assert_eq!(harness.transport.in_flight(), [2]);
}

#[tokio::test(start_paused = true)]
async fn commit_update_does_not_delay_a_reply() {
    let mut harness = start_pipeline().await;
    harness.requests.send(request(0, 2)).unwrap();
    harness.requests.send(request(2, 0)).unwrap();
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight(), [2], "the commit update is deferred");
    harness.transport.respond(0, AppendReply::Success);
    let_pipeline_run().await;
    assert_eq!(harness.outcomes.try_recv(), Ok(Ok(2)));
}

/// Replies after a failure do not count: the follower has a gap in its log, or another leader.
#[tokio::test(start_paused = true)]
async fn stream_ends_at_first_failure() {
    let failures = [
        AppendReply::Conflict { log_end: None },
        AppendReply::HigherVote(openraft::impls::Vote::new(2, 3)),
        AppendReply::PartialSuccess(Some(id(1))),
    ];
    for failure in failures.map(Some).into_iter().chain([None]) {
        let partial = matches!(failure, Some(AppendReply::PartialSuccess(_)));
        let mut harness = start_pipeline().await;
        for prev in [0, 2, 4] {
            harness.requests.send(request(prev, 2)).unwrap();
        }
        let_pipeline_run().await;
        harness.transport.respond(1, AppendReply::Success);
        match failure {
            Some(failure) => harness.transport.respond(0, failure),
            None => drop(harness.transport.0.lock().pop_front()),
        }
        let first = harness.outcomes.recv().await.unwrap();
        assert_eq!(first.is_ok(), partial, "{first:?}");
        assert_eq!(harness.outcomes.recv().await, Some(Err("the end".into())));
        assert_eq!(harness.outcomes.recv().await, None);
    }
}

/// A lagging follower must not make the leader load its whole log into memory.
#[tokio::test(start_paused = true)]
async fn bytes_in_flight_are_bounded() {
    let mut harness = start_pipeline().await;
    let large = |prev: u64| {
        let mut request = request(prev, 1);
        request.entries[0].payload = EntryPayload::Normal(batch(768 << 10));
        request
    };
    for prev in 0..5 {
        harness.requests.send(large(prev)).unwrap();
    }
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight(), [1, 2], "1 MiB is reached with the second");
    // A slow reply does not raise the limit.
    TokioRuntime::sleep(Duration::from_secs(1)).await;
    harness.transport.respond(0, AppendReply::Success);
    assert_eq!(harness.outcomes.recv().await, Some(Ok(1)));
    let_pipeline_run().await;
    assert_eq!(harness.transport.in_flight(), [2, 3]);
}

#[test]
fn byte_limit_follows_throughput_within_bounds() {
    let limit_mib = |mib: u64, millis| {
        let delivery = Delivery { bytes: mib << 20, elapsed: Duration::from_millis(millis) };
        in_flight_bytes_max(&Config::default(), delivery) >> 20
    };
    assert_eq!([limit_mib(1, 80), limit_mib(4, 80), limit_mib(16, 80)], [4, 16, 16]);
    assert_eq!([limit_mib(16, 1_000), limit_mib(1, 1_000)], [8, 1]);
}

/// When a silence ends, its waiters are woken one moment after a new request could already pass.
#[tokio::test(start_paused = true)]
async fn no_request_follows_one_that_waits_out_a_silence() {
    let transport = Arc::new(ManualTransport::default());
    let client = peer_client(&transport).await;
    let silence = &client.shared.store.shared.leader_silence;
    let input = stream::iter([request(0, 1), request(1, 1)]);
    let mut outcomes = ReplicationPipeline::new(&client, input);

    silence.start(1);
    assert!(outcomes.next().now_or_never().is_none());
    assert!(transport.in_flight().is_empty());

    silence.end();
    assert!(outcomes.next().now_or_never().is_none());
    assert_eq!(transport.in_flight(), [1]);
    transport.respond(0, AppendReply::Success);
    assert_eq!(match_index(outcomes.next().await), Ok(1));
    assert!(outcomes.next().await.is_none(), "openraft sends the rest in a new stream");
}
