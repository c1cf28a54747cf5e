//! A retry never has a second effect, from any client, at any node, after any fault.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use sixbells::{
    Config, Error, Refusal,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{Kind, Lane, Peer},
};

use crate::{
    cluster::{Cluster, Command, addr, pass},
    tap::{Record, Tap},
    trio::Trio,
};

/// Two hundred writers at once, on all nodes: were one applied twice or not at all, two of them would
/// see the same sum, or the last sum would be wrong.
#[tokio::test(start_paused = true)]
async fn concurrent_writes_are_each_applied_once() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    let writes = (0..200).map(|n| cluster.add(1 + n % 3, 7, 1));
    let mut sums: Vec<i64> = join_all(writes).await.into_iter().map(Result::unwrap).collect();
    sums.sort_unstable();
    assert_eq!(sums, (1..=200).collect::<Vec<_>>());
    assert_eq!(cluster.agree(7).await, 200);
}

/// A queue delivers one message to two consumers. The network hands every request over twice, too.
#[tokio::test(start_paused = true)]
async fn a_message_delivered_twice_is_applied_once() {
    let record = Record::default();
    let mut cluster = Cluster::new(3, Config::default());
    let taps = record.clone();
    cluster.wrap_transport =
        Arc::new(move |_, inner| Arc::new(Tap::new(inner, &taps, Some(Kind::Propose))));
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let writes = join_all((0..50).map(|_| cluster.add(follower, 7, 1))).await;
    assert!(writes.iter().all(Result::is_ok), "{writes:?}");
    assert_eq!(cluster.agree(7).await, 50);
    assert!(record.of(Kind::Propose).len() > 50, "the writes went over the network");
    assert!(cluster.status(leader).duplicates >= 50, "{}", cluster.status(leader).duplicates);
}

/// A payment form is sent to two nodes at once, and again after the leader died: one payment, and
/// all callers see the same receipt.
#[tokio::test(start_paused = true)]
async fn a_key_has_one_effect_on_any_node_and_after_failover() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let pay = |node: u64, n: i64| {
        let handle = cluster.node(node).handle();
        async move { handle.write_once("payment 17", Command::Add(1, n)).await }
    };
    let (a, b) = join(pay(others[0], 10), pay(others[1], 10)).await;
    assert_eq!((&a, &b), (&Ok(10), &Ok(10)));
    assert_eq!(pay(leader, 99).await, Ok(10), "the first command's response, whatever comes later");
    cluster.add(leader, 1, 5).await.unwrap();
    cluster.crash(leader).await;
    let again = cluster.node(others[0]).handle();
    assert_eq!(again.write_once("payment 17", Command::Add(1, 10)).await, Ok(10));
    assert_eq!(cluster.agree(1).await, 15);
}

/// Two customers chose the same key. The second got the first one's answer, and its payment was never made.
#[tokio::test(start_paused = true)]
async fn a_checked_key_is_refused_for_another_command_also_after_snapshots_and_restarts() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let pay = async |cluster: &Cluster, node, n| {
        let handle = cluster.node(node).handle();
        handle.write_once_checked("1", Command::Add(1, n)).await.map_err(|error| error.refusal())
    };
    let reused = Err(Some(Refusal::KeyReused));
    let (first, second) = join(pay(&cluster, leader, 500), pay(&cluster, leader, 70)).await;
    assert_eq!((first, second), (Ok(500), reused));
    for node in 1..=3 {
        assert_eq!(cluster.agree(1).await, 500);
        cluster.node(node).snapshot().await.unwrap();
        cluster.crash(node).await;
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    for node in 1..=3 {
        let handle = cluster.node(node).handle();
        let unchecked = join_all((0..3).map(|_| handle.write_once("1", Command::Add(1, 70))));
        let (same, other, unchecked) =
            tokio::join!(pay(&cluster, node, 500), pay(&cluster, node, 70), unchecked);
        assert_eq!((same, other, unchecked), (Ok(500), reused, vec![Ok(500); 3]));
    }
    assert_eq!(cluster.agree(1).await, 500);
}

#[tokio::test(start_paused = true)]
async fn a_checked_key_is_refused_in_eventual_mode_too() {
    let trio = Trio::start_paused().await;
    let first = trio.nodes[&1].handle().write_once_checked("1", 5).await.unwrap();
    trio.agree().await;
    let other = trio.nodes[&2].handle();
    assert_eq!(other.write_once_checked("1", 5).await, Ok(first));
    assert_eq!(
        other.write_once_checked("1", 7).await.unwrap_err().refusal(),
        Some(Refusal::KeyReused)
    );
    trio.agree_on(95).await;
    // Two branches that are apart accept one key, and give the same answer.
    trio.network.isolate("c:3", &["a:1", "b:2"]);
    let pay = async |node, amount| trio.nodes[&node].handle().write_once_checked("2", amount).await;
    let first = pay(1, 200).await.unwrap();
    pass(1).await;
    assert_eq!(pay(3, 300).await, Ok(first));
    trio.network.heal();
    let letter = trio.nodes[&3].revoked_answers(0).next().await.unwrap();
    assert_eq!((letter.command, letter.response), (300, None));
}

