//! The "copied" file, which keeps a copy of a member's data directory from starting.
//!
//! Peers can tell a copy from its original only while both run. Without the file, a restarted copy
//! would take the member's place as soon as the original is down.
//!
//! A directory that has only moved must keep starting. It is therefore not marked if it has
//! replicated since the move, or once the original reports that its own directory is gone, which
//! takes up to 5 s.

use std::io;

use crate::{
    error::StartError,
    storage::{Disk, atomic_file},
};

const FILE: &str = "copied";

/// Durably records that the original of this directory was found running at `original_addr`.
pub(crate) fn write(disk: &dyn Disk, original_addr: &str) -> io::Result<()> {
    atomic_file::write(disk, FILE, &original_addr)
}

/// Fails if the directory of `node` is marked as a copy.
pub(crate) fn check(disk: &dyn Disk, node: u64) -> Result<(), StartError> {
    let original_addr = match atomic_file::read::<String>(disk, FILE) {
        Ok(None) => return Ok(()),
        Ok(Some(addr)) => addr,
        // Only the message depends on the contents.
        Err(StartError::Damaged(_)) => "another address".to_owned(),
        Err(error) => return Err(error),
    };
    Err(StartError::Config(explain(disk, node, &original_addr)))
}

/// Tells the operator why a copy does not run, and how to proceed.
pub(crate) fn explain(disk: &dyn Disk, node: u64, original_addr: &str) -> String {
    format!(
        "this data directory is a copy: node {node} was found running on the original at \
         {original_addr}. Check that the original still has its data, then move the copy aside. To \
         start a separate cluster with this data, restore a backup. To move node {node}, stop it, \
         then copy its directory into an empty one. If this is the original's detached volume, or \
         the original is lost and you need the copy for a forced recovery, delete the file {}",
        disk.path(FILE).display()
    )
}
