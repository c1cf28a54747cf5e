//! Keeps a deployment from rewriting history, in both modes.
//!
//! A node rebuilds its state by replaying its log, so an edit to `apply` also changes what the old
//! commands did. To notice that, a running node [records](recorder) a hash of its state. Another
//! build first replays the log on a copy, up to the recorded position. If it arrives at another
//! state, it refuses to start.
//!
//! Frequent snapshots would avoid the replay, but detect nothing: old and new members would still
//! apply new commands differently, and a wrong state would become permanent.
//!
//! # Invariants
//!
//! - A build is never refused on a record of its own, nor if two of its replays differ. Its `apply`
//!   is then not deterministic, which only raises a warning.
//! - Responses are not compared, and neither are fields whose types have changed, apart from
//!   the length of a collection. The check warns about such fields.
//! - A new field has no recorded hash. The replay must leave it at its default, which is what a
//!   member gets from a later snapshot.
//! - The check precedes every write that could keep the previous build from starting again.
//! - If the check cannot be made, the node starts. The exception is a [`RebuildCheck`].

mod offline;
mod rebuild;
mod recorder;
mod running_build;

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use self::{recorder::Progress, running_build::RunningBuild};
use crate::{
    command::applier::Applier,
    config::Config,
    encoding::payload::{Encoding, field_hashes::in_field},
    error::{StartError, panic::catch_panic},
    machine::{
        erased::MachineVtable,
        table::{accepting_unsupported_keys, take_dirty_bytes, with_sampled_rows},
    },
    runtime::{self, Instant, Runtime, low_priority, test_hooks::dry_run::as_dry_run},
    schema::previous_build::PreviousBuild,
    storage::{
        Disk,
        markers::{self, divergence_marker::DivergenceMarker},
        state_record::StateRecord,
    },
    types::ids::LogId,
};

pub(crate) use self::{
    offline::{Comparison, compare_with_record},
    rebuild::RebuildCheck,
    recorder::LiveState,
};

/// The environment variable that lists the builds whose replay is accepted.
const ACCEPT_ENV: &str = "SIXBELLS_ACCEPT_REPLAY";

/// The pause between two replays. With less, a clock in seconds would look deterministic.
const REPLAY_PAUSE: Duration = Duration::from_millis(1_100);

/// The builder's settings for the check.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplayOptions {
    /// The ID of a build whose replay is accepted, as the operator wrote it.
    pub(crate) accepted_build: Option<String>,
    /// Stands in for the checksum of the executable.
    pub(crate) simulated_executable: Option<u64>,
}

/// Replays the log in `T` on a copy of its snapshot, up to a position. Returns `None` if the
/// snapshot covers the position, or if the log does not lead there.
pub(crate) type Replay<T> = fn(&T, LogId) -> Option<Applier>;

/// Checks a node's replay against the record of its previous run, and keeps that record current.
pub(crate) struct ReplayCheck {
    machine: MachineVtable,
    build: RunningBuild,
    previous_build: Option<PreviousBuild>,
    build_id: Option<u64>,
    accepted_build: Option<String>,
    is_enabled: bool,
    /// Weak, so that a dropped node releases its data directory.
    disk: Weak<dyn Disk>,
    /// The record of an earlier run.
    previous: Option<StateRecord>,
    /// The warning that `apply` is not deterministic.
    warning: OnceLock<String>,
    /// Locked while a state is hashed, and while the file is written.
    progress: tokio::sync::Mutex<Progress>,
}

impl ReplayCheck {
    /// Reads the record of a node whose log ends at `log_end`. Fails if this build changes a
    /// default of `previous_build`. This blocks.
    pub(crate) fn open(
        machine: MachineVtable,
        options: ReplayOptions,
        config: &Config,
        disk: &Arc<dyn Disk>,
        log_end: Option<LogId>,
        previous_build: Option<PreviousBuild>,
    ) -> Result<Arc<Self>, StartError> {
        let is_enabled = config.state_hash_entries > 0;
        let mut previous = StateRecord::read(&**disk);
        if let Some(record) = &previous {
            // A diverged node recovers precisely by replaying its log to another state.
            let has_diverged = DivergenceMarker::read(&**disk)?.is_some();
            if !is_enabled || has_diverged || Some(record.position) > log_end {
                StateRecord::remove(&**disk)
                    .map_err(|e| StartError::io("remove the recorded state hash", e))?;
                previous = None;
            }
        }
        if is_enabled && previous.is_none() && log_end.is_some_and(|last| last.index > 0) {
            tracing::info!("the replay check has nothing to compare, because no state is recorded");
        }

        let build = RunningBuild::new(machine, options.simulated_executable);
        let check = Self {
            machine,
            previous_build,
            build_id: previous.as_ref().and_then(|_| build.id()),
            build,
            accepted_build: options.accepted_build,
            is_enabled,
            disk: Arc::downgrade(disk),
            previous,
            warning: OnceLock::new(),
            progress: tokio::sync::Mutex::default(),
        };
        match check.changed_default() {
            Some(reason) => Err(markers::incompatible_schema_error(&**disk, reason)),
            None => Ok(Arc::new(check)),
        }
    }

