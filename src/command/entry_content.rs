//! The public description of a log entry, as returned by [`inspect`](crate::inspect).

use std::collections::BTreeSet;

use super::{
    batch::ProposalBatch,
    proposal::{Proposal, ProposalKind},
};

/// The decoded contents of a log record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Content {
    /// The no-op entry that a new leader appends to commit entries from earlier terms.
    Blank,
    /// A membership change.
    Membership {
        /// The voters. During joint consensus there are two sets, and a majority of each is
        /// required.
        voters: Vec<BTreeSet<u64>>,
    },
    /// Opens a client session, which deduplicates retries.
    Open,
    /// A cluster-wide setting: the encoding, the application version, or a node's status as a
    /// permanent learner. At the start of a batch, it usually repeats the current setting, only to
    /// give `tick` a position of its own.
    Agreement,
    /// The start of a leader task, which issues its fencing token. See
    /// [`Node::while_leading`](crate::Node::while_leading).
    Begin,
    /// Advances cluster time, which fires any due timers.
    Time,
    /// An application command.
    Command {
        /// The request ID, which is shared by all retries of the request.
        request: u128,
    },
    /// An ordered batch of session registrations and commands.
    Batch(Vec<Content>),
}

impl From<&ProposalBatch> for Content {
    fn from(batch: &ProposalBatch) -> Self {
        let mut contents: Vec<_> = batch.proposals().map(|proposal| describe(&proposal)).collect();
        match contents.len() {
            0 => Content::Time,
            1 => contents.remove(0),
            _ => Content::Batch(contents),
        }
    }
}

fn describe(proposal: &Proposal) -> Content {
    match proposal.kind() {
        ProposalKind::OpenSession { .. } => Content::Open,
        ProposalKind::SetVersion(_)
        | ProposalKind::SetHlcOffset { .. }
        | ProposalKind::MarkLearner { .. } => Content::Agreement,
        ProposalKind::StartLeaderTask { .. } => Content::Begin,
        ProposalKind::Session { .. } | ProposalKind::Keyed { .. } => {
            Content::Command { request: proposal.request_id() }
        }
    }
}
