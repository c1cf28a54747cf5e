//! Tests of delivery, ordering and errors in the simulated network.
//!
//! Host 1 is the caller and host 2 is the server. Each test runs in a separate simulation.

mod batching;
mod connections;
mod duplicates;
mod pause;

use std::{collections::BTreeSet, iter::zip};

use futures_util::future::{join, join_all};
use sixbells::{
    runtime::AsyncRuntime,
    transport::{BoxFuture, CallError, Kind, Message, Peer, RpcError},
};

use super::*;
use crate::sim::{
    SimRuntime,
    world::{RunStats, Settings, Stream, World},
};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = SECOND;

type RequestLog = Arc<Mutex<Vec<String>>>;

/// A service that echoes requests, and logs when it starts and finishes each one.
struct Echo {
    served: RequestLog,
    /// The maximum time to serve a request.
    service_time: Duration,
}

impl Service for Echo {
    fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
        assert!(remaining < TIMEOUT, "latency is deducted from the timeout");
        let (served, service_time) = (self.served.clone(), self.service_time);
        Box::pin(async move {
            let body = String::from_utf8_lossy(&request.body).into_owned();
            served.lock().unwrap().push(format!("begin {body}"));
            let service_time = world::draw_duration(Stream::Program, Duration::ZERO..service_time);
            SimRuntime::sleep(service_time).await;
            served.lock().unwrap().push(format!("end {body}"));
            assert_ne!(body, "panic");
            Message { kind: Kind::Reply, ..request }
        })
    }
}

struct NetworkFixture {
    network: SimNetwork,
    caller: Arc<dyn Transport>,
    server: Arc<dyn Transport>,
    served: RequestLog,
}

fn identity(node: u64) -> Identity {
    Identity { cluster: "c".into(), node, disk: node * 11, engine: "wal".into() }
}

fn peer(node: u64) -> Peer {
    Peer { addr: format!("n{node}"), node: Some(node), disk: Some(node * 11) }
}

impl NetworkFixture {
    async fn new(links: Links) -> Self {
        Self::with_service_time(links, Duration::ZERO).await
    }

    async fn with_service_time(links: Links, service_time: Duration) -> Self {
        let network = SimNetwork::new(links);
        world::boot(1);
        world::boot(2);
        let caller = network.node(1, "n1", &identity(1));
        let served = RequestLog::default();
        let server = network.node(2, "n2", &identity(2));
        server.listen(Arc::new(Echo { served: served.clone(), service_time })).await.unwrap();
        Self { network, caller, server, served }
    }

    async fn call(&self, lane: Lane, body: &str) -> Result<String, RpcError> {
        let request = Message { kind: Kind::Propose, request: 7, body: body.to_owned().into() };
        let reply = self.caller.call(0, &peer(2), lane, request, TIMEOUT).await?;
        Ok(String::from_utf8_lossy(&reply.body).into_owned())
    }

    async fn call_to(&self, to: &Peer) -> Result<Message, RpcError> {
        let request = Message { kind: Kind::Vote, request: 0, body: "x".into() };
        self.caller.call(0, to, Lane::Control, request, TIMEOUT).await
    }

    /// Returns the bodies of the requests that the server has started, in order.
    fn started(&self) -> Vec<String> {
        let served = self.served.lock().unwrap();
        served.iter().filter_map(|line| line.strip_prefix("begin ").map(String::from)).collect()
    }

    fn count(&self, fault: MessageFault) -> u64 {
        self.network.counts().get(&fault).copied().unwrap_or_default()
    }
}

fn run<T>(seed: u64, main: impl Future<Output = T>) -> (T, RunStats) {
    let (result, stats) = World::run(Settings { seed, shuffle: true, ..Settings::default() }, main);
    (result.unwrap(), stats)
}

fn reason(result: Result<impl fmt::Debug, RpcError>) -> String {
    match result.unwrap_err().error {
        CallError::Lost { reason, .. } => format!("lost: {reason}"),
        CallError::NotSent { reason, .. } => format!("not sent: {reason}"),
    }
}

fn ms(from: u64, to: u64) -> Range<Duration> {
    Duration::from_millis(from)..Duration::from_millis(to)
}

#[test]
fn request_round_trip() {
    run(1, async {
        let fixture = NetworkFixture::new(Links { delay: ms(20, 30), ..Links::default() }).await;
        assert_eq!(fixture.call(Lane::Client, "hello").await.unwrap(), "hello");
        assert!((ms(40, 60)).contains(&world::now()), "{:?}", world::now());
        assert_eq!(fixture.started(), ["hello"]);
        assert_eq!(fixture.network.counts(), BTreeMap::new());
    });
}

