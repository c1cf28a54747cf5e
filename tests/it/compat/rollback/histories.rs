//! Tests deployments whose outcome depends on the earlier rollbacks and removals of the cluster.

use sixbells::Mode;

use super::{
    changes::{add, pay, pay_extra},
    members::{Build, Members, build},
};
use crate::support::{IDS, MODES, sleep_secs};

/// Returns three members that have run each of `builds`.
pub(super) async fn after(builds: &[Build]) -> Members {
    let mut members = Members::new(Mode::Strong);
    assert!(members.deploy(&IDS, builds[0]).await);
    for build in &builds[1..] {
        members.send(1, pay).await.unwrap();
        sleep_secs(3).await;
        assert!(members.roll_out(&IDS, *build).await, "{:?}", members.refusals);
    }
    members
}

async fn assert_rollback_keeps_the_new_field(mut members: Members) {
    members.send(1, add).await.unwrap();
    sleep_secs(3).await;
    members.snapshot(&IDS).await;

    assert!(!members.roll_out(&IDS, build!(with_query)).await);
    assert!(members.has_refusal("`Shop.extra`"), "{:?}", members.refusals);
    assert!(members.deploy(&[1], build!(with_query_and_method)).await);
    assert!(members.facts(1).await.unwrap().is_superset(&members.acknowledged));
}

#[tokio::test(start_paused = true)]
async fn field_that_has_returned_is_protected_again() {
    let builds = [build!(with_method), build!(with_query), build!(with_query_and_method)];
    assert_rollback_keeps_the_new_field(after(&builds).await).await;
}

#[tokio::test(start_paused = true)]
async fn build_that_was_once_rolled_back_is_no_removal() {
    let builds = [build!(base), build!(with_query), build!(base), build!(with_query_and_method)];
    assert_rollback_keeps_the_new_field(after(&builds).await).await;
}

#[tokio::test(start_paused = true)]
async fn earlier_rollback_does_not_keep_a_member_from_catching_up_during_a_removal() {
    let mut members =
        after(&[build!(counting), build!(counting_with_query), build!(counting)]).await;
    assert!(members.deploy(&[1], build!(base)).await);
    members.make_leader(1).await;
    members.stop(3).await;
    for _ in 0..3 {
        members.send(1, pay).await.unwrap();
        sleep_secs(3).await;
        members.snapshot(&[1, 2]).await;
    }

    assert!(members.deploy(&[3], build!(counting)).await, "{:?}", members.refusals);
}

#[tokio::test(start_paused = true)]
async fn full_disk_refuses_only_an_upgrade_that_adds_a_parameter() {
    for mode in MODES {
        let mut members = Members::new(mode);
        let faults = members.hosts.use_faulty_disks();
        assert!(members.deploy(&IDS, build!(base)).await);
        members.send(1, pay).await.unwrap();

        faults.set_full(true);
        members.restart(&IDS, build!(with_query)).await;
        assert_eq!(members.running.len(), 3, "{:?}", members.refusals);
        members.restart(&IDS, build!(with_parameter)).await;
        assert!(members.running.is_empty());
        assert!(members.has_refusal("record the new parameters"), "{:?}", members.refusals);

        faults.set_full(false);
        assert!(members.deploy(&IDS, build!(with_parameter)).await, "{:?}", members.refusals);
        members.send(1, pay_extra).await.unwrap();
        sleep_secs(1).await;
        assert!(!members.deploy(&IDS, build!(base)).await);
        assert!(members.has_refusal(".extra`"), "{:?}", members.refusals);
    }
}
