//! Lets a new leader find a follower's match index in one round trip.
//!
//! openraft bisects the whole log, with one round trip per step, although most followers are up to
//! date. [`TailProbe`] tries the end of the log first. openraft accepts a match index only within
//! the range of its current step, so the steps are then answered locally. If the follower is
//! far behind, openraft bisects as usual.
//!
//! Near its end, the bisection stops halving and sends 8 entries per round trip. A local answer
//! therefore ends it a little early, by reporting a conflict. That is safe, because it only makes
//! the leader resend up to [`RESENT_ENTRIES_MAX`] entries that the follower already has.
//!
//! openraft 0.10.2 tries the end of the log itself, which makes this module unnecessary.
//!
//! # Invariants
//!
//! - Every match index given to openraft was acknowledged by the follower in this term.
//! - Only a real reply confirms leadership. openraft takes a result as a confirmation if the
//!   request was empty, if a match is after `prev_log_id`, or if a conflict is not before it. None
//!   of these applies to a local answer.

use futures_util::future::join_all;
use openraft::{
    alias::LogIdOf,
    errors::RPCError,
    raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult},
};

use super::{
    peer_client::RaftPeerClient,
    types::{TypeConfig, log_id_from_raft, log_id_to_raft},
};
use crate::{runtime::Runtime, types::ids::LogId};

type Request<R> = AppendEntriesRequest<TypeConfig<R>>;
type AppendOutcome<R> = Result<StreamAppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>;

/// The distance from the match at which the bisection is ended. openraft stops halving below 16
/// entries, and no step leads there from more than this many.
const RESENT_ENTRIES_MAX: u64 = 31;

/// The state of the search for one follower's match index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TailProbe {
    Untried,
    /// The follower has acknowledged `matched`, but openraft has only been told `reported`.
    Matched {
        matched: LogId,
        reported: Option<LogId>,
    },
    Finished,
}

/// The result of one step of the bisection, given without asking the follower.
#[derive(Debug, PartialEq, Eq)]
enum LocalAnswer {
    /// The follower has the step's `prev_log_id`.
    Match,
    /// The leader is to send the entries from this index on.
    Conflict(LogId),
}

impl TailProbe {
    fn matched(self) -> Option<LogId> {
        match self {
            Self::Matched { matched, .. } => Some(matched),
            Self::Untried | Self::Finished => None,
        }
    }

    /// Answers the step that tries `prev`. Returns `None` if only the follower can answer.
    fn answer(&mut self, prev: LogId) -> Option<LocalAnswer> {
        let Self::Matched { matched, reported } = std::mem::replace(self, Self::Finished) else {
            return None;
        };
        if Some(prev) <= reported {
            return None;
        }

        if let Some(reported) = reported
            && matched.index - reported.index <= RESENT_ENTRIES_MAX
        {
            return conflict_after(reported, prev);
        }
        if prev > matched {
            let answer = conflict_after(matched, prev)?;
            *self = Self::Matched { matched, reported };
            return Some(answer);
        }
        *self = Self::Matched { matched, reported: Some(prev) };
        Some(LocalAnswer::Match)
    }
}

/// Returns a conflict at the index after `entry`, if that is before `prev`.
fn conflict_after(entry: LogId, prev: LogId) -> Option<LocalAnswer> {
    let index = entry.index + 1;
    (index < prev.index).then_some(LocalAnswer::Conflict(LogId { index, ..entry }))
}

impl<R: Runtime> RaftPeerClient<R> {
    /// Returns the result for the first request of a stream, or `None` if it must be sent as it is.
    pub(super) async fn skip_bisection(
        &mut self,
        request: &Request<R>,
    ) -> Option<AppendOutcome<R>> {
        let last = log_id_from_raft::<R>(&request.entries.last()?.log_id);
        let prev = log_id_from_raft::<R>(request.prev_log_id.as_ref()?);

        // Any other acknowledgement, such as that of a snapshot, may have ended the bisection.
        if self.shared.match_guard.last_ack(self.target_id, &request.vote)
            != self.tail_probe.matched()
        {
            self.tail_probe = TailProbe::Finished;
        }

        if self.tail_probe == TailProbe::Untried {
            match self.probe_tail(request, last).await {
                Some(Ok(Ok(Some(matched)))) => {
                    let matched = log_id_from_raft::<R>(&matched);
                    self.tail_probe = TailProbe::Matched { matched, reported: None };
                }
                Some(failure) => return Some(failure),
                None => self.tail_probe = TailProbe::Finished,
            }
        }

        Some(Ok(match self.tail_probe.answer(prev)? {
            LocalAnswer::Match => Ok(request.prev_log_id),
            LocalAnswer::Conflict(at) => Err(StreamAppendError::Conflict(log_id_to_raft::<R>(at))),
        }))
    }

    /// Tries the last entry of the earlier terms and, in case the follower lags, a few before it.
    /// Returns `None` if the follower has none of them, or if `request`, which ends with `last`,
    /// needs no shortcut.
    async fn probe_tail(&self, request: &Request<R>, last: LogId) -> Option<AppendOutcome<R>> {
        let points = self.shared.log_tail.probe_points(request.vote.leader_id.term)?;
        let candidates = points.into_iter().filter(|entry| *entry > last);

        let probes = candidates.map(|entry| self.probe_at(request, log_id_to_raft::<R>(entry)));
        let outcomes = join_all(probes).await;
        outcomes
            .into_iter()
            .rfind(|outcome| !matches!(outcome, Ok(Err(StreamAppendError::Conflict(_)))))
    }

    /// Asks whether the follower has `entry`, with an empty request in place of `request`.
    async fn probe_at(
        &self,
        request: &Request<R>,
        entry: LogIdOf<TypeConfig<R>>,
    ) -> AppendOutcome<R> {
        let probe =
            AppendEntriesRequest { prev_log_id: Some(entry), entries: Vec::new(), ..*request };
        let reply = self.append(&probe, self.shared.config.append_timeout).await?;
        Ok(reply.into_stream_result(Some(entry), Some(entry)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> LogId {
        LogId { term: 1, index }
    }

    #[test]
    fn bisection_is_led_to_just_before_the_match() {
        let mut probe = TailProbe::Matched { matched: entry(100), reported: None };
        assert_eq!(probe.answer(entry(150)), Some(LocalAnswer::Conflict(entry(101))));
        assert_eq!(probe.answer(entry(47)), Some(LocalAnswer::Match));
        assert_eq!(probe.answer(entry(71)), Some(LocalAnswer::Match));
        assert_eq!(probe.answer(entry(79)), Some(LocalAnswer::Conflict(entry(72))));
        assert_eq!(probe, TailProbe::Finished);
    }

    #[test]
    fn local_answer_makes_progress_and_confirms_no_leadership() {
        for reported in 0..=100 {
            for prev in 0..200 {
                let mut probe =
                    TailProbe::Matched { matched: entry(100), reported: Some(entry(reported)) };
                match probe.answer(entry(prev)) {
                    Some(LocalAnswer::Match) => assert!(reported < prev && prev <= 100),
                    Some(LocalAnswer::Conflict(at)) => {
                        assert!(reported < at.index && at.index < prev);
                    }
                    None => assert_eq!(probe, TailProbe::Finished),
                }
            }
        }
    }
}
