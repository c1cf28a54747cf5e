//! Decides whether a replay of the whole log may replace a corrupt snapshot.
//!
//! The running build was never checked against the entries that the snapshot covered, and may lack
//! their rules. Unlike the check at startup, this one therefore fails if it has no result.

use super::{ACCEPT_ENV, ReplayOptions, RunningBuild, format_build_id, is_accepted};
use crate::{
    command::applier::Applier,
    encoding::payload::field_hashes::in_field,
    error::panic::catch_panic,
    machine::{
        erased::MachineVtable,
        table::{take_dirty_bytes, with_normalized_rows},
    },
    schema::app_schema::fingerprint,
    storage::{Disk, state_record::StateRecord},
    types::ids::LogId,
};

/// Compares a replay from the initial state with the node's record.
#[derive(Clone)]
pub(crate) struct RebuildCheck {
    pub(crate) machine: MachineVtable,
    pub(crate) options: ReplayOptions,
}

impl RebuildCheck {
    /// Checks that this build can recompute a snapshot that ended at `snapshot_last`. `replay`
    /// applies the log to an initial state, up to a position. This blocks.
    ///
    /// # Errors
    /// The reason and the remedy, unless the operator has accepted this build's replay.
    pub(crate) fn verify(
        &self,
        disk: &dyn Disk,
        snapshot_last: LogId,
        replay: &dyn Fn(Applier, LogId) -> Option<Applier>,
    ) -> Result<(), String> {
        let build = RunningBuild::new(self.machine, self.options.simulated_executable);
        let Err(reason) = self.compare(&build, disk, snapshot_last, replay) else { return Ok(()) };

        // The setting names this snapshot too, so one that was left set accepts no later replay.
        let token = fingerprint(&(build.id(), snapshot_last.term, snapshot_last.index));
        if is_accepted(token, self.options.accepted_build.as_deref()) {
            tracing::warn!("accepting a replay of the whole log, although {reason}");
            // The record describes the history that the operator has given up.
            drop(StateRecord::remove(disk));
            return Ok(());
        }
        Err(format!(
            "The log cannot replace the snapshot, because {reason}. Keep the corrupt file. Start a \
             build that still has the rules for all commands in the log and take a snapshot, or \
             restore a backup. To replay the log anyway, which may change the effect of \
             acknowledged writes, start with {ACCEPT_ENV}={}",
            format_build_id(token)
        ))
    }

    fn compare(
        &self,
        build: &RunningBuild,
        disk: &dyn Disk,
        snapshot_last: LogId,
        replay: &dyn Fn(Applier, LogId) -> Option<Applier>,
    ) -> Result<(), String> {
        let recorded = StateRecord::read(disk).ok_or("no recorded state could verify a replay")?;
        // A record lags, but the build that wrote it has also applied the entries after it.
        if recorded.position < snapshot_last && recorded.build_id != build.id() {
            return Err("another build has applied entries after the recorded state".into());
        }

        let replayed = catch_panic(|| {
            let initial = with_normalized_rows(self.machine.encoding, self.machine.create);
            let state = replay(Applier::new(initial), recorded.position)?;
            build.record_of(recorded.position, &state).ok()
        });
        // Writes to the copy's tables must not count towards the next checkpoint.
        take_dirty_bytes();
        let replayed = replayed?.ok_or("this build cannot replay it")?;

        if let Some(field) = recorded.differing_field(&replayed) {
            return Err(format!("this build replays it to another state{}", in_field(field)));
        }
        match build.uncompared_fields(&recorded) {
            Some(fields) => Err(format!("this build cannot compare {fields} with the record")),
            None => Ok(()),
        }
    }
}
