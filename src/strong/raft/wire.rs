//! The Raft messages whose encoding differs from openraft's.
//!
//! Different builds exchange these during a rolling upgrade, so their fields and variants must not
//! change. The other Raft messages are openraft's own types, and the tests pin their encoding too.

use openraft::{
    alias::{LogIdOf, VoteOf},
    raft::{AppendError, AppendResult, ConflictHint, VoteRequest},
};
use serde::{Deserialize, Serialize};

use super::types::{TypeConfig, log_id_from_raft, log_id_to_raft};
use crate::{runtime::Runtime, types::ids::LogId};

/// A follower's reply to `AppendEntries`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) enum AppendReply<R: Runtime> {
    Success,
    /// The follower has only the entries up to this one.
    PartialSuccess(Option<LogIdOf<TypeConfig<R>>>),
    /// The follower does not have the request's `prev_log_id`.
    Conflict {
        /// The follower's last entry, which saves the leader from bisecting the log. It travels in
        /// the [header](crate::transport::FollowerFlags).
        #[serde(skip)]
        log_end: Option<LogId>,
    },
    HigherVote(VoteOf<TypeConfig<R>>),
}

impl<R: Runtime> AppendReply<R> {
    pub(crate) fn from_raft(result: AppendResult<TypeConfig<R>>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
            Err(AppendError::Conflict { hint, .. }) => {
                // An empty log is reported as ending at index 0, which is close enough for a hint.
                let last = hint.map(|hint| hint.log_ids.last().map(log_id_from_raft::<R>));
                Self::Conflict { log_end: last.map(Option::unwrap_or_default) }
            }
        }
    }

    /// Converts the reply to a request whose entries follow `prev` and end at `last`.
    pub(super) fn into_raft(
        self,
        prev: Option<LogIdOf<TypeConfig<R>>>,
        last: Option<LogIdOf<TypeConfig<R>>>,
    ) -> AppendResult<TypeConfig<R>> {
        match (self, prev) {
            (Self::Success, _) => Ok(last),
            (Self::PartialSuccess(matched), _) => Ok(matched),
            (Self::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
            (Self::Conflict { log_end }, Some(log_id)) => {
                let hint = log_end.map(|end| ConflictHint::new(vec![log_id_to_raft::<R>(end)]));
                Err(AppendError::Conflict { log_id, hint })
            }
            // The start of a log cannot conflict, so no correct follower replies like this.
            (Self::Conflict { .. }, None) => Ok(None),
        }
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct WireVoteRequest<R: Runtime> {
    vote: VoteOf<TypeConfig<R>>,
    last_log_id: Option<LogIdOf<TypeConfig<R>>>,
    /// Whether the leader of the previous term told the candidate to campaign.
    is_transfer: bool,
}

impl<R: Runtime> WireVoteRequest<R> {
    pub(super) fn from_raft(request: &VoteRequest<TypeConfig<R>>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Converts the request on a voter whose own vote is `local_vote`.
    ///
    /// A transfer overrides only the lease of the leader that started it. A term has one leader, so
    /// the voter follows that leader if it follows any in the term before the candidate's.
    pub(crate) fn into_raft(self, local_vote: VoteOf<TypeConfig<R>>) -> VoteRequest<TypeConfig<R>> {
        let follows_old_leader =
            local_vote.committed && local_vote.leader_id.term + 1 == self.vote.leader_id.term;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && follows_old_leader)
                .then_some(local_vote),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use openraft::{
        Entry, EntryPayload,
        raft::{AppendEntriesRequest, TransferLeaderRequest, VoteResponse},
    };

    use super::*;
    use crate::{
        encoding::codec::{decode, encode},
        runtime::TokioRuntime,
    };

    type Types = TypeConfig<TokioRuntime>;
    type Reply = AppendReply<TokioRuntime>;

    #[test]
    fn messages_keep_their_released_encoding() {
        let vote = VoteOf::<Types>::new_committed(3, 2);
        let log_id = log_id_to_raft::<TokioRuntime>(LogId { term: 3, index: 9 });
        let last = Some(log_id);
        // bincode encodes a struct as the tuple of its fields, and a variant's number as a `u32`.
        let raw_vote = (3_u64, Some(2_u64), true);
        let raw_id = (3_u64, 9_u64);
        let raw_last = Some(raw_id);

        assert_eq!(encode(&Reply::Success), encode(&0_u32));
        assert_eq!(encode(&Reply::PartialSuccess(last)), encode(&(1_u32, raw_last)));
        assert_eq!(encode(&Reply::Conflict { log_end: Some(LogId::default()) }), encode(&2_u32));
        assert_matches!(decode(&encode(&2_u32)), Ok(Reply::Conflict { log_end: None }));
        assert_eq!(encode(&Reply::HigherVote(vote)), encode(&(3_u32, raw_vote)));

        let request =
            WireVoteRequest::<TokioRuntime> { vote, last_log_id: last, is_transfer: true };
        assert_eq!(encode(&request), encode(&(raw_vote, raw_last, true)));
        let response = VoteResponse::<Types>::new(vote, last, false);
        assert_eq!(encode(&response), encode(&(raw_vote, false, raw_last)));
        let transfer = TransferLeaderRequest::<Types>::new(vote, 7, last);
        assert_eq!(encode(&transfer), encode(&(raw_vote, 7_u64, raw_last)));

        let entries = vec![Entry { log_id, payload: EntryPayload::Blank }];
        let append =
            AppendEntriesRequest::<Types> { vote, prev_log_id: last, entries, leader_commit: None };
        assert_eq!(
            encode(&append),
            encode(&(raw_vote, raw_last, vec![(raw_id, 0_u32)], None::<()>))
        );
    }

    #[test]
    fn transfer_overrides_only_the_lease_of_the_previous_term() {
        let overrides = |is_transfer, local_term| {
            let vote = VoteOf::<Types>::new(5, 2);
            let request = WireVoteRequest::<TokioRuntime> { vote, last_log_id: None, is_transfer };
            let local_vote = VoteOf::<Types>::new_committed(local_term, 1);
            request.into_raft(local_vote).leadership_transfer_from == Some(local_vote)
        };
        assert_eq!([3, 4, 5].map(|term| overrides(true, term)), [false, true, false]);
        assert!(!overrides(false, 4));
    }
}
