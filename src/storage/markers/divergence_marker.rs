//! The "diverged" file, which keeps a node stopped after its state has diverged.
//!
//! Without the file, a restarted node would serve the wrong state until the members next compare
//! their state hashes.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use crate::{
    error::StartError,
    storage::{Disk, atomic_file},
    types::ids::NodeId,
};

const FILE: &str = "diverged";

/// Records the comparison of state hashes that stopped this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DivergenceMarker {
    /// The log index, or in eventual mode the number of operations whose order was final.
    pub(crate) index: u64,
    /// The state hash of the members that outvoted this node.
    pub(crate) expected_hash: u64,
    /// The addresses of the members that disagreed with this node.
    pub(crate) peers: BTreeMap<NodeId, String>,
    /// The error with which the node stopped.
    pub(crate) reason: String,
}

impl DivergenceMarker {
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, StartError> {
        atomic_file::read(disk, FILE)
    }

    pub(crate) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        atomic_file::write(disk, FILE, self)
    }

    /// Removes the file, and fsyncs the directory.
    pub(crate) fn remove(disk: &dyn Disk) -> io::Result<()> {
        atomic_file::remove(disk, FILE)
    }
}
