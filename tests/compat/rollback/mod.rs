//! Tests that rolling an application back either works, or is refused before a write is lost.
//!
//! The *matrix* crosses every [change](changes::CHANGES) with every [`Deployment`], three places
//! for snapshots, and both modes. The tests here run a sample, and `.ci/long rollback` runs it all.

mod builds;
mod changes;
mod founders;
mod histories;
mod large_states;
mod members;
mod mistakes;
mod new_members;
mod outcomes;
mod restores;
mod returned_parameter;
mod scenario;

use std::panic;

use sixbells::Mode;

use self::{
    Deployment::*,
    changes::{CHANGES, Change},
};
use crate::support::{IDS, MODES};

/// How the old build meets the data of the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deployment {
    /// One member is upgraded, and rolled back.
    CanaryBack,
    /// A member that the upgrade has yet to reach catches up from a new member's snapshot.
    LaggingUpgrade,
    /// All members are upgraded, and rolled back one by one.
    RollingBack,
    /// Like `RollingBack`, and the old build then writes and takes snapshots.
    RollingBackAndUsed,
    AllBackAtOnce,
    /// A member is down while the new feature is first used, and returns with the old build.
    StoppedMemberBack,
    /// The old build lists the new fields in `MAY_LOSE`.
    DeclaredLoss,
    OldBuildHeals,
    OldBuildJoins,
    OldBuildRestores,
}

const DEPLOYMENTS: [Deployment; 10] = [
    CanaryBack,
    LaggingUpgrade,
    RollingBack,
    RollingBackAndUsed,
    AllBackAtOnce,
    StoppedMemberBack,
    DeclaredLoss,
    OldBuildHeals,
    OldBuildJoins,
    OldBuildRestores,
];

impl Deployment {
    fn needs_a_received_snapshot(self) -> bool {
        matches!(self, LaggingUpgrade | StoppedMemberBack | OldBuildHeals | OldBuildJoins)
    }

    fn uses_the_old_build(self) -> bool {
        !matches!(self, RollingBack | AllBackAtOnce | LaggingUpgrade)
    }
}

/// Which members take a snapshot after each deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Snapshots {
    None,
    One,
    All,
}

#[derive(Clone, Copy)]
struct Cell {
    change: Change,
    deployment: Deployment,
    snapshots: Snapshots,
    mode: Mode,
}

impl Cell {
    fn snapshotting_members(self) -> &'static [u64] {
        match (self.snapshots, self.deployment) {
            (Snapshots::None, _) => &[],
            (Snapshots::All, _) => &IDS,
            // A rollback of all members reaches node 1 last. The other deployments are about node 3.
            (Snapshots::One, RollingBack | RollingBackAndUsed | AllBackAtOnce | DeclaredLoss) => {
                &[1]
            }
            (Snapshots::One, _) => &[3],
        }
    }

    /// Whether this combination can occur, and differs from the others.
    fn is_meaningful(self) -> bool {
        let Self { change, deployment, snapshots, mode } = self;
        // Eventual mode has no replicas, and needs `since` for the method of `add-table`, which
        // makes that change the same as `add-method`.
        if mode == Mode::Eventual && change.name == "add-table" {
            return false;
        }
        match deployment {
            CanaryBack => true,
            // A mistake gets no further than its canary.
            _ if change.is_mistake => false,
            DeclaredLoss => change.declaring_loss.is_some(),
            // These always transfer a snapshot or a backup.
            LaggingUpgrade => snapshots == Snapshots::All,
            OldBuildJoins | OldBuildRestores => snapshots == Snapshots::All && mode == Mode::Strong,
            _ => true,
        }
    }

    fn run(self) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(Box::pin(scenario::run(self)));
    }
}

/// Runs one cell. A failure of the whole matrix prints the arguments for this.
fn check(change: &str, deployment: Deployment, snapshots: Snapshots, mode: Mode) {
    let change = CHANGES.into_iter().find(|known| known.name == change).unwrap();
    Cell { change, deployment, snapshots, mode }.run();
}

#[test]
fn rolled_back_member_does_not_drop_a_field_of_a_fetched_snapshot() {
    check("add-method", RollingBackAndUsed, Snapshots::One, Mode::Strong);
}

#[test]
fn old_build_does_not_heal_without_a_field() {
    check("add-method", OldBuildHeals, Snapshots::All, Mode::Strong);
}

#[test]
fn old_member_does_not_drop_a_parameter_in_eventual_mode() {
    check("add-parameter", StoppedMemberBack, Snapshots::All, Mode::Eventual);
}

#[test]
fn new_node_does_not_drop_a_parameter_in_eventual_mode() {
    check("add-parameter", OldBuildHeals, Snapshots::All, Mode::Eventual);
}

#[test]
fn removed_field_does_not_return_on_only_some_members() {
    check("remove-field", RollingBack, Snapshots::One, Mode::Strong);
}

#[test]
fn old_build_does_not_rewrite_rows_without_their_new_field() {
    check("add-field-to-table-row", RollingBackAndUsed, Snapshots::All, Mode::Strong);
}

#[test]
fn canary_without_a_default_does_not_stop_the_writes() {
    check("forget-default", CanaryBack, Snapshots::All, Mode::Strong);
}

#[test]
fn refusal_after_an_activation_does_not_advise_a_restore() {
    check("raise-release-with-table", RollingBack, Snapshots::All, Mode::Strong);
}

#[test]
fn restore_drops_only_declared_fields_and_no_member_regains_them() {
    check("add-method", OldBuildRestores, Snapshots::One, Mode::Strong);
}

#[test]
fn declared_loss_allows_a_rollback() {
    check("add-parameter", DeclaredLoss, Snapshots::All, Mode::Strong);
}

#[test]
fn lagging_member_catches_up_during_an_upgrade() {
    check("add-method", LaggingUpgrade, Snapshots::All, Mode::Strong);
}

#[test]
fn lagging_member_waits_for_an_upgrade_that_removes_a_field() {
    check("remove-field", LaggingUpgrade, Snapshots::All, Mode::Strong);
}

#[test]
#[ignore = "exhaustive: run by .ci/long"]
fn every_cell_of_the_matrix_holds() {
    let mut cells = Vec::new();
    for change in CHANGES {
        for deployment in DEPLOYMENTS {
            for snapshots in [Snapshots::None, Snapshots::One, Snapshots::All] {
                cells.extend(MODES.map(|mode| Cell { change, deployment, snapshots, mode }));
            }
        }
    }
    cells.retain(|cell| cell.is_meaningful());

    let mut failed = Vec::new();
    for cell in &cells {
        if panic::catch_unwind(|| cell.run()).is_err() {
            let Cell { change: Change { name, .. }, deployment, snapshots, mode } = cell;
            let call = format!(
                "check({name:?}, {deployment:?}, Snapshots::{snapshots:?}, Mode::{mode:?})"
            );
            println!("failed: {call}");
            failed.push(call);
        }
    }
    assert!(
        failed.is_empty(),
        "{} of {} cells fail:\n{}",
        failed.len(),
        cells.len(),
        failed.join("\n")
    );
}
