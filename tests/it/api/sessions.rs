//! Tests exactly-once semantics with sessions and idempotency keys. A retry never takes effect
//! twice, regardless of the client, the node or the fault.

use std::{assert_matches, ops::Range, time::Duration};

use futures_util::future::{join, join_all};
use sixbells::{
    Config, Error, Refusal,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{Kind, Lane, Peer},
};

use crate::support::{Cluster, Command, EventualCluster, Ledger, addr, sleep_secs};

/// Runs 200 concurrent increments across all nodes. A lost or duplicated write would show up as a
/// repeated or missing sum.
#[tokio::test(start_paused = true)]
async fn concurrent_writes_are_each_applied_once() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    let writes = (0..200).map(|n| cluster.increment(1 + n % 3, 7, 1));
    let mut sums: Vec<i64> = join_all(writes).await.into_iter().map(Result::unwrap).collect();
    sums.sort_unstable();
    assert_eq!(sums, (1..=200).collect::<Vec<_>>());
    assert_eq!(cluster.converged_value(7).await, 200);
}

/// The network duplicates every proposal that the follower forwards.
#[tokio::test(start_paused = true)]
async fn duplicated_proposal_is_applied_once() {
    let mut cluster = Cluster::new(3, Config::default());
    let traffic = cluster.duplicate_requests(Kind::Propose);
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let writes = join_all((0..50).map(|_| cluster.increment(follower, 7, 1))).await;
    assert!(writes.iter().all(Result::is_ok), "{writes:?}");
    assert_eq!(cluster.converged_value(7).await, 50);
    assert!(traffic.requests(Kind::Propose).len() > 50, "the writes went over the network");
    assert!(cluster.status(leader).duplicates >= 50, "{}", cluster.status(leader).duplicates);
}

/// A payment is sent to two nodes at once, and again after the leader crashes. It is applied once,
/// and all callers get the same response.
#[tokio::test(start_paused = true)]
async fn idempotency_key_deduplicates_across_nodes_and_failover() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let pay = |node: u64, n: i64| {
        let handle = cluster.node(node).handle();
        async move { handle.write_once_checked("payment 17", Command::Add(1, n)).await }
    };
    let (a, b) = join(pay(others[0], 10), pay(others[1], 10)).await;
    assert_eq!((&a, &b), (&Ok(10), &Ok(10)));
    assert_eq!(pay(leader, 10).await, Ok(10));
    cluster.increment(leader, 1, 5).await.unwrap();
    cluster.crash(leader).await;
    let survivor = cluster.node(others[0]).handle();
    assert_eq!(survivor.write_once_checked("payment 17", Command::Add(1, 10)).await, Ok(10));
    assert_eq!(cluster.converged_value(1).await, 15);
}

/// If two callers pick the same key, the second must get an error. Otherwise, it would receive the
/// first caller's response for a command that was never applied.
#[tokio::test(start_paused = true)]
async fn checked_key_rejects_different_command_across_snapshots_and_restarts() {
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
        assert_eq!(cluster.converged_value(1).await, 500);
        cluster.node(node).snapshot().await.unwrap();
        cluster.crash(node).await;
        cluster.start_node(node).await;
    }

    cluster.leader().await;
    for node in 1..=3 {
        // The previous release can send a key without asking for the check.
        let client = cluster.client::<Ledger>();
        let unchecked = join_all(
            (0..3).map(|_| client.write_as::<Ledger>(Some(b"1".to_vec()), Command::Add(1, 70))),
        );
        let (same, other, unchecked) =
            tokio::join!(pay(&cluster, node, 500), pay(&cluster, node, 70), unchecked);
        assert_eq!((same, other, unchecked), (Ok(500), reused, vec![Ok(500); 3]));
    }
    assert_eq!(cluster.converged_value(1).await, 500);
}

#[tokio::test(start_paused = true)]
async fn key_that_was_stored_unchecked_deduplicates_and_rejects_a_different_command() {
    let cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    let client = cluster.client::<Ledger>();
    let unchecked = client.write_as::<Ledger>(Some(b"order".to_vec()), Command::Add(1, 5));
    assert_eq!(unchecked.await, Ok(5));

    assert_eq!(client.write_once_checked("order", Command::Add(1, 5)).await, Ok(5));
    let other = client.write_once_checked("order", Command::Add(1, 900)).await;

    assert_eq!(other.unwrap_err().refusal(), Some(Refusal::KeyReused));
    assert_eq!(cluster.converged_value(1).await, 5);
}

