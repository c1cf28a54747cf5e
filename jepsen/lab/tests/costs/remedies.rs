//! The rules that replace a faulty leader must not cost availability where they cannot help, and
//! the advice must point to the faulty node.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use sixbells::{Config, Error, ErrorCode, Why, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{Host, Link, SimRuntime, world};

use crate::{
    LAN, WRITE, ms,
    testbed::{Request, Setup, Testbed, run_on, simulate, time_until},
};

const FOREVER: Duration = Duration::from_hours(1);

async fn transfer(testbed: &Testbed, from: Host, to: Host) -> Result<(), Error> {
    let node = testbed.node(from);
    run_on(from, async move { node.transfer_leadership(to).await }).await
}

async fn why(testbed: &Testbed, at: Host) -> Why {
    let node = testbed.node(at);
    run_on(at, async move { node.why().await }).await
}

/// Gives the leader an entry that cannot cross its links while heartbeats do, as with a wrong MTU.
fn block_replication(testbed: &Testbed) {
    let [leader, followers @ ..] = testbed.roles();
    let links = followers.map(|to| Link { from: leader, to });
    testbed.network.limit_bandwidth(&links, 1_000.try_into().unwrap(), FOREVER);
    drop(testbed.at(leader).send(Request::Write { bytes: 100_000 }));
}

/// A new leader has no quorum until its followers have fsynced the result of the election.
#[test]
fn failover_on_slow_disks_takes_one_election() {
    for fsync_ms in [250, 350, 1_200] {
        simulate(1, LAN, Config::default(), async |testbed| {
            let [leader, follower, _] = testbed.roles();
            let term = testbed.term();
            let applied = testbed.applied_index(leader);
            testbed.slow_disks(fsync_ms);

            testbed.kill(leader);
            let failover = time_until(|| testbed.applied_index(follower) > applied).await;

            assert!(failover < ms(1_000) + 6 * fsync_ms * LAN.fsync, "{failover:?}");
            SimRuntime::sleep(ms(5_000)).await;
            assert_eq!(testbed.term(), term + 1);
        });
    }
}

#[test]
fn leader_survives_pauses_that_outlast_its_lease() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, _] = testbed.roles();
        let term = testbed.term();

        for _ in 0..8 {
            world::pause(leader);
            SimRuntime::sleep(ms(450)).await;
            world::resume(leader);
            testbed.at(follower).send(WRITE).await.unwrap();
            SimRuntime::sleep(ms(330)).await;
        }

        assert_eq!(testbed.term(), term);
    });
}

#[test]
fn snapshot_that_the_quorum_needs_survives_pauses_of_its_receiver() {
    let config = Config { log_keep_entries: 1, log_keep_bytes: 1, ..Config::default() };
    simulate(1, LAN, config, async |testbed| {
        let [leader, other, receiver] = testbed.roles();
        testbed.kill(receiver);

        let mut noise = vec![0; 300_000];
        SmallRng::seed_from_u64(1).fill_bytes(&mut noise);
        let node = testbed.node(leader);
        run_on(leader, async move {
            for value in [noise.into(), Bytes::new(), Bytes::new()] {
                node.handle().write(value).await.unwrap();
            }
            node.snapshot().await.unwrap();
        })
        .await;
        let last = testbed.applied_index(leader);
        time_until(|| testbed.status(leader).purged.is_some_and(|id| id.index >= last - 2)).await;

        // The transfer takes 3 s, which is longer than the time between two pauses.
        let link = Link { from: leader, to: receiver };
        testbed.network.limit_bandwidth(&[link], 100_000.try_into().unwrap(), FOREVER);
        testbed.kill(other);
        testbed.start(receiver).await;
        for _ in 0..3 {
            SimRuntime::sleep(ms(2_000)).await;
            world::pause(receiver);
            SimRuntime::sleep(ms(500)).await;
            world::resume(receiver);
        }

        assert!(testbed.applied_index(receiver) >= last);
        testbed.at(leader).send(WRITE).await.unwrap();
    });
}

