//! The cost of each operation in fsyncs and round trips, as published in `docs/performance.md`.
//!
//! A fast disk and loopback hide both costs. These tests run on the simulator's clock, so their
//! results are the same on every machine. Add `--nocapture` to see them.
//!
//! `reads` measures linearizable reads, `link_graphs` and `remedies` the downtime that lasting faults
//! cost, `overload` the goodput beyond the capacity, `within_capacity` the rejections below it, and
//! `eventual_merge` the work that follows a partition in eventual mode. `full_disks` checks what
//! it takes to recover once the data has filled the disks, and `catch_panics` compares the goodput
//! with and without that setting.

#![cfg(test)]

mod catch_panics;
mod eventual_merge;
mod full_disks;
mod link_graphs;
mod overload;
mod reads;
mod remedies;
mod testbed;
mod within_capacity;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join5};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use sixbells::{Config, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{Link, SimRuntime, world};

use self::testbed::{Hardware, Request, Testbed, run_on, simulate, time_until};

const WRITE: Request = Request::Write { bytes: 16 };

const LAN: Hardware = Hardware { fsync: ms(1), round_trip: ms(1) };
const SLOW_DISK: Hardware = Hardware { fsync: ms(50), round_trip: Duration::from_micros(20) };
const LONG_LINKS: Hardware = Hardware { fsync: Duration::from_micros(10), round_trip: ms(200) };

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The manual's settings for [`LONG_LINKS`].
fn long_link_config() -> Config {
    Config { election_timeout: ms(600)..ms(1_000), ..Config::default() }
}

/// Asserts that `time` is at most `limit` times `unit`, when rounded to one decimal.
#[track_caller]
fn assert_cost(what: &str, time: Duration, unit: Duration, limit: f64) {
    let cost = time.div_duration_f64(unit);
    println!("{what}: {cost:.1}");
    assert!(cost < limit + 0.05, "{what}: {cost:.2}, but the limit is {limit}");
}

/// The intervals between requests that are alone, that just overlap, and that form a steady load.
/// They are no multiples of the heartbeat interval, so that the requests meet it in every phase.
fn loads(unit: Duration) -> [(&'static str, Duration, u32); 3] {
    [("alone", unit * 37 / 10, 8), ("light", unit * 57 / 100, 16), ("steady", unit / 37, 200)]
}

#[test]
fn write_waits_for_one_fsync_alone_and_at_most_two_under_load() {
    simulate(1, SLOW_DISK, Config::default(), async |cluster| {
        let [leader, follower, _] = cluster.roles();
        for (role, node) in [("leader", leader), ("follower", follower)] {
            for ((load, interval, count), limit) in
                loads(SLOW_DISK.fsync).into_iter().zip([1.0, 2.0, 2.1])
            {
                let timings = cluster.at(node).load(WRITE, interval, count).await;
                let what = format!("fsyncs per write, {role}, {load}");
                assert_cost(&what, timings.percentile(99), SLOW_DISK.fsync, limit);
            }
        }
    });
}

/// While one write is in flight, the next reaches a slow log at once, so that the disk does not idle.
/// A fast log gains more from batches.
#[test]
fn only_a_slow_log_gets_each_write_at_once() {
    for (fsync, expected_entries) in [(ms(2), 5), (Duration::from_micros(100), 2)] {
        simulate(1, Hardware { fsync, round_trip: ms(5) }, Config::default(), async |cluster| {
            let [leader, ..] = cluster.roles();
            cluster.at(leader).load(WRITE, ms(20), 5).await;

            let before = cluster.applied_index(leader);
            cluster.at(leader).load(WRITE, Duration::from_micros(200), 5).await;
            let entries = cluster.applied_index(leader) - before;
            assert_eq!(entries, expected_entries, "with an fsync of {fsync:?}");
        });
    }
}

#[test]
fn write_takes_one_round_trip_at_leader_and_two_elsewhere() {
    simulate(1, LONG_LINKS, long_link_config(), async |cluster| {
        let [leader, follower, _] = cluster.roles();
        for (role, caller, limit) in [
            ("leader", cluster.at(leader), 1.0),
            ("follower", cluster.at(follower), 2.0),
            ("client", cluster.client().await, 2.0),
        ] {
            for (load, interval, count) in loads(LONG_LINKS.round_trip) {
                let timings = caller.load(WRITE, interval, count).await;
                let what = format!("round trips per write, {role}, {load}");
                assert_cost(&what, timings.percentile(99), LONG_LINKS.round_trip, limit);
            }
        }
    });
}

#[test]
fn write_many_grows_its_batches_on_long_links() {
    let hardware = Hardware { round_trip: ms(300), ..LONG_LINKS };
    let config = Config { election_timeout: ms(900)..ms(1_500), ..Config::default() };
    simulate(1, hardware, config, async |cluster| {
        let [_, follower, _] = cluster.roles();
        let handle = cluster.at(follower).handle;
        let started = world::now();
        let write = async move { handle.write_many(vec![Bytes::new(); 500]).await };
        assert!(run_on(follower, write).await.iter().all(Result::is_ok));
        let elapsed = world::now() - started;
        assert_cost("round trips for 500 commands", elapsed, hardware.round_trip, 12.2);
    });
}

/// Runs `test` on long links, with a log of over 500 entries.
fn with_long_log(seed: u64, test: impl AsyncFnOnce(&Testbed)) {
    simulate(seed, LONG_LINKS, long_link_config(), async |cluster| {
        let [leader, ..] = cluster.roles();
        cluster.at(leader).load(WRITE, ms(5), 512).await;
        test(cluster).await;
    });
}

#[test]
fn leadership_transfer_takes_at_most_four_round_trips() {
    with_long_log(1, async |cluster| {
        let [leader, target, follower] = cluster.roles();
        let node = cluster.node(leader);
        let transfer = run_on(leader, async move {
            SimRuntime::sleep(ms(600)).await;
            node.transfer_leadership(target).await.unwrap();
        });
        let (timings, ()) = join(cluster.at(follower).load(WRITE, ms(20), 200), transfer).await;
        let pause = timings.longest_pause();
        assert_cost("round trips per transfer", pause, LONG_LINKS.round_trip, 4.0);
    });
}

/// Two nearby voters commit without the distant one, so it lacks committed entries.
#[test]
fn new_leader_finds_lagging_follower_in_few_round_trips() {
    let config = Config { append_entries_max: 32, ..long_link_config() };
    simulate(1, LONG_LINKS, config, async |cluster| {
        let [leader, target, distant] = cluster.roles();
        cluster.network.slow(leader, target, ms(1)..ms(1));
        cluster.network.slow(target, leader, ms(1)..ms(1));
        cluster.at(leader).load(WRITE, ms(5), 1_024).await;
        cluster.network.cut(leader, distant);
        cluster.at(leader).load(WRITE, ms(5), 20).await;

        let node = cluster.node(leader);
        run_on(leader, async move { node.transfer_leadership(target).await.unwrap() }).await;
        let goal = cluster.applied_index(target);
        let elapsed = time_until(|| cluster.applied_index(distant) >= goal).await;
        assert_cost("round trips to resume replication", elapsed, LONG_LINKS.round_trip, 3.0);
    });
}

fn assert_no_request_fails_during_failover(fail: impl Fn(&Testbed, u64)) {
    let seeds =
        if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 1..11 } else { 1..2 };
    for seed in seeds {
        with_long_log(seed, async |cluster| {
            let [leader, follower, _] = cluster.roles();
            let client = cluster.client().await;
            let reader = cluster.client().await;
            let (at_follower, ..) = join5(
                cluster.at(follower).load(WRITE, ms(50), 80),
                client.load(WRITE, ms(10), 400),
                client.load(Request::Read, ms(50), 80),
                reader.load(Request::Read, ms(10), 400),
                async {
                    SimRuntime::sleep(ms(700)).await;
                    fail(cluster, leader);
                },
            )
            .await;

            // Followers wait for the lease to expire, and then for an election timeout.
            let detection = 2 * long_link_config().election_timeout.end;
            let rest = at_follower.longest_pause().saturating_sub(detection);
            assert_cost("round trips after the timeouts", rest, LONG_LINKS.round_trip, 7.0);
        });
    }
}

#[test]
fn no_request_fails_when_leader_is_killed() {
    assert_no_request_fails_during_failover(Testbed::kill);
}

#[test]
fn no_request_fails_when_leader_hangs() {
    assert_no_request_fails_during_failover(|_, leader| world::pause(leader));
}

/// Returns how long a follower takes to catch up after it has missed 16 MiB in 2 s, while the
/// writes continue.
fn catch_up_time(hardware: Hardware) -> Duration {
    const LARGE_WRITE: Request = Request::Write { bytes: 64 << 10 };
    simulate(1, hardware, Config::default(), async |cluster| {
        let [leader, follower, other] = cluster.roles();
        let caller = cluster.at(leader);
        let missed_from = cluster.status(follower).last_log_index;
        cluster.kill(follower);
        caller.load(LARGE_WRITE, ms(8), 250).await;

        // Leave out the leader's backoff, which does not depend on the hardware.
        cluster.start(follower).await;
        let last_index = |node| cluster.status(node).last_log_index;
        time_until(|| last_index(follower) > missed_from).await;

        let caught_up = time_until(|| last_index(follower) >= last_index(other));
        let (timings, elapsed) = join(caller.load(LARGE_WRITE, ms(8), 100), caught_up).await;
        let usual = 2 * hardware.fsync + hardware.round_trip;
        assert_cost("p99 while catching up, relative to usual", timings.percentile(99), usual, 1.2);
        elapsed
    })
}

#[test]
fn follower_catches_up_in_few_fsyncs() {
    let hardware = Hardware { fsync: ms(20), ..SLOW_DISK };
    assert_cost("fsyncs to catch up", catch_up_time(hardware), hardware.fsync, 6.0);
}

#[test]
fn follower_catches_up_in_few_round_trips() {
    let hardware = Hardware { round_trip: ms(80), ..LONG_LINKS };
    assert_cost("round trips to catch up", catch_up_time(hardware), hardware.round_trip, 4.0);
}

/// Runs `test` on long links, as soon as a follower that needs a 15 MiB snapshot has started.
fn with_snapshot_transfer(test: impl AsyncFnOnce(&Testbed, Link)) {
    const STATE_BYTES: usize = 15 << 20;
    let config = Config { command_bytes_max: 16 << 20, log_keep_entries: 1, ..long_link_config() };
    simulate(1, LONG_LINKS, config, async |cluster| {
        let [leader, follower, _] = cluster.roles();
        cluster.kill(follower);

        // Random bytes, because snapshots are compressed.
        let mut value = vec![0; STATE_BYTES];
        SmallRng::seed_from_u64(1).fill_bytes(&mut value);
        let node = cluster.node(leader);
        run_on(leader, async move { node.handle().write(value.into()).await.unwrap() }).await;
        let large_entry = cluster.status(leader).applied;
        cluster.at(leader).load(WRITE, ms(1_000), 10).await;
        let node = cluster.node(leader);
        run_on(leader, async move { node.snapshot().await.unwrap() }).await;
        time_until(|| cluster.status(leader).purged >= large_entry).await;

        cluster.start(follower).await;
        test(cluster, Link { from: leader, to: follower }).await;
    });
}

#[test]
fn snapshot_chunks_grow_on_long_links() {
    with_snapshot_transfer(async |cluster, link| {
        let goal = cluster.applied_index(link.from);
        let elapsed = time_until(|| cluster.applied_index(link.to) >= goal).await;
        assert_cost("round trips per snapshot", elapsed, LONG_LINKS.round_trip, 17.0);
    });
}

/// When the chunks of a transfer on [`LONG_LINKS`] have grown to several MiB.
const CHUNKS_ARE_LARGE: Duration = ms(2_250);

/// Returns how much of the snapshot the receiver has acknowledged.
async fn snapshot_progress(cluster: &Testbed, link: Link) -> u64 {
    let node = cluster.node(link.from);
    let why = run_on(link.from, async move { node.why().await }).await;
    let report = why.reports.iter().find(|report| report.status.id == link.from).unwrap();
    report.copies[&link.to].sent_bytes
}

#[test]
fn snapshot_transfer_continues_when_link_slows_down() {
    // If only its acknowledgement is lost, the parts of a large chunk repeat what the receiver has.
    for lost_replies in [Duration::ZERO, LONG_LINKS.round_trip] {
        with_snapshot_transfer(async |cluster, link| {
            SimRuntime::sleep(CHUNKS_ARE_LARGE).await;
            cluster.network.cut(link.to, link.from);
            SimRuntime::sleep(lost_replies).await;
            cluster.network.heal();
            let rate = (1 << 20).try_into().unwrap();
            cluster.network.limit_bandwidth(&[link], rate, world::now() + ms(10_000));

            SimRuntime::sleep(ms(1_000)).await;
            let before = snapshot_progress(cluster, link).await;
            SimRuntime::sleep(ms(7_000)).await;
            let after = snapshot_progress(cluster, link).await;
            assert!(1 << 20 < before && before < after, "from {before} to {after} bytes");

            let goal = cluster.applied_index(link.from);
            time_until(|| cluster.applied_index(link.to) >= goal).await;
        });
    }
}
