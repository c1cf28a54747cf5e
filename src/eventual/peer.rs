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

use crate::offset::Offset;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::digest::Digest;
use super::log::{Author, Vector};
use super::stamp::Stamp;
use crate::plant::{Bug, planted};

/// Names of a member that are remembered: as many starts.
const CLAIMS_MAX: usize = 4;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// As whom it wrote when it was last heard of.
    pub(super) author: Author,
    /// As whom it wrote before, or a copy of it does.
    replaced: BTreeSet<Author>,
    /// As whom it wrote when it said which disk it has.
    pub(super) met: Author,
    /// The id of its disk, or 0 if it did not say.
    pub(super) disk: u64,
    /// The release of its program, if it said one.
    pub(super) release: Option<u32>,
    /// Whether it knows the number of its cluster. `None` if its build has none.
    pub(super) numbered: Option<bool>,
    /// How many operations it had accepted under each of its last names.
    claims: BTreeMap<Author, u64>,
    pub(super) have: Vector,
    /// What it held when it was greeted.
    pub(super) held: Vector,
    /// No operation will come from there with a stamp up to this one.
    pub(super) promise: Stamp,
    /// What it promised, and what has to be here for it to count. The first is waited for, or a
    /// replica that is always a little behind would wait for ever; the last comes next.
    waited_for: VecDeque<Digest>,
    /// How many of its promises have counted.
    pub(super) counted: u64,
    /// Where its clock is, once it was asked.
    pub(super) clock: Option<Offset>,
    /// The first arrival that it may lack.
    pub(super) cursor: u64,
    /// How often it has not answered since it last did. `None` if it was never called.
    pub(super) failures: Option<u32>,
    /// Whether everything came here that it had when it was heard of.
    pub(super) heard: bool,
}

impl Peer {
    /// Whether this author is a process that ended, or a copy: another one has answered at the member's address since.
    pub(super) fn is_replaced(&self, author: Author) -> bool {
        self.replaced.contains(&author)
    }

    /// This author answers at the member's address.
    pub(super) fn answers_as(&mut self, author: Author) {
        if self.author != author {
            self.replaced.insert(self.author);
            self.replaced.remove(&author);
        }
    }

    /// How many operations it had accepted under each of its last names, by its own word.
    pub(super) fn claims(&self) -> Vec<(Author, u64)> {
        self.claims.iter().map(|(author, count)| (*author, *count)).collect()
    }

    /// Takes note of what it says of itself.
    pub(super) fn hear(&mut self, digest: Digest) {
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
    pub(super) fn newcomer() -> Self {
        Self { failures: Some(1), ..Self::default() }
    }

    /// What it promised does not count any more.
    pub(super) fn forget_promises(&mut self) {
        self.promise = Stamp(0);
        self.waited_for.clear();
    }

    /// The newest promise, whether or not it counts yet.
    pub(super) fn promised(&self) -> Stamp {
        self.waited_for.iter().map(|digest| digest.promise).fold(self.promise, Stamp::max)
    }

    /// Counts the promises that count, where this is here.
    pub(super) fn count(&mut self, here: &Vector) {
        let early = planted(Bug::PromiseTooEarly);
        let counts = |digest: &mut Digest| early || digest.covered_by(here);
        while let Some(digest) = self.waited_for.pop_front_if(counts) {
            self.promise = self.promise.max(digest.promise);
            self.counted += 1;
            self.heard = true;
        }
    }
}
