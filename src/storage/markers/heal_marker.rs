//! The "healed" file, which marks a replica's disk as recent: it may still turn out to be scratch
//! space, so no other voter is replaced automatically.
//!
//! The file is written before the replica claims its position, so no crash can hide a new disk.

use std::{io, time::Duration};

use serde::{Deserialize, Serialize};

use crate::storage::{Disk, atomic_file};

const FILE: &str = "healed";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HealMarker {
    Started,
    Finished { wall_time: Duration },
}

impl HealMarker {
    /// Reads the file. A corrupt one counts as missing, because it is not worth a failed start.
    pub(crate) fn read(disk: &dyn Disk) -> Option<Self> {
        atomic_file::read(disk, FILE).ok().flatten()
    }

    pub(crate) fn write(self, disk: &dyn Disk) -> io::Result<()> {
        atomic_file::write(disk, FILE, &self)
    }

    pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
        atomic_file::remove(disk, FILE)
    }

    /// The time since the healing. A time in the future counts by its distance too, so that a clock
    /// that was years ahead does not block healing for years.
    pub(crate) fn age(self, now: Duration) -> Duration {
        match self {
            Self::Started => Duration::ZERO,
            Self::Finished { wall_time } => now.abs_diff(wall_time),
        }
    }
}
