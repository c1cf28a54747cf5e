//! Loads the state from which a rewind replays the log, and checks that it suits the log and the
//! build.
//!
//! With a base, neither the copy's snapshot nor its table file is opened, so they may be damaged.

use std::{io, path::Path};

use super::{COPY_AGAIN, DataCopy, State, advise_new_copy, refusal};
use crate::{
    command::{applier::Applier, backup::decode_backup},
    error::{StartError, panic::catch_panic},
    machine::table::with_normalized_rows,
    runtime::TokioRuntime,
    storage::backup::{self, VerifiedBackup},
    strong::{load::SavedState, raft::types::decode_membership},
    types::{ids::LogId, text::format_list},
};

impl DataCopy {
    /// Returns a state from before the entry at `index`.
    pub(super) fn load_start(&self, base: Option<&Path>, index: u64) -> Result<State, StartError> {
        let initial = with_normalized_rows(self.machine.encoding, self.machine.create);
        let applier = Applier::new(initial).with_removed_fields(self.may_lose.clone());
        let state = match base {
            Some(base) => self.load_base(applier, base, index)?,
            None => self.load_own_state(applier, index)?,
        };

        let dropped = state.applier().dropped_fields();
        if !dropped.is_empty() {
            return Err(refusal(format!(
                "the {} has fields that this build lacks: {}. Use the build that ran the \
                 commands, or list the fields in `StateMachine::MAY_LOSE`",
                if base.is_some() { "base" } else { "directory's snapshot" },
                format_list(dropped)
            )));
        }
        Ok(state)
    }

    fn load_own_state(&self, applier: Applier, index: u64) -> Result<State, StartError> {
        let saved =
            SavedState::open(&self.disk, &self.identity, &*self.log).map_err(advise_new_copy)?;
        if saved.last().is_some_and(|last| last.index >= index) {
            return Err(refusal(
                "the directory's snapshot already includes the command. Pass an earlier backup as \
                 the base, or copy another member's directory",
            ));
        }

        // The values are checked only for an upgrade, and the node has already made that check.
        let loaded = saved.load::<TokioRuntime>(applier.trusting_stored_values());
        let loaded = loaded.map_err(advise_base)?;
        let state = loaded.capture().map_err(|e| StartError::io("load the snapshot", e))?;

        // Hashing reads every row. A torn one would otherwise look like a panic in a command.
        if loaded.checkpointer.has_tables() {
            catch_panic(|| state.state_hash())
                .map_err(io::Error::other)
                .flatten()
                .map_err(|e| advise_new_copy(StartError::io("read the tables", e)))?;
        }
        Ok(state)
    }

    /// Loads a backup, and checks that the log leads from it to the entry at `index`.
    fn load_base(&self, applier: Applier, path: &Path, index: u64) -> Result<State, StartError> {
        const FOREIGN: &str =
            "is from another cluster with the same name. Use a backup that this cluster took";

        let mut opened = backup::open(path)?;
        let last = opened.info.last;
        let first_index = self.log.state().first_index();

        let problem = if opened.info.cluster != self.identity.cluster {
            format!(
                "is from the cluster {:?}. Use a backup of {:?}",
                opened.info.cluster, self.identity.cluster
            )
        } else if last.term == 0 {
            "was written offline or in eventual mode. Use a backup that this cluster took".into()
        } else if last.index >= index {
            "does not precede the command. Use an earlier backup".into()
        } else if last.index + 1 < first_index {
            format!(
                "ends at index {}, but the log starts at index {first_index}. Use a later backup, \
                 or a member with a longer log. A backup from before a restore cannot be a base. {}",
                last.index,
                self.describe_reach().unwrap_or_default()
            )
        } else if self
            .lists_other_disk(&mut opened)
            .map_err(|e| StartError::io("read the base", e))?
        {
            FOREIGN.into()
        } else {
            let applier = decode_backup(opened, path, applier)?;
            if self.matches_log(last, &applier)? {
                return Ok(State::from_backup(applier, last, Default::default()));
            }
            FOREIGN.into()
        };
        Err(refusal(format!("the base {} {problem}", path.display())))
    }

    /// Whether a member in `base` has this node's ID, but another disk ID. No cluster reuses a node
    /// ID, so this exposes another cluster's backup even if the log has purged all of its entries.
    fn lists_other_disk(&self, base: &mut VerifiedBackup) -> io::Result<bool> {
        let members = decode_membership::<TokioRuntime>(&base.membership()?)?;
        let member = members.membership().get_node(&self.identity.node);
        Ok(member.is_some_and(|member| member.disk != self.identity.disk))
    }

    /// Whether the log agrees with the last entry and the cluster time of a backup, as far as it
    /// retains them. A backup has no cluster ID to compare.
    fn matches_log(&self, last: LogId, base: &Applier) -> Result<bool, StartError> {
        let log = self.log.state();
        let end = last.index + 1;
        let logged_id = self.id_at(last.index)?.or(log.purged);

        // The last entry may have no time, or a lower one than an earlier entry.
        let mut time = None;
        self.for_each_batch(log.first_index()..end, |_, batch| {
            time = time.max(batch.time());
            Ok(())
        })?;
        Ok(logged_id == Some(last) && (time.is_none() || time == base.time()))
    }
}

/// Replaces the advice of a failed load, which is meant for a node that starts.
fn advise_base(error: StartError) -> StartError {
    let StartError::Io { source, .. } = error else { return error };
    refusal(format!(
        "this build cannot load the directory's snapshot. If a later deployment has changed the \
         state's types, pass an earlier backup as the base. {COPY_AGAIN}. Cause: {source}"
    ))
}
