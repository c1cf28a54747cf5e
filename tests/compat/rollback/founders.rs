//! Tests that founders with different builds form a cluster, which then loses no field.

use sixbells::Mode;

use super::{
    changes::{add, pay},
    members::{Build, Members, build},
};
use crate::support::{IDS, sleep_secs};

const OLDEST: Build = build!(base);
const OLD: Build = build!(with_query);
const NEW: Build = build!(with_query_and_method);

/// Returns a cluster whose founders have these builds, in the order of their IDs.
async fn founded_with(mode: Mode, builds: [Build; 3]) -> Members {
    let mut members = Members::new(mode);
    members.eager_snapshots = &IDS;
    members.restart_each(IDS.into_iter().zip(builds).collect()).await;
    for id in IDS {
        assert!(members.facts(id).await.is_some(), "{:?}", members.refusals);
    }
    members.send(1, pay).await.unwrap();
    members
}

/// Upgrades every member, and then tries a rollback that loses a value.
async fn assert_rollback_removes_no_field(mode: Mode) {
    for (builds, newer) in [([OLD, NEW, NEW], 3), ([NEW, NEW, OLD], 2), ([OLDEST, NEW, OLD], 2)] {
        let mut members = founded_with(mode, builds).await;
        assert!(members.roll_out(&IDS, NEW).await, "{:?}", members.refusals);
        sleep_secs(3).await;
        members.send(1, add).await.unwrap();
        sleep_secs(3).await;
        members.snapshot(&IDS).await;

        assert!(!members.deploy(&[newer], OLD).await);
        assert!(members.has_refusal("`Shop.extra`"), "{:?}", members.refusals);
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_founder_removes_no_field_in_strong_mode() {
    assert_rollback_removes_no_field(Mode::Strong).await;
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_founder_removes_no_field_in_eventual_mode() {
    assert_rollback_removes_no_field(Mode::Eventual).await;
}
