//! Rebuilds the state that a command saw, from a copy of a data directory.
//!
//! The replay [starts](start) from a *base* backup if there is one, and otherwise from the copy's
//! snapshot. It runs twice. The first pass continues past the command, to compare this build's
//! result with the node's recorded state hash. The second pass stops at the command.
//!
//! # Invariants
//!
//! - The result is a state that the cluster had: only committed entries are applied, without a gap,
//!   only under this build's application version, and without dropping a field.
//! - A later entry that this build cannot replay only leaves the result unverified, because people
//!   deploy a fix before they undo. For that reason, the schema checks of a start do not run.
//! - A copy of a running node may be *torn*: its parts are from different moments. Checksums, and
//!   the check that the log continues the snapshot, refuse any such copy that could mislead.
//! - Raft never starts and no clock is consulted, so only the timers of the replayed entries fire.

mod start;

use std::{collections::BTreeSet, io, ops::Range, path::Path, sync::Arc};

use openraft::EntryPayload;

use super::raft::{state::ReplicatedState, types::record_batch};
use crate::{
    command::{
        applier::Applier,
        batch::{POSITION_BITS, ProposalBatch, offset_in_entry},
        proposal::{Proposal, ProposalKind},
        session::DedupResult,
    },
    encoding::payload::field_hashes::in_field,
    error::{StartError, panic::catch_panic},
    machine::erased::MachineVtable,
    runtime::TokioRuntime,
    state_checks::replay_check::{Comparison, compare_with_record},
    storage::{
        Disk, Identity, LogStore, OsDisk, data_dir, markers, open_log, state_record::StateRecord,
    },
    types::{ids::LogId, text::format_duration},
};

/// How much of the log to read at a time.
const LOG_READ_BYTES: u64 = 1 << 20;

/// The remedy for a copy that is torn.
const COPY_AGAIN: &str = "A copy of a running node can be torn, so copy the directory again. If \
                          this error repeats, copy another member's";

type State = ReplicatedState<TokioRuntime>;

/// A locked copy of a data directory. Keep it open while its state's tables are in use.
pub(crate) struct DataCopy {
    pub(crate) identity: Identity,
    machine: MachineVtable,
    log: Arc<dyn LogStore>,
    disk: Arc<dyn Disk>,
    /// The fields that this build may drop: those in its `MAY_LOSE`, and those that the directory
    /// records as removed.
    may_lose: BTreeSet<String>,
}

impl DataCopy {
    /// Opens the directory as a node would, which may write to it.
    pub(crate) fn open(machine: MachineVtable, dir: &Path) -> Result<Self, StartError> {
        let (identity, engine) = data_dir::peek_strong(dir)?;
        let disk = Arc::new(OsDisk::open(dir)?);
        markers::check_data_name(&*disk, (machine.data_name)())?;
        data_dir::require_log(&dir.join(engine.to_string())).map_err(advise_new_copy)?;
        let log = open_log(engine, dir).map_err(advise_new_copy)?;

        let history = markers::read_schema_history(&*disk).map_err(advise_new_copy)?;
        let mut may_lose = history.may_lose((machine.app_schema)());
        may_lose.extend(history.last_started.into_iter().flat_map(|last| last.may_lose));
        Ok(Self { identity, machine, log, disk, may_lose })
    }

    /// Replays the log past the command at `position`, and compares the result with the recorded
    /// state. Returns the reason if no comparison is possible.
    pub(crate) fn verify(
        &self,
        position: u64,
        base: Option<&Path>,
    ) -> Result<Option<String>, StartError> {
        let (command_entry, _) = self.find_command(position)?;
        let Some(recorded) = StateRecord::read(&*self.disk) else {
            return Ok(Some("the copy has no readable `state-hash` file".into()));
        };
        if let Some(reason) = self.obstacle_to_comparing(&recorded, command_entry)? {
            return Ok(Some(reason));
        }

        // The commit index is no limit here. The recorded entry was applied, so it is committed.
        let mut state = self.load_start(base, command_entry.index)?;
        if let Err(error) = self.replay(&mut state, recorded.position.index + 1) {
            return Ok(Some(format!("this build cannot reach the recorded state: {error}")));
        }

        match compare_with_record(self.machine, state.applier(), &recorded) {
            Comparison::Equal => Ok(None),
            Comparison::Impossible(reason) => Ok(Some(reason)),
            Comparison::Differs { field } => Err(refusal(format!(
                "replaying the log up to index {} gives another state than the node recorded{}. \
                 If a rule changed after the command, keep the original build, and delete \
                 `state-hash` from the copy, which skips this comparison. Otherwise, use the build \
                 that ran the commands, and a base from after the last change of a rule",
                recorded.position.index,
                in_field(&field)
            ))),
        }
    }