#[tokio::test(start_paused = true)]
async fn checked_key_rejects_different_command_in_eventual_mode() {
    let cluster = EventualCluster::start_paused().await;
    let first = cluster.nodes[&1].handle().write_once_checked("1", 5).await.unwrap();
    cluster.converge().await;
    let other = cluster.nodes[&2].handle();
    assert_eq!(other.write_once_checked("1", 5).await, Ok(first));
    assert_eq!(
        other.write_once_checked("1", 7).await.unwrap_err().refusal(),
        Some(Refusal::KeyReused)
    );
    cluster.assert_converges_to(95).await;

    // Two partitioned nodes accept different commands with one key. The later command is revoked,
    // even though both responses were equal.
    cluster.isolate(3);
    let pay =
        async |node, amount| cluster.nodes[&node].handle().write_once_checked("2", amount).await;
    let first = pay(1, 200).await.unwrap();
    sleep_secs(1).await;
    assert_eq!(pay(3, 300).await, Ok(first));

    cluster.network.heal();
    let notice = cluster.nodes[&3].revoked_answers(0).next().await.unwrap();
    assert_eq!((notice.command, notice.response), (300, None));
}

/// Every node retains the same bounded set of keys. An evicted key is treated as new.
#[tokio::test(start_paused = true)]
async fn oldest_idempotency_key_is_evicted() {
    let keys_time = Duration::from_millis(1);
    let cluster = Cluster::start(3, Config { keys_max: 3, keys_time, ..Config::default() }).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).handle();

    for key in ["a", "b", "c", "d"] {
        sleep_secs(1).await;
        handle.write_once_checked(key, Command::Add(1, 1)).await.unwrap();
    }

    assert_eq!(handle.write_once_checked("b", Command::Add(1, 1)).await, Ok(2), "still remembered");
    sleep_secs(1).await;
    assert_eq!(
        handle.write_once_checked("a", Command::Add(1, 1)).await,
        Ok(5),
        "evicted, so applied again"
    );
    assert_eq!(cluster.converged_value(1).await, 5);
    assert!((1..=3).all(|id| cluster.status(id).idempotency_keys == 3));
    let long = handle.write_once_checked([7; 257], Command::Add(1, 1)).await.unwrap_err();
    assert_matches!(long, Error::TooLarge(_));
}

/// While all disks are stalled, 1,500 writes arrive, which exceeds one session's in-flight window.
/// The excess uses a second session, and all writes are applied when the disks recover.
#[tokio::test(start_paused = true)]
async fn second_session_opens_when_first_is_full() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.increment(follower, 7, 0).await.unwrap();
    let before = cluster.status(leader).sessions;
    cluster.storage.values().for_each(|storage| storage.log.pause());
    let release = async {
        sleep_secs(1).await;
        cluster.storage.values().for_each(|storage| storage.log.resume());
    };
    let writes = join_all((0..1_500).map(|_| cluster.increment(follower, 7, 1)));
    let (written, ()) = join(writes, release).await;
    assert_eq!(written.iter().filter(|result| result.is_ok()).count(), 1_500);
    assert_eq!(cluster.converged_value(7).await, 1_500);
    assert_eq!(cluster.status(leader).sessions, before + 1);
}

/// Three nodes write, but only two sessions are retained. The least recently used session is
/// replaced.
#[tokio::test(start_paused = true)]
async fn expired_session_is_replaced() {
    let cluster = Cluster::start(3, Config { sessions_max: 2, ..Config::default() }).await;
    cluster.leader().await;
    for id in 1..=3 {
        cluster.increment(id, 7, 1).await.unwrap();
    }
    assert_eq!(cluster.increment(1, 7, 1).await, Ok(4), "the expired attempt had no effect");
    assert!((1..=3).all(|id| cluster.status(id).sessions <= 2));
    cluster.converged_value(7).await;
}

