//! Loads a backup for a restore, and tracks the restore's progress.
//!
//! The state can be large, so at most one copy of it is in memory at a time.

use std::{
    hash::{DefaultHasher, Hasher},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    command::{
        applier::Applier,
        backup::{applier_for_restore, load_state, skip_removed_nodes},
        version::ClusterVersion,
    },
    error::StartError,
    machine::{erased::MachineVtable, table},
    runtime::Runtime,
    storage::{ReadBackCheck, SnapshotLayout, SnapshotState, backup},
    strong::raft::state::ReplicatedState,
    types::ids::LogId,
};

/// A backup that is waiting for the cluster to be bootstrapped from it.
#[derive(Debug)]
pub(crate) struct PendingRestore {
    pub(super) path: PathBuf,
    /// `None` once a bootstrap attempt has taken it.
    pub(super) loaded: Option<LoadedBackup>,
    pub(super) progress: RestoreProgress,
}

impl PendingRestore {
    /// Reads and validates a backup. This blocks.
    pub(crate) fn open(machine: MachineVtable, path: PathBuf) -> Result<Self, StartError> {
        let loaded = LoadedBackup::load(machine, &path)?;
        let progress = RestoreProgress::new(loaded.state_bytes);
        Ok(Self { path, loaded: Some(loaded), progress })
    }

    /// The progress of the restore, in percent.
    pub(crate) fn percent(&self) -> u8 {
        self.progress.percent()
    }
}

/// The decoded contents of a backup, adapted to the new cluster's version.
#[derive(Debug)]
pub(super) struct LoadedBackup {
    pub(super) applier: Applier,
    /// The last log entry that the backup covers.
    pub(super) last_log_id: LogId,
    /// Whether the state machine's bytes can be copied from the backup without re-encoding. If so,
    /// the state machine was decoded only to validate it, and `applier` no longer holds it.
    pub(super) copy_verbatim: bool,
    pub(super) fingerprint: Fingerprint,
    /// The size of the encoded state.
    state_bytes: u64,
}

impl LoadedBackup {
    /// Verifies and decodes the backup at `path`. This blocks.
    pub(super) fn load(machine: MachineVtable, path: &Path) -> Result<Self, StartError> {
        let opened = backup::open(path)?;
        if let Some(shard) = machine.shard {
            shard
                .check_backup(&opened.info.cluster)
                .map_err(|reason| StartError::Config(format!("restore: {reason}")))?;
        }

        let last = opened.info.last;
        let mut state_bytes = 0;
        tracing::info!(path = %path.display(), backup = %opened.info, "restoring");
        let mut applier = applier_for_restore(machine);
        let mut load = |opened: backup::VerifiedBackup, applier: &mut Applier| {
            read_state(opened, |input| {
                let mut counted =
                    ProgressCounting { inner: input, progress: RestoreProgress::new(0) };
                let loaded = load_state(applier, &mut counted, path);
                state_bytes = counted.progress.processed_bytes.load(Ordering::Relaxed);
                loaded
            })
        };

        // Validate the tables without keeping their rows in memory.
        let (loaded, has_tables) = table::with_tables_hashed(|| load(opened, &mut applier));
        let context = || {
            format!(
                "decode the state in backup {}, which was written by a different application or \
                 a newer version",
                path.display()
            )
        };
        // On a decoding error, reread the backup to find the field that caused it.
        let loaded =
            loaded.map_err(|e| applier.with_field_path(e, |read| backup::reload(path, read)));
        let fingerprint = loaded.map_err(|e| StartError::io(context(), e))?;
        applier.check_restore()?;

        let MachineVtable { encoding, app_version, .. } = machine;
        let copy_verbatim = applier.version().is_some_and(|version| version.encoding == encoding);
        if copy_verbatim {
            applier = applier.without_machine();
        } else if has_tables {
            // Re-encoding needs the table rows, so load the backup again with them.
            let reloaded = load(backup::open(path)?, &mut applier);
            fingerprint
                .ensure_same(reloaded.map_err(|e| StartError::io(context(), e))?, path)
                .map_err(|e| StartError::io("read the backup again", e))?;
        }

        let version = ClusterVersion { encoding, app_version };
        applier.adopt_version(version).map_err(|e| StartError::io(context(), e.into()))?;
        Ok(Self { applier, last_log_id: last, copy_verbatim, fingerprint, state_bytes })
    }
}

