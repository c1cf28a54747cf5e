//! The peers that have announced that they are replaying their log at startup.

use std::collections::BTreeMap;

use crate::runtime::sync::Mutex;

/// How long a notice stays valid, in microseconds.
const NOTICE_TTL_US: u64 = 4_000_000;

/// Each peer's last notice: the entries left, and this node's uptime when the notice arrived.
#[derive(Debug, Default)]
pub(in crate::strong) struct ReplayingPeers(Mutex<BTreeMap<u64, (u64, u64)>>);

impl ReplayingPeers {
    pub(in crate::strong) fn record(&self, node_id: u64, entries_left: u64, now_us: u64) {
        self.0.lock().insert(node_id, (entries_left, now_us));
    }

    /// Returns the number of entries left for each peer that is still replaying.
    pub(in crate::strong) fn current(&self, now_us: u64) -> BTreeMap<u64, u64> {
        let mut notices = self.0.lock();
        notices.retain(|_, (_, at_us)| now_us.saturating_sub(*at_us) < NOTICE_TTL_US);
        notices.iter().map(|(node, (entries_left, _))| (*node, *entries_left)).collect()
    }
}