/// Cancelled writes must release their slots in the session's in-flight window.
#[tokio::test(start_paused = true)]
async fn cancelled_writes_leave_session_usable() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    for _ in 0..3 {
        let doomed = join_all((0..1_000).map(|_| cluster.increment(leader, 8, 1)));
        let cancelled = futures_util::future::select(Box::pin(doomed), Box::pin(async {})).await;
        drop(cancelled);
    }
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(2));
    assert_eq!(cluster.status(leader).sessions, 1);
    assert!(cluster.converged_value(8).await <= 3_000);
}

/// All nodes lose power and recover from a snapshot or from the log. A replayed proposal must then
/// get the recorded response without being applied again.
#[tokio::test(start_paused = true)]
async fn retry_after_restart_is_deduplicated() {
    for from_snapshot in [true, false] {
        let mut cluster = Cluster::new(3, Config::default());
        let traffic = cluster.record_traffic();
        cluster.start_all().await;
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];

        for _ in 0..10 {
            cluster.increment(follower, 7, 1).await.unwrap();
        }
        let retry = traffic.requests(Kind::Propose).pop().unwrap();

        if from_snapshot {
            for node in cluster.nodes.values() {
                node.snapshot().await.unwrap();
            }
        }

        cluster.power_cut();
        cluster.start_all().await;
        let leader = cluster.leader().await;
        cluster.increment(leader, 7, 100).await.unwrap();
        assert_eq!(cluster.status(leader).snapshot.is_some(), from_snapshot);

        let before = cluster.status(leader).duplicates;
        let client = cluster.network.client::<TokioRuntime>("client", "sixbells");
        let to = Peer { addr: addr(leader), node: Some(leader), disk: None };
        let timeout = std::time::Duration::from_secs(5);
        let reply = client.call(0, &to, Lane::Client, retry, timeout).await.unwrap();
        assert!(
            reply.body.ends_with(b"\xff6BMP\xff\xff\xff\x0a"),
            "expected the original response: {reply:?}"
        );
        assert_eq!(cluster.status(leader).duplicates, before + 1);
        assert_eq!(cluster.converged_value(7).await, 110);
    }
}

/// The leader crashes or is isolated while a follower's handle has 40 requests in flight. Like a
/// `Client`, the handle must hide the failover, and each write must be applied once.
#[tokio::test(start_paused = true)]
async fn handle_requests_survive_leader_failure() {
    for dies in [true, false] {
        let mut cluster = Cluster::start(3, Config::default()).await;
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        cluster.increment(follower, 7, 0).await.unwrap();
        let handle = cluster.node(follower).handle();

        let requests = (0..40).map(|_| {
            let handle = handle.clone();
            TokioRuntime::spawn(async move {
                handle.write(Command::Add(7, 1)).await?;
                handle.read(7).await
            })
        });

        // Stall the disks, so that requests reach the leader but cannot commit.
        cluster.storage.values().for_each(|storage| storage.log.pause());
        let requests = join_all(requests.collect::<Vec<_>>());
        TokioRuntime::sleep(Duration::from_millis(1)).await;
        match dies {
            true => cluster.crash(leader).await,
            false => cluster.isolate(leader),
        }
        cluster.storage.values().for_each(|storage| storage.log.resume());

        let results: Vec<_> = requests.await.into_iter().map(Result::unwrap).collect();
        assert!(results.iter().all(Result::is_ok), "dies: {dies}, {results:?}");
        assert_eq!(handle.read(7).await, Ok(40), "dies: {dies}");
    }
}

/// A web server cancels a write when its caller disconnects, which happens a lot during an
/// election. If each cancelled write opened a session, sessions that are in use would be evicted.
#[tokio::test(start_paused = true)]
async fn cancelled_writes_do_not_leak_sessions() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).handle();
    cluster.storage.values().for_each(|storage| storage.log.pause());
    for _ in 0..50 {
        let write = handle.write(Command::Add(7, 1));
        assert!(TokioRuntime::timeout(Duration::from_millis(2), write).await.is_err());
    }
    cluster.storage.values().for_each(|storage| storage.log.resume());
    assert_eq!(handle.write(Command::Add(7, 1)).await, Ok(1), "no cancelled write was sent");
    assert_eq!(cluster.status(leader).sessions, 1);
}

