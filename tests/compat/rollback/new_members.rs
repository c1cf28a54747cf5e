//! Tests members that have joined or healed, whose directories never ran the old build.

use sixbells::{Config, Mode};

use super::{
    changes::{add, pay},
    histories::after,
    members::{Build, Members, build},
};
use crate::support::{IDS, MODES, sleep_secs};

const OLD: Build = build!(with_query);
const NEW: Build = build!(with_query_and_method);

/// Stores a value in the new field, which the members then have only in their snapshots.
async fn fill_new_field(members: &mut Members) {
    members.send(1, add).await.unwrap();
    sleep_secs(3).await;
    members.snapshot(&IDS).await;
}

async fn replace(members: &mut Members, id: u64, build: Build) {
    members.wipe(id).await;
    assert!(members.deploy(&[id], build).await, "{:?}", members.refusals);
    sleep_secs(10).await;
}

async fn assert_refuses_old_build(members: &mut Members, id: u64) {
    assert!(!members.deploy(&[id], OLD).await, "node {id} serves in {:?} mode", members.mode);
    assert!(members.has_refusal("`Shop.extra`"), "{:?}", members.refusals);
}

/// Returns a cluster that has a value in the new field, and whose members were each replaced in
/// order to upgrade them.
async fn upgraded_by_replacement(mode: Mode) -> Members {
    let mut members = Members::new(mode);
    members.eager_snapshots = &IDS;
    assert!(members.deploy(&IDS, OLD).await);
    members.send(1, pay).await.unwrap();
    sleep_secs(3).await;

    for id in IDS {
        replace(&mut members, id, NEW).await;
    }
    fill_new_field(&mut members).await;
    members
}

#[tokio::test(start_paused = true)]
async fn member_that_has_only_just_joined_refuses() {
    let mut members = after(&[OLD, NEW]).await;
    members.send(1, add).await.unwrap();
    members.make_leader(1).await;

    // Frequent comparisons of hashes would make the new member probe its peers at once.
    members.hosts.config.state_hash_entries = Config::default().state_hash_entries;
    members.wipe(3).await;
    members.restart(&[3], NEW).await;
    members.wait_until_voter(3).await;
    members.snapshot(&[3]).await;

    assert_refuses_old_build(&mut members, 3).await;
}

#[tokio::test(start_paused = true)]
async fn upgrade_by_replacement_is_not_undone_in_place() {
    for mode in MODES {
        assert_refuses_old_build(&mut upgraded_by_replacement(mode).await, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn upgrade_by_replacement_is_not_undone_by_replacement() {
    for mode in MODES {
        let mut members = upgraded_by_replacement(mode).await;
        members.wipe(3).await;

        assert!(!members.deploy(&[3], OLD).await, "the old build serves in {mode:?} mode");
        replace(&mut members, 3, NEW).await;
        assert!(members.facts(3).await.unwrap().is_superset(&members.acknowledged));
    }
}

#[tokio::test(start_paused = true)]
async fn declared_removal_by_replacement_refuses_a_rollback_and_completes() {
    const REMOVAL: Build = build!(base_losing_payments);

    for mode in MODES {
        let mut members = Members::new(mode);
        members.eager_snapshots = &IDS;
        assert!(members.deploy(&IDS, build!(counting)).await);
        replace(&mut members, 3, REMOVAL).await;
        members.make_leader(3).await;
        members.send(3, pay).await.unwrap();
        sleep_secs(3).await;
        members.snapshot(&IDS).await;

        assert!(!members.deploy(&[3], build!(counting)).await);
        assert!(members.has_refusal("lacks the field `Shop.payments`"), "{:?}", members.refusals);
        assert!(members.deploy(&[3], REMOVAL).await, "{:?}", members.refusals);

        // A member that heals on the old build must not reverse the order of the builds.
        members.make_leader(3).await;
        members.wipe(2).await;
        members.restart(&[2], build!(counting)).await;
        sleep_secs(10).await;
        replace(&mut members, 2, REMOVAL).await;
        assert!(members.deploy(&[1], REMOVAL).await, "{:?}", members.refusals);
        members.assert_equal_builds_agree("after the removal").await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_member_knows_the_builds_that_were_once_rolled_back() {
    let mut members = after(&[build!(base), OLD, build!(base), NEW]).await;
    replace(&mut members, 3, NEW).await;
    fill_new_field(&mut members).await;

    assert_refuses_old_build(&mut members, 3).await;
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_node_that_has_yet_to_join_removes_no_field() {
    for mode in MODES {
        let mut members = upgraded_by_replacement(mode).await;
        members.wipe(3).await;
        members.hosts.isolate(3);
        members.restart(&[3], NEW).await;
        members.stop(3).await;
        members.hosts.network.heal();

        assert!(!members.deploy(&[3], OLD).await, "the old build serves in {mode:?} mode");
        members.send(1, pay).await.unwrap();
        sleep_secs(3).await;
        members.snapshot(&[1, 2]).await;
        assert_refuses_old_build(&mut members, 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_member_may_roll_back_an_unused_field() {
    for mode in MODES {
        let mut members = Members::new(mode);
        assert!(members.deploy(&IDS, OLD).await);
        members.send(1, pay).await.unwrap();
        assert!(members.roll_out(&IDS, NEW).await);
        replace(&mut members, 3, NEW).await;

        assert!(members.deploy(&[3], OLD).await, "{mode:?}: {:?}", members.refusals);
    }
}

#[tokio::test(start_paused = true)]
async fn new_member_does_not_drop_a_field_that_only_the_log_implies() {
    for mode in MODES {
        let mut members = Members::new(mode);
        assert!(members.deploy(&IDS, build!(counting)).await);
        members.send(1, pay).await.unwrap();
        sleep_secs(3).await;
        members.wipe(3).await;
        assert!(!members.deploy(&[3], build!(base)).await, "{mode:?}");

        // The failed attempt must not count as a build that ran before the field was added.
        assert!(members.deploy(&[3], build!(counting)).await, "{mode:?}: {:?}", members.refusals);
        assert!(!members.deploy(&[3], build!(base)).await, "{mode:?}");
        assert!(members.has_refusal("`Shop.payments`"), "{:?}", members.refusals);
    }
}

#[tokio::test(start_paused = true)]
async fn eventual_node_that_joined_on_a_full_disk_refuses() {
    let mut members = upgraded_by_replacement(Mode::Eventual).await;
    members.wipe(3).await;
    let faults = members.hosts.use_faulty_disks();
    members.hosts.isolate(3);
    members.restart(&[3], NEW).await;

    faults.set_full(true);
    members.hosts.network.heal();
    sleep_secs(3).await;
    faults.set_full(false);
    sleep_secs(10).await;
    assert!(members.facts(3).await.unwrap().is_superset(&members.acknowledged));

    assert_refuses_old_build(&mut members, 3).await;
}
