//! Tests a forced recovery from a volume whose fellow members have all healed since.

use std::time::Duration;

use sixbells::ErrorCode;

use super::fleet::{Fleet, with_fleet};
use crate::support::eventually;

/// Heals every replica in turn. Then stops replica 1, and mounts its first volume.
async fn return_to_first_volume(fleet: &mut Fleet) {
    fleet.heal_interval = Duration::ZERO;
    for position in 1..=3 {
        fleet.restart(position).await;
        fleet.assert_serves(&[1, 2, 3]).await;
    }

    let first_volume = fleet.wipe(1).await;
    fleet.assert_serves(&[101, 2, 3]).await;
    fleet.wipe(2).await;
    fleet.assert_serves(&[101, 102, 3]).await;
    fleet.wipe(3).await;
    fleet.assert_serves(&[101, 102, 103]).await;

    fleet.detach(1).await;
    fleet.volumes.insert(1, first_volume);
}

#[test]
fn recovery_is_refused_beside_the_replacements_of_the_lost_members() {
    with_fleet(3, async |fleet| {
        return_to_first_volume(fleet).await;

        fleet.start_with(1, fleet.builder(1).recover([2, 3]));

        let error = fleet.started(1).await.unwrap_err();
        assert!(error.contains("This data directory is out of date"), "{error}");
    });
}

#[test]
fn fork_stops_once_it_reaches_the_successors_of_the_lost_members() {
    with_fleet(3, async |fleet| {
        return_to_first_volume(fleet).await;
        fleet.network.isolate("n1", &["n2", "n3"]);
        fleet.start_with(1, fleet.builder(1).recover([2, 3]));
        let fork = fleet.started(1).await.unwrap();

        fleet.network.heal();

        eventually("the fork stops", || fork.fault_code() == Some(ErrorCode::OtherCluster)).await;
    });
}
