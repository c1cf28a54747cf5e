//! Tracks the protocol versions that peers report in their handshakes.
//!
//! A peer's version is unknown until it connects to this process.

use std::collections::{BTreeMap, BTreeSet};

use crate::{runtime::sync::Mutex, types::ids::NodeId};

/// The highest protocol version that each peer supports, by node ID.
#[derive(Debug, Default)]
pub(crate) struct PeerVersions(Mutex<BTreeMap<NodeId, u16>>);

impl PeerVersions {
    /// Records the version from a handshake. Clients have no node ID, and are ignored.
    pub(crate) fn on_connected(&self, node_id: Option<NodeId>, version: u16) {
        if let Some(node_id) = node_id {
            let mut versions = self.0.lock();
            versions.insert(node_id, version);
        }
    }

    /// The nodes that have ever connected to this process.
    pub(crate) fn callers(&self) -> BTreeSet<NodeId> {
        self.0.lock().keys().copied().collect()
    }

    /// Whether all `nodes` support protocol version `version`, or `None` if that is not yet known.
    pub(crate) fn all_support<'a>(
        &self,
        nodes: impl Iterator<Item = &'a u64>,
        version: u16,
    ) -> Option<bool> {
        let versions = self.0.lock();
        let mut all = Some(true);
        for node in nodes {
            match versions.get(node) {
                Some(supported) if *supported < version => return Some(false),
                Some(_) => {}
                None => all = None,
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn support_requires_every_peer() {
        let versions = PeerVersions::default();
        for (node, version) in [(1, 5), (2, 4), (1, 6)] {
            versions.on_connected(Some(node), version);
        }
        assert_eq!(versions.all_support([1, 2].iter(), 4), Some(true));
        assert_eq!(versions.all_support([1, 2].iter(), 5), Some(false));
        assert_eq!(versions.all_support([1, 3].iter(), 4), None);
        assert_eq!(versions.all_support([3, 2].iter(), 5), Some(false));
    }
}
