//! What a log record says.
//!
//! Owns [`Content`]. Does not: read a record; [`inspect`](crate::inspect) does.

use std::collections::BTreeSet;

use super::{
    batch::Batch,
    proposal::{Origin, Proposal},
};

/// What a log record says.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Content {
    /// Nothing: a leader's first entry, with which it commits those before.
    Blank,
    /// The members from this entry on.
    Membership {
        /// Those who vote. Two sets while a change is half done: a majority of each has to agree.
        voters: Vec<BTreeSet<u64>>,
    },
    /// Opens a session.
    Open,
    /// What the members agree on from this entry on: encoding, release, or that a node is a reader.
    Agreement,
    /// The leader's work begins. See [`Node::while_leading`](crate::Node::while_leading).
    Begin,
    /// Only the time. The machine does what is due.
    Time,
    /// A user's command.
    Command {
        /// Names the request; every copy of it has the same.
        request: u128,
    },
    /// What was proposed together, in its order: sessions opened, and commands.
    Batch(Vec<Content>),
}

impl From<&Batch> for Content {
    fn from(batch: &Batch) -> Self {
        let mut contents: Vec<_> = batch.proposals().map(|proposal| of(&proposal)).collect();
        match contents.len() {
            0 => Content::Time,
            1 => contents.remove(0),
            _ => Content::Batch(contents),
        }
    }
}

fn of(proposal: &Proposal) -> Content {
    match proposal.origin() {
        Origin::Open { .. } => Content::Open,
        Origin::Agree(_) | Origin::Lead { .. } | Origin::Reader { .. } => Content::Agreement,
        Origin::Begin { .. } => Content::Begin,
        Origin::Session { .. } | Origin::Once { .. } => {
            Content::Command { request: proposal.request() }
        }
    }
}