/// The window of keys is bounded on every node alike; what fell out of it counts as new.
#[tokio::test(start_paused = true)]
async fn the_oldest_key_is_forgotten() {
    let keys_time = Duration::from_millis(1);
    let cluster = Cluster::start(3, Config { keys_max: 3, keys_time, ..Config::default() }).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).handle();
    for key in ["a", "b", "c", "d"] {
        pass(1).await;
        handle.write_once(key, Command::Add(1, 1)).await.unwrap();
    }
    assert_eq!(handle.write_once("b", Command::Add(1, 1)).await, Ok(2), "still remembered");
    pass(1).await;
    assert_eq!(handle.write_once("a", Command::Add(1, 1)).await, Ok(5), "forgotten: a new one");
    assert_eq!(cluster.agree(1).await, 5);
    assert!((1..=3).all(|id| cluster.status(id).idempotency_keys == 3));
    let long = handle.write_once([7; 257], Command::Add(1, 1)).await.unwrap_err();
    assert!(matches!(long, Error::TooLarge(_)), "{long}");
}

/// All disks hang while 1,500 writes come in: more than one session may have under way. The writes
/// behind it get a second one, and all are applied when the disks are back.
#[tokio::test(start_paused = true)]
async fn a_second_session_opens_when_the_first_is_full() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.add(follower, 7, 0).await.unwrap();
    let before = cluster.status(leader).sessions;
    cluster.remains.values().for_each(|remains| remains.log.hold());
    let release = async {
        pass(1).await;
        cluster.remains.values().for_each(|remains| remains.log.release());
    };
    let writes = join_all((0..1_500).map(|_| cluster.add(follower, 7, 1)));
    let (written, ()) = join(writes, release).await;
    assert_eq!(written.iter().filter(|result| result.is_ok()).count(), 1_500);
    assert_eq!(cluster.agree(7).await, 1_500);
    assert_eq!(cluster.status(leader).sessions, before + 1);
}

/// Two sessions are remembered, three nodes write. The one idle for longest is told so, not given a
/// second effect, and goes on with a new session.
#[tokio::test(start_paused = true)]
async fn an_expired_session_is_an_error_once() {
    let cluster = Cluster::start(3, Config { sessions_max: 2, ..Config::default() }).await;
    cluster.leader().await;
    for id in 1..=3 {
        cluster.add(id, 7, 1).await.unwrap();
    }
    let expired = cluster.add(1, 7, 1).await.unwrap_err();
    assert_eq!(expired, Error::SessionExpired);
    assert_eq!(cluster.add(1, 7, 1).await, Ok(4), "the expired write had no effect");
    assert!((1..=3).all(|id| cluster.status(id).sessions <= 2));
    cluster.agree(7).await;
}

/// A caller that gives up on a write must not hold the session's window for ever: a thousand and more
/// are given up on, in the same session.
#[tokio::test(start_paused = true)]
async fn writes_that_are_given_up_leave_the_session_usable() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.add(leader, 7, 1).await.unwrap();
    for _ in 0..3 {
        let doomed = join_all((0..1_000).map(|_| cluster.add(leader, 8, 1)));
        let given_up = futures_util::future::select(Box::pin(doomed), Box::pin(async {})).await;
        drop(given_up);
    }
    assert_eq!(cluster.add(leader, 7, 1).await, Ok(2));
    assert_eq!(cluster.status(leader).sessions, 1);
    assert!(cluster.agree(8).await <= 3_000);
}

/// A reply is lost, all nodes lose power and restart, from a snapshot or from the log, and the very
/// same message arrives once more: it gets the recorded response and has no second effect.
#[tokio::test(start_paused = true)]
async fn a_retry_after_a_restart_is_recognised() {
    for from_snapshot in [true, false] {
        let record = Record::default();
        let taps = record.clone();
        let mut cluster = Cluster::new(3, Config::default());
        cluster.wrap_transport = Arc::new(move |_, inner| Arc::new(Tap::new(inner, &taps, None)));
        cluster.start_all().await;
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        for _ in 0..10 {
            cluster.add(follower, 7, 1).await.unwrap();
        }
        let retry = record.of(Kind::Propose).pop().unwrap();
        if from_snapshot {
            for node in cluster.nodes.values() {
                node.snapshot().await.unwrap();
            }
        }
        cluster.power_cut();
        cluster.start_all().await;
        let leader = cluster.leader().await;
        cluster.add(leader, 7, 100).await.unwrap();
        assert_eq!(cluster.status(leader).snapshot.is_some(), from_snapshot);

        let before = cluster.status(leader).duplicates;
        let client = cluster.network.client::<TokioRuntime>("client", "sixbells");
        let to = Peer { addr: addr(leader), node: Some(leader), disk: None };
        let wait = std::time::Duration::from_secs(5);
        let reply = client.call(&to, Lane::Client, retry, wait).await.unwrap();
        assert!(
            reply.body.ends_with(b"\xff6BMP\xff\xff\xff\x0a"),
            "the response of then: {reply:?}"
        );
        assert_eq!(cluster.status(leader).duplicates, before + 1);
        assert_eq!(cluster.agree(7).await, 110);
    }
}