    /// Describes a default that this build changes. A default may vary between runs, so a build that
    /// may be the previous one is not checked.
    fn changed_default(&self) -> Option<String> {
        let previous = self.previous_build.as_ref()?;
        let current = (self.machine.app_schema)();
        let is_other_build = previous.schema != *current || self.record_of_other_build().is_some();
        if !is_other_build || self.machine.encoding == Encoding::Bincode {
            return None;
        }
        previous.changed_default(current, (self.machine.field_defaults)())
    }

    /// Returns a field that this build adds, and that the replay has not left at its default.
    fn filled_field(&self, replayed: &Applier) -> Option<String> {
        let save = || {
            let mut saved = Vec::new();
            with_sampled_rows(|| replayed.machine().save(Encoding::MessagePack, &mut saved))
                .ok()?;
            Some(saved)
        };
        let [_, defaults] = (self.machine.field_defaults)();
        self.previous_build.as_ref()?.filled_field((self.machine.app_schema)(), defaults, save)
    }

    /// Returns the record and this build's ID, if the record is known to be another build's.
    fn record_of_other_build(&self) -> Option<(&StateRecord, u64)> {
        let (record, build_id) = self.previous.as_ref().zip(self.build_id)?;
        (record.build_id? != build_id).then_some((record, build_id))
    }

