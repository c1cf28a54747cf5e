//! The settings that the operator gives a node.

use std::fmt;

use sixbells_jepsen::internal::Host;

use super::backups::Backup;

/// What a node is started with.
#[derive(Clone)]
pub(super) struct NodeSettings {
    /// The hosts in `peers`, or in the list of replicas.
    pub(super) peers: Vec<Host>,
    pub(super) backup: Option<Backup>,
    pub(super) may_bootstrap: bool,
    /// The argument of `Builder::recover`.
    pub(super) lost: Vec<u64>,
    /// The value of `SIXBELLS_RECOVER`.
    pub(super) recovery: Option<String>,
}

impl NodeSettings {
    /// Returns the settings of an ordinary start.
    pub(super) fn new(hosts: &[Host]) -> Self {
        let peers = hosts.to_vec();
        Self { peers, backup: None, may_bootstrap: true, lost: Vec::new(), recovery: None }
    }

    /// Whether these are the settings of an ordinary start, or of a restore.
    pub(super) fn are_correct(&self, hosts: &[Host]) -> bool {
        self.peers == hosts && self.may_bootstrap && self.lost.is_empty() && self.recovery.is_none()
    }
}

impl fmt::Display for NodeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "peers {:?}", self.peers)?;
        if let Some(backup) = &self.backup {
            write!(f, ", backup {}", backup.number)?;
        }
        if !self.may_bootstrap {
            write!(f, ", bootstrap(false)")?;
        }
        if !self.lost.is_empty() {
            write!(f, ", recover({:?})", self.lost)?;
        }
        if let Some(recovery) = &self.recovery {
            write!(f, ", SIXBELLS_RECOVER={recovery}")?;
        }
        Ok(())
    }
}
