//! Says for each cell of the matrix whether the old build serves, or is refused.

use sixbells::Mode;

use super::{Cell, Deployment::*, Snapshots};

/// The change leaves nothing that the old build could lose.
pub(super) fn always(_: Cell) -> bool {
    true
}

/// The old build serves until the new feature is used, which needs every member to be upgraded.
pub(super) fn until_used(cell: Cell) -> bool {
    let Cell { change, deployment, mode, .. } = cell;
    let is_eventual = mode == Mode::Eventual;
    match deployment {
        // Eventual mode cannot refuse a value that an old member fails to decode.
        CanaryBack => !(is_eventual && change.has_new_values),
        LaggingUpgrade => true,
        // The build for eventual mode raises `RELEASE`, which cannot be rolled back.
        DeclaredLoss => !(is_eventual && change.new_in_eventual_mode.is_some()),
        _ => false,
    }
}

/// The old build serves unless it has to load a state that has discarded its field.
pub(super) fn until_discarded(cell: Cell) -> bool {
    let Cell { deployment, snapshots, mode, .. } = cell;
    let is_eventual = mode == Mode::Eventual;
    match deployment {
        OldBuildRestores => true,
        // Eventual mode keeps the operations that a member lacks, so it sends no snapshot.
        LaggingUpgrade => is_eventual,
        // In strong mode, a new member always starts from a snapshot.
        OldBuildHeals | OldBuildJoins => is_eventual && snapshots != Snapshots::All,
        // In strong mode, the member stops before it takes its snapshot.
        StoppedMemberBack => !is_eventual || snapshots == Snapshots::None,
        _ => snapshots == Snapshots::None,
    }
}

/// The old build serves unless its own directory has a table's rows, which a map cannot read.
pub(super) fn until_rows_are_on_disk(cell: Cell) -> bool {
    let keeps_directory =
        matches!(cell.deployment, CanaryBack | RollingBack | RollingBackAndUsed | AllBackAtOnce);
    cell.mode == Mode::Eventual || cell.snapshots == Snapshots::None || !keeps_directory
}

/// The old build serves until the new `RELEASE` is active. Eventual mode activates it at once. Strong
/// mode waits longer than any deployment takes, except for the second rollout of `OldBuildJoins`.
pub(super) fn until_activated(cell: Cell) -> bool {
    match cell.deployment {
        CanaryBack | LaggingUpgrade => true,
        OldBuildJoins => false,
        _ => cell.mode == Mode::Strong,
    }
}
