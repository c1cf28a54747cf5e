//! Converts between a node's final state and a snapshot file.
//!
//! The file format comes from strong mode, so the term is always 0 and the index is the number of
//! writes.

use std::io;

use crate::{
    command::applier::Applier,
    encoding::codec,
    eventual::protocol::tentative_log::{AppliedState, FinalPrefix},
    storage::{
        ReadBackCheck, ReadPacing, SnapshotFile, SnapshotLayout, SnapshotMeta, SnapshotState,
    },
    types::ids::LogId,
};

/// Returns the position of the state after `count` final operations, as a snapshot has it.
pub(crate) fn position_of(count: u64) -> LogId {
    LogId { term: 0, index: count }
}

/// Builds the snapshot metadata. Eventual mode stores `final_prefix` in the `membership` field.
pub(crate) fn snapshot_meta(state: &AppliedState, final_prefix: &FinalPrefix) -> SnapshotMeta {
    let last = Some(LogId { term: 0, index: state.op_count });
    SnapshotMeta { last, membership: codec::encode(final_prefix).into() }
}

/// Loads a snapshot's state and the description of the operations that it includes.
pub(crate) fn load(
    file: &SnapshotFile,
    pacing: ReadPacing,
    mut applier: Applier,
) -> io::Result<(AppliedState, FinalPrefix)> {
    let final_prefix = codec::decode(&file.meta.membership)?;
    file.load(pacing, |input| applier.load_snapshot(input, &|read| file.load(pacing, read)))?;
    Ok((
        AppliedState { applier, op_count: file.meta.last.map_or(0, |last| last.index) },
        final_prefix,
    ))
}

/// Like [`load`], but returns the initial state if there is no snapshot.
pub(crate) fn load_or_empty(
    file: Option<&SnapshotFile>,
    applier: Applier,
) -> io::Result<(AppliedState, FinalPrefix)> {
    match file {
        Some(file) => load(file, ReadPacing::FullSpeed, applier),
        None => Ok((AppliedState { applier, op_count: 0 }, FinalPrefix::default())),
    }
}

impl SnapshotState for AppliedState {
    fn layout(&self) -> SnapshotLayout {
        self.applier.layout()
    }

    fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.applier.save(out)
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        self.applier.into_read_back_check()
    }
}