/// The leader dies, or is cut off without a word, while forty writes and reads of a follower's handle are under way. The next
/// leader carries them out, each once; a service does not see more of it through its own node than through a client.
#[tokio::test(start_paused = true)]
async fn requests_through_a_handle_outlive_the_leader() {
    for dies in [true, false] {
        let mut cluster = Cluster::start(3, Config::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        cluster.add(follower, 7, 0).await.unwrap();
        let handle = cluster.node(follower).handle();
        let requests = (0..40).map(|_| {
            let handle = handle.clone();
            TokioRuntime::spawn(async move {
                handle.write(Command::Add(7, 1)).await?;
                handle.read(7).await
            })
        });
        // Nothing is answered from now on, but much has arrived.
        cluster.remains.values().for_each(|remains| remains.log.hold());
        let requests = join_all(requests.collect::<Vec<_>>());
        TokioRuntime::sleep(Duration::from_millis(1)).await;
        match dies {
            true => cluster.crash(leader).await,
            false => cluster.isolate(leader),
        }
        cluster.remains.values().for_each(|remains| remains.log.release());
        let told: Vec<_> = requests.await.into_iter().map(Result::unwrap).collect();
        assert!(told.iter().all(Result::is_ok), "dies: {dies}, {told:?}");
        assert_eq!(handle.read(7).await, Ok(40), "dies: {dies}");
    }
}

/// A web service drops a handler when its caller hangs up, and the write in it. During an election that happens to many,
/// one after the other; a session each would crowd out those that are in use.
#[tokio::test(start_paused = true)]
async fn writes_that_are_dropped_leave_no_session_behind() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).handle();
    cluster.remains.values().for_each(|remains| remains.log.hold());
    for _ in 0..50 {
        let write = handle.write(Command::Add(7, 1));
        assert!(TokioRuntime::timeout(Duration::from_millis(2), write).await.is_err());
    }
    cluster.remains.values().for_each(|remains| remains.log.release());
    assert_eq!(handle.write(Command::Add(7, 1)).await, Ok(1), "none of the others was sent");
    assert_eq!(cluster.status(leader).sessions, 1);
}

/// Two writes at once, as people write it. The futures borrowed the handles, which were gone by then.
#[tokio::test(start_paused = true)]
async fn writes_may_be_joined() {
    let cluster = Cluster::start(1, Config::default()).await;
    let node = cluster.node(1);
    let add = |key| Command::Add(key, 1);
    let both = tokio::join!(node.handle().write(add(1)), node.handle().write_once("2", add(2)));
    assert_eq!(both, (Ok(1), Ok(1)));
}

/// At full speed, the last hundred thousand keys were those of one second. A payment that was repeated after its deadline was carried out
/// twice.
#[tokio::test(start_paused = true)]
async fn a_key_is_remembered_for_a_minute_however_many_follow() {
    let cluster = Cluster::start(3, Config { keys_max: 5, ..Config::default() }).await;
    let leader = cluster.leader().await;
    let ledger = cluster.node(leader).handle();
    ledger.write(Command::Add(1, 0)).await.unwrap();
    // The rule begins once all members have said that they know it.
    pass(5).await;
    assert_eq!(ledger.write_once("payment", Command::Add(1, 10)).await.unwrap(), 10);
    for n in 0..100 {
        ledger.write_once(format!("other {n}"), Command::Add(2, 1)).await.unwrap();
    }
    pass(50).await;
    assert_eq!(ledger.write_once("payment", Command::Add(1, 10)).await.unwrap(), 10, "repeated");
    assert_eq!(cluster.status(leader).idempotency_keys, 101);
    pass(120).await;
    ledger.write_once("last", Command::Add(2, 1)).await.unwrap();
    assert_eq!(cluster.status(leader).idempotency_keys, 5, "all others are old");
}

#[tokio::test(start_paused = true)]
async fn too_many_young_keys_are_refused_and_not_forgotten() {
    let cluster = Cluster::start(3, Config { keys_bytes_max: 20 << 10, ..Config::default() }).await;
    let ledger = cluster.node(cluster.leader().await).handle();
    ledger.write(Command::Add(1, 0)).await.unwrap();
    pass(5).await;
    let mut sent = 0;
    let refused = loop {
        match ledger.write_once(format!("payment {sent}"), Command::Add(1, 1)).await {
            Ok(_) => sent += 1,
            Err(error) => break error,
        }
        assert!(sent < 1_000);
    };
    assert!(matches!(refused, Error::Overloaded(_)) && refused.to_string().contains("keys"));
    assert_eq!(ledger.read(1).await.unwrap(), sent);
    pass(150).await;
    assert_eq!(ledger.write_once("later", Command::Add(1, 1)).await.unwrap(), sent + 1);
}
