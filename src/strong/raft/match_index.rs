//! Detects a follower that has lost entries that it had acknowledged.
//!
//! This happens if its data directory is rolled back or its log is truncated. Entries may have been
//! committed on the strength of those acknowledgements, so the follower must no longer count
//! towards a quorum. openraft assumes that a match index never regresses, and would panic or stop
//! replicating. [`MatchIndexGuard`] therefore hides the conflict from openraft and raises a
//! warning. The request's `prev_acked` flag tells the follower that it has acknowledged
//! `prev_log_id`, so it detects the loss too, and stops itself.
//!
//! A conflict is compared only with what the follower had acknowledged before the request was sent,
//! in the same term. A new leader starts with no such record.

use std::{collections::BTreeMap, sync::Arc};

use openraft::{
    alias::{LogIdOf, VoteOf},
    raft::AppendEntriesRequest,
};

use super::{
    types::{TypeConfig, log_id_from_raft},
    wire::AppendReply,
};
use crate::{
    runtime::{Runtime, sync::Mutex},
    types::ids::{LogId, NodeId},
    why::warnings::{WarningKind, Warnings},
};

type AppendRequest<R> = AppendEntriesRequest<TypeConfig<R>>;

/// A leader's vote, and the last entry that a follower acknowledged to that leader.
type AckedEntry<R> = (VoteOf<TypeConfig<R>>, LogIdOf<TypeConfig<R>>);

/// The last entry that each follower has acknowledged.
pub(crate) struct MatchIndexGuard<R: Runtime> {
    acked: Mutex<BTreeMap<NodeId, AckedEntry<R>>>,
    warnings: Arc<Warnings<R>>,
}

impl<R: Runtime> MatchIndexGuard<R> {
    pub(crate) fn new(warnings: Arc<Warnings<R>>) -> Self {
        Self { acked: Mutex::default(), warnings }
    }

    /// Returns the request's `prev_log_id` if the follower has acknowledged it to this leader.
    pub(crate) fn acked_prev(
        &self,
        member_id: NodeId,
        request: &AppendRequest<R>,
    ) -> Option<LogId> {
        let prev = request.prev_log_id.as_ref()?;
        let acked = self.acked.lock();
        let (vote, last) = acked.get(&member_id)?;
        (*vote == request.vote && prev <= last).then(|| log_id_from_raft::<R>(prev))
    }

    /// Records that the follower has acknowledged all entries up to `last`.
    pub(crate) fn record_ack(
        &self,
        member_id: NodeId,
        vote: &VoteOf<TypeConfig<R>>,
        last: LogIdOf<TypeConfig<R>>,
    ) {
        let mut acked = self.acked.lock();
        match acked.get_mut(&member_id) {
            Some((acked_vote, matched)) if acked_vote == vote => *matched = last.max(*matched),
            _ => drop(acked.insert(member_id, (*vote, last))),
        }
    }

    /// Records a reply, and returns the last matching entry if the reply gives one. Fails if the
    /// follower reports a conflict at an entry that it had acknowledged. `acked_prev` is what the
    /// method of that name returned before the request was sent.
    pub(crate) fn on_reply(
        &self,
        member_id: NodeId,
        request: &AppendRequest<R>,
        acked_prev: Option<LogId>,
        reply: &AppendReply<R>,
    ) -> Result<Option<LogId>, LogRegression> {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let matched = match (reply, acked_prev) {
            (AppendReply::Conflict { .. }, Some(entry)) => {
                let regression = LogRegression { member: member_id, entry };
                self.warnings.raise(WarningKind::LostEntries(member_id), regression.to_string());
                return Err(regression);
            }
            (AppendReply::Success, _) => last,
            (AppendReply::PartialSuccess(last), _) => *last,
            _ => None,
        };
        if let Some(last) = matched {
            self.record_ack(member_id, &request.vote, last);
        }
        Ok(matched.as_ref().map(log_id_from_raft::<R>))
    }
}

/// A member is missing an entry that it had acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {member} has lost entries that it had acknowledged, including entry {entry}. Its data \
     directory is an older copy or is corrupt. Check that the right volume is mounted. The node \
     cannot rejoin with this directory, so replace it with a new node that has an empty data \
     directory and a new ID. Move the old directory aside. A replica takes a new ID by itself when \
     it restarts empty"
)]
pub(crate) struct LogRegression {
    pub(crate) member: u64,
    pub(crate) entry: LogId,
}
