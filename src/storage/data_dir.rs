//! The steps that both modes take to claim a data directory at startup, and to release it.

use std::{io::ErrorKind, path::Path, sync::Arc, time::Duration};

use super::{
    Disk, Identity, LOG_FORMAT_FILE, LogEngine, LogState, LogStore, OsDisk,
    identity::STAGED_BACKUP, markers,
};
use crate::{
    error::{Corruption, StartError},
    runtime::{Instant, Runtime, sync::Mutex},
};

/// Returns the directory's identity, and whether the directory is new. A new directory gets the
/// identity `expected`, which is not persisted yet. Fails if the directory belongs to a state
/// machine whose name is not `data_name`.
pub(crate) fn load_identity(
    expected: Identity,
    data_name: &str,
    disk: &dyn Disk,
    log: &dyn LogStore,
) -> Result<(Identity, bool), StartError> {
    let (identity, is_new) = Identity::load_or_new(disk, expected)?;
    markers::check_data_name(disk, data_name)?;
    if is_new && log.state() != LogState::default() {
        // `Foreign` means that another application or version wrote the directory.
        return Err(StartError::Foreign {
            file: disk.path("identity"),
            reason: "the data directory has a log but no identity file".into(),
        });
    }
    Ok((identity, is_new))
}

/// Returns the identity and log engine of a strong-mode directory, without writing or locking.
pub(crate) fn peek_strong(dir: &Path) -> Result<(Identity, LogEngine), StartError> {
    let unsupported =
        |reason: &str| StartError::Foreign { file: dir.into(), reason: reason.into() };
    let Some(identity) = Identity::read(&OsDisk::inspect(dir))? else {
        return Err(unsupported(
            "not a sixbells data directory, because there is no identity file. Specify the \
             directory of one node that has run, in one shard",
        ));
    };
    if identity.eventual_engine().is_some() {
        return Err(unsupported(
            "this node is in eventual mode, whose log has no fixed order. Only the log of strong \
             mode can be listed or rewound",
        ));
    }
    let engine = identity.engine.parse().map_err(|reason: String| unsupported(&reason))?;
    Ok((identity, engine))
}

/// Permanently assigns a new directory to this node. `restore_from` is the backup to restore.
///
/// Bind the listen address first, so that a failed start, perhaps with the wrong directory or ID,
/// leaves the directory unassigned.
pub(crate) async fn claim<R: Runtime>(
    identity: &Identity,
    is_new: bool,
    data_name: &'static str,
    restore_from: Option<&Path>,
    disk: &Arc<dyn Disk>,
) -> Result<(), StartError> {
    let restore_from = restore_from.map(|path| path.display().to_string());
    let identity = identity.clone();
    let disk = disk.clone();
    let written = R::blocking(move || {
        // Write the restore marker first. After a crash, a directory without it would bootstrap an
        // empty cluster.
        if let Some(backup) = restore_from {
            markers::begin_restore(&*disk, &backup)?;
        }
        if is_new {
            identity.write(&*disk)?;
        }
        markers::write_data_name(&*disk, data_name)
    });
    written.await.map_err(|e| StartError::io("write the identity file", e))?
}

/// Checks that an initialized data directory still has its log in `log_dir`. The log's format file
/// is durable before the identity is written, so if it is missing, the log and vote were deleted.
pub(crate) fn require_log(log_dir: &Path) -> Result<(), StartError> {
    match log_dir.join(LOG_FORMAT_FILE).metadata() {
        Ok(file) if file.is_file() => return Ok(()),
        Ok(_) => {}
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
        // The log may be intact, for example in a directory that belongs to another user.
        Err(error) => return Err(StartError::io(format!("read {}", log_dir.display()), error)),
    }

    let reason =
        "this node was started before, but its log is missing from the data directory".to_owned();
    Err(StartError::Damaged(Corruption { file: log_dir.to_owned(), offset: 0, reason }))
}

/// Removes a backup staged by `sixbells restore` once it is no longer needed. Failure is harmless.
pub(crate) async fn remove_staged_backup<R: Runtime>(backup: Option<&Path>, disk: &Arc<dyn Disk>) {
    if backup.is_some_and(|backup| backup.ends_with(STAGED_BACKUP)) {
        let disk = disk.clone();
        let _ = R::blocking(move || disk.remove(STAGED_BACKUP)).await;
    }
}

/// Builds the error for a directory whose restore was interrupted and is no longer configured.
pub(crate) fn unfinished_restore_error(backup: &str) -> StartError {
    StartError::Config(format!(
        "the restore of {backup} did not finish, so the data directory has no usable data. Start \
         the node with `restore` again, or start it on an empty directory"
    ))
}

/// The last references to the log and disk. Dropping them unlocks the data directory.
///
/// Shutdown drops them itself so that it can wait for the log to close. Watching weak references
/// would not work, because the strong count reaches zero before closing has finished.
pub(crate) struct StorageHandles(Mutex<Option<LogAndDisk>>);

type LogAndDisk = (Arc<dyn LogStore>, Arc<dyn Disk>);

impl StorageHandles {
    pub(crate) fn new(log: Arc<dyn LogStore>, disk: Arc<dyn Disk>) -> Self {
        Self(Mutex::new(Some((log, disk))))
    }

    /// Waits up to 5 s until no other task holds the log and the disk, and closes them.
    pub(crate) async fn release<R: Runtime>(&self) {
        let Some((log, disk)) = self.0.lock().take() else {
            return;
        };
        // openraft's tasks drop their references shortly after it has stopped. The last two
        // references are ours.
        let deadline = R::Instant::now() + Duration::from_secs(5);
        while Arc::strong_count(&log) + Arc::strong_count(&disk) > 2 && R::Instant::now() < deadline
        {
            R::sleep(Duration::from_millis(1)).await;
        }
        if Arc::strong_count(&log) + Arc::strong_count(&disk) > 2 {
            tracing::warn!(
                "the data directory is still in use by a background task, and stays locked until \
                 that task finishes"
            );
        }
        if R::blocking(move || drop((log, disk))).await.is_err() {
            tracing::warn!("failed to close the log cleanly");
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Permissions do not apply to root, so a symlink loop stands in for them.
    #[test]
    fn unreadable_log_is_not_reported_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("wal");
        assert_matches!(require_log(&log_dir), Err(StartError::Damaged(_)));

        std::os::unix::fs::symlink(&log_dir, &log_dir).unwrap();
        assert_matches!(require_log(&log_dir), Err(StartError::Io { .. }));
    }
}
