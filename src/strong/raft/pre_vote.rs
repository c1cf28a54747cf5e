//! Additional rules for when a node campaigns and grants pre-votes.
//!
//! openraft decides when a node becomes a candidate, and guarantees election safety.
//! [`PreVoteGuard`] holds a node back in three cases.
//!
//! **Against a better candidate.** A pre-vote is not exclusive, so two simultaneous candidates can
//! both win it and then split the vote. With a 150 ms round trip, most elections end that way. So
//! the better candidate denies the other its pre-vote, and the other withdraws. Candidates are
//! ranked by last log ID, then term, then node ID. The better candidate may be unable to win, for
//! example if it can answer requests but not send any. So it never denies the same request twice in
//! a row. If both candidates then withdraw, the ranks decide the next round again.
//!
//! **During an election on slow disks.** A node whose vote was slow to fsync neither requests nor
//! grants pre-votes until that election has had time to finish. See `SlowDiskElection`.
//!
//! **After a leader's restart.** The followers wait out its lease before they campaign, but the
//! restarted node does not, so a node in a crash loop would win every election. It therefore lets
//! the others campaign first. It still grants pre-votes meanwhile.

use std::{
    collections::BTreeMap,
    sync::atomic::{self, AtomicBool},
    time::Duration,
};

use openraft::raft::VoteRequest;

use super::types::{TypeConfig, log_id_from_raft};
use crate::{
    config::Config,
    runtime::{
        Instant, Runtime,
        sync::{Mutex, MutexGuard},
    },
    storage::Vote,
    types::ids::LogId,
};

/// Tracks this node's pre-vote campaign, and when it must abstain from elections.
#[derive(Debug)]
pub(crate) struct PreVoteGuard<R: Runtime> {
    candidacy: Mutex<Option<Candidacy<R>>>,
    /// The rank of each node whose latest request lost the tie-break.
    denied: Mutex<BTreeMap<u64, CandidateRank>>,
    /// The end of the period in which pre-votes are suppressed for a slow election.
    suppressed_until: Mutex<Option<R::Instant>>,
    /// When this node may first campaign, if it was the leader when it stopped.
    deferred_until: Option<R::Instant>,
    /// Whether a vote request has timed out since this node last knew a leader.
    vote_timed_out: AtomicBool,
}

/// This node's current round of pre-vote requests.
#[derive(Debug)]
struct Candidacy<R: Runtime> {
    rank: CandidateRank,
    /// When the round times out, after which it no longer outranks other candidates.
    deadline: R::Instant,
}

/// A candidate's rank. The greater one wins a tie-break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CandidateRank {
    last_log_id: Option<LogId>,
    term: u64,
    node_id: u64,
}

impl CandidateRank {
    fn from_request<R: Runtime>(request: &VoteRequest<TypeConfig<R>>) -> Self {
        let leader = request.vote.leader_id();
        let last_log_id = request.last_log_id.as_ref().map(log_id_from_raft::<R>);
        Self { last_log_id, term: leader.term, node_id: leader.voted_for }
    }
}

impl<R: Runtime> Default for PreVoteGuard<R> {
    fn default() -> Self {
        Self {
            candidacy: Mutex::default(),
            denied: Mutex::default(),
            suppressed_until: Mutex::default(),
            deferred_until: None,
            vote_timed_out: AtomicBool::new(false),
        }
    }
}

impl<R: Runtime> PreVoteGuard<R> {
    /// Creates the guard of a node that starts with the saved `vote`.
    pub(crate) fn new(node_id: u64, vote: Option<Vote>, config: &Config) -> Self {
        let was_leader = vote.is_some_and(|vote| vote.committed && vote.voted_for == node_id);
        // The followers campaign after the lease and an election timeout, and then need a moment.
        let head_start = 2 * config.election_timeout.end + config.election_timeout.start / 2;
        let deferred_until = was_leader.then(|| R::Instant::now() + head_start);
        Self { deferred_until, ..Self::default() }
    }

    /// Whether this node still lets the others campaign first.
    pub(super) fn is_deferring(&self) -> bool {
        self.deferred_until.is_some_and(|until| R::Instant::now() < until)
    }

    /// Keeps this node from requesting or granting pre-votes for the given duration.
    pub(super) fn suppress_for(&self, duration: Duration) {
        let mut until = self.suppressed_until.lock();
        *until = Some(R::Instant::now() + duration);
    }

    /// Whether this node must currently neither request nor grant pre-votes.
    pub(crate) fn is_suppressed(&self) -> bool {
        let until = *self.suppressed_until.lock();
        until.is_some_and(|until| R::Instant::now() < until)
    }

    pub(super) fn record_vote_timeout(&self) {
        self.vote_timed_out.store(true, atomic::Ordering::Relaxed);
    }

    /// Returns whether a vote request has timed out since this node last knew a leader. If
    /// `has_leader` is true, also clears that flag for later calls.
    pub(super) fn check_vote_timeout(&self, has_leader: bool) -> bool {
        self.vote_timed_out.fetch_and(!has_leader, atomic::Ordering::Relaxed)
    }

    /// Records that this node is requesting pre-votes, with the timeout of that request.
    pub(crate) fn start_campaign(&self, request: &VoteRequest<TypeConfig<R>>, timeout: Duration) {
        let rank = CandidateRank::from_request(request);
        *self.candidacy() = Some(Candidacy { rank, deadline: R::Instant::now() + timeout });
    }

    /// Whether this node has not withdrawn, so that the pre-votes it receives still count.
    pub(super) fn is_campaigning(&self) -> bool {
        self.candidacy().is_some()
    }

    /// Withdraws this node's candidacy, unless it wins the tie-break. Returns whether the requester
    /// may have the pre-vote.
    pub(crate) fn try_yield_to(&self, request: &VoteRequest<TypeConfig<R>>) -> bool {
        let rival = CandidateRank::from_request(request);
        let mut candidacy = self.candidacy();
        let outranks = candidacy.as_ref().is_some_and(|candidacy| {
            R::Instant::now() < candidacy.deadline && candidacy.rank > rival
        });

        let mut denied = self.denied.lock();
        let was_denied = denied.remove(&rival.node_id) == Some(rival);
        if outranks && !was_denied {
            denied.insert(rival.node_id, rival);
            return false;
        }
        *candidacy = None;
        true
    }

    fn candidacy(&self) -> MutexGuard<'_, Option<Candidacy<R>>> {
        self.candidacy.lock()
    }
}
