//! What the rules find, and what they are told of members that give no report.
//!
//! Owns [`Finding`] and [`Silent`].

use serde::{Deserialize, Serialize};

use crate::{
    base::fact::{Explained, Fact, words},
    facts::cause::Cause,
};

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// What it is, as the runbook calls it.
    pub cause: Cause,
    /// One sentence, with the members that are concerned.
    pub summary: String,
    /// What speaks for it.
    pub evidence: Vec<String>,
    /// What to do next.
    pub next: String,
}

/// A member that was asked and did not answer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Silent {
    /// Where it should be.
    pub addr: String,
    /// Why it was not reached.
    pub reason: String,
    /// What happened. Older builds name none.
    #[serde(default)]
    pub fact: Option<Fact>,
}

impl Silent {
    pub(crate) fn at(addr: String, Explained { fact, text }: Explained) -> Self {
        Self { addr, reason: text, fact: Some(fact) }
    }

    pub(super) fn fact(&self) -> Fact {
        self.fact.unwrap_or_else(|| words::of_call(&self.reason))
    }
}
