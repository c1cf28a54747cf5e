//! Describes calls that access one value, but that an [`Effect`] cannot describe completely.

use super::Effect;
use crate::collection::Map;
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

impl ValueAccess {
    /// Returns the value that the call read, or compared the key with.
    pub(crate) fn named_value(&self) -> Option<Datum> {
        match self.kind {
            AccessKind::Refusal { expected } => expected,
            _ => self.effect.observes,
        }
    }

    /// Returns the version that the key had right before the call, if the call shows it.
    pub(crate) fn version_before(&self) -> Option<u64> {
        match self.kind {
            AccessKind::Get => self.returned_version,
            AccessKind::Put => self
                .expected_version
                .or(self.returned_version.and_then(|version| version.checked_sub(1))),
            AccessKind::Delete => self.expected_version,
            AccessKind::Refusal { .. } => None,
        }
    }

    /// Returns the version that the key had right after the call, if the call shows it.
    pub(crate) fn version_after(&self) -> Option<u64> {
        match (self.kind, self.returned_version) {
            (AccessKind::Put, None) => self.expected_version?.checked_add(1),
            (_, returned) => returned,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum AccessKind {
    Get,
    Put,
    Delete,
    Refusal { expected: Option<Datum> },
}

/// The values and versions that the calls of one key can tell apart. Merging all other states
/// leaves finitely many, even if a search repeats a write without limit.
#[derive(Clone, Debug)]
pub struct Distinctions {
    /// The values that some call reads or compares with.
    pub(crate) observed: Map<Datum, ()>,
    /// A value that stands for all others, if any other is written.
    pub(crate) unobserved: Option<Datum>,
    /// The version that stands for all higher ones too.
    pub(crate) version_max: u64,
}
