//! Skips a committed command that panics in `apply`.
//!
//! Such a command stops every leader, so the decision cannot go through the log. Instead, the
//! operator restarts all members with the command's ID, and they agree before Raft starts:
//!
//! 1. Each member inspects its data ([`evidence`]) and polls the others ([`agreement`]).
//! 2. If no member has applied the command ([`rules`]), each one durably *pledges* not to apply it.
//!    A pledged member does not start Raft until it knows the outcome, even if it is restarted
//!    without the command's ID.
//! 3. A member *decides* once all members have pledged, or one has decided. This is a two-phase
//!    commit, so either all members skip the command or none does.
//! 4. Each member replays its log from its snapshot through the command's entry, with an error as
//!    the command's response. It then takes a snapshot and purges the entry ([`SkipStartup`]).
//!
//! # Safety argument
//!
//! - **A member applied the command and restarted.** The applied index is not durable, and a panic
//!   during replay proves nothing, because the code may have changed. So a member counts as having
//!   applied every entry up to its saved commit index, unless its [panic record](PanicJournal) says
//!   otherwise. A crash can lose the latest commit index, so two more checks apply. First, only a
//!   leader acknowledges writes, and only those that it appended. Every leader that appended the
//!   command or a later one, such as a retry, must therefore have a panic record for that term.
//!   Second, a member without a record must panic in a dry run. One case remains undetected: a
//!   follower applied the command, lost its commit index in a crash, and now panics on the command.
//!   That follower may have served a read, but no write was acknowledged.
//! - **A member is unreachable.** It may have applied the command, so nothing is decided. This
//!   covers learners, and every member of a later membership in any log.
//! - **A member lacks the entry.** It pledges like the others, and later receives a snapshot.
//! - **A new member** receives a snapshot too, because no running member has the entry in its log.
//! - **A second command panics.** It needs its own agreement. The first decision is durable, and
//!   the panic record advances with the replay, so it also covers the second command.
//! - **The state that the panic left half-changed** is never read or saved. This includes on-disk
//!   tables, because a checkpoint only ever writes a state between two entries.
//! - **Sessions and idempotency keys** cache the error like any response, so retries are
//!   deduplicated, including those that are already in the log. Snapshots and backups include that
//!   cache. **Change feeds** omit the command, and keep the other commands of its entry.
//!
//! Eventual mode has no equivalent, because a node replicates only commands that it has applied.

mod agreement;
mod evidence;
mod rules;
pub(crate) mod service;

use std::{io, sync::Arc};

use futures_util::stream;
use openraft::{RaftSnapshotBuilder, storage::RaftStateMachine};

use self::{agreement::Agreement, service::StartupListener};
use super::raft::{
    log::wait_durable,
    panic_journal::{PanicJournal, RUNBOOK, SKIP_ENV},
    state::{SharedState, StateSummary},
    state_machine::StateMachineStore,
    types::to_entry,
};
use crate::{
    command::batch::position,
    error::StartError,
    runtime::Runtime,
    status::skip::Stance,
    storage::{
        ClusterMeta, Disk, Identity, LogStore,
        skip_files::{self, CommandId},
    },
    transport::{Transport, rpc::Members},
    types::ids::LogId,
};

/// How much of the log to read at a time.
const LOG_READ_BYTES: u64 = 1 << 20;

/// Returns the command to skip. The environment variable overrides the builder's setting.
pub(crate) fn requested_command(setting: Option<String>) -> Result<Option<CommandId>, StartError> {
    let mut settings = std::env::var(SKIP_ENV).ok().into_iter().chain(setting);
    let Some(text) = settings.find(|text| !text.trim().is_empty()) else { return Ok(None) };
    CommandId::parse(&text).map(Some).ok_or_else(|| {
        StartError::Config(format!(
            "{text:?} does not identify a command to skip. Copy the value of {SKIP_ENV} from the \
             error of a stopped node. See {RUNBOOK}"
        ))
    })
}

/// The steps that a skip adds to a node's startup. Normally, none of them has anything to do.
pub(crate) struct SkipStartup {
    pub(crate) journal: Arc<PanicJournal>,
    /// All commands that this node has decided to skip.
    skipped: Vec<CommandId>,
    /// The undecided command, this node's stance on it (its response to polls), and the members
    /// that this node knows.
    undecided: Option<(CommandId, Stance, Members)>,
}

