//! Marker files that describe the contents of a data directory.
//!
//! - "machine" holds the state machine's *data name* (`StateMachine::data_name`, by default its
//!   type name), which snapshots and backups also carry. A directory with a different name is
//!   rejected before its state is read or written. Directories from builds that did not record the
//!   name get the file once their state has loaded successfully.
//! - "types" holds the history of the application's schemas, which is used to reject an upgrade or
//!   rollback that would lose data.
//! - "restoring" exists while a restore is in progress. After an interrupted restore, the directory
//!   holds no cluster, and can only be used to complete the restore.
//!
//! # Corrupt files
//!
//! | File | Module | If it is corrupt |
//! |---|---|---|
//! | "machine", "types", "restoring" | This one | The start fails |
//! | "diverged" | [`divergence_marker`] | The start fails |
//! | "copied" | [`copy_marker`] | The start fails, as with an intact file |
//! | "skip-pledge", "skipped" | [`skip_files`](super::skip_files) | The start fails |
//! | "panicked" | [`skip_files`](super::skip_files) | Ignored: the node has no record of the panic |
//! | "attempt" | [`cluster_meta`](super::cluster_meta) | Ignored: the commitment counts as one of an older build |
//! | "fenced" | [`cluster_meta`](super::cluster_meta) | Ignored: the node accepts writes |
//! | "healed" | [`heal_marker`] | Ignored: the disk no longer delays another healing |
//! | "moved" | [`move_marker`] | Ignored: the move is recorded anew |

pub(crate) mod copy_marker;
pub(crate) mod divergence_marker;
pub(crate) mod heal_marker;
pub(crate) mod move_marker;

use super::{Disk, atomic_file};
use crate::{
    error::{StartError, is_disk_full},
    schema::{
        app_schema::{from_bytes, to_bytes},
        history::SchemaHistory,
    },
};

const MACHINE_FILE: &str = "machine";
const SCHEMA_FILE: &str = "types";
const RESTORING_FILE: &str = "restoring";

/// Follows the stored data name in a directory that `7095c113` or an earlier build left during a
/// skip. It is accepted, and removed at the next start.
const SKIP_SUFFIX: &str = " (skipping a command, which requires a newer sixbells build)";

/// Returns whether the file may exist before the directory's identity file is written. Other files
/// in such a directory suggest that it belongs to another program.
pub(super) fn may_precede_identity(name: &str) -> bool {
    name == RESTORING_FILE || name == atomic_file::temp_name(RESTORING_FILE)
}

/// Fails if the directory holds the data of a different state machine.
pub(crate) fn check_data_name(disk: &dyn Disk, name: &str) -> Result<(), StartError> {
    match atomic_file::read::<String>(disk, MACHINE_FILE)? {
        Some(found) if found != name && found != format!("{name}{SKIP_SUFFIX}") => {
            Err(StartError::Foreign {
                file: disk.path(MACHINE_FILE),
                reason: data_name_mismatch(&found, name),
            })
        }
        _ => Ok(()),
    }
}

/// Records the state machine's name, unless the directory already has one. Removes [`SKIP_SUFFIX`].
pub(crate) fn write_data_name(disk: &dyn Disk, name: &str) -> Result<(), StartError> {
    let stored = atomic_file::read::<String>(disk, MACHINE_FILE)?;
    if stored.is_some_and(|stored| stored.strip_suffix(SKIP_SUFFIX) != Some(name)) {
        return Ok(());
    }
    match atomic_file::write(disk, MACHINE_FILE, &name) {
        // A node must be able to start on a full disk.
        Err(error) if !is_disk_full(&error) => {
            Err(atomic_file::write_error(disk, MACHINE_FILE, error))
        }
        _ => Ok(()),
    }
}

/// Reads the schema history. It is empty if it cannot be decoded, or if the file is missing, as in
/// directories from builds that did not record schemas.
pub(crate) fn read_schema_history(disk: &dyn Disk) -> Result<SchemaHistory, StartError> {
    Ok(atomic_file::read::<Vec<u8>>(disk, SCHEMA_FILE)?
        .and_then(|bytes| from_bytes(&bytes))
        .unwrap_or_default())
}