#[test]
fn one_way_cut_drops_and_counts_requests_or_replies() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        fixture.network.cut(2, 1);
        assert_eq!(fixture.count(MessageFault::CutOneWay), 0, "no message has used the link yet");
        assert_eq!(reason(fixture.call(Lane::Client, "a").await), "lost: timed out");
        assert_eq!((fixture.started(), world::now()), (vec!["a".to_owned()], TIMEOUT));
        fixture.network.heal();

        fixture.network.cut(1, 2);
        assert_eq!(reason(fixture.call(Lane::Client, "b").await), "lost: timed out");
        assert_eq!(fixture.count(MessageFault::CutOneWay), 2);

        fixture.network.cut_both(1, 2);
        assert_eq!(reason(fixture.call(Lane::Client, "c").await), "lost: timed out");
        assert_eq!(
            (fixture.count(MessageFault::CutOneWay), fixture.count(MessageFault::CutBothWays)),
            (2, 1)
        );
        assert_eq!(fixture.started(), ["a"], "dropped requests are never served");

        fixture.network.heal();
        fixture.call(Lane::Client, "d").await.unwrap();
    });
}

#[test]
fn a_partition_cuts_its_links() {
    let (_, stats) = run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        fixture.network.partition([Link { from: 1, to: 2 }, Link { from: 2, to: 1 }]);
        assert_eq!(reason(fixture.call(Lane::Log, "a").await), "lost: timed out");
    });
    assert_eq!(stats.reached, BTreeMap::from([("network: cut both ways", 1)]));
}

#[test]
fn missing_listener_rejects_after_round_trip() {
    run(1, async {
        let fixture = NetworkFixture::new(Links { delay: ms(20, 30), ..Links::default() }).await;
        assert_eq!(reason(fixture.call_to(&peer(9)).await), "not sent: nobody listens");
        assert!(ms(40, 60).contains(&world::now()), "{:?}", world::now());
        // The host is killed, but not yet unplugged from the network.
        world::kill(2);
        assert_eq!(reason(fixture.call_to(&peer(2)).await), "not sent: nobody listens");
        // With the return link cut, the rejection is lost too.
        fixture.network.cut(2, 1);
        assert_eq!(reason(fixture.call_to(&peer(2)).await), "lost: timed out");
        assert_eq!(fixture.count(MessageFault::Refused), 3);
    });
}

#[test]
fn rejects_wrong_node_disk_or_cluster() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        let expecting = |node, disk| Peer { addr: "n2".into(), node, disk };
        let refused = reason(fixture.call_to(&expecting(Some(3), Some(22))).await);
        assert_eq!(refused, "not sent: the address belongs to node 2");
        let refused = reason(fixture.call_to(&expecting(Some(2), Some(99))).await);
        assert!(refused.contains("another disk"), "{refused}");
        fixture.call_to(&expecting(None, None)).await.unwrap();

        world::boot(8);
        let foreign_client = fixture.network.client(8, "n8", "other");
        let request = Message { kind: Kind::Status, request: 0, body: "y".into() };
        let refused = foreign_client.call(0, &peer(2), Lane::Client, request, TIMEOUT).await;
        assert!(reason(refused).contains("the address belongs to cluster \"c\""));
        assert_eq!(fixture.started(), ["x"]);
    });
}

#[test]
fn rejected_handshake_is_a_definite_failure() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        let link = Link { from: 1, to: 2 };
        fixture.network.refuse([link]);
        let refused = reason(fixture.call(Lane::Control, "a").await);
        assert_eq!(refused, "not sent: handshake: the peer has a different secret");
        fixture.network.accept(&[link]);
        fixture.call(Lane::Control, "b").await.unwrap();
        assert_eq!(fixture.started(), ["b"]);
    });
}

/// `NotSent` is a definite failure, so callers rely on the request having no effect.
#[test]
fn not_sent_request_is_never_served() {
    let mut refused = 0;
    for seed in 0..100 {
        run(seed, async {
            let links = Links { delay: ms(0, 50), duplicate: 0.5, late: true, ..Links::default() };
            let fixture = NetworkFixture::new(links).await;
            let bodies: Vec<String> = (0..10).map(|number| number.to_string()).collect();
            let calls = join_all(bodies.iter().map(|body| fixture.call(Lane::Client, body)));
            let restart = async {
                SimRuntime::sleep(Duration::from_millis(15)).await;
                world::kill(2);
                fixture.network.unplug(2);
                SimRuntime::sleep(Duration::from_millis(15)).await;
                world::boot(2);
                let restarted = fixture.network.node(2, "n2", &identity(2));
                let served = fixture.served.clone();
                restarted
                    .listen(Arc::new(Echo { served, service_time: Duration::ZERO }))
                    .await
                    .unwrap();
                restarted
            };
            let (results, _restarted) = join(calls, restart).await;
            SimRuntime::sleep(SECOND * 20).await;
            for (body, result) in zip(&bodies, results) {
                if let Err(RpcError { error: CallError::NotSent { .. }, .. }) = result {
                    refused += 1;
                    assert!(!fixture.started().contains(body), "seed {seed}: {body} was served");
                }
            }
        });
    }
    assert!(refused > 50, "only {refused} were refused");
}

