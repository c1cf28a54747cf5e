//! What a node answered to an operation, as the members remember that until the order is final.
//!
//! Owns [`Answer`], which the log keeps whole if it is short, so that another release of the service can compare it with its
//! own.
//!
//! Does not: decide whether an answer was revoked; the tail does.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{base::payload, command::applier::Outcome, facts::eventual::Author};

/// A longer one is kept as its digest.
const WHOLE_BYTES_MAX: usize = 256;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Whole(Outcome),
    /// All that logs of `3820a58` and before have.
    Digest(u64),
    /// To a caller that has had its key checked. It is untrue if the key belongs to another command in the end.
    Checked(Box<Answer>),
}

impl Answer {
    pub(crate) fn of(outcome: &Outcome) -> Self {
        match outcome.len() <= WHOLE_BYTES_MAX {
            true => Self::Whole(outcome.clone()),
            false => Self::Digest(outcome.digest()),
        }
    }

    /// What was answered, whether or not the key was checked.
    pub(crate) fn plain(&self) -> &Self {
        if let Self::Checked(answer) = self { answer } else { self }
    }

    /// How many bytes of the response it has.
    pub(crate) fn len(&self) -> usize {
        if let Self::Whole(outcome) = self.plain() { outcome.len() } else { 0 }
    }

    /// Whether this is what was answered.
    pub(crate) fn is(&self, outcome: &Outcome) -> bool {
        match self {
            Self::Whole(answered) => answered == outcome,
            Self::Digest(digest) => outcome.digest() == *digest,
            Self::Checked(answer) => answer.is(outcome),
        }
    }

    /// As [`is`](Self::is), but for an answer from another release of the service: its type may have had fewer fields.
    pub(crate) fn is_part_of(&self, outcome: &Outcome) -> bool {
        match (self.plain(), outcome) {
            (Self::Whole(Outcome::Response(before)), Outcome::Response(now)) => {
                payload::extends(now, before)
            }
            _ => self.is(outcome),
        }
    }
}

/// An answer in the log, and the release of the program that gave it, if the log says that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Given {
    pub(crate) answer: Answer,
    pub(crate) release: Option<u32>,
}

/// By the author and the sequence of the operation.
pub(crate) type Answers = BTreeMap<(Author, u64), Given>;

impl Given {
    /// Whether the answer says what a program of this `release` has computed. Either release may have more fields.
    pub(crate) fn stands(&self, outcome: &Outcome, release: u32) -> bool {
        match self.answer.plain() {
            Answer::Whole(told) if self.release != Some(release) => {
                self.answer.is_part_of(outcome) || Answer::Whole(outcome.clone()).is_part_of(told)
            }
            answer => answer.is(outcome),
        }
    }
}
