//! The causal [`Token`] that a session carries from node to node. A token only ever advances.

use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, ErrorCode},
    eventual::{
        protocol::{ProtocolState, history_summary::FinalCut},
        types::{digest::contains_op, hlc::HlcTimestamp},
    },
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::{ReplicaId, VersionVector, pairs},
};

/// Marks the entry of a token whose node ID and incarnation are the count and the timestamp of a
/// [`FinalCut`]. Applications store tokens, so a token cannot get a new field.
const CUT_SEQUENCE: u64 = 0;

/// A causal token: the operations and the latest timestamp that a session has observed.
///
/// Those operations are durable on the node that issued the token, so they survive a crash. If that
/// node loses its disk before replicating them, or the cluster is restored from a backup, the
/// session cannot continue, and every node returns [`Error::NotYet`]. Once a later write is final,
/// that error is immediate and has the reason [`Refusal::Gone`](crate::Refusal::Gone).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The operations (writes) that the session has observed. An entry with [`CUT_SEQUENCE`] stands
    /// for a [`FinalCut`].
    #[serde(with = "pairs")]
    seen: VersionVector,
    /// The highest hybrid logical clock (HLC) timestamp that the session has observed.
    stamp: HlcTimestamp,
}

impl Token {
    /// Advances the token to cover everything that `protocol` has, which must include everything
    /// that the token covers already.
    pub(crate) fn observe_protocol(&mut self, protocol: &ProtocolState) {
        let (cut, listed) = protocol.summarize_history();
        self.seen = listed;
        if let Some(FinalCut { timestamp, count }) = cut {
            self.seen.insert(ReplicaId { node: count, incarnation: timestamp.0 }, CUT_SEQUENCE);
        }
        self.stamp = self.stamp.max(protocol.last_timestamp());
    }

    fn cut(&self) -> Option<FinalCut> {
        let (entry, _) = self.seen.iter().find(|(_, sequence)| **sequence == CUT_SEQUENCE)?;
        Some(FinalCut { timestamp: HlcTimestamp(entry.incarnation), count: entry.node })
    }

    /// Advances the timestamp to that of `other`, without adding its operations.
    pub(crate) fn merge_timestamp(&mut self, other: &Token) {
        self.stamp = self.stamp.max(other.stamp);
    }

    /// Advances the node's HLC past this token's timestamp.
    pub(crate) fn advance_clock_of(&self, protocol: &mut ProtocolState) {
        protocol.observe_timestamp(self.stamp);
    }

    /// Returns the reason why `protocol` cannot serve this token yet: it is missing an operation,
    /// or the token's timestamp is more than `ahead_max_ms` ahead of `physical_ms`, the physical
    /// time of the node's HLC. A timestamp that the HLC has already reached is never too far ahead.
    pub(crate) fn not_ready_reason(
        &self,
        protocol: &ProtocolState,
        physical_ms: u64,
        ahead_max_ms: u64,
    ) -> Option<String> {
        if bug_injected(Bug::TokenIgnored) {
            // Injected bug: serves the session without waiting for the operations in its token.
            return None;
        }
        if let Some(missing) = self.missing_operations(protocol) {
            return Some(missing);
        }
        let ahead_ms = self.stamp.wall_ms().saturating_sub(physical_ms);
        (self.stamp > protocol.last_timestamp() && ahead_ms > ahead_max_ms)
            .then(|| format!("the session's timestamp is {ahead_ms} ms ahead of this node's clock"))
    }

    /// Describes this token's operations that `protocol` lacks, if any.
    pub(crate) fn missing_operations(&self, protocol: &ProtocolState) -> Option<String> {
        let mut seen = self.seen.iter();
        if let Some((author, sequence)) =
            seen.find(|(a, s)| !contains_op(protocol.version_vector(), **a, **s))
        {
            return Some(format!(
                "this node has not yet received operation {sequence} of {author}, which the \
                 session has already seen"
            ));
        }
        if self.cut().is_some_and(|cut| !protocol.has_cut(cut)) {
            return Some(
                "this node has not yet received all the final operations that the session has \
                 already seen"
                    .into(),
            );
        }
        None
    }

    /// Fails if `protocol` lacks an operation that can no longer arrive. No operation in a token is
    /// later than the token's timestamp, and none can be inserted at or below the frontier's.
    pub(crate) fn ensure_not_lost(&self, protocol: &ProtocolState) -> Result<(), Error> {
        let frontier = protocol.tentative().frontier();
        let is_passed = frontier.is_some_and(|(timestamp, _)| timestamp >= self.stamp);
        if !is_passed || self.missing_operations(protocol).is_none() {
            return Ok(());
        }
        let reason = ErrorCode::NoLongerKept.with_message(
            "it has seen a write that is not in this cluster's history, because the cluster was \
             restored from a backup or the write was lost. Start a new session",
        );
        Err(Error::NotYet(reason))
    }
}
