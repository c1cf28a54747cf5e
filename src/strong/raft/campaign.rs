//! When a node stays out of an election: after its restart, beside a better candidate, and while a slow election goes on.
//!
//! Owns [`Campaign`], which knows whether this node is asking for pre-votes, and gives way to a better candidate.
//!
//! A follower promises its leader not to vote for a while: the lease. openraft forgets that at a restart. So a node that last followed
//! another one neither votes nor asks for votes until a whole lease has passed, unless that leader hands over.
//!
//! A pre-vote promises nothing, so a node grants it to each that asks. Two candidates that ask before they hear of each
//! other would then both go on to the vote, split it, and have to begin anew. Where a round trip takes 150 ms, that happened
//! in most elections. So the better one refuses the other, which stops counting what it was granted.
//!
//! Invariants
//! - The better candidate is the one with the longer log, then with the higher term, then with the higher id. All nodes
//!   compare alike, so of two candidates at most one gives way.
//! - A better candidate refuses only pre-votes. Safety is openraft's matter.
//! - A node refuses other candidates for at most `Config::election_timeout.start` after it asked.
//!
//! Does not: decide when a node becomes a candidate; openraft does.

use std::{
    cmp::Ordering,
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{self, AtomicBool},
    },
    time::Duration,
};

use openraft::{async_runtime::Instant, raft::VoteRequest};

use super::types::{Types, from_raft};
use crate::{
    base::{ids::LogId, runtime::Runtime},
    storage::Vote,
};

/// Whether this node is asking for pre-votes.
#[derive(Debug)]
pub(crate) struct Campaign<R: Runtime> {
    own: Mutex<Option<Own<R>>>,
    /// When the lease ends that this node may have granted before its start.
    lease_ends: OnceLock<R::Instant>,
    /// See `canvass` for these two.
    out_until: Mutex<Option<R::Instant>>,
    votes_were_late: AtomicBool,
}

#[derive(Debug)]
struct Own<R: Runtime> {
    candidate: Candidate,
    until: R::Instant,
}

/// The later in this order, the better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    log: Option<LogId>,
    term: u64,
    node: u64,
}

impl Candidate {
    fn of<R: Runtime>(request: &VoteRequest<Types<R>>) -> Self {
        let leader = request.vote.leader_id();
        let log = request.last_log_id.as_ref().map(from_raft::<R>);
        Self { log, term: leader.term, node: leader.voted_for }
    }
}

impl<R: Runtime> Default for Campaign<R> {
    fn default() -> Self {
        Self {
            own: Mutex::default(),
            lease_ends: OnceLock::new(),
            out_until: Mutex::default(),
            votes_were_late: AtomicBool::new(false),
        }
    }
}

/// See [`Campaign::awaits_vote`].
pub(super) struct AwaitedVote<'a>(Option<&'a AtomicBool>);

impl AwaitedVote<'_> {
    pub(super) fn has_come(mut self) {
        self.0 = None;
    }
}

impl Drop for AwaitedVote<'_> {
    fn drop(&mut self) {
        self.0.inspect(|late| late.store(true, atomic::Ordering::Relaxed));
    }
}

/// Whether a node that starts with this vote may have granted a lease.
fn has_followed(node: u64, vote: Option<Vote>) -> bool {
    vote.is_some_and(|vote| vote.committed && vote.voted_for != node)
}

impl<R: Runtime> Campaign<R> {
    /// The node starts now, with this vote on its disk.
    pub(crate) fn starts(&self, node: u64, vote: Option<Vote>, lease: Duration) {
        if has_followed(node, vote) {
            self.lease_ends.get_or_init(|| R::Instant::now() + lease);
        }
    }

    /// Whether a leader may still count on a lease that this node has granted before its start.
    pub(in crate::strong) fn owes_lease(&self) -> bool {
        self.lease_ends.get().is_some_and(|ends| R::Instant::now() < *ends)
    }

    /// For so long from now, this node neither asks for pre-votes nor grants them.
    pub(super) fn stay_out(&self, time: Duration) {
        let mut until = self.out_until.lock().unwrap_or_else(PoisonError::into_inner);
        *until = Some(R::Instant::now() + time);
    }

    pub(in crate::strong) fn stays_out(&self) -> bool {
        let until = *self.out_until.lock().unwrap_or_else(PoisonError::into_inner);
        self.owes_lease() || until.is_some_and(|until| R::Instant::now() < until)
    }

    /// Counts a vote as late when the result is dropped, unless it [has come](AwaitedVote::has_come).
    pub(super) fn awaits_vote(&self) -> AwaitedVote<'_> {
        AwaitedVote(Some(&self.votes_were_late))
    }

    /// Whether a vote has come late since this node last knew a leader. With `is_led`, it knows one now.
    pub(super) fn votes_were_late(&self, is_led: bool) -> bool {
        self.votes_were_late.fetch_and(!is_led, atomic::Ordering::Relaxed)
    }

    /// This node asks for pre-votes, and waits that long for the answers.
    pub(in crate::strong) fn begin(&self, request: &VoteRequest<Types<R>>, patience: Duration) {
        let candidate = Candidate::of(request);
        *self.own() = Some(Own { candidate, until: R::Instant::now() + patience });
    }

    /// Whether what this node is granted still counts: it did not give way.
    pub(super) fn goes_on(&self) -> bool {
        self.own().is_some()
    }

    /// Whether another candidate may have this node's pre-vote. If so, this node is none any more.
    pub(in crate::strong) fn gives_way_to(&self, request: &VoteRequest<Types<R>>) -> bool {
        let mut own = self.own();
        let better = own.as_ref().is_some_and(|own| {
            R::Instant::now() < own.until
                && own.candidate.cmp(&Candidate::of(request)) == Ordering::Greater
        });
        if !better {
            *own = None;
        }
        !better
    }

    fn own(&self) -> MutexGuard<'_, Option<Own<R>>> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_former_follower_owes_a_lease() {
        let vote = |voted_for, committed| Some(Vote { term: 4, voted_for, committed });
        let votes = [vote(2, true), vote(2, false), vote(1, true), None];
        assert_eq!(votes.map(|vote| has_followed(1, vote)), [true, false, false, false]);
    }
}
