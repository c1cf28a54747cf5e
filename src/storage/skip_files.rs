//! The files that let an operator skip a command that panics. `strong::skip` explains their use.
//!
//! - "panicked" holds the [`PanicRecord`], until the node gets past the command.
//! - "skip-pledge" names the command that the node has promised not to apply, until the members
//!   have decided whether to skip it.
//! - "skipped" lists the commands that the members have decided to skip.
//!
//! Every change is durable on return. Fields are encoded by position, not by name, so their order
//! must not change.

use std::{collections::BTreeSet, fmt, io};

use serde::{Deserialize, Serialize};

use super::{Disk, atomic_file};
use crate::{
    error::StartError,
    types::ids::{ClusterId, LogId, Term},
};

pub(super) const PANIC_FILE: &str = "panicked";
pub(super) const PLEDGE_FILE: &str = "skip-pledge";
pub(super) const SKIPPED_FILE: &str = "skipped";

/// Identifies one command in one cluster's log. The text form is `TERM.INDEX.OFFSET@CLUSTER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandId {
    pub(crate) cluster_id: ClusterId,
    pub(crate) entry: LogId,
    /// The number of proposals that precede the command in its entry.
    pub(crate) offset: usize,
}

impl CommandId {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (position, cluster_id) = text.trim().split_once('@')?;
        let (term, rest) = position.split_once('.')?;
        let (index, offset) = rest.split_once('.')?;
        Some(Self {
            cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
            entry: LogId { term: term.parse().ok()?, index: index.parse().ok()? },
            offset: offset.parse().ok()?,
        })
    }
}

impl fmt::Display for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{:016x}", self.entry, self.offset, self.cluster_id)
    }
}

/// A node's evidence that a panic has kept it from applying the end of its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PanicRecord {
    /// The command that panicked last.
    pub(crate) command: CommandId,
    /// The node has never applied the entry at this index, or a later one.
    pub(crate) unapplied_from: u64,
    /// Terms in which the node was the leader. It acknowledged no entry from `unapplied_from` on in
    /// those terms.
    pub(crate) led_terms: BTreeSet<Term>,
    /// The record is valid only while the node's boot counter is at most this value. A higher count
    /// means that a build that does not maintain the record may have run and applied the entries.
    pub(crate) boot_count_max: u32,
}

pub(crate) fn read_panic(disk: &dyn Disk) -> Result<Option<PanicRecord>, StartError> {
    atomic_file::read(disk, PANIC_FILE)
}

pub(crate) fn set_panic(disk: &dyn Disk, record: Option<&PanicRecord>) -> io::Result<()> {
    write_or_remove(disk, PANIC_FILE, record)
}

pub(crate) fn read_pledge(disk: &dyn Disk) -> Result<Option<CommandId>, StartError> {
    atomic_file::read(disk, PLEDGE_FILE)
}

pub(crate) fn set_pledge(disk: &dyn Disk, command: Option<&CommandId>) -> io::Result<()> {
    write_or_remove(disk, PLEDGE_FILE, command)
}

pub(crate) fn read_skipped(disk: &dyn Disk) -> Result<Vec<CommandId>, StartError> {
    Ok(atomic_file::read(disk, SKIPPED_FILE)?.unwrap_or_default())
}

pub(crate) fn write_skipped(disk: &dyn Disk, commands: &[CommandId]) -> io::Result<()> {
    atomic_file::write(disk, SKIPPED_FILE, &commands)
}

/// Writes `value`, or for `None` removes the file and fsyncs the directory.
fn write_or_remove<T: Serialize>(disk: &dyn Disk, name: &str, value: Option<&T>) -> io::Result<()> {
    match value {
        Some(value) => atomic_file::write(disk, name, value),
        None => atomic_file::remove(disk, name),
    }
}
