//! The "state-hash" file, against which the next start checks its replay.
//!
//! The file is only evidence. A node starts without it, so a damaged one counts as missing.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use super::{Disk, atomic_file};
use crate::types::ids::LogId;

const FILE: &str = "state-hash";

/// Follows the path of a collection in the entry whose `hash` is the collection's length. Older
/// builds ignore that entry, as they do any field that they lack.
pub(crate) const LENGTH_SUFFIX: &str = "#len";

/// Returns the path of the field that an entry of [`StateRecord::fields`] describes.
pub(crate) fn field_of(key: &str) -> &str {
    key.trim_end_matches(LENGTH_SUFFIX)
}

/// The hashes of a state that a node has had.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StateRecord {
    /// The last applied entry. In eventual mode, the term is 0, and the index is the number of
    /// final operations.
    pub(crate) position: LogId,
    /// The build that computed the state, or `None` if it could not read its executable.
    pub(crate) build_id: Option<u64>,
    pub(crate) app_version: u32,
    /// The fields by dotted path. The whole state has the empty path.
    pub(crate) fields: BTreeMap<String, RecordedField>,
}

/// The fingerprint of a field's type, and the hash of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedField {
    pub(crate) ty: u64,
    pub(crate) hash: u64,
}

impl StateRecord {
    pub(crate) fn read(disk: &dyn Disk) -> Option<Self> {
        atomic_file::read(disk, FILE).unwrap_or_else(|error| {
            tracing::info!(%error, "ignoring the recorded state hash");
            None
        })
    }

    pub(crate) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        atomic_file::write(disk, FILE, self)
    }

    pub(crate) fn write_unsynced(&self, disk: &dyn Disk) -> io::Result<()> {
        atomic_file::write_unsynced(disk, FILE, self)
    }

    /// Removes the file, and fsyncs the directory.
    pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
        atomic_file::remove(disk, FILE)
    }

    /// Returns the path of the innermost field that has the same type in both states, but other
    /// values. The path is empty if the difference is outside any such field.
    pub(crate) fn differing_field(&self, other: &Self) -> Option<&str> {
        let differing = self.fields.iter().filter(|(path, field)| {
            other.fields.get(*path).is_some_and(|it| it.ty == field.ty && it.hash != field.hash)
        });
        // A field sorts directly before the fields inside it.
        let paths = differing.map(|(path, _)| field_of(path));
        paths.reduce(|outer, path| if path.starts_with(outer) { path } else { outer })
    }
}
