//! The identity file, which ties a data directory to one node.
//!
//! It holds the cluster name, node ID, log engine and [disk ID](Identity::disk). It is fsynced
//! before the node votes or stores any entry. Only a replica without a log may change its node ID.
//!
//! The disk ID keeps a node from rejoining under its old ID with an empty disk. The replicated
//! membership identifies each member by node ID and disk ID, so a node that lost its disk is
//! rejected. Otherwise it could vote twice in one term, or help elect a leader that is missing an
//! acknowledged write.

use serde::{Deserialize, Serialize};

use super::{Disk, atomic_file, markers::may_precede_identity};
use crate::{config::mode::Mode, error::StartError};

/// The file name of a backup that is staged in a data directory, to be restored at first startup.
pub(crate) const STAGED_BACKUP: &str = "restore.backup";

/// The name of that file until it is complete.
pub(super) const PARTIAL_STAGED_BACKUP: &str = "restore.partial";

pub(super) const IDENTITY_FILE: &str = "identity";

/// A node's persistent identity, stored in its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// The node ID.
    pub node: u64,
    /// The disk ID, chosen at random when the data directory is initialized.
    pub disk: u64,
    /// The log engine's name. In eventual (eventually consistent) mode, it has the prefix
    /// `eventual-`.
    pub engine: String,
}

impl Identity {
    /// Returns the directory's identity, and whether it is new. An unused directory gets `new`.
    ///
    /// Writes nothing, so that the other startup checks can run before the directory is permanently
    /// assigned to a node.
    ///
    /// # Errors
    /// [`StartError::WrongIdentity`] when the directory belongs to another node or cluster, or
    /// holds the log of another engine; [`StartError::Foreign`] when the identity file has an
    /// unsupported format, or the directory has other files but no identity file.
    pub(crate) fn load_or_new(
        disk: &dyn Disk,
        new: Identity,
    ) -> Result<(Identity, bool), StartError> {
        if let Some(found) = Self::read_checked(disk, &new)? {
            return Ok((found, false));
        }
        let names = disk.names().map_err(|e| StartError::io("list data directory", e))?;
        // Only a staged backup and the leftovers of an interrupted first startup may be here.
        if let Some(other) = names.iter().find(|name| {
            **name != atomic_file::temp_name(IDENTITY_FILE)
                && *name != STAGED_BACKUP
                && !may_precede_identity(name)
        }) {
            let reason = if other == PARTIAL_STAGED_BACKUP {
                "the backup was not copied completely; repeat `sixbells restore`"
            } else {
                "the directory is not empty and has no identity file; choose an empty directory"
            };
            return Err(StartError::Foreign { file: disk.path(other), reason: reason.into() });
        }
        Ok((new, true))
    }

    /// Reads the stored identity, if any, and checks it against `expected`.
    ///
    /// # Errors
    /// Returns [`StartError::WrongIdentity`] if any field other than the disk ID differs.
    pub(crate) fn read_checked(
        disk: &dyn Disk,
        expected: &Identity,
    ) -> Result<Option<Identity>, StartError> {
        match atomic_file::read::<Identity>(disk, IDENTITY_FILE)? {
            Some(found) if (&found.cluster, found.node) != (&expected.cluster, expected.node) => {
                Err(wrong_identity(disk, found.to_string(), expected.to_string()))
            }
            Some(found) if found.mode() != expected.mode() => Err(wrong_identity(
                disk,
                format!("a node in {} mode", found.mode()),
                format!(
                    "a node in {} mode. To change modes, restore a backup into a new cluster. If \
                     this node has never served requests, move its directory aside instead",
                    expected.mode()
                ),
            )),
            Some(found) if found.engine != expected.engine => Err(wrong_identity(
                disk,
                format!("a node that uses the {} log engine", found.engine),
                format!("set to use {}", expected.engine),
            )),
            found => Ok(found),
        }
    }

    fn mode(&self) -> Mode {
        if self.eventual_engine().is_some() { Mode::Eventual } else { Mode::Strong }
    }

    /// Returns the log engine's name if the node is in eventual mode.
    pub(crate) fn eventual_engine(&self) -> Option<&str> {
        self.engine.strip_prefix("eventual-")
    }

    /// Reads the stored identity, without checking which node it belongs to.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Identity>, StartError> {
        atomic_file::read(disk, IDENTITY_FILE)
    }

    /// Returns whether the identity file is known not to exist. Other errors prove nothing.
    pub(crate) fn is_missing(disk: &dyn Disk) -> bool {
        disk.open(IDENTITY_FILE).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
    }

    /// Writes the identity file durably.
    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), StartError> {
        atomic_file::write(disk, IDENTITY_FILE, self)
            .map_err(|e| atomic_file::write_error(disk, IDENTITY_FILE, e))
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} of cluster {:?}", self.node, self.cluster)
    }
}

fn wrong_identity(disk: &dyn Disk, found: String, expected: String) -> StartError {
    let mut dir = disk.path(IDENTITY_FILE);
    dir.pop();
    StartError::WrongIdentity { dir, found, expected }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, io::Read};

    use super::*;
    use crate::storage::MemoryDisk;

    /// Loads or creates the identity, as a node does at startup.
    fn open(disk: &MemoryDisk, new: Identity) -> Result<Identity, StartError> {
        let (identity, is_new) = Identity::load_or_new(disk, new)?;
        if is_new {
            identity.write(disk)?;
        }
        Ok(identity)
    }

    fn identity(node: u64, disk: u64) -> Identity {
        Identity { cluster: "c".into(), node, disk, engine: "wal".into() }
    }

    #[test]
    fn disk_id_survives_reopen() {
        let disk = MemoryDisk::default();
        assert_eq!(open(&disk, identity(1, 11)).unwrap().disk, 11);
        assert_eq!(open(&disk, identity(1, 99)).unwrap().disk, 11);
    }

    #[test]
    fn rejects_other_node_engine_or_foreign_files() {
        let disk = MemoryDisk::default();
        open(&disk, identity(1, 11)).unwrap();
        let error = open(&disk, identity(2, 11)).unwrap_err();
        assert_matches!(error, StartError::WrongIdentity { .. });
        let error = open(&disk, Identity { engine: "sled".into(), ..identity(1, 11) }).unwrap_err();
        assert!(error.to_string().contains("wal log engine"), "{error}");

        let foreign = MemoryDisk::default();
        foreign.create("photos").unwrap();
        let error = open(&foreign, identity(1, 11)).unwrap_err();
        assert_matches!(error, StartError::Foreign { .. });
    }

    #[test]
    fn detects_every_bit_flip() {
        let disk = MemoryDisk::default();
        open(&disk, identity(1, 11)).unwrap();
        let mut good = Vec::new();
        disk.open(IDENTITY_FILE).unwrap().read_to_end(&mut good).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            disk.create(IDENTITY_FILE).unwrap().write_all(&bad).unwrap();
            assert!(open(&disk, identity(1, 11)).is_err(), "bit {bit}");
        }
    }
}
