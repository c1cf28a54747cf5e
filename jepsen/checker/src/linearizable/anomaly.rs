//! The names of common anomalies, which lead the explanation of a violation.

use super::Piece;

/// A recognized way in which a history violates its model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Anomaly {
    /// A read returned a value that had already been overwritten.
    StaleRead,
    /// An acknowledged write disappeared for the rest of the history.
    LostWrite,
    /// A compare-and-set succeeded on a value that another call had replaced.
    LostUpdate,
    /// A call observed a value that no call wrote.
    UnwrittenValue,
    /// A call observed a value before its write was invoked.
    FutureRead,
    /// Two reads returned different values, and no write between them accounts for that.
    ConflictingReads,
    /// A read returned a value that had been deleted.
    DeletedValue,
    /// A conditional update was refused, although its condition held.
    FalseRefusal,
    /// A call returned or matched a version that does not fit the key's writes.
    VersionMismatch,
}

impl Anomaly {
    const ALL: [Self; 9] = [
        Self::StaleRead,
        Self::LostWrite,
        Self::LostUpdate,
        Self::UnwrittenValue,
        Self::FutureRead,
        Self::ConflictingReads,
        Self::DeletedValue,
        Self::FalseRefusal,
        Self::VersionMismatch,
    ];

    /// Returns the piece with which a model's own argument starts to name this anomaly. It is
    /// text, because a new variant of [`Piece`] would break programs that match on it.
    pub(crate) fn heading(self) -> Piece {
        self.describe(None, "").into()
    }

    /// Returns the anomaly whose [`heading`](Self::heading) is `piece`.
    pub(super) fn from_heading(piece: &Piece) -> Option<Self> {
        Self::ALL.into_iter().find(|anomaly| anomaly.heading() == *piece)
    }

    /// Puts the name of the anomaly, and the key if there is one, in front of `facts`.
    pub(crate) fn describe(self, key: Option<&str>, facts: &str) -> String {
        let (name, preposition) = match self {
            Anomaly::StaleRead => ("stale read", "of"),
            Anomaly::LostWrite => ("lost write", "to"),
            Anomaly::LostUpdate => ("lost update", "of"),
            Anomaly::UnwrittenValue => ("read of a value never written", "to"),
            Anomaly::FutureRead => ("future read", "of"),
            Anomaly::ConflictingReads => ("reads disagree", "on"),
            Anomaly::DeletedValue => ("read of a deleted value", "of"),
            Anomaly::FalseRefusal => ("false refusal", "on"),
            Anomaly::VersionMismatch => ("version mismatch", "on"),
        };
        match key {
            Some(key) => format!("{name} {preposition} key {key}: {facts}"),
            None => format!("{name}: {facts}"),
        }
    }
}
