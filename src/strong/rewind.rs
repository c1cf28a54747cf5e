//! Rebuilds the state that a command saw, from a copy of a data directory.
//!
//! The replay starts from a *base* backup if there is one, and otherwise from the copy's snapshot.
//!
//! # Invariants
//!
//! - The result is a state that the cluster had: only committed entries are applied, without a gap,
//!   and only under this build's application version.
//! - Raft never starts and no clock is consulted, so only the timers of the replayed entries fire.

use std::{io, ops::Range, path::Path, sync::Arc};

use openraft::EntryPayload;

use super::{
    raft::{state::ReplicatedState, types::record_batch},
    recovery,
};
use crate::{
    command::{
        applier::Applier,
        backup::load_backup,
        batch::{POSITION_BITS, ProposalBatch, offset_in_entry},
        proposal::{Proposal, ProposalKind},
    },
    error::StartError,
    machine::erased::{MachineVtable, catch_panic},
    runtime::TokioRuntime,
    storage::{Disk, Identity, LogStore, OsDisk, data_dir, markers, open_log},
    types::{ids::LogId, text::format_list},
};

/// How much of the log to read at a time.
const LOG_READ_BYTES: u64 = 1 << 20;

type State = ReplicatedState<TokioRuntime>;

/// A locked copy of a data directory. Keep it open while its state's tables are in use.
pub(crate) struct DataCopy {
    pub(crate) identity: Identity,
    machine: MachineVtable,
    log: Arc<dyn LogStore>,
    disk: Arc<dyn Disk>,
}

impl DataCopy {
    /// Opens the directory as a node would, which may write to it.
    pub(crate) fn open(machine: MachineVtable, dir: &Path) -> Result<Self, StartError> {
        let (identity, engine) = data_dir::peek_strong(dir)?;
        let disk = Arc::new(OsDisk::open(dir)?);
        markers::check_data_name(&*disk, (machine.data_name)())?;
        data_dir::require_log(&dir.join(engine.to_string()))?;
        Ok(Self { identity, machine, log: open_log(engine, dir)?, disk })
    }

    /// Returns the state just before the command at `position`.
    pub(crate) fn state_before(
        &self,
        position: u64,
        base: Option<&Path>,
    ) -> Result<Applier, StartError> {
        let index = position >> POSITION_BITS;
        let (id, batch) = self.find_command(position)?;
        let mut state = match base {
            Some(base) => self.load_base(base, index)?,
            None => self.load_own_state(index)?,
        };

        let first_index = state.applied().map_or(0, |last| last.index + 1);
        self.for_each_batch(first_index..index, |id, batch| apply(&mut state, id, batch))?;

        // Keep the entry's time, because its timers fired before any of its commands.
        let earlier = Vec::from_iter(batch.proposals().take(offset_in_entry(position)));
        if !earlier.is_empty() || batch.time().is_some() {
            apply(&mut state, id, ProposalBatch::new(&Vec::from_iter(&earlier), batch.time()))?;
        }
        Ok(state.into_applier())
    }

    /// Returns the committed entry that has a command at `position`.
    fn find_command(&self, position: u64) -> Result<(LogId, ProposalBatch), StartError> {
        let index = position >> POSITION_BITS;
        let mut found = None;
        self.for_each_batch(self.log.state().clamp_range(&(index..index + 1)), |id, batch| {
            let proposal = batch.proposals().nth(offset_in_entry(position));
            if proposal.as_ref().is_some_and(Proposal::is_command) {
                found = Some((id, batch));
            }
            Ok(())
        })?;

        match found {
            Some(entry) if self.log.state().is_committed(index) => Ok(entry),
            Some(_) => Err(refusal(format!(
                "the command at position {position} is not known to be committed. A node records \
                 that with its next entry, so send any write to the cluster, then take a new copy"
            ))),
            None => Err(refusal(format!(
                "the log has no command at position {position}. Use a position that `sixbells log` \
                 shows for this directory"
            ))),
        }
    }

    /// Returns a state from before the entry at `index`, without a backup.
    fn load_own_state(&self, index: u64) -> Result<State, StartError> {
        let Self { identity, machine, log, disk } = self;
        let recovered =
            recovery::recover::<TokioRuntime>(*machine, identity.clone(), disk, &**log)?;
        let state =
            recovered.state.capture().map_err(|e| StartError::io("load the snapshot", e))?;

        if state.applied().is_none_or(|last| last.index < index) {
            Ok(state)
        } else {
            Err(refusal(
                "the directory's snapshot already includes the command. Pass an earlier backup as \
                 the base, or copy another member's directory",
            ))
        }
    }

