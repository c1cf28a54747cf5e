//! Tests what replicas do by themselves, and that they finish it after any interruption.

use std::time::Duration;

use sixbells::{
    Node,
    runtime::{AsyncRuntime, TokioRuntime},
};

use super::fleet::{with_empty_fleet, with_fleet};
use crate::support::{Command, addr, eventually, sleep_secs};

#[test]
fn wiped_follower_and_leader_heal_under_load() {
    with_fleet(3, async |fleet| {
        let client = fleet.client();
        for (position, voters) in [(2, [1, 102, 3]), (2, [1, 202, 3]), (1, [101, 202, 3])] {
            fleet.wipe(position).await;
            while !fleet.has_started(position) {
                fleet.writes += 1;
                let write = client.write(Command::Add(0, 1));
                let written = TokioRuntime::timeout(Duration::from_secs(3), write).await;
                assert_eq!(written.unwrap(), Ok(fleet.writes));
                assert!(fleet.writes < 500, "replica {position} does not heal");
                TokioRuntime::sleep(Duration::from_millis(50)).await;
            }
            fleet.assert_serves(&voters).await;
        }

        sleep_secs(3).await;
        for position in 1..=3 {
            assert_eq!(fleet.status(position).warnings, [""; 0]);
        }
    });
}

#[test]
fn old_volume_that_returns_before_the_promotion_votes_again() {
    with_fleet(3, async |fleet| {
        let old = fleet.begin_healing(2, 102).await;
        let status = fleet.status(1).to_string();
        assert!(
            status.contains("node 2 has lost its disk, and is healing as node 102"),
            "{status}"
        );

        fleet.mount(2, old).await;

        fleet.assert_serves(&[1, 2, 3]).await;
    });
}

#[test]
fn old_volume_that_returns_after_the_promotion_stops() {
    with_fleet(3, async |fleet| {
        let old = fleet.wipe(2).await;
        fleet.assert_serves(&[1, 102, 3]).await;

        fleet.mount(2, old).await;
        fleet.wait_until_removed(2).await;
        fleet.node(2).stopped().await;
        fleet.crash(2).await;
        let why = fleet.wait_for_diagnosis(1, "the old volume of node 2").await;
        assert!(why.findings[0].next.contains("move its data directory aside"), "{why}");

        fleet.wipe(2).await;
        fleet.assert_serves(&[1, 202, 3]).await;
    });
}

#[test]
fn old_volume_stops_although_it_knows_no_current_member() {
    with_fleet(3, async |fleet| {
        let old = fleet.wipe(2).await;
        fleet.assert_serves(&[1, 102, 3]).await;
        for (position, voters) in [(3, [1, 102, 103]), (1, [101, 102, 103])] {
            fleet.wipe(position).await;
            fleet.assert_serves(&voters).await;
        }

        fleet.mount(2, old).await;

        fleet.wait_until_removed(2).await;
    });
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn healing_finishes_after_a_crash_of_the_leader_or_the_newcomer() {
    for (victim, in_joint_step) in [(1, false), (1, true), (2, false), (2, true)] {
        with_fleet(3, async |fleet| {
            fleet.begin_healing(2, 102).await;
            if in_joint_step {
                eventually("joint consensus", || fleet.status(3).voters.len() == 4).await;
            }

            fleet.restart(victim).await;

            fleet.assert_serves(&[1, 102, 3]).await;
        });
    }
}

#[test]
fn crash_loop_that_loses_each_disk_leaves_one_learner() {
    with_fleet(3, async |fleet| {
        for learner in [102, 202, 302] {
            fleet.begin_healing(2, learner).await;
            assert_eq!(fleet.status(1).learners.len(), 1);
        }
        fleet.assert_serves(&[1, 302, 3]).await;
    });
}

#[test]
fn longer_list_grows_the_cluster_and_a_wiped_founder_heals() {
    with_fleet(1, async |fleet| {
        for size in [3, 5] {
            fleet.size = size;
            fleet.start(size - 1);
            fleet.start(size);
            fleet.assert_serves(&Vec::from_iter(1..=size)).await;
        }

        fleet.wipe(1).await;

        fleet.assert_serves(&[101, 2, 3, 4, 5]).await;
    });
}

#[test]
fn removed_replicas_stay_stopped_until_they_are_emptied() {
    with_fleet(5, async |fleet| {
        for position in [4, 5] {
            fleet.node(1).remove(position).await.unwrap();
            fleet.restart(position).await;
            fleet.wait_until_removed(position).await;
        }
        fleet.assert_serves(&[1, 2, 3]).await;

        fleet.wipe(4).await;
        fleet.wipe(5).await;

        fleet.assert_serves(&[1, 2, 3, 104, 105]).await;
    });
}

#[test]
fn both_empty_replicas_join_after_a_forced_recovery() {
    with_fleet(3, async |fleet| {
        fleet.heal_interval = Duration::MAX;
        fleet.crash(1).await;
        fleet.wipe(2).await;
        fleet.wipe(3).await;
        sleep_secs(1).await;

        fleet.start_with(1, fleet.builder(1).recover([2, 3]));

        fleet.assert_serves(&[1, 102, 103]).await;
    });
}

#[test]
fn cluster_with_chosen_ids_switches_by_a_rolling_restart() {
    with_empty_fleet(3, async |fleet| {
        let ids = [2, 1, 7];
        for (position, id) in (1..).zip(ids) {
            let peers = ids.into_iter().zip((1..).map(addr));
            fleet.start_with(position, Node::builder(id).peers(peers));
        }
        for position in 1..=3 {
            fleet.assert_serves(&ids).await;
            fleet.restart(position).await;
        }
        fleet.assert_serves(&ids).await;

        for (position, voters) in [(3, [2, 1, 103]), (1, [101, 1, 103])] {
            fleet.wipe(position).await;
            fleet.assert_serves(&voters).await;
        }
    });
}

#[test]
fn preferred_leader_is_a_position() {
    with_empty_fleet(3, async |fleet| {
        for position in 1..=3 {
            fleet.start_with(position, fleet.builder(position).prefer_leader(2));
        }
        fleet.assert_serves(&[1, 2, 3]).await;

        fleet.detach(2).await;
        fleet.start_with(2, fleet.builder(2).prefer_leader(2));

        eventually("node 102 leads", || fleet.status(1).leader == Some(102)).await;
    });
}

/// A platform replaces the next disk once the probe passes. The joint configuration still needs a
/// majority of the old voters, so that would lose the quorum for good.
#[test]
fn next_disk_can_be_lost_as_soon_as_the_newcomer_is_ready() {
    with_fleet(3, async |fleet| {
        fleet.begin_healing(2, 102).await;
        // With a log, `start` returns before the promotion, and so exposes the readiness.
        eventually("the learner has a log", || fleet.status(1).lag.get(&102) == Some(&0)).await;
        fleet.restart(2).await;
        let newcomer = fleet.started(2).await.unwrap();

        eventually("joint consensus", || fleet.status(3).voters.len() == 4).await;
        assert!(fleet.node(1).ready().is_ok() && fleet.node(3).ready().is_ok());
        eventually("the newcomer is ready", || newcomer.ready().is_ok()).await;
        assert!(newcomer.status().voters.keys().eq(&[1, 3, 102]), "{}", newcomer.status());

        fleet.wipe(1).await;
        fleet.assert_serves(&[101, 102, 3]).await;
    });
}
