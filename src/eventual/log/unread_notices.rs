//! Keeps the feed from evicting notices that its consumer has not read.
//!
//! Every tentative operation may become a notice. A node that has had a consumer therefore rejects
//! commands while its unread notices and the tentative operations together could fill the feed. A
//! node that never had one keeps serving, and evicts the oldest notices.

use super::{
    OperationLog, OperationLogEntry,
    revocation_feed::{NOTICE_BYTES_MAX, NOTICES_MAX},
};
use crate::{eventual::types::digest::contains_op, storage::ignore_flush_result};

/// The first protocol version whose builds can decode [`OperationLogEntry::HasConsumer`].
const HAS_CONSUMER_SINCE: u16 = 20;

impl OperationLog {
    /// Records that a consumer has polled the feed. That is logged only once it cannot lock out the
    /// previous build.
    pub(crate) fn on_consumer_polled(&self) {
        let mut state = self.state();
        state.was_polled = true;
        let should_log =
            !state.metadata.has_consumer && state.metadata.agreed_protocol >= HAS_CONSUMER_SINCE;
        drop(state);

        if should_log {
            self.save_metadata(OperationLogEntry::HasConsumer, ignore_flush_result());
        }
    }

    /// Returns why this node must reject commands, if `count` more notices of `bytes` in total
    /// could evict an unread one.
    pub(crate) fn unread_notices_problem(&self, count: u64, bytes: u64) -> Option<String> {
        let would_fill = |feed_count: usize, feed_bytes: usize| {
            feed_count as u64 + count >= NOTICES_MAX as u64
                || feed_bytes as u64 + bytes >= NOTICE_BYTES_MAX as u64
        };
        let state = self.state();
        let has_consumer = state.was_polled || state.metadata.has_consumer;
        if !has_consumer || !would_fill(state.feed.len(), state.feed.payload_bytes()) {
            return None;
        }

        let mut unread_count = 0;
        let mut unread_bytes = 0;
        for notice in state.feed.iter().rev() {
            if contains_op(&state.outbox.state.acked_up_to, notice.author, notice.sequence) {
                break;
            }
            unread_count += 1;
            unread_bytes += notice.payload_len();
        }
        if unread_count == 0 || !would_fill(unread_count, unread_bytes) {
            return None;
        }

        Some(format!(
            "node {} is rejecting writes, because more of them could evict its {unread_count} \
             unread revocation notices ({unread_bytes} bytes). Restart the consumer of its \
             `revoked_answers`",
            self.author.node
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::{
        command::applier::Outcome,
        eventual::{log::revocation_feed::RevocationNotice, types::HlcTimestamp},
        status::eventual::VersionVector,
        storage::MemoryLog,
    };

    fn open(store: &MemoryLog) -> OperationLog {
        OperationLog::open(Arc::new(store.clone()), 1, 7, 0).unwrap().0
    }

    #[test]
    fn only_unread_notices_of_a_node_with_a_consumer_block_writes() {
        let store = MemoryLog::new();
        let log = open(&store);
        let notice = RevocationNotice {
            number: 1,
            author: log.author,
            sequence: 1,
            timestamp: HlcTimestamp(1),
            command: Bytes::new(),
            outcome: Outcome::Expired,
        };
        log.append_entries(&[OperationLogEntry::Notice(notice)], Box::new(drop));
        log.save_metadata(OperationLogEntry::AgreedProtocol(20), Box::new(drop));
        let store = store.crash();
        let log = open(&store);
        let room = NOTICES_MAX as u64 - 1;
        assert_eq!(log.unread_notices_problem(room, 0), None);

        log.on_consumer_polled();
        let log = open(&store.crash());
        assert_eq!(log.unread_notices_problem(room - 1, 0), None);
        assert!(log.unread_notices_problem(room, 0).is_some());
        assert!(log.unread_notices_problem(1, NOTICE_BYTES_MAX as u64).is_some());

        log.ack_notices(1, &VersionVector::new());
        assert_eq!(log.unread_notices_problem(room, 0), None);
    }
}
