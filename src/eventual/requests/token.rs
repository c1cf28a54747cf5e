//! The causal [`Token`] that a session carries from node to node. A token only ever advances.

use serde::{Deserialize, Serialize};

use crate::{
    eventual::replica::{
        Replica, digest::contains_op, history_summary::FinalCut, hlc::HlcTimestamp,
    },
    status::eventual::{ReplicaId, VersionVector, pairs},
    test_hooks::injected_bugs::{Bug, bug_injected},
};

/// Marks the entry of a token whose node ID and incarnation are the count and the timestamp of a
/// [`FinalCut`]. Tokens are stored by applications and passed on by older builds, so they cannot get
/// a new field. Those builds find this entry satisfied, and check only the others.
const CUT_SEQUENCE: u64 = 0;

/// A causal token: the operations and the latest timestamp that a session has observed.
///
/// Those operations are durable on the node that issued the token, so they survive a crash. If that
/// node loses its disk before replicating them, the session cannot continue, and every node returns
/// [`Error::NotYet`](crate::Error::NotYet).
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
    /// Advances the token to cover everything that `replica` has, which must include everything that
    /// the token covers already.
    pub(in crate::eventual) fn observe_replica(&mut self, replica: &Replica) {
        let (cut, listed) = replica.summarize_history();
        self.seen = listed;
        if let Some(FinalCut { timestamp, count }) = cut {
            self.seen.insert(ReplicaId { node: count, incarnation: timestamp.0 }, CUT_SEQUENCE);
        }
        self.stamp = self.stamp.max(replica.last_timestamp());
    }

    fn cut(&self) -> Option<FinalCut> {
        let (entry, _) = self.seen.iter().find(|(_, sequence)| **sequence == CUT_SEQUENCE)?;
        Some(FinalCut { timestamp: HlcTimestamp(entry.incarnation), count: entry.node })
    }

    /// Advances the timestamp to that of `other`, without adding its operations.
    pub(crate) fn merge_timestamp(&mut self, other: &Token) {
        self.stamp = self.stamp.max(other.stamp);
    }

    /// Returns a token that requires the same operations, but advances no clock.
    pub(super) fn without_timestamp(&self) -> Self {
        Self { seen: self.seen.clone(), stamp: HlcTimestamp::default() }
    }

    /// Advances the replica's HLC past this token's timestamp.
    pub(in crate::eventual) fn advance_clock_of(&self, replica: &mut Replica) {
        replica.observe_timestamp(self.stamp);
    }

    /// Returns the reason why `replica` cannot serve this token yet: it is missing an operation, or
    /// the token's timestamp is more than `ahead_max_ms` ahead of `physical_ms`, the physical time
    /// of the replica's HLC. A timestamp that the HLC has already reached is never too far ahead.
    pub(in crate::eventual) fn not_ready_reason(
        &self,
        replica: &Replica,
        physical_ms: u64,
        ahead_max_ms: u64,
    ) -> Option<String> {
        if bug_injected(Bug::TokenIgnored) {
            // Injected bug: serves the session without waiting for the operations in its token.
            return None;
        }
        let mut seen = self.seen.iter();
        if let Some((author, sequence)) =
            seen.find(|(a, s)| !contains_op(replica.version_vector(), **a, **s))
        {
            return Some(format!(
                "this node has not yet received operation {sequence} of {author}, which the \
                 session has already seen"
            ));
        }
        if self.cut().is_some_and(|cut| !replica.has_cut(cut)) {
            return Some(
                "this node has not yet received all the final operations that the session has \
                 already seen"
                    .into(),
            );
        }
        let ahead_ms = self.stamp.wall_ms().saturating_sub(physical_ms);
        (self.stamp > replica.last_timestamp() && ahead_ms > ahead_max_ms)
            .then(|| format!("the session's timestamp is {ahead_ms} ms ahead of this node's clock"))
    }
}
