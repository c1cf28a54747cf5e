//! Tests that a restored cluster loses no field to a rollback or to an older founder.

use sixbells::Mode;

use super::{
    changes::{add, pay},
    members::{Build, Members, build},
};
use crate::support::{AnyNode, IDS, on_node, sleep_secs};

const OLD: Build = build!(base);
const NEW: Build = build!(with_method);
const NEWEST: Build = build!(with_query_and_method);

/// Returns a cluster that has run each of `builds`, and has a value in the new field.
async fn used_after(mode: Mode, builds: &[Build]) -> Members {
    let mut members = Members::new(mode);
    members.eager_snapshots = &IDS;
    for build in builds {
        assert!(members.deploy(&IDS, *build).await, "{:?}", members.refusals);
        members.send(1, pay).await.unwrap();
    }
    sleep_secs(3).await;
    members.send(1, add).await.unwrap();
    sleep_secs(3).await;
    members
}

/// Loses all but a backup of node 1, which the members then restore. Returns the backup's directory.
async fn back_up_and_wipe(members: &mut Members) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    on_node!(&members.running[&1].node, node => node.backup(&backup).await.unwrap());
    members.wipe_all().await;
    members.backup = Some(backup);
    dir
}

/// Puts every member on the new build, which must then serve all acknowledged writes.
async fn assert_new_build_has_everything(members: &mut Members) {
    assert!(members.deploy(&IDS, NEW).await, "{:?}", members.refusals);
    for id in IDS {
        assert_eq!(members.facts(id).await.unwrap(), members.acknowledged, "node {id}");
    }
}

async fn assert_rollback_after_restore_is_refused(mode: Mode) {
    // Only node 1 reads the backup in strong mode.
    for (builds, id) in [(&[OLD, NEW][..], 1), (&[OLD, NEW], 3), (&[OLD, NEW, NEWEST, NEW], 3)] {
        let mut members = used_after(mode, builds).await;
        let _dir = back_up_and_wipe(&mut members).await;
        assert!(members.deploy(&IDS, NEW).await, "{:?}", members.refusals);
        members.backup = None;
        members.send(1, pay).await.unwrap();
        sleep_secs(3).await;
        members.snapshot(&IDS).await;

        assert!(
            !members.deploy(&[id], OLD).await,
            "node {id} serves after {} builds",
            builds.len()
        );
        assert!(members.has_refusal("`Shop.extra`"), "{:?}", members.refusals);
        assert_new_build_has_everything(&mut members).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_after_a_restore_removes_no_field_in_strong_mode() {
    assert_rollback_after_restore_is_refused(Mode::Strong).await;
}

#[tokio::test(start_paused = true)]
async fn rollback_after_a_restore_removes_no_field_in_eventual_mode() {
    assert_rollback_after_restore_is_refused(Mode::Eventual).await;
}

#[tokio::test(start_paused = true)]
async fn older_founder_does_not_drop_a_restored_field_in_strong_mode() {
    for builds in [&[OLD, NEW][..], &[NEW]] {
        let mut members = used_after(Mode::Strong, builds).await;
        let _dir = back_up_and_wipe(&mut members).await;
        members.restart_each(vec![(1, NEW), (2, NEW), (3, OLD)]).await;

        assert!(members.facts(1).await.is_some(), "{:?}", members.refusals);
        assert_eq!(members.facts(3).await, None, "after {} builds", builds.len());
        assert_new_build_has_everything(&mut members).await;
    }
}

#[tokio::test(start_paused = true)]
async fn older_founder_does_not_drop_a_restored_field_in_eventual_mode() {
    let mut members = used_after(Mode::Eventual, &[OLD, NEW]).await;
    let _dir = back_up_and_wipe(&mut members).await;
    members.restart(&[1], NEW).await;
    members.backup = None;
    members.restart_each(vec![(2, NEW), (3, OLD)]).await;
    sleep_secs(5).await;

    assert_eq!(members.facts(3).await, None);
    assert_new_build_has_everything(&mut members).await;
}

#[tokio::test(start_paused = true)]
async fn removal_of_a_field_continues_after_a_restore() {
    let (with_field, without_field) = (build!(counting), build!(base_losing_payments));
    let mut members = Members::new(Mode::Strong);
    assert!(members.deploy(&IDS, with_field).await);
    members.send(1, pay).await.unwrap();
    assert!(members.roll_out(&[3, 2], without_field).await, "{:?}", members.refusals);
    members.make_leader(1).await;
    members.send(1, pay).await.unwrap();
    sleep_secs(10).await;

    let _dir = back_up_and_wipe(&mut members).await;
    members.restart_each(vec![(1, with_field), (2, without_field), (3, without_field)]).await;

    assert!(members.facts(3).await.is_some(), "{:?}", members.refusals);
    assert!(members.deploy(&[1], without_field).await, "{:?}", members.refusals);
}