/// The old leader has the longest log, so no other node can win an election.
#[test]
fn leader_resumes_when_its_quorum_returns() {
    for outage_ms in [2_400, 3_200, 4_000, 30_000] {
        simulate(1, LAN, Config::default(), async |testbed| {
            let [leader, follower, other] = testbed.roles();
            testbed.kill(other);
            testbed.isolate(leader);
            drop(testbed.at(leader).send(WRITE));
            SimRuntime::sleep(ms(outage_ms)).await;

            testbed.network.heal();
            let write = testbed.at(follower).send(WRITE).await.unwrap();

            assert!(write.end - write.start < ms(3_000), "{write:?}");
        });
    }
}

#[test]
fn brief_failures_to_call_the_leader_cause_no_handover() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, followers @ ..] = testbed.roles();
        let term = testbed.term();

        for _ in 0..6 {
            testbed.network.filter(followers.map(|from| Link { from, to: leader }));
            SimRuntime::sleep(ms(1_300)).await;
            testbed.network.heal();
            SimRuntime::sleep(ms(2_000)).await;
        }

        assert_eq!(testbed.term(), term);
    });
}

#[test]
fn leader_whose_port_is_mostly_blocked_hands_over() {
    for phase_ms in [0, 200, 400, 600] {
        simulate(1, LAN, Config::default(), async |testbed| {
            let [leader, followers @ ..] = testbed.roles();
            SimRuntime::sleep(ms(phase_ms)).await;

            for _ in 0..3 {
                testbed.network.filter(followers.map(|from| Link { from, to: leader }));
                SimRuntime::sleep(ms(2_000)).await;
                testbed.network.heal();
                SimRuntime::sleep(ms(400)).await;
            }

            assert_ne!(testbed.roles()[0], leader, "at a phase of {phase_ms} ms");
        });
    }
}

#[test]
fn leader_in_a_crash_loop_is_replaced_for_good() {
    for seed in 1..=4 {
        simulate(seed, LAN, Config::default(), async |testbed| {
            let [crashing, ..] = testbed.roles();
            let term = testbed.term();

            for _ in 0..3 {
                testbed.kill(crashing);
                SimRuntime::sleep(ms(100)).await;
                testbed.start(crashing).await;
                SimRuntime::sleep(ms(2_900)).await;
            }

            assert_ne!(testbed.roles()[0], crashing);
            assert_eq!(testbed.term(), term + 1);
        });
    }
}

/// The worst case for a restart: the former leader has the longest log, and no other node can win.
#[test]
fn former_leader_soon_campaigns_if_no_other_node_can_win() {
    for seed in 1..=4 {
        simulate(seed, LAN, Config::default(), async |testbed| {
            let [leader, follower, other] = testbed.roles();
            testbed.kill(follower);
            testbed.at(leader).send(WRITE).await.unwrap();
            testbed.kill(leader);
            testbed.kill(other);

            join_all([leader, follower].map(|node| testbed.start(node))).await;
            let delay = time_until(|| testbed.status(leader).leader == Some(leader)).await;

            println!("a leader after {delay:?}");
            assert!(delay < ms(1_500), "{delay:?}");
        });
    }
}

#[test]
fn overloaded_leader_does_not_hand_over() {
    simulate(1, LAN, Config { in_flight_max: 2, ..Config::default() }, async |testbed| {
        let term = testbed.term();
        let nodes = testbed.roles();
        testbed.slow_disks(300);

        let mut writes = Vec::new();
        for _ in 0..40 {
            writes.extend(nodes.map(|node| testbed.at(node).send(WRITE)));
            SimRuntime::sleep(ms(150)).await;
        }

        let results = join_all(writes).await;
        assert!(results.iter().any(|result| matches!(result, Err(Error::Overloaded(_)))));
        assert_eq!(testbed.term(), term);
    });
}

/// The follower could not win an election, so a handover would stop the only node that serves.
#[test]
fn leader_does_not_hand_over_to_a_follower_without_a_majority() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, other] = testbed.roles();
        let term = testbed.term();
        testbed.kill(other);
        testbed.network.filter([Link { from: follower, to: leader }]);

        testbed.at(leader).load(WRITE, ms(500), 20).await;
        let refusal = transfer(testbed, leader, follower).await.unwrap_err();
        let why = why(testbed, follower).await.to_string();

        assert!(why.contains("the leader's port") && !why.contains("stop node"), "{why}");
        assert_eq!(refusal.code(), ErrorCode::NotNow, "{refusal}");
        assert_eq!(testbed.term(), term);
    });
}

