//! Describes calls that access one value, but that an [`Effect`] cannot describe completely.

use super::Effect;
use crate::datum::Datum;

/// What a call does to the value of a key. The checker uses this to apply its register algorithms
/// and explanations to [`KeyValue`](super::KeyValue).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ValueAccess {
    /// Necessary for the call to be valid, but not sufficient.
    pub(crate) effect: Effect,
    pub(crate) kind: AccessKind,
    /// The version on which the call is conditional.
    pub(crate) expected_version: Option<u64>,
    /// Whether the call writes, and does not depend on the previous state in any way.
    pub(crate) is_blind_write: bool,
    pub(crate) returned_version: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum AccessKind {
    Get,
    Put,
    Delete,
    Refusal { expected: Option<Datum> },
}