    /// Returns why `recorded` cannot vouch for a replay through `command_entry`, if it cannot.
    fn obstacle_to_comparing(
        &self,
        recorded: &StateRecord,
        command_entry: LogId,
    ) -> Result<Option<String>, StartError> {
        Ok(Some(if recorded.app_version != self.machine.app_version {
            format!("the state hash was recorded by application version {}", recorded.app_version)
        } else if recorded.position.index < command_entry.index {
            "the recorded state hash precedes the command. A later copy may have a newer one".into()
        } else if self.id_at(recorded.position.index)? != Some(recorded.position) {
            "the copy's log does not reach the recorded state hash. Copy `state-hash` first and \
             the log last"
                .into()
        } else {
            return Ok(None);
        }))
    }

    /// Returns the state just before the command at `position`.
    pub(crate) fn state_before(
        &self,
        position: u64,
        base: Option<&Path>,
    ) -> Result<Applier, StartError> {
        let (id, batch) = self.find_command(position)?;
        let mut state = self.load_start(base, id.index)?;
        self.replay(&mut state, id.index)?;

        // Keep the entry's time, because its timers fired before any of its commands.
        let mut proposals = batch.proposals();
        let earlier = Vec::from_iter(proposals.by_ref().take(offset_in_entry(position)));
        if !earlier.is_empty() || batch.time().is_some() {
            let cut = ProposalBatch::new(&Vec::from_iter(&earlier), batch.time());
            self.apply(&mut state, id, cut)?;
        }

        let command = proposals.next().expect("invariant: `find_command` found it");
        let mut sessions = state.applier().sessions().clone();
        if !matches!(sessions.check(position, command.kind()), DedupResult::Apply) {
            return Err(refusal(format!(
                "the command at position {position} had no effect, because it is a retry or its \
                 session rejected it. For a retry, use the first line in `sixbells log` with the \
                 same key or request ID"
            )));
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
            Some(entry) if self.is_committed(index)? => Ok(entry),
            Some(_) => Err(refusal(format!(
                "the command at position {position} is not known to be committed. A node records \
                 that with its next entry, so send any write to the cluster, then copy the \
                 directory again"
            ))),
            None if index < self.log.state().first_index() => Err(refusal(format!(
                "the log has no command at position {position}, because this member has purged \
                 that part of its log. Try a copy of another member's directory. {}",
                self.describe_reach().unwrap_or_default()
            ))),
            None => Err(refusal(format!(
                "the log has no command at position {position}. Use a position that `sixbells log` \
                 shows for this copy. If the copy ends too early, copy the directory again"
            ))),
        }
    }

    /// Whether the entry at `index` is known to be committed. The log's commit index lags by one
    /// write, but a node hashes only entries that it has applied.
    fn is_committed(&self, index: u64) -> Result<bool, StartError> {
        if self.log.state().is_committed(index) {
            return Ok(true);
        }
        let Some(StateRecord { position, .. }) = StateRecord::read(&*self.disk) else {
            return Ok(false);
        };
        // A log that has the applied entry also has the same entries before it.
        Ok(position.index >= index && self.id_at(position.index)? == Some(position))
    }

    /// Applies the entries before the index `end`.
    fn replay(&self, state: &mut State, end: u64) -> Result<(), StartError> {
        let first_index = state.applied().map_or(0, |last| last.index + 1);
        self.for_each_batch(first_index..end, |id, batch| self.apply(state, id, batch))
    }

