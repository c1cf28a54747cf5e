//! The peers that have announced that they are replaying their log at startup.

use std::collections::BTreeMap;

use crate::{runtime::sync::Mutex, types::ids::NodeId};

/// How long a notice stays valid, in microseconds.
const NOTICE_TTL_US: u64 = 4_000_000;

/// Each peer's last notice: the entries left, and this node's uptime when the notice arrived.
#[derive(Debug, Default)]
pub(crate) struct ReplayingPeers(Mutex<BTreeMap<NodeId, (u64, u64)>>);

impl ReplayingPeers {
    pub(crate) fn record(&self, node_id: NodeId, entries_left: u64, now_us: u64) {
        self.0.lock().insert(node_id, (entries_left, now_us));
    }

    pub(super) fn remove(&self, node_id: NodeId) {
        self.0.lock().remove(&node_id);
    }

    /// Returns the number of entries left for each peer that is still replaying.
    pub(crate) fn current(&self, now_us: u64) -> BTreeMap<NodeId, u64> {
        let mut notices = self.0.lock();
        notices.retain(|_, (_, at_us)| now_us.saturating_sub(*at_us) < NOTICE_TTL_US);
        notices.iter().map(|(node, (entries_left, _))| (*node, *entries_left)).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        error::ErrorCode,
        runtime::TokioRuntime,
        strong::stats::{NodeStats, uptime::Uptime},
    };

    #[test]
    fn stopped_peer_is_no_longer_replaying() {
        let stats = NodeStats::<TokioRuntime>::new(Uptime::start());
        stats.replaying_peers.record(2, 7, 0);
        stats.replaying_peers.record(3, 9, 0);
        stats.record_peer_stopped(3, ErrorCode::EntriesLost.with_message(""));
        assert_eq!(stats.replaying_peers.current(0), [(2, 7)].into());
    }
}