    /// Fails if this is another build than before, and `replay` leads to another state. Otherwise
    /// hands `data` back. The replay starts after `snapshot_last`.
    pub(crate) async fn verify<R: Runtime, T: Send + 'static>(
        self: &Arc<Self>,
        snapshot_last: Option<LogId>,
        data: T,
        replay: Replay<T>,
    ) -> Result<T, StartError> {
        let Some((recorded, build_id)) = self.record_of_other_build() else { return Ok(data) };
        let index = recorded.position.index;
        if snapshot_last >= Some(recorded.position) {
            tracing::info!(
                index,
                "the replay check has nothing to compare, because the snapshot covers the record"
            );
            return Ok(data);
        }

        tracing::info!(index, "checking that this build replays the log as the previous one did");
        let started = R::Instant::now();
        let (data, first) = self.replay_on_copy::<R, T>(data, replay, recorded.position).await?;
        let Some((first, filled_field)) = first else { return Ok(data) };
        let Some(field) = recorded.differing_field(&first) else {
            if let Some(field) = filled_field.filter(|_| !self.is_accepted()) {
                return Err(refusal(recorded, &field, format_build_id(build_id)));
            }
            let elapsed = R::Instant::now() - started;
            match self.build.uncompared_fields(recorded) {
                None => tracing::info!(
                    index,
                    ?elapsed,
                    "this build replays the log to the recorded state"
                ),
                Some(fields) => tracing::warn!(
                    index,
                    ?elapsed,
                    "the replay check could not compare all of {fields}, which this build lacks or \
                     has changed. If it also edits a rule, it may have changed the effect of past \
                     commands there; see docs/upgrades.md#the-replay-check"
                ),
            }
            return Ok(data);
        };

        R::sleep(REPLAY_PAUSE).await;
        let (data, second) = self.replay_on_copy::<R, T>(data, replay, recorded.position).await?;
        let Some((second, _)) = second else { return Ok(data) };
        if let Some(field) = first.differing_field(&second) {
            self.warn_of_nondeterminism(field);
            return Ok(data);
        }

        if !self.is_accepted() {
            return Err(refusal(recorded, field, format_build_id(build_id)));
        }
        tracing::warn!(
            index,
            field,
            "accepting that this build changes the effect of past commands"
        );
        Ok(data)
    }

    /// Replays the log on a copy, and returns its hashes and any [new field](Self::filled_field)
    /// that it fills. A replay that panics has no result, so the ordinary start reports the panic.
    async fn replay_on_copy<R: Runtime, T: Send + 'static>(
        self: &Arc<Self>,
        data: T,
        replay: Replay<T>,
        position: LogId,
    ) -> Result<(T, Option<(StateRecord, Option<String>)>), StartError> {
        let check = self.clone();
        let finished = R::blocking(move || {
            let run = || {
                let replayed = replay(&data, position)?;
                let record = check.build.record_of(position, &replayed).ok()?;
                Some((record, check.filled_field(&replayed)))
            };
            let record =
                as_dry_run(|| accepting_unsupported_keys(|| catch_panic(run))).ok().flatten();
            // Writes to the copy's tables must not count towards the next checkpoint.
            take_dirty_bytes();
            (data, record)
        });
        let (data, record) = finished.await.map_err(|e| StartError::io("check the replay", e))?;
        if record.is_none() {
            tracing::warn!(
                index = position.index,
                "the replay check has no result, because the log could not be replayed on a copy \
                 of the state. This build starts unchecked"
            );
        }
        Ok((data, record))
    }

    /// Returns whether the operator has accepted that this build changes history.
    pub(crate) fn is_accepted(&self) -> bool {
        self.build_id.is_some_and(|id| is_accepted(id, self.accepted_build.as_deref()))
    }

    /// Returns the position at which the ordinary replay must call [`on_replayed`]. A build needs
    /// no replay on a copy for a record of its own, because it starts whatever the result.
    ///
    /// [`on_replayed`]: Self::on_replayed
    #[inline]
    pub(crate) fn own_position(&self) -> Option<LogId> {
        let record = self.previous.as_ref()?;
        self.record_of_other_build().is_none().then_some(record.position)
    }

    /// Compares the state at [`own_position`](Self::own_position) in the background.
    pub(crate) fn on_replayed<R: Runtime>(self: &Arc<Self>, state: &Applier) {
        let check = self.clone();
        let state = state.capture().guarded();
        let compare = move || {
            let recorded = check.previous.as_ref()?;
            let replayed = check.build.record_of(recorded.position, &state).ok()?;
            recorded.differing_field(&replayed).map(|field| check.warn_of_nondeterminism(field))
        };
        runtime::spawn::<R>(async move { drop(low_priority::<R, _>(compare).await) });
    }

    /// Returns whether the check covers every field of the state at `position`.
    pub(crate) fn covers(&self, position: LogId) -> bool {
        self.previous.as_ref().is_some_and(|record| {
            record.position == position
                && record.fields.get("").map(|root| root.ty)
                    == self.build.field_types().get("").map(|root| root.fingerprint)
        })
    }

    fn warn_of_nondeterminism(&self, field: &str) {
        self.warning.get_or_init(|| {
            format!(
                "`apply` is not deterministic: one build has computed two different states{} from \
                 the same log, so a restart changes the effect of past commands. Look for a clock, \
                 a random number, a setting, a `Slab` or `SlotMap`, or the order of a `HashMap`; see \
                 docs/service.md#keep-it-deterministic",
                in_field(field)
            )
        });
    }

    /// Returns a warning if the replay has shown that `apply` is not deterministic.
    pub(crate) fn warning(&self) -> Option<String> {
        self.warning.get().cloned()
    }
}

fn format_build_id(build_id: u64) -> String {
    format!("{build_id:016x}")
}

/// Returns whether the environment or the builder's `setting` lists `build_id`.
fn is_accepted(build_id: u64, setting: Option<&str>) -> bool {
    let build_id = format_build_id(build_id);
    let from_env = std::env::var(ACCEPT_ENV).ok();
    let mut accepted =
        from_env.as_deref().into_iter().chain(setting).flat_map(|ids| ids.split(','));
    accepted.any(|id| id.trim().eq_ignore_ascii_case(&build_id))
}

fn refusal(recorded: &StateRecord, field: &str, build_id: String) -> StartError {
    let reason = format!(
        "this build would rewrite history: replaying the log up to index {} changes the state{}. \
         This node may hold the only correct state. Keep its data directory.\n\
         If you changed a rule, return to the previous build, raise `RELEASE` above {}, and guard \
         the change with `at.release()`.\n\
         For a rollback and other cases, which may need {ACCEPT_ENV}={build_id}, see \
         docs/reference.md#if-a-build-is-refused",
        recorded.position.index,
        in_field(field),
        recorded.app_version
    );
    StartError::ReplayDiffers { field: field.to_owned(), build_id, reason }
}
