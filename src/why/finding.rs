//! The findings of a diagnosis, and its record of unreachable members.

use serde::{Deserialize, Serialize};

use crate::{
    error::{CodedError, ErrorCode},
    status::cause::Cause,
};

/// A diagnosed problem, with its evidence and a suggested fix.
///
/// Match on [`cause`](Self::cause) in code. The other fields are for people, and their wording may
/// change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// The category of the problem, which names its section in the runbook.
    pub cause: Cause,
    /// A short description that names the affected members.
    pub summary: String,
    /// The observations that support the diagnosis.
    pub evidence: Vec<String>,
    /// The recommended next step for the operator.
    pub next: String,
}

/// A member whose report could not be collected.
#[doc(alias = "unreachable")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(rename = "Silent")]
pub struct UnreachableMember {
    /// The address that was tried.
    pub addr: String,
    /// The error message.
    pub reason: String,
    /// The error code, if one was reported.
    #[serde(default)]
    pub fact: Option<ErrorCode>,
}

impl UnreachableMember {
    pub(crate) fn new(addr: String, CodedError { code, text, .. }: CodedError) -> Self {
        Self { addr, reason: text, fact: Some(code) }
    }

    pub(super) fn code(&self) -> ErrorCode {
        self.fact.unwrap_or(ErrorCode::Unknown)
    }
}