    fn apply(&self, state: &mut State, id: LogId, batch: ProposalBatch) -> Result<(), StartError> {
        let applied = catch_panic(|| {
            if let Some(version) = other_version(state.applier(), &batch) {
                return Err(io::Error::other(format!(
                    "it ran under application version {version}, but this build is version {} \
                     (`StateMachine::RELEASE`). A rewind cannot cross an upgrade, so use the build \
                     that ran the mistake, and a base that was taken while that version ran",
                    state.applier().running_app_version()
                )));
            }
            if let Some(field) = batch.proposals().find_map(|it| self.dropped_field(it.command())) {
                return Err(io::Error::other(format!(
                    "a command has the field `{field}`, which this build lacks. Use the build that \
                     ran it, or list the field in `StateMachine::MAY_LOSE`"
                )));
            }
            state.apply(id, EntryPayload::Normal(batch), &Default::default()).map(drop)
        });
        let applied = applied.map_err(io::Error::other).flatten();
        applied.map_err(|e| StartError::io(format!("replay log entry {id}"), e))
    }

    /// Returns a field that is set in `command`, and that this build would lose.
    fn dropped_field(&self, command: &[u8]) -> Option<String> {
        let schema = &(self.machine.app_schema)().command;
        let mut ignored = schema.check_value(command).ignored_fields;
        ignored.retain(|field| !field.is_nil && !self.may_lose.contains(&field.path));

        // A type may serialize a field that it never deserializes. The cluster ignored that too.
        if !ignored.is_empty()
            && let Ok(reencoded) = (self.machine.reencode_command)(command)
        {
            let serialize_only = schema.check_value(&reencoded).ignored_fields;
            ignored.retain(|field| serialize_only.iter().all(|other| other.path != field.path));
        }
        ignored.into_iter().next().map(|field| field.path)
    }

    /// Returns the ID of the entry at `index`, if the log has it.
    fn id_at(&self, index: u64) -> Result<Option<LogId>, StartError> {
        let mut records = self.log.read(index..index + 1, u64::MAX).map_err(read_error)?;
        Ok(records.pop().map(|record| record.id))
    }

    /// Says how far back the log reaches, and how to keep more of it.
    fn describe_reach(&self) -> Result<String, StartError> {
        let log = self.log.state();
        let indexes = log.first_index()..log.last.map_or(0, |last| last.index + 1);
        let mut times = None;
        let mut bytes = 0;
        self.for_each_batch(indexes.clone(), |_, batch| {
            bytes += batch.proposals().map(|proposal| proposal.command().len()).sum::<usize>();
            if let Some(time) = batch.time() {
                times.get_or_insert((time, time)).1 = time;
            }
            Ok(())
        })?;

        Ok(format!(
            "The log reaches back {}, with {} entries and {} MiB of commands. To reach further next \
             time, raise `log_keep_entries` and `log_keep_bytes`; see docs/recovery.md#keep-enough-log",
            format_duration(times.map(|(first, last)| last - first).unwrap_or_default()),
            indexes.end.saturating_sub(indexes.start),
            bytes >> 20
        ))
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
                let index = range.start;
                return Err(refusal(format!(
                    "the log lacks the entry at index {index}. {COPY_AGAIN}"
                )));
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

/// Returns the application version under which a timer or a command of `batch` ran, unless it is
/// this build's, or a newer version that `batch` activates. A build may lack the rules of any other
/// version.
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
        }
        if active > running || (proposal.is_command() && active != running) {
            return Some(active);
        }
    }
    None
}

fn refusal(reason: impl Into<String>) -> StartError {
    StartError::io("rewind", io::Error::new(io::ErrorKind::InvalidInput, reason.into()))
}

/// Adds the remedy to an error that a torn copy may have caused.
fn advise_new_copy(error: StartError) -> StartError {
    match error {
        StartError::Damaged(mut corruption) => {
            corruption.reason = format!("{}. {COPY_AGAIN}", corruption.reason);
            corruption.into()
        }
        StartError::Io { context, source } => {
            let source = io::Error::new(source.kind(), format!("{source}. {COPY_AGAIN}"));
            StartError::Io { context, source }
        }
        error => error,
    }
}

fn read_error(error: io::Error) -> StartError {
    StartError::io("read the log", error)
}