pub(crate) fn write_schema_history(
    disk: &dyn Disk,
    history: &SchemaHistory,
) -> std::io::Result<()> {
    atomic_file::write(disk, SCHEMA_FILE, &to_bytes(history))
}

/// Keeps the previous file if the disk is full, so that the node can still start.
pub(crate) fn write_schema_history_unless_full(
    disk: &dyn Disk,
    history: &SchemaHistory,
) -> Result<(), StartError> {
    match write_schema_history(disk, history) {
        Err(error) if !is_disk_full(&error) => {
            Err(atomic_file::write_error(disk, SCHEMA_FILE, error))
        }
        _ => Ok(()),
    }
}

/// Builds the error for an application whose schema would lose data stored in this directory.
pub(crate) fn incompatible_schema_error(disk: &dyn Disk, reason: String) -> StartError {
    StartError::Foreign { file: disk.path(SCHEMA_FILE), reason }
}

/// Returns the name of the backup whose restore is incomplete, if any.
pub(crate) fn pending_restore(disk: &dyn Disk) -> Result<Option<String>, StartError> {
    atomic_file::read(disk, RESTORING_FILE)
}

/// Marks the directory as being restored from `backup`.
pub(crate) fn begin_restore(disk: &dyn Disk, backup: &str) -> Result<(), StartError> {
    atomic_file::write(disk, RESTORING_FILE, &backup)
        .map_err(|e| atomic_file::write_error(disk, RESTORING_FILE, e))
}

/// Marks the restore as complete: removes the marker, and fsyncs the directory.
pub(crate) fn end_restore(disk: &dyn Disk) -> std::io::Result<()> {
    atomic_file::remove(disk, RESTORING_FILE)
}

/// Builds the error message for data that a different state machine wrote.
pub(crate) fn data_name_mismatch(found: &str, expected: &str) -> String {
    format!(
        "the data was written by the state machine `{found}`, but this application uses \
         `{expected}`. The data may belong to another service. If you renamed the type, return \
         its old name from `StateMachine::data_name`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryDisk;

    #[test]
    fn rejects_different_data_name() {
        let disk = MemoryDisk::default();
        check_data_name(&disk, "Shop").unwrap();
        write_data_name(&disk, "Shop").unwrap();
        check_data_name(&disk, "Shop").unwrap();
        let message = check_data_name(&disk, "Bank").unwrap_err().to_string();
        assert!(message.contains("`Shop`") && message.contains("`Bank`"), "{message}");
    }

    #[test]
    fn accepts_and_removes_the_suffix_of_an_interrupted_skip() {
        let disk = MemoryDisk::default();
        let stored = "Shop (skipping a command, which requires a newer sixbells build)";
        atomic_file::write(&disk, MACHINE_FILE, &stored).unwrap();
        check_data_name(&disk, "Bank").unwrap_err();
        check_data_name(&disk, "Shop").unwrap();

        write_data_name(&disk, "Shop").unwrap();
        assert_eq!(atomic_file::read(&disk, MACHINE_FILE).unwrap(), Some("Shop".to_owned()));
    }

    /// An undecodable history reads as empty, so renaming one of its fields would silently switch
    /// off the upgrade check on existing directories.
    #[test]
    fn released_schema_history_round_trips() {
        let archive =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/6b5308b/strong-wal.tar.gz");
        let tar =
            std::process::Command::new("tar").args(["xzOf", archive, "strong-wal/types"]).output();
        let disk = MemoryDisk::default();
        disk.create(SCHEMA_FILE).unwrap().write_all(&tar.unwrap().stdout).unwrap();

        let stored = atomic_file::read::<Vec<u8>>(&disk, SCHEMA_FILE).unwrap().unwrap();
        let history = read_schema_history(&disk).unwrap();
        assert_ne!(history, SchemaHistory::default());
        assert_eq!(to_bytes(&history), stored);
    }

    #[test]
    fn restore_marker_lasts_until_completion() {
        let disk = MemoryDisk::default();
        end_restore(&disk).unwrap();
        begin_restore(&disk, "shop.backup").unwrap();
        assert_eq!(pending_restore(&disk).unwrap().as_deref(), Some("shop.backup"));
        end_restore(&disk).unwrap();
        assert_eq!(pending_restore(&disk).unwrap(), None);
    }
}