#[test]
fn leadership_does_not_return_to_a_preferred_node_that_few_can_call() {
    let setup =
        Setup { voters: 5, preferred_leader: Some(1), ..Setup::new(LAN, Config::default()) };
    setup.run(1, async |testbed| {
        time_until(|| testbed.leader_and_followers()[0] == 1).await;
        testbed.network.filter((2..=5).map(|from| Link { from, to: 1 }));
        time_until(|| testbed.status(2).leader.is_some_and(|leader| leader != 1)).await;

        // Node 1 becomes ready again, because the new leader can call it.
        let leader = testbed.leader_and_followers()[0];
        let term = testbed.term();
        testbed.network.heal();
        let followers = (2..=5).filter(|node| *node != leader);
        testbed.network.filter(followers.map(|from| Link { from, to: 1 }));
        SimRuntime::sleep(ms(20_000)).await;
        assert_eq!(testbed.term(), term);

        testbed.network.heal();
        time_until(|| testbed.leader_and_followers()[0] == 1).await;
    });
}

#[test]
fn transfer_is_refused_if_the_leader_cannot_replicate() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, followers @ ..] = testbed.roles();
        block_replication(testbed);
        SimRuntime::sleep(ms(500)).await;

        let refusal = transfer(testbed, leader, followers[0]).await.unwrap_err();

        assert_eq!(refusal.code(), ErrorCode::NotNow, "{refusal}");
        testbed.at(followers[0]).load(Request::Read, ms(500), 10).await;
    });
}

#[test]
fn why_names_a_leader_that_cannot_replicate() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, _] = testbed.roles();
        block_replication(testbed);
        // The leader's report crosses the same link, and later has too many samples to do so in time.
        SimRuntime::sleep(ms(6_000)).await;

        let why = why(testbed, follower).await;

        assert!(why.findings[0].summary.contains(&format!("the leader, node {leader}")), "{why}");
        assert!(why.findings[0].next.contains("packet loss and a wrong MTU"), "{why}");
    });
}

#[test]
fn why_names_a_leader_that_no_follower_can_call() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, followers @ ..] = testbed.roles();
        let links = followers.map(|from| Link { from, to: leader });
        testbed.network.refuse_because(ErrorCode::NotListening, links);

        let why = why(testbed, followers[0]).await;

        let [finding] = &why.findings[..] else { panic!("{why}") };
        assert!(finding.summary.contains(&format!("the leader, node {leader}")), "{why}");
        assert!(finding.next.contains("the leader's port"), "{why}");
        assert!(finding.next.contains(&format!("stop node {leader}")), "{why}");
    });
}

#[test]
fn follower_cut_from_a_working_leader_names_that_leader() {
    Setup { voters: 5, ..Setup::new(LAN, Config::default()) }.run(1, async |testbed| {
        let nodes = testbed.leader_and_followers();
        let leader = nodes[0];
        let follower = nodes[4];

        // At first the follower still reaches a majority, and then only one other node.
        for cut_from in [&nodes[..1], &nodes[..3]] {
            cut_from.iter().for_each(|node| testbed.network.cut_both(follower, *node));
            SimRuntime::sleep(ms(10_000)).await;

            let error = testbed.at(follower).send(WRITE).await.unwrap_err();
            let ready = world::on(follower, || testbed.node(follower).ready());
            let why = why(testbed, follower).await;
            let warnings = testbed.status(follower).warnings.concat();

            assert!(ready.to_string().contains(&format!("the leader, node {leader}")), "{ready}");
            assert!(error.to_string().contains(&format!("the leader, node {leader}")), "{error}");
            assert_eq!(why.leader(), Some(leader), "{why}");
            assert!(why.to_string().contains("wrong MTU"), "{why}");
            assert!(!warnings.contains("no leader") && !warnings.contains("RECOVER"), "{warnings}");
        }
    });
}

#[test]
fn follower_is_retried_promptly_after_a_long_outage() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, _] = testbed.roles();

        for outage_ms in (5_000..7_000).step_by(400) {
            testbed.network.refuse([Link { from: leader, to: follower }]);
            testbed.at(leader).send(WRITE).await.unwrap();
            SimRuntime::sleep(ms(outage_ms)).await;

            testbed.network.heal();
            let last = testbed.applied_index(leader);
            let delay = time_until(|| testbed.applied_index(follower) >= last).await;
            assert!(delay < ms(250), "{delay:?} after an outage of {outage_ms} ms");
        }
    });
}
