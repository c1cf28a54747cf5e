//! Tests what concurrent requests from a follower's own process share, and what they do not.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::future::{join, join_all, join3};
use sixbells::{
    Config, StateMachine,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    transport::{Kind, Message, RpcError},
};

use crate::support::{Call, Cluster, Command, intercept};

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

const REPLY_DELAY: Duration = Duration::from_millis(100);

/// Counts the RPCs of one kind, and delays their replies.
async fn slow_reply(call: Call, kind: Kind, calls: Arc<AtomicUsize>) -> Result<Message, RpcError> {
    if call.request.kind != kind {
        return call.send().await;
    }
    calls.fetch_add(1, Ordering::Relaxed);
    let reply = call.send().await;
    TokioRuntime::sleep(REPLY_DELAY).await;
    reply
}

/// Three nodes in which key 0 has the value 7.
struct Setup {
    cluster: Cluster,
    leader: u64,
    follower: u64,
    slow_calls: Arc<AtomicUsize>,
}

impl Setup {
    async fn with_slow_replies(kind: Kind) -> Self {
        let slow_calls = Arc::new(AtomicUsize::new(0));
        let calls = slow_calls.clone();
        let mut cluster = Cluster::new(3, Config::default());
        cluster.wrap_transport = Arc::new(move |_, inner| {
            let calls = calls.clone();
            intercept(inner, move |call| slow_reply(call, kind, calls.clone()))
        });
        cluster.start_all().await;

        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        cluster.increment(follower, 0, 7).await.unwrap();
        Self { cluster, leader, follower, slow_calls }
    }

    /// Starts eight reads on the follower after `delay`, and returns how long they take.
    async fn time_reads_after(&self, delay: Duration) -> Duration {
        TokioRuntime::sleep(delay).await;
        let handle = self.cluster.node(self.follower).handle();
        let started = TokioInstant::now();
        for value in join_all((0..8).map(|_| handle.read(0))).await {
            assert_eq!(value, Ok(7));
        }
        TokioInstant::now() - started
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_of_every_kind_share_a_read_index() {
    let setup = Setup::with_slow_replies(Kind::ReadIndex).await;
    let node = setup.cluster.node(setup.follower);
    let handle = node.handle();
    setup.slow_calls.store(0, Ordering::Relaxed);

    let (reads, closures, watches) = join3(
        join_all((0..10).map(|_| handle.read(0))),
        join_all((0..10).map(|_| node.read_with(|ledger| ledger.query(0)))),
        join_all((0..10).map(|_| async { handle.watch(0).next().await })),
    )
    .await;

    assert!([reads, closures, watches].concat().iter().all(|value| *value == Ok(7)));
    // The first read is alone. Each follower may also have refreshed its staleness bound.
    let calls = setup.slow_calls.load(Ordering::Relaxed);
    assert!(calls <= 4, "{calls} RPCs for 30 reads");
}

/// A read that joined the earlier round would finish sooner, and one that queued behind it later.
#[tokio::test(start_paused = true)]
async fn later_reads_take_exactly_one_round_of_their_own() {
    let setup = Setup::with_slow_replies(Kind::ReadIndex).await;

    let times =
        join(setup.time_reads_after(Duration::ZERO), setup.time_reads_after(REPLY_DELAY / 2)).await;

    assert_eq!(times, (REPLY_DELAY, REPLY_DELAY));
}

/// A read whose runtime is blocked is one that is no longer polled.
#[tokio::test(start_paused = true)]
async fn blocked_or_cancelled_reads_do_not_delay_the_others() {
    let setup = Setup::with_slow_replies(Kind::ReadIndex).await;
    let handle = setup.cluster.node(setup.follower).handle();

    for (polls, is_cancelled) in [(1, false), (2, false), (3, false), (1, true), (2, true)] {
        let mut stuck: Vec<_> = (0..3).map(|_| Box::pin(handle.read(0))).collect();
        let mut others = pin!(join_all((0..8).map(|_| handle.read(0))));
        let started = TokioInstant::now();
        poll_fn(|context| {
            assert!(stuck.iter_mut().all(|read| read.as_mut().poll(context).is_pending()));
            assert!(others.as_mut().poll(context).is_pending());
            for _ in 1..polls {
                assert!(stuck.iter_mut().all(|read| read.as_mut().poll(context).is_pending()));
            }
            Poll::Ready(())
        })
        .await;
        if is_cancelled {
            stuck.clear();
        }

        assert!(others.await.iter().all(|value| *value == Ok(7)));
        assert_eq!(TokioInstant::now() - started, REPLY_DELAY, "after {polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn appends_do_not_wake_a_forwarded_write() {
    let setup = Setup::with_slow_replies(Kind::Propose).await;
    let mut write = pin!(setup.cluster.increment(setup.follower, 0, 1));
    let mut polls = 0;

    // The writes at the leader run in their own task, so that only the follower wakes this one.
    let leader = setup.cluster.node(setup.leader).handle();
    let appends = TokioRuntime::spawn(async move {
        for _ in 0..40 {
            leader.write(Command::Add(1, 1)).await.unwrap();
            TokioRuntime::sleep(REPLY_DELAY / 50).await;
        }
    });
    let value = poll_fn(|context| {
        polls += 1;
        write.as_mut().poll(context)
    })
    .await;
    appends.await.unwrap();

    assert_eq!(value, Ok(8));
    assert!(polls <= 5, "the write was polled {polls} times");
}
