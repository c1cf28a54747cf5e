//! Tests that a new disk delays other healings, so that a rollout cannot move a majority.

use std::{io::Write, time::Duration};

use sixbells::storage::Disk;

use super::fleet::{Fleet, with_empty_fleet, with_fleet};
use crate::support::{addr, eventually, sleep_secs, tar};

const DAY: Duration = Duration::from_hours(24);

/// The wall clock is not paused, so this interval has passed at the next check.
const MOMENT: Duration = Duration::from_nanos(1);

async fn start_three(fleet: &mut Fleet, heal_interval: Duration) {
    fleet.heal_interval = heal_interval;
    fleet.start_all();
    fleet.assert_serves(&[1, 2, 3]).await;
}

fn is_recent(fleet: &Fleet, position: u64) -> bool {
    fleet.volumes[&position].disk.open("healed").is_ok()
}

#[test]
fn rollout_with_a_wrong_data_path_stalls_at_the_second_replica() {
    with_empty_fleet(3, async |fleet| {
        start_three(fleet, DAY).await;

        fleet.wipe(3).await;
        fleet.assert_serves(&[1, 2, 103]).await;
        assert!(fleet.status(3).to_string().contains("No other replica heals for 24 h"));
        // The limit does not depend on any process's memory.
        fleet.restart(3).await;
        fleet.restart(1).await;
        let real_volume = fleet.wipe(2).await;
        fleet.wait_for_warning(2, "members replace 2 102 n2").await;
        fleet.wait_for_diagnosis(1, "members replace 2 102 n2").await;

        // The real volumes are a majority, and the same position may heal again.
        fleet.wipe(3).await;
        fleet.mount(2, real_volume).await;
        fleet.assert_serves(&[1, 2, 203]).await;

        // An operator is not limited.
        fleet.wipe(2).await;
        fleet.wait_for_diagnosis(1, "node 203 is on a new disk").await;
        fleet.node(1).replace(2, 102, addr(2)).await.unwrap();
        fleet.assert_serves(&[1, 102, 203]).await;
    });
}

#[test]
fn released_heal_marker_delays_a_healing_unless_the_interval_is_zero() {
    let marker = tar::read_fixture("b86122e/healed.tar.gz");
    with_fleet(3, async |fleet| {
        fleet.volumes[&3].disk.create("healed").unwrap().write_all(&marker).unwrap();
        fleet.heal_interval = Duration::MAX;
        fleet.restart(1).await;
        fleet.restart(3).await;
        fleet.wipe(2).await;
        fleet.wait_for_warning(2, "node 3 is on a new disk").await;

        fleet.heal_interval = Duration::ZERO;
        fleet.restart(1).await;
        fleet.restart(3).await;
        fleet.assert_serves(&[1, 102, 3]).await;
    });
}

#[test]
fn corrupt_heal_marker_is_ignored() {
    with_fleet(3, async |fleet| {
        fleet.volumes[&3].disk.create("healed").unwrap().write_all(b"corrupt").unwrap();
        fleet.heal_interval = Duration::MAX;
        fleet.restart(1).await;
        fleet.restart(3).await;
        fleet.wipe(2).await;
        fleet.assert_serves(&[1, 102, 3]).await;
    });
}

#[test]
fn only_one_of_two_simultaneous_claims_heals() {
    with_empty_fleet(5, async |fleet| {
        fleet.heal_interval = Duration::from_hours(1);
        fleet.start_all();
        fleet.assert_serves(&[1, 2, 3, 4, 5]).await;
        fleet.network.delay(Duration::from_millis(20));

        fleet.wipe(4).await;
        fleet.wipe(5).await;

        fleet.wait_for_diagnosis(1, "is on a new disk").await;
        assert_eq!(fleet.status(1).voters.keys().filter(|id| **id > 100).count(), 1);
    });
}

#[test]
fn stalled_rollout_does_not_resume_after_the_interval() {
    with_empty_fleet(3, async |fleet| {
        start_three(fleet, DAY).await;
        fleet.wipe(3).await;
        fleet.assert_serves(&[1, 2, 103]).await;
        let real_volume = fleet.wipe(2).await;

        fleet.heal_interval = MOMENT;
        fleet.restart(1).await;
        fleet.restart(3).await;
        sleep_secs(8).await;
        assert!(fleet.status(1).voters.keys().eq(&[1, 2, 103]), "{}", fleet.status(1));
        fleet.wait_for_diagnosis(1, "members replace 2 102 n2").await;

        fleet.mount(2, real_volume).await;
        eventually("the new disk is trusted", || !is_recent(fleet, 3)).await;
        fleet.wipe(2).await;
        fleet.assert_serves(&[1, 102, 103]).await;
    });
}

#[test]
fn added_voters_delay_a_replacement_but_no_addition() {
    with_empty_fleet(3, async |fleet| {
        start_three(fleet, DAY).await;
        fleet.size = 5;
        fleet.start(4);
        fleet.start(5);
        fleet.assert_serves(&[1, 2, 3, 4, 5]).await;
        assert!((1..=5).filter(|position| is_recent(fleet, *position)).eq([4, 5]));

        fleet.wipe(3).await;

        fleet.wait_for_warning(3, "members replace 3 103 n3").await;
        assert!(fleet.status(1).voters.keys().eq(&[1, 2, 3, 4, 5]));
    });
}
