//! The "moved" file, which records where the log ended when a node first started away from its
//! recorded address.
//!
//! If the log has changed since, the directory may hold writes that the one at that address lacks,
//! and must not be [marked as a copy](super::copy_marker). Recording the start of the move, and not
//! its first write, keeps the file off the write path.

use std::io;

use serde::{Deserialize, Serialize};

use crate::{
    storage::{Disk, atomic_file},
    types::ids::LogId,
};

const FILE: &str = "moved";

#[derive(Serialize, Deserialize)]
struct Move {
    from: String,
    last: Option<LogId>,
}

/// Reads the file. A corrupt one counts as missing, because it is not worth a failed start.
fn read(disk: &dyn Disk) -> Option<Move> {
    atomic_file::read(disk, FILE).ok().flatten()
}

/// Durably records that the node has left the address `from` with a log that ends at `last`, unless
/// an earlier run has done so. Returns whether the log has changed since the node left.
pub(crate) fn record(disk: &dyn Disk, from: String, last: Option<LogId>) -> io::Result<bool> {
    match read(disk) {
        Some(earlier) if earlier.from == from => Ok(earlier.last != last),
        _ => atomic_file::write(disk, FILE, &Move { from, last }).map(|()| false),
    }
}

/// Forgets a move away from `addr`, because the node runs there. Otherwise, a later copy of the
/// directory would pass for the moved node.
pub(crate) fn forget(disk: &dyn Disk, addr: &str) {
    if read(disk).is_some_and(|earlier| earlier.from == addr)
        && let Err(error) = atomic_file::remove(disk, FILE)
    {
        tracing::warn!(%error, "failed to remove the file `{FILE}`");
    }
}