/// Write futures must not borrow their handle, so that temporary handles work inside `join!`.
#[tokio::test(start_paused = true)]
async fn write_futures_outlive_temporary_handles() {
    let cluster = Cluster::start(1, Config::default()).await;
    let node = cluster.node(1);
    let add = |key| Command::Add(key, 1);
    let both =
        tokio::join!(node.handle().write(add(1)), node.handle().write_once_checked("2", add(2)));
    assert_eq!(both, (Ok(1), Ok(1)));
}

/// Under heavy load, `keys_max` keys may cover only a second. Keys must also be retained for a
/// minimum time, or a retry after a timeout would be applied twice.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn idempotency_key_is_retained_for_a_minute_despite_count_limit() {
    let cluster = Cluster::start(3, Config { keys_max: 5, ..Config::default() }).await;
    let leader = cluster.leader().await;
    let ledger = cluster.node(leader).handle();
    ledger.write(Command::Add(1, 0)).await.unwrap();
    // Time-based retention starts once all members have reported that they support it.
    sleep_secs(5).await;
    assert_eq!(ledger.write_once_checked("payment", Command::Add(1, 10)).await.unwrap(), 10);
    for n in 0..100 {
        ledger.write_once_checked(format!("other {n}"), Command::Add(2, 1)).await.unwrap();
    }
    sleep_secs(50).await;
    assert_eq!(
        ledger.write_once_checked("payment", Command::Add(1, 10)).await.unwrap(),
        10,
        "repeated"
    );
    assert_eq!(cluster.status(leader).idempotency_keys, 101);
    sleep_secs(120).await;
    ledger.write_once_checked("last", Command::Add(2, 1)).await.unwrap();
    assert_eq!(cluster.status(leader).idempotency_keys, 5, "the other keys have expired");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn key_memory_limit_rejects_writes_instead_of_evicting_recent_keys() {
    let cluster = Cluster::start(3, Config { keys_bytes_max: 20 << 10, ..Config::default() }).await;
    let ledger = cluster.node(cluster.leader().await).handle();
    ledger.write(Command::Add(1, 0)).await.unwrap();
    sleep_secs(5).await;

    let mut sent = 0;
    let rejected = loop {
        match ledger.write_once_checked(format!("payment {sent}"), Command::Add(1, 1)).await {
            Ok(_) => sent += 1,
            Err(error) => break error,
        }
        assert!(sent < 1_000);
    };

    assert!(matches!(rejected, Error::Overloaded(_)) && rejected.to_string().contains("keys"));
    assert_eq!(ledger.read(1).await.unwrap(), sent);

    sleep_secs(150).await;
    assert_eq!(ledger.write_once_checked("later", Command::Add(1, 1)).await.unwrap(), sent + 1);
}

/// Keeps every key for a day, but only two by count.
fn few_keys() -> Config {
    Config { keys_max: 2, keys_time: Duration::from_hours(24), ..Config::default() }
}

/// Sends each payment through node 1, and returns the balance.
async fn pay(cluster: &Cluster, payments: Range<u64>) -> i64 {
    let ledger = cluster.node(1).handle();
    for payment in payments {
        ledger.write_once_checked(format!("payment {payment}"), Command::Add(1, 1)).await.unwrap();
    }
    ledger.read(1).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn young_keys_are_retained_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("ledger.backup");
    let old = Cluster::start(1, few_keys()).await;
    pay(&old, 0..5).await;
    old.node(1).backup(&backup).await.unwrap();

    let mut new = Cluster::new(1, few_keys());
    new.start_with(1, new.builder(1).restore(&backup)).await.unwrap();
    new.leader().await;

    assert_eq!(pay(&new, 5..6).await, 6);
    assert_eq!(pay(&new, 0..6).await, 6);
}

#[tokio::test(start_paused = true)]
async fn young_keys_are_retained_if_first_used_while_a_member_is_down() {
    let mut cluster = Cluster::start(3, few_keys()).await;
    cluster.increment(cluster.leader().await, 2, 1).await.unwrap();
    cluster.converged_value(2).await;

    // The leader has not heard from node 3 since it started.
    cluster.power_cut();
    cluster.start_node(1).await;
    cluster.start_node(2).await;
    cluster.leader().await;

    assert_eq!(pay(&cluster, 0..5).await, 5);
    assert_eq!(pay(&cluster, 0..5).await, 5);
}
