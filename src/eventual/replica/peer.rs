//! What a replica knows of another one.
//!
//! Owns [`Peer`]: as whom it writes, what it holds, and what it promised.
//!
//! In: its [`Digest`]s, in any order. Out: the promise that counts.
//!
//! Invariants
//! - A promise counts only once everything is here that its replica had by then.
//! - Of one author's replica, neither what it holds nor its promise ever becomes less.
//! - Of two processes that run under one name, the one at the member's address is listened to.
//!
//! Does not: compare one peer with another.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{digest::Digest, stamp::Stamp};
use crate::{
    base::{
        offset::Offset,
        plant::{Bug, planted},
    },
    facts::eventual::{Author, Vector},
};

/// Names of a member that are remembered: as many starts.
const CLAIMS_MAX: usize = 4;

/// See the module.
#[derive(Debug, Default)]
pub(in crate::eventual) struct Peer {
    /// As whom it wrote when it was last heard of.
    pub(in crate::eventual) author: Author,
    /// As whom it wrote before, or a copy of it does.
    replaced: BTreeSet<Author>,
    /// As whom it wrote when it said which disk it has.
    pub(in crate::eventual) met: Author,
    /// The id of its disk, or 0 if it did not say.
    pub(in crate::eventual) disk: u64,
    /// Whether it was met on another disk than before, and its heir is not settled yet.
    pub(in crate::eventual) has_new_disk: bool,
    /// The release of its program, if it said one.
    pub(in crate::eventual) release: Option<u32>,
    /// Whether it knows the number of its cluster. `None` if its build has none.
    pub(in crate::eventual) numbered: Option<bool>,
    /// How many operations it had accepted under each of its last names.
    claims: BTreeMap<Author, u64>,
    pub(in crate::eventual) have: Vector,
    /// What it held when it was greeted.
    pub(in crate::eventual) held: Vector,
    /// No operation will come from there with a stamp up to this one.
    pub(in crate::eventual) promise: Stamp,
    /// What it promised, and what has to be here for it to count. The first is waited for, or a
    /// replica that is always a little behind would wait for ever; the last comes next.
    waited_for: VecDeque<Digest>,
    /// How many of its promises have counted.
    pub(in crate::eventual) counted: u64,
    /// Where its clock is, once it was asked.
    pub(in crate::eventual) clock: Option<Offset>,
    /// Where its clock is presumed to be, if it may have been corrected since it was read.
    pub(super) presumed: Option<Offset>,
    /// Whether its last reading agreed with most clocks when another clock was set.
    pub(super) was_right: bool,
    /// The first arrival that it may lack.
    pub(in crate::eventual) cursor: u64,
    /// How often it has not answered since it last did. `None` if it was never called.
    pub(in crate::eventual) failures: Option<u32>,
    /// Whether everything came here that it had when it was heard of.
    pub(in crate::eventual) heard: bool,
    /// The newest format that it reads. 0 if it has said none.
    pub(in crate::eventual) reads: u16,
    /// Whether it has called since the members last changed.
    pub(in crate::eventual) has_called: bool,
    /// Whether its last call said that it ends,
    pub(in crate::eventual) leaves: bool,
    /// and all that it had is here.
    pub(in crate::eventual) has_left: bool,
    /// Whether it has all that is here, and has heard that this node ends.
    pub(in crate::eventual) is_bidden_farewell: bool,
}

impl Peer {
    /// How far its clock is taken to be ahead of this one.
    pub(super) fn ahead_ms(&self, wall_ms: u64) -> Option<i64> {
        Some(self.presumed.or(self.clock)?.surely_ahead_ms(wall_ms))
    }

    /// Whether this author is a process that ended, or a copy: another one has answered at the member's address since.
    pub(in crate::eventual) fn is_replaced(&self, author: Author) -> bool {
        self.replaced.contains(&author)
    }

    /// This author answers at the member's address.
    pub(in crate::eventual) fn answers_as(&mut self, author: Author) {
        if self.author != author {
            self.replaced.insert(self.author);
            self.replaced.remove(&author);
        }
    }

    /// How many operations it had accepted under each of its last names, by its own word.
    pub(in crate::eventual) fn claims(&self) -> Vec<(Author, u64)> {
        self.claims.iter().map(|(author, count)| (*author, *count)).collect()
    }

    /// Takes note of what it says of itself.
    pub(in crate::eventual) fn hear(&mut self, digest: Digest) {
        let (author, count) = digest.own;
        let claimed = self.claims.entry(author).or_default();
        *claimed = (*claimed).max(count);
        if self.claims.len() > CLAIMS_MAX {
            self.claims.pop_first();
        }
        if self.author != digest.own.0 {
            // It was started again, and perhaps on an empty disk. What it had not synced when it
            // crashed will never come.
            self.author = digest.own.0;
            self.have.clear();
            self.cursor = 0;
            self.waited_for.clear();
        }
        // What it said on its way may overtake what it said before: it never holds less.
        for (author, sequence) in &digest.have {
            let held = self.have.entry(*author).or_default();
            *held = (*held).max(*sequence);
        }
        self.waited_for.truncate(1);
        self.waited_for.push_back(digest);
    }

    /// One that came while this node ran, which does not wait for it.
    pub(in crate::eventual) fn newcomer() -> Self {
        Self { failures: Some(1), ..Self::default() }
    }

    /// What it promised does not count any more.
    pub(in crate::eventual) fn forget_promises(&mut self) {
        (self.promise, self.has_called) = (Stamp(0), false);
        self.waited_for.clear();
    }

    /// The newest promise, whether or not it counts yet.
    pub(in crate::eventual) fn promised(&self) -> Stamp {
        self.waited_for.iter().map(|digest| digest.promise).fold(self.promise, Stamp::max)
    }

    /// Counts the promises that count, where this is here.
    pub(in crate::eventual) fn count(&mut self, here: &Vector) {
        let early = planted(Bug::PromiseTooEarly);
        let counts = |digest: &mut Digest| early || digest.covered_by(here);
        while let Some(digest) = self.waited_for.pop_front_if(counts) {
            self.promise = self.promise.max(digest.promise);
            self.counted += 1;
            self.heard = true;
        }
    }
}

/// What another member has promised.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promises {
    /// The last one that counts, and how many have counted.
    pub(in crate::eventual) last: Stamp,
    pub(in crate::eventual) count: u64,
    /// Whether operations wait for a later one.
    pub(in crate::eventual) is_awaited: bool,
}

impl Promises {
    /// Whether one has come that is of use. A member whose clock is behind repeats its promise until there is a new operation. One
    /// whose disk hangs repeats it while operations wait.
    pub(in crate::eventual) fn are_news_after(self, before: Self) -> bool {
        self.last != before.last || self.count != before.count && !self.is_awaited
    }
}