impl SkipStartup {
    /// Inspects the data directory, whose snapshot has been loaded into `state`. This blocks, and
    /// must precede [`ClusterMeta::open`], which counts the boot.
    pub(crate) fn inspect<R: Runtime>(
        requested: Option<CommandId>,
        state: &SharedState<R>,
        disk: &Arc<dyn Disk>,
        log: &dyn LogStore,
        catches_panics: bool,
    ) -> Result<Self, StartError> {
        let (cluster_id, boot_count) = ClusterMeta::read_id_and_boot_count(&**disk)?;
        let journal = Arc::new(PanicJournal::open(disk, log.state(), boot_count, catches_panics));
        let skipped = skip_files::read_skipped(&**disk)?;
        let pledged = skip_files::read_pledge(&**disk)?.filter(|id| !skipped.contains(id));
        let mut startup = Self { journal, skipped, undecided: None };

        let next_index = next_index(state).map_err(skip_error)?;
        let requested = requested.filter(|command| {
            let reason = if startup.skipped.contains(command) {
                "the command has already been skipped"
            } else if command.cluster_id != cluster_id {
                "the command belongs to a different cluster"
            } else if command.entry.index < next_index {
                "this node's snapshot already includes the command's log entry"
            } else {
                return true;
            };
            tracing::warn!("ignoring {SKIP_ENV}={command}, because {reason}");
            false
        });

        if let Some(command) = pledged.or(requested) {
            startup.mark_skipped(state).map_err(skip_error)?;
            let record = startup.journal.record();
            let (stance, members) =
                evidence::gather(command, pledged.is_some(), record, state, log)
                    .map_err(skip_error)?;
            startup.undecided = Some((command, stance, members));
        }
        Ok(startup)
    }

    /// Whether the inspection may have replayed commands. The state must then be loaded again: the
    /// replay ran on a clone, but the application's `Clone` may share data with the original.
    pub(crate) fn may_have_changed_state(&self) -> bool {
        self.undecided.is_some()
    }

    /// Agrees with the other members on the undecided command, if there is one, and makes `state`
    /// skip all decided commands. Returns the listener if the agreement has started one.
    pub(crate) async fn agree<R: Runtime>(
        &mut self,
        identity: &Identity,
        cluster_meta: &ClusterMeta,
        state: &SharedState<R>,
        disk: &Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
    ) -> Result<Option<StartupListener>, StartError> {
        let mut listener = None;
        if let Some((command, stance, members)) = self.undecided.take() {
            let agreement = Agreement { command, identity, cluster_meta, disk, transport };
            listener = Some(agreement.run::<R>(stance, members, &self.skipped).await?);
            self.skipped.push(command);
        }
        self.mark_skipped(state).map_err(skip_error)?;
        Ok(listener)
    }

    /// Replaces each entry that has a skipped command with a snapshot. Raft must not start before
    /// this has succeeded, or it could send the entry to a node that would apply the command.
    pub(crate) async fn finish<R: Runtime>(self, store: &StateMachineStore<R>) -> io::Result<()> {
        for command in &self.skipped {
            compact_through(command.entry, store.clone()).await?;
        }
        Ok(())
    }

    /// Tells `state` to skip each decided command that it has not reached yet.
    fn mark_skipped<R: Runtime>(&self, state: &SharedState<R>) -> io::Result<()> {
        let next_index = next_index(state)?;
        let ahead = self.skipped.iter().filter(|command| command.entry.index >= next_index);
        ahead
            .map(|id| position(id.entry.index, id.offset))
            .try_for_each(|at| state.skip_command(at))
    }
}

/// If the log contains the committed `entry`, applies, snapshots and purges the log up to it.
async fn compact_through<R: Runtime>(
    entry: LogId,
    mut store: StateMachineStore<R>,
) -> io::Result<()> {
    let log = store.log.clone();
    let read_from = async |index: u64| {
        let log = log.clone();
        R::blocking(move || log.read(index..entry.index + 1, LOG_READ_BYTES)).await?
    };
    if read_from(entry.index).await?.first().is_none_or(|record| record.id != entry) {
        return Ok(());
    }

    while next_index(&store.state)? <= entry.index {
        let records = read_from(next_index(&store.state)?).await?;
        let entries = records.into_iter().map(|record| Ok((to_entry::<R>(record)?, None)));
        store.apply(stream::iter(entries)).await?;
    }

    let snapshot = store.get_current_snapshot().await?;
    let mut is_covered = snapshot.is_some_and(|current| current.snapshot.meta.last >= Some(entry));
    // Try twice, because a snapshot is discarded if it reveals that the application's `Clone`
    // shares mutable data. The second attempt then uses a deep copy.
    for _ in 0..2 {
        is_covered = is_covered || store.build_snapshot().await?.snapshot.meta.last >= Some(entry);
    }
    if !is_covered {
        return Err(io::Error::other(
            "cannot take the snapshot that completes the skip. Fix the cause shown in the node's \
             log, then restart the node",
        ));
    }

    wait_durable(|done| log.purge(entry, done)).await
}

/// Returns the index of the first entry that `state` has not applied.
fn next_index<R: Runtime>(state: &SharedState<R>) -> io::Result<u64> {
    let applied = state.with_cached_summary(StateSummary::applied).map_err(io::Error::other)?;
    Ok(applied.map_or(0, |last| last.index + 1))
}

fn skip_error(error: io::Error) -> StartError {
    StartError::io("skip a command", error)
}
