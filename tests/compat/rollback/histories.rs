//! Tests deployments that follow earlier rollbacks, removals and stray builds.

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
async fn unused_field_may_be_reverted_and_is_protected_once_it_returns() {
    let builds =
        [build!(base), build!(with_method), build!(with_query), build!(with_query_and_method)];
    assert_rollback_keeps_the_new_field(after(&builds).await).await;
}

#[tokio::test(start_paused = true)]
async fn build_that_was_once_rolled_back_is_no_removal() {
    let builds = [build!(base), build!(with_query), build!(base), build!(with_query_and_method)];
    assert_rollback_keeps_the_new_field(after(&builds).await).await;
}

#[tokio::test(start_paused = true)]
async fn stray_canary_does_not_permit_a_later_loss() {
    let mut members = after(&[build!(base), build!(with_query_and_method)]).await;
    assert!(members.deploy(&[3], build!(with_query)).await, "{:?}", members.refusals);
    sleep_secs(10).await;
    members.wipe(3).await;
    assert!(members.deploy(&[3], build!(with_query_and_method)).await);

    assert_rollback_keeps_the_new_field(members).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_removal_leaves_no_member_without_the_values() {
    let mut members = Members::new(Mode::Strong);
    members.hosts.config.log_keep_entries = 0;
    assert!(members.deploy(&IDS, build!(counting)).await);
    members.send(1, pay).await.unwrap();
    assert!(members.deploy(&[1], build!(base_losing_payments)).await);
    members.make_leader(1).await;
    members.stop(3).await;
    for _ in 0..3 {
        members.send(1, pay).await.unwrap();
        sleep_secs(10).await;
        members.snapshot(&[1]).await;
    }
    assert!(!members.deploy(&[3], build!(counting)).await);

    members.make_leader(2).await;
    members.wipe(1).await;
    assert!(members.deploy(&[1, 3], build!(counting)).await, "{:?}", members.refusals);
    for id in IDS {
        assert!(members.facts(id).await.unwrap().contains("count 4"), "node {id}");
    }
}

async fn assert_field_does_not_return(mut members: Members, returning: Build) {
    members.send(1, pay).await.unwrap();
    members.snapshot(&[1]).await;

    assert!(!members.deploy(&[1], returning).await);
    assert!(members.has_refusal("has removed it"), "{:?}", members.refusals);
}

#[tokio::test(start_paused = true)]
async fn removed_field_does_not_return_in_a_renamed_type() {
    let builds = [build!(fee_in_terms), build!(terms_losing_fee), build!(offer_losing_fee)];
    assert_field_does_not_return(after(&builds).await, build!(fee_in_offer)).await;
}

#[tokio::test(start_paused = true)]
async fn removed_field_does_not_return_after_its_entry_is_deleted() {
    let builds = [build!(counting), build!(base_losing_payments), build!(base)];
    assert_field_does_not_return(after(&builds).await, build!(counting)).await;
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