#[test]
fn log_and_snapshot_lanes_are_ordered_but_control_is_not() {
    let (mut reordered, mut duplicated) = (0, 0);
    for seed in 0..50 {
        for lane in [Lane::Log, Lane::Snapshot, Lane::Control] {
            let links = Links { delay: ms(0, 50), duplicate: 0.2, ..Links::default() };
            let ((), stats) = run(seed, async {
                let fixture =
                    NetworkFixture::with_service_time(links, Duration::from_millis(5)).await;
                let bodies: Vec<String> = (10..30).map(|number| number.to_string()).collect();
                join_all(bodies.iter().map(|body| fixture.call(lane, body))).await;
                SimRuntime::sleep(SECOND).await;
                let mut started = fixture.started();
                if lane == Lane::Control {
                    reordered += u32::from(!started.is_sorted());
                    return;
                }
                assert!(started.is_sorted(), "seed {seed}: {started:?}");
                started.dedup();
                assert_eq!(started, bodies, "seed {seed}");
                for pair in fixture.served.lock().unwrap().chunks(2) {
                    let [begin, end] = pair else {
                        panic!("seed {seed}: a request did not finish")
                    };
                    let same = begin.strip_prefix("begin ") == end.strip_prefix("end ");
                    assert!(same, "seed {seed}: {begin} and then {end}");
                }
            });
            duplicated += u32::from(stats.reached.contains_key("network: duplicated"));
        }
    }
    assert_eq!(reordered, 50);
    assert!(duplicated > 120, "only {duplicated} of 150 runs repeated a message");
}

#[test]
fn panicking_service_does_not_block_lane() {
    let (_, stats) = run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        assert_eq!(reason(fixture.call(Lane::Log, "panic").await), "lost: timed out");
        fixture.call(Lane::Log, "next").await.unwrap();
    });
    assert_eq!(stats.panics.len(), 1);
    assert_eq!(stats.panics[0].0, 2, "the panic belongs to the serving host");
}

#[test]
fn server_crash_resets_or_times_out_calls_and_frees_address() {
    let mut errors = BTreeSet::new();
    for seed in 0..40 {
        run(seed, async {
            let fixture = NetworkFixture::with_service_time(Links::default(), SECOND * 1_000).await;
            let died = async {
                SimRuntime::sleep(Duration::from_millis(50)).await;
                world::kill(2);
                fixture.network.unplug(2);
            };
            let (result, ()) = join(fixture.call(Lane::Log, "a"), died).await;
            errors.insert(reason(result));
            assert!(world::now() <= TIMEOUT, "seed {seed}: {:?}", world::now());
            assert_eq!(fixture.served.lock().unwrap().as_slice(), ["begin a"]);
            assert_eq!(Arc::strong_count(&fixture.served), 1, "the service is gone");

            // A new process can bind the address, and the old request does not block its lane.
            world::boot(2);
            let restarted = fixture.network.node(2, "n2", &identity(2));
            let echo = Echo { served: fixture.served.clone(), service_time: Duration::ZERO };
            restarted.listen(Arc::new(echo)).await.unwrap();
            assert_eq!(fixture.call(Lane::Log, "b").await.unwrap(), "b");
            let echo = Echo { served: fixture.served.clone(), service_time: Duration::ZERO };
            let refused = fixture.server.listen(Arc::new(echo)).await.unwrap_err();
            assert!(refused.to_string().contains("closed"), "{refused}");
        });
    }
    let expected = ["lost: the connection broke", "lost: timed out"].map(String::from);
    assert_eq!(errors, BTreeSet::from(expected));
}

