//! Tests request batching on a single node with an in-memory network and disk.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;

use super::*;
use crate::{
    Config, StateMachine,
    command::proposal::ProposalKind,
    encoding::codec,
    eventual::{
        Eventual,
        requests::tests::{start, start_with},
        rpc::dispatch::EventualService,
        types::HlcTimestamp,
    },
    runtime::{TokioRuntime, sync::Mutex},
    status::eventual::ReplicaId,
    transport::{Kind, Message, Service},
};

type BatchResponses = Vec<(u128, Result<DecodedWriteResponse, Error>)>;

type SharedBatchResponses = Arc<Mutex<BatchResponses>>;

/// A decoded write response.
type DecodedWriteResponse = (Outcome, Token);

fn add(key: &[u8], n: u64) -> Proposal {
    Proposal::new(1, ProposalKind::Keyed { key, keys_max: 100 }, &codec::encode(&n))
}

fn sum(n: u64) -> Outcome {
    Outcome::Response(codec::encode(&n).into())
}

fn body(token: &Token, proposal: Proposal) -> Bytes {
    codec::encode(&(token, proposal)).into()
}

/// Serves `bodies` as one batch, with request IDs starting at 1. Returns the responses in the order
/// in which they were sent.
async fn serve_batch(eventual: &Arc<Eventual<TokioRuntime>>, bodies: Vec<Bytes>) -> BatchResponses {
    let replies = SharedBatchResponses::default();
    let requests = (1..).zip(bodies).map(|(request, body)| {
        let replies = replies.clone();
        let respond = move |reply: Message| {
            replies.lock().push((reply.request, rpc::read_reply(&reply)));
        };
        let message = Message { kind: Kind::ProposeAfter, request, body };
        Request { message, remaining: Duration::from_secs(2), answer: Box::new(respond) }
    });
    let server = EventualService(eventual.clone());
    assert!(server.is_batchable(Kind::ProposeAfter));
    server.serve_batch(requests.collect()).await;
    std::mem::take(&mut *replies.lock())
}

/// The batch contains a malformed request, a request with an unsatisfied token, and a duplicate.
#[tokio::test(start_paused = true)]
async fn batched_requests_get_individual_results() {
    let eventual = start(Config::default()).await;
    let remote_author = ReplicaId { node: 2, incarnation: 1 };
    let seen = codec::encode(&(vec![(remote_author, 1_u64)], HlcTimestamp(0)));
    let seen: Token = codec::decode(&seen).unwrap();
    let fresh = Token::default();
    let bodies = vec![
        body(&fresh, add(b"a", 10)),
        Bytes::from_static(b"garbage"),
        body(&seen, add(b"b", 5)),
        body(&fresh, add(b"a", 10)),
        body(&fresh, add(b"c", 1)),
    ];
    let replies = serve_batch(&eventual, bodies).await;
    assert_eq!(replies.last().map(|(id, _)| *id), Some(3), "a waiting request delays no others");
    let replies: BTreeMap<_, _> = replies.into_iter().collect();
    let outcomes = [1, 4, 5].map(|id| replies[&id].clone().unwrap().0);
    assert_eq!(outcomes, [sum(10), sum(10), sum(11)]);
    assert_matches!(&replies[&2], Err(Error::Refused(_)), "{replies:?}");
    assert_matches!(&replies[&3], Err(Error::NotYet(_)), "{replies:?}");
    let token = replies[&5].clone().unwrap().1;
    assert_eq!(replies[&1].clone().unwrap().1, token, "the batch shares one token");
    assert_eq!(eventual.reads.token_blocker(&eventual.store.protocol(), &token), None);
    assert_eq!(eventual.reads.read_local(&codec::encode(&())).unwrap(), codec::encode(&11_u64));
    eventual.stop().await;
}

/// If the HLC reaches its ceiling within a batch, the remaining commands must wait, as they would
/// individually, instead of being rejected.
#[tokio::test(start_paused = true)]
async fn batch_waits_at_timestamp_ceiling() {
    let eventual = start(Config::default()).await;
    let ceiling = HlcTimestamp::from_wall_ms(eventual.ctx.wall_clock.now_ms() + 5_000);
    eventual.store.protocol().raise_ceiling(ceiling);
    eventual.store.protocol().observe_timestamp(HlcTimestamp(ceiling.0 - 2));
    let keys = [b"a", b"b", b"c"];
    let bodies = keys.map(|key| body(&Token::default(), add(key, 1))).to_vec();
    for (id, reply) in serve_batch(&eventual, bodies).await {
        assert!(reply.is_ok(), "{id}: {reply:?}");
    }
    assert_eq!(eventual.reads.read_local(&codec::encode(&())).unwrap(), codec::encode(&3_u64));
    eventual.stop().await;
}

/// A new session must not evict a command's session between validation and logging. The client
/// would be told that the command had no effect, although it could take effect in another order.
#[tokio::test(start_paused = true)]
async fn session_open_is_deferred_until_after_batch() {
    let eventual = start(Config { sessions_max: 1, ..Config::default() }).await;
    let open = |request| {
        body(
            &Token::default(),
            Proposal::new(request, ProposalKind::OpenSession { sessions_max: 1 }, &[]),
        )
    };
    let opened = serve_batch(&eventual, vec![open(7)]).await.remove(0).1.unwrap().0;
    let Outcome::Opened(session) = opened else { panic!("{opened:?}") };
    let origin = ProposalKind::Session { session_id: session, sequence: 0, retry_floor: 0 };
    let command = body(&Token::default(), Proposal::new(8, origin, &codec::encode(&5_u64)));
    let replies: BTreeMap<_, _> =
        serve_batch(&eventual, vec![open(9), command]).await.into_iter().collect();
    assert_eq!(replies[&2].clone().unwrap().0, sum(5));
    assert_matches!(&replies[&1], Ok((Outcome::Opened(_), _)), "{replies:?}");
    eventual.stop().await;
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Touchy;

impl StateMachine for Touchy {
    type Command = u64;
    type Response = ();
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, _: u64) {}

    fn query(&self, n: u64) -> u64 {
        assert_ne!(n, 13, "on purpose");
        n
    }
}

/// If a panicking query stopped the node, the client's failover would stop every node in turn.
#[tokio::test(start_paused = true)]
async fn panicking_query_does_not_stop_node() {
    let eventual = start_with::<Touchy>(Config::default()).await;
    let (bad, good) = (codec::encode(&13_u64), codec::encode(&12_u64));
    for result in [eventual.reads.read_local(&bad), eventual.reads.read_stable(&bad)] {
        assert_matches!(&result, Err(Error::Refused(reason)) if reason.text.contains("on purpose"));
    }
    assert_eq!(eventual.reads.read_local(&good).unwrap(), good);
    eventual.stop().await;
}
