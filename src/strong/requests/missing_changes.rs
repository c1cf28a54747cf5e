//! Decides whether changes that no responding member retains are lost for good.
//!
//! A consumer answers `Gone` by skipping ahead, so it must not get that error while a member that
//! has the changes is restarting or briefly cut off. Nor may a dead member block it forever.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    error::{CodedError, Error, ErrorCode, Note},
    strong::waiting::change_buffer::spans_index_bump,
    types::{ids::NodeId, text::format_list},
};

/// How long a node waits for an unreachable member that may have the changes.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(30);

/// Two failures that are further apart than this may belong to separate outages.
const FAILURE_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// The result of asking every member for the changes after `from`.
#[derive(Debug)]
pub(super) struct MissingChanges {
    pub(super) from: u64,
    /// The oldest position from which a responding member can continue.
    pub(super) oldest: u64,
    pub(super) unreachable: Vec<NodeId>,
    pub(super) member_count: usize,
}

/// The members that have failed to answer this node's latest requests for changes.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<NodeId, Outage>);

/// The node's uptime at the first and the latest failure.
#[derive(Debug)]
struct Outage {
    first: Duration,
    latest: Duration,
}

impl Outages {
    pub(super) fn on_response(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Records a search that failed at `now`, and returns the error for its consumer.
    pub(super) fn on_failure(&mut self, missing: &MissingChanges, now: Duration) -> Error {
        let MissingChanges { from, oldest, ref unreachable, member_count } = *missing;
        if unreachable.is_empty() {
            return Error::Refused(gap(from, oldest).with_code(ErrorCode::NoLongerKept));
        }

        self.0.retain(|_, outage| now.saturating_sub(outage.latest) <= FAILURE_INTERVAL_MAX);
        for node in unreachable {
            self.0.entry(*node).or_insert(Outage { first: now, latest: now }).latest = now;
        }
        let is_dead = |node| now.saturating_sub(self.0[node].first) >= SEARCH_TIME_MAX;
        let is_over = unreachable.iter().all(is_dead) || spans_index_bump(from, oldest);
        // Without a majority, it may be this node that is cut off.
        if is_over && unreachable.len() * 2 < member_count {
            let prefix = format!("no response from node {}, and ", format_list(unreachable));
            let gap = gap(from, oldest).with_prefix(prefix);
            return Error::Refused(gap.with_code(ErrorCode::NoLongerKept));
        }
        Error::unavailable(format!(
            "no responding node has the changes after position {from}. The following nodes may \
             still have them, but are not responding: {}",
            format_list(unreachable)
        ))
    }
}

/// Says that the changes between the positions `from` and `oldest` are missing.
pub(super) fn gap(from: u64, oldest: u64) -> CodedError {
    let text = format!(
        "the changes after position {from} are no longer kept (see `Config::feed_keep_bytes`). \
         Read the current state again, or skip the lost changes"
    );
    CodedError::from(text).with_note(Note::ResumeFrom(oldest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Refusal, strong::waiting::change_buffer::end_position, types::ids::INDEX_BUMP};

    fn missing(unreachable: &[NodeId], member_count: usize) -> MissingChanges {
        MissingChanges { from: 5, oldest: 9, unreachable: unreachable.to_vec(), member_count }
    }

    /// Returns whether the changes are gone at first, and after the search has ended.
    fn is_gone(missing: &MissingChanges) -> [bool; 2] {
        let mut outages = Outages::default();
        [Duration::from_hours(1), Duration::from_hours(1) + SEARCH_TIME_MAX].map(|now| {
            let error = outages.on_failure(missing, now);
            let is_gone = error.refusal() == Some(Refusal::Gone);
            assert_eq!(error.is_retryable(), !is_gone);
            assert_eq!(error.resume_from(), is_gone.then_some(missing.oldest));
            is_gone
        })
    }

    #[test]
    fn unreachable_minority_delays_gone_and_unreachable_majority_prevents_it() {
        assert_eq!(is_gone(&missing(&[], 3)), [true, true]);
        assert_eq!(is_gone(&missing(&[3], 3)), [false, true]);
        assert_eq!(is_gone(&missing(&[4, 5], 5)), [false, true]);
        assert_eq!(is_gone(&missing(&[2, 3], 3)), [false, false]);
        assert_eq!(is_gone(&missing(&[2], 2)), [false, false]);
    }

    #[test]
    fn wait_is_for_each_outage_and_not_for_each_position() {
        let mut outages = Outages::default();
        let is_gone_at = |outages: &mut Outages, from, seconds| {
            let missing = MissingChanges { from, ..missing(&[3], 3) };
            !outages.on_failure(&missing, Duration::from_secs(seconds)).is_retryable()
        };
        assert!(!is_gone_at(&mut outages, 5, 0));
        assert!(is_gone_at(&mut outages, 6, 30), "the node is still dead");
        outages.on_response(3);
        assert!(!is_gone_at(&mut outages, 5, 31));
        assert!(!is_gone_at(&mut outages, 5, 600), "the node may have been back since");
    }

    #[test]
    fn position_from_before_a_restore_is_gone_at_once() {
        let restored = MissingChanges { oldest: end_position(INDEX_BUMP), ..missing(&[3], 3) };
        assert_eq!(is_gone(&restored), [true, true]);
    }
}
