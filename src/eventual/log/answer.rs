//! What this node answered to an operation, as it remembers that until the order is final.
//!
//! Owns [`Answer`], which the log keeps whole if it is short, so that another release of the service can compare it with its
//! own.
//!
//! Does not: decide whether an answer was revoked; the tail does.

use serde::{Deserialize, Serialize};

use crate::{base::payload, command::applier::Outcome};

/// A longer one is kept as its digest.
const WHOLE_BYTES_MAX: usize = 256;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Whole(Outcome),
    /// All that logs of `3820a58` and before have.
    Digest(u64),
}

impl Answer {
    pub(crate) fn of(outcome: &Outcome) -> Self {
        match outcome.len() <= WHOLE_BYTES_MAX {
            true => Self::Whole(outcome.clone()),
            false => Self::Digest(outcome.digest()),
        }
    }

    /// Whether this is what was answered.
    pub(crate) fn is(&self, outcome: &Outcome) -> bool {
        match self {
            Self::Whole(answered) => answered == outcome,
            Self::Digest(digest) => outcome.digest() == *digest,
        }
    }

    /// As [`is`](Self::is), but for an answer from another release of the service: its type may have had fewer fields.
    pub(crate) fn is_part_of(&self, outcome: &Outcome) -> bool {
        match (self, outcome) {
            (Self::Whole(Outcome::Response(before)), Outcome::Response(now)) => {
                payload::extends(now, before)
            }
            _ => self.is(outcome),
        }
    }
}

/// An answer in the log, and the release of the program that gave it, if the log says that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Given {
    pub(crate) answer: Answer,
    pub(crate) release: Option<u32>,
}
