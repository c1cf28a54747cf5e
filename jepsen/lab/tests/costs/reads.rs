//! The cost of linearizable reads, and the safety of the shortcuts that lower it.

use std::time::Duration;

use futures_util::future::join;
use sixbells::{Config, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{SimRuntime, world};

use crate::{
    LONG_LINKS, SLOW_DISK, WRITE, assert_cost, loads, long_link_config, ms,
    testbed::{Caller, Hardware, Request, Setup, Testbed, run_on, simulate, time_until},
    with_long_log,
};

/// A round trip that is much shorter than the delay of a commit index update.
const LOOPBACK: Hardware =
    Hardware { fsync: Duration::from_micros(1), round_trip: Duration::from_micros(100) };

#[test]
fn read_waits_for_no_fsync() {
    simulate(1, SLOW_DISK, Config::default(), async |cluster| {
        let [leader, follower, _] = cluster.roles();
        for (role, node) in [("leader", leader), ("follower", follower)] {
            let caller = cluster.at(node);
            let alone = caller.load(Request::Read, ms(70), 8).await;
            let (_, steady) =
                join(caller.load(WRITE, ms(20), 15), caller.load(Request::Read, ms(7), 40)).await;
            for (load, timings) in [("alone", alone), ("steady", steady)] {
                let what = format!("fsyncs per read, {role}, {load}");
                assert_cost(&what, timings.percentile(99), SLOW_DISK.fsync, 0.1);
            }
        }
    });
}

/// Asserts the round trips of a read on [`LONG_LINKS`], without writes and under steady writes.
async fn assert_round_trips(cluster: &Testbed, role: &str, reader: &Caller, limit: f64) {
    let round_trip = LONG_LINKS.round_trip;
    let writer = cluster.at(cluster.leader_and_followers()[0]);
    for (load, interval, count) in loads(round_trip) {
        let timings = reader.load(Request::Read, interval, count).await;
        let what = format!("round trips per read, {role}, {load}");
        assert_cost(&what, timings.percentile(99), round_trip, limit);
    }

    let reads = reader.load(Request::Read, ms(13), 100);
    let (timings, _) = join(reads, writer.load(WRITE, ms(11), 150)).await;
    let what = format!("round trips per read, {role}, under writes");
    assert_cost(&what, timings.percentile(99), round_trip, limit);
}

#[test]
fn read_takes_one_round_trip_on_any_of_three_voters() {
    simulate(1, LONG_LINKS, long_link_config(), async |cluster| {
        for (role, node) in ["leader", "follower", "other follower"].iter().zip(cluster.roles()) {
            assert_round_trips(cluster, role, &cluster.at(node), 1.0).await;
        }
    });
}

#[test]
fn read_takes_two_round_trips_from_any_client() {
    simulate(1, LONG_LINKS, long_link_config(), async |cluster| {
        let [_, follower, _] = cluster.roles();
        assert_round_trips(cluster, "client that wrote", &cluster.client().await, 2.0).await;
        let reader = cluster.reading_client(follower).await;
        assert_round_trips(cluster, "client that never wrote", &reader, 2.0).await;
    });
}

#[test]
fn read_takes_two_round_trips_on_a_follower_among_five_voters() {
    Setup { voters: 5, ..Setup::new(LONG_LINKS, long_link_config()) }.run(1, async |cluster| {
        let follower = cluster.leader_and_followers()[1];
        assert_round_trips(cluster, "follower among five", &cluster.at(follower), 2.0).await;
    });
}

/// The leader defers a commit index update, so the follower must take it from the read index.
#[test]
fn follower_read_does_not_wait_for_a_commit_index_update() {
    simulate(1, LOOPBACK, Config::default(), async |cluster| {
        let [leader, follower, _] = cluster.roles();
        let (writer, reader) = (cluster.at(leader), cluster.at(follower));
        for _ in 0..5 {
            writer.send(WRITE).await.unwrap();
            let read = reader.send(Request::Read).await.unwrap();
            let elapsed = read.end - read.start;
            assert_cost("round trips per read after a write", elapsed, LOOPBACK.round_trip, 1.0);
            SimRuntime::sleep(ms(7)).await;
        }

        let reads = reader.load(Request::Read, Duration::from_micros(170), 200);
        let (timings, _) = join(reads, writer.load(WRITE, Duration::from_micros(730), 50)).await;
        let p99 = timings.percentile(99);
        assert_cost("round trips per read under writes", p99, LOOPBACK.round_trip, 1.0);
    });
}

/// A leader and one follower are no majority of five voters.
#[test]
fn follower_in_a_minority_with_the_leader_serves_no_read() {
    Setup { voters: 5, ..Setup::new(LOOPBACK, Config::default()) }.run(1, async |cluster| {
        let nodes = cluster.leader_and_followers();
        let (minority, majority) = nodes.split_at(2);
        for node in minority {
            majority.iter().for_each(|other| cluster.network.cut_both(*node, *other));
        }
        cluster.at(minority[1]).send(Request::Read).await.unwrap_err();
    });
}

/// A follower's request confirms the leader for that request alone.
#[test]
fn follower_read_does_not_confirm_the_leaders_own_read() {
    simulate(1, LONG_LINKS, long_link_config(), async |cluster| {
        let [leader, follower, other] = cluster.roles();
        cluster.network.cut_both(leader, other);
        cluster.network.cut(leader, follower);
        // Let the last replies to heartbeats arrive.
        SimRuntime::sleep(LONG_LINKS.round_trip).await;

        let at_leader = cluster.at(leader).send(Request::Read);
        drop(cluster.at(follower).send(Request::Read));
        SimRuntime::sleep(LONG_LINKS.round_trip).await;
        cluster.isolate(leader);
        at_leader.await.unwrap_err();
    });
}

/// A distant leader confirms reads with its own heartbeats, which must need a majority too.
#[test]
fn isolated_distant_leader_serves_no_read() {
    simulate(1, LONG_LINKS, long_link_config(), async |cluster| {
        let [leader, ..] = cluster.roles();
        let caller = cluster.at(leader);

        // The replies for the first read are under way when the second read starts.
        let before = caller.send(Request::Read);
        SimRuntime::sleep(LONG_LINKS.round_trip * 3 / 4).await;
        for follower in &cluster.roles()[1..] {
            cluster.network.cut(leader, *follower);
        }
        let after = caller.send(Request::Read);
        before.await.unwrap();
        SimRuntime::sleep(LONG_LINKS.round_trip).await;
        cluster.isolate(leader);
        after.await.unwrap_err();
    });
}

/// The replies to a new leader's first requests must not confirm a later read.
#[test]
fn new_leader_that_is_cut_off_serves_no_read() {
    with_long_log(1, async |cluster| {
        let [leader, target, _] = cluster.roles();
        let node = cluster.node(leader);
        drop(run_on(leader, async move { node.transfer_leadership(target).await }));
        time_until(|| cluster.status(target).leader == Some(target)).await;

        // The probes of the log's end have arrived, and their replies are under way.
        SimRuntime::sleep(LONG_LINKS.round_trip * 3 / 4).await;
        let cut_at = world::now();
        for follower in &cluster.roles()[1..] {
            cluster.network.cut(target, *follower);
        }
        let read = cluster.at(target).send(Request::Read);

        SimRuntime::sleep(LONG_LINKS.round_trip).await;
        let confirmed_ago = ms(cluster.status(target).quorum_ack_age_ms.unwrap());
        assert!(world::now() - confirmed_ago < cut_at, "confirmed {confirmed_ago:?} ago");
        read.await.unwrap_err();
    });
}
