//! What the members tell each other while they agree to skip a command that panics.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::strong::Member;
use crate::types::ids::{NodeId, Term};

/// A member's response to the question of whether a command may be skipped. This is a wire type,
/// so the order of its variants must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stance {
    /// The member was not started with a request to skip this command.
    NotRequested,
    /// The member has or may have applied the command. It will never pledge.
    Applied,
    /// The member is waiting for the agreement.
    Undecided(Evidence),
    /// The member has decided to skip the command.
    Skipped,
}

/// What a waiting member knows about the command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Evidence {
    /// The members at the command's entry or later. Empty if the log does not contain the entry.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The terms of the command's entry, and of every later entry that holds a command. Any of
    /// those commands could be a retry of this one.
    pub(crate) command_terms: BTreeSet<Term>,
    /// The terms in which this member was the leader, and acknowledged none of those commands.
    pub(crate) led_terms: BTreeSet<Term>,
    /// Whether the command has panicked here, which also proves that its entry is committed.
    pub(crate) saw_panic: bool,
    /// Whether a dry run applied the command without a panic.
    pub(crate) replays_without_panic: bool,
    /// Whether this member has durably promised not to apply the command.
    pub(crate) is_pledged: bool,
}