/// A hash of the state in a backup. The file is read more than once, and can be replaced or
/// overwritten in between. A restore must not combine the keys of one with the state of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    fn ensure_same(self, reread: Self, path: &Path) -> io::Result<()> {
        if self == reread {
            return Ok(());
        }
        let path = path.display();
        Err(io::Error::other(format!(
            "the backup {path} has changed since this node first read it"
        )))
    }
}

/// Passes the state in a backup to `decode`, and returns the fingerprint of the bytes that it read.
fn read_state(
    opened: backup::VerifiedBackup,
    decode: impl FnOnce(&mut dyn io::Read) -> io::Result<()>,
) -> io::Result<Fingerprint> {
    let mut hasher = DefaultHasher::new();
    opened.load(|input| {
        // The buffer spares the hasher the decoder's many small reads.
        let mut input = io::BufReader::new(HashingReader { inner: input, hasher: &mut hasher });
        skip_removed_nodes(&mut input)?;
        decode(&mut input)?;
        io::copy(&mut input, &mut io::sink()).map(drop)
    })?;
    Ok(Fingerprint(hasher.finish()))
}

struct HashingReader<'a> {
    inner: &'a mut dyn io::Read,
    hasher: &'a mut DefaultHasher,
}

impl io::Read for HashingReader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.hasher.write(&bytes[..read]);
        Ok(read)
    }
}

/// The initial state of a restored cluster. If `copy_from` is set, the state machine's bytes are
/// copied from the backup at that path, which must still have that fingerprint.
pub(super) struct RestoredState<R: Runtime> {
    pub(super) state: ReplicatedState<R>,
    pub(super) copy_from: Option<(PathBuf, Fingerprint)>,
}

impl<R: Runtime> SnapshotState for RestoredState<R> {
    fn layout(&self) -> SnapshotLayout {
        self.state.layout()
    }

    fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let Some((path, fingerprint)) = &self.copy_from else { return self.state.save(out) };
        self.state.save_header(out)?;
        let opened = backup::open(path).map_err(io::Error::other)?;
        let applier = self.state.applier();
        fingerprint.ensure_same(read_state(opened, |input| applier.copy_machine(input, out))?, path)
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        match self.copy_from {
            // These bytes were validated on load, and are decoded again on install.
            Some(_) => Ok(Box::new(|saved| io::copy(saved, &mut io::sink()).map(drop))),
            None => self.state.into_read_back_check(),
        }
    }
}

/// The progress of a restore, which writes the state to disk and then reads it back.
#[derive(Clone, Debug)]
pub(super) struct RestoreProgress {
    /// Twice the size of the state, because each byte is written once and read once.
    total_bytes: u64,
    processed_bytes: Arc<AtomicU64>,
}

impl RestoreProgress {
    fn new(state_bytes: u64) -> Self {
        Self { total_bytes: 2 * state_bytes.max(1), processed_bytes: Arc::default() }
    }

    pub(super) fn reset(&self) {
        self.processed_bytes.store(0, Ordering::Relaxed);
    }

    /// The progress, capped at 99 because the snapshot must still be installed.
    fn percent(&self) -> u8 {
        let percent =
            self.processed_bytes.load(Ordering::Relaxed).saturating_mul(100) / self.total_bytes;
        u8::try_from(percent).unwrap_or(99).min(99)
    }
}

/// Wraps a state, reader or writer to count the bytes that pass through it.
pub(super) struct ProgressCounting<S> {
    pub(super) inner: S,
    pub(super) progress: RestoreProgress,
}

impl<S: SnapshotState> SnapshotState for ProgressCounting<S> {
    fn layout(&self) -> SnapshotLayout {
        self.inner.layout()
    }

    fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.inner.save(&mut ProgressCounting { inner: out, progress: self.progress.clone() })
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        let check = self.inner.into_read_back_check()?;
        let progress = self.progress;
        Ok(Box::new(move |saved| check(&mut ProgressCounting { inner: saved, progress })))
    }
}

impl io::Write for ProgressCounting<&mut dyn io::Write> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.progress.processed_bytes.fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl io::Read for ProgressCounting<&mut dyn io::Read> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.progress.processed_bytes.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}