#[test]
fn closed_transport_neither_sends_nor_serves() {
    run(1, async {
        let fixture = NetworkFixture::with_service_time(Links::default(), SECOND * 1_000).await;
        let soon = || SimRuntime::sleep(Duration::from_millis(50));
        let close = async {
            soon().await;
            fixture.server.close();
        };
        let (result, ()) = join(fixture.call(Lane::Log, "a"), close).await;
        assert_eq!(reason(result), "lost: the connection broke");
        soon().await;
        assert_eq!(
            Arc::strong_count(&fixture.served),
            1,
            "the service and its requests are dropped"
        );
        assert_eq!(reason(fixture.call(Lane::Log, "b").await), "not sent: nobody listens");

        fixture.network.slow(1, 2, ms(500, 600));
        let before = world::now();
        let close = async {
            soon().await;
            fixture.caller.close();
        };
        let (result, ()) = join(fixture.call(Lane::Log, "c"), close).await;
        assert_eq!(reason(result), "lost: the connection broke");
        assert_eq!(world::now() - before, Duration::from_millis(50), "the call fails immediately");
        assert_eq!(reason(fixture.call(Lane::Log, "d").await), "not sent: the transport is closed");
        assert_eq!(fixture.started(), ["a"]);
    });
}

#[test]
fn message_loss_causes_timeout() {
    run(1, async {
        let fixture = NetworkFixture::new(Links { loss: 1.0, ..Links::default() }).await;
        for round in 1..=5 {
            assert_eq!(reason(fixture.call(Lane::Client, "a").await), "lost: timed out");
            assert_eq!(world::now(), TIMEOUT * round);
        }
        assert_eq!(fixture.count(MessageFault::Lost), 5);
        assert!(fixture.started().is_empty());
        fixture.network.set_links(Links { loss: 0.5, ..fixture.network.links() });
        let calls = (0..20).map(|_| fixture.call(Lane::Client, "b"));
        let answered = join_all(calls).await.iter().filter(|result| result.is_ok()).count();
        assert!(
            answered < fixture.started().len() && fixture.started().len() < 20,
            "replies are lost too"
        );
    });
}

#[test]
fn a_timeout_runs_on_the_callers_clock() {
    run(1, async {
        let fixture = NetworkFixture::new(Links::default()).await;
        fixture.network.cut_both(1, 2);
        world::set_clock_rate(1, 0.5);
        world::set_clock_rate(2, 3.0);
        assert_eq!(reason(fixture.call(Lane::Client, "a").await), "lost: timed out");
        assert_eq!(world::now(), TIMEOUT * 2);
    });
}

#[test]
fn reset_fails_only_calls_in_flight() {
    run(1, async {
        let fixture =
            NetworkFixture::with_service_time(Links::default(), Duration::from_nanos(1)).await;
        fixture.network.reset(1, 2);
        assert_eq!(fixture.count(MessageFault::Reset), 0, "no call was in flight");
        fixture.network.slow(1, 2, ms(300, 301));
        let reset = async {
            SimRuntime::sleep(Duration::from_millis(50)).await;
            fixture.network.reset(2, 1);
        };
        let (result, ()) = join(fixture.call(Lane::Log, "a"), reset).await;
        assert_eq!(reason(result), "lost: the connection broke");
        assert_eq!(world::now(), Duration::from_millis(50), "the call fails immediately");
        assert_eq!((fixture.count(MessageFault::Reset), fixture.count(MessageFault::Slow)), (1, 1));
        fixture.network.reset_all_latencies();
        fixture.call(Lane::Log, "b").await.unwrap();
        assert_eq!(fixture.started(), ["a", "b"], "the reset request still arrives in order");
    });
}

/// A run that combines all kinds of faults must depend only on its seed.
#[test]
fn same_seed_reproduces_run() {
    let run_once = |seed| {
        let links = Links { delay: ms(0, 400), loss: 0.1, duplicate: 0.2, late: true };
        let (results, stats) = run(seed, async {
            let fixture = NetworkFixture::with_service_time(links, SECOND).await;
            let lanes = [Lane::Control, Lane::Log, Lane::Client];
            let calls = join_all((0..30).map(|at| fixture.call(lanes[at % 3], "x")));
            let faults = async {
                SimRuntime::sleep(Duration::from_millis(200)).await;
                fixture.network.cut(2, 1);
                SimRuntime::sleep(Duration::from_millis(200)).await;
                fixture.network.heal();
                fixture.network.reset(1, 2);
                world::kill(2);
                fixture.network.unplug(2);
            };
            join(calls, faults).await.0
        });
        (results, stats.hash, stats.reached)
    };
    let hashes: BTreeSet<u64> = (0..20)
        .map(|seed| {
            let first = run_once(seed);
            assert_eq!(first, run_once(seed), "seed {seed}");
            first.1
        })
        .collect();
    assert_eq!(hashes.len(), 20, "each seed produces a different run");
}

#[test]
fn links_round_trip_through_json() {
    let links = Links { delay: ms(1, 20), loss: 0.05, duplicate: 0.01, late: true };
    let written = serde_json::to_string(&links).unwrap();
    assert_eq!(serde_json::from_str::<Links>(&written).unwrap(), links, "{written}");
}