    /// Loads a backup, and checks that the log leads from it to the entry at `index`.
    fn load_base(&self, path: &Path, index: u64) -> Result<State, StartError> {
        let (info, applier) = load_backup(self.machine, path)?;
        let last = info.last;
        let first_index = self.log.state().first_index();

        let problem = if info.cluster != self.identity.cluster {
            format!(
                "is from the cluster {:?}. Use a backup of {:?}",
                info.cluster, self.identity.cluster
            )
        } else if last.term == 0 {
            "was written offline or in eventual mode. Use a backup that this cluster took".into()
        } else if last.index >= index {
            "does not precede the command. Use an earlier backup".into()
        } else if last.index + 1 < first_index {
            format!(
                "ends at index {}, but the log starts at index {first_index}. Use a later backup, \
                 or a member with a longer log. A backup from before a restore cannot be a base",
                last.index
            )
        } else if !self.matches_log(last, &applier)? {
            "is from another cluster with the same name. Use a backup that this cluster took".into()
        } else if !applier.dropped_fields().is_empty() {
            format!(
                "has fields that this build lacks: {}. Use the build that ran the commands, or \
                 list the fields in `StateMachine::MAY_LOSE`",
                format_list(applier.dropped_fields())
            )
        } else {
            return Ok(State::from_backup(applier, last, Default::default()));
        };
        Err(refusal(format!("the base {} {problem}", path.display())))
    }

    /// Whether the log agrees with the last entry and the cluster time of a backup, as far as it
    /// retains them. A backup has no cluster ID to compare.
    fn matches_log(&self, last: LogId, base: &Applier) -> Result<bool, StartError> {
        let log = self.log.state();
        let end = last.index + 1;
        let record = self.log.read(last.index..end, u64::MAX).map_err(read_error)?.pop();
        let logged_id = record.map(|record| record.id).or(log.purged);

        // The last entry may have no time, or a lower one than an earlier entry.
        let mut time = None;
        self.for_each_batch(log.first_index()..end, |_, batch| {
            time = time.max(batch.time());
            Ok(())
        })?;
        Ok(logged_id == Some(last) && (time.is_none() || time == base.time()))
    }

    /// Visits the batches in `range`, and fails if the log lacks any of its entries.
    fn for_each_batch(
        &self,
        mut range: Range<u64>,
        mut visit: impl FnMut(LogId, ProposalBatch) -> Result<(), StartError>,
    ) -> Result<(), StartError> {
        while !range.is_empty() {
            let records = self.log.read(range.clone(), LOG_READ_BYTES).map_err(read_error)?;
            if records.first().is_none_or(|first| first.id.index != range.start) {
                return Err(refusal(format!("the log lacks the entry at index {}", range.start)));
            }
            for record in records {
                let id = record.id;
                range.start = id.index + 1;
                if let Some(batch) = record_batch::<TokioRuntime>(record).map_err(read_error)? {
                    visit(id, batch)?;
                }
            }
        }
        Ok(())
    }
}

fn apply(state: &mut State, id: LogId, batch: ProposalBatch) -> Result<(), StartError> {
    let applied = catch_panic(|| {
        if let Some(version) = other_version(state.applier(), &batch) {
            return Err(io::Error::other(format!(
                "it ran under application version {version}, but this build is version {} \
                 (`StateMachine::RELEASE`). Use the build that ran it, or a later backup as \
                 the base",
                state.applier().running_app_version()
            )));
        }
        state.apply(id, EntryPayload::Normal(batch), &Default::default()).map(drop)
    });
    let applied = applied.map_err(io::Error::other).flatten();
    applied.map_err(|e| StartError::io(format!("replay log entry {id}"), e))
}

/// Returns the application version under which a timer or a command of `batch` ran, unless it is
/// this build's. The build may no longer have the rules of another version.
fn other_version(applier: &Applier, batch: &ProposalBatch) -> Option<u32> {
    let running = applier.running_app_version();
    let mut active = applier.active_app_version();
    let fires_timer = applier.next_timer_at().is_some_and(|due| Some(due) <= batch.time());
    if fires_timer && active != running {
        return Some(active);
    }

    for proposal in batch.proposals() {
        if let ProposalKind::SetVersion(version) = proposal.kind() {
            active = active.max(version.app_version);
        } else if proposal.is_command() && active != running {
            return Some(active);
        }
    }
    None
}

fn refusal(reason: impl Into<String>) -> StartError {
    StartError::io("rewind", io::Error::new(io::ErrorKind::InvalidInput, reason.into()))
}

fn read_error(error: io::Error) -> StartError {
    StartError::io("read the log", error)
}
