//! The error types: [`Error`] for requests and [`StartError`] for startup.
//!
//! An error is *definite* ([`Error::is_definite`]) if the command was certainly not applied. Client
//! retries depend on that alone, as does the Jepsen test kit when it records an operation as failed
//! (`fail`) or indeterminate (`info`).
//!
//! Most variants hold a [`CodedError`], whose [`ErrorCode`] [`Error::refusal`] classifies.
//! Application-level failures are ordinary responses, not errors.

mod code;
mod coded;
mod handling;
pub(crate) mod panic;
pub(crate) mod stop_reason;

pub(crate) use self::coded::Note;
pub use self::{code::ErrorCode, coded::CodedError};

use std::{fmt, io, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{telemetry::metric, types::text::printable};

/// An error returned by a request.
///
/// Before retrying a write, check [`is_definite`](Self::is_definite): after some errors, the
/// command may still have been applied. See [`docs/retries.md`].
///
/// [`docs/retries.md`]: https://docs.rs/crate/sixbells/latest/source/docs/retries.md
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Error {
    /// This node is not the leader, or lost leadership before accepting the command.
    ///
    /// **Definitely not executed.** Retry on `leader`, or wait for an election if no leader is
    /// known.
    #[error("not the leader{}", match leader {
        Some((id, addr)) => format!("; the last known leader is node {id} at {}", printable(addr)),
        None => "; no leader is known".into(),
    })]
    NotLeader {
        /// The ID and address of the current leader, if known.
        leader: Option<(u64, String)>,
    },

    /// The request was shed because a limit was reached, such as the number or size of in-flight
    /// requests, or because its deadline passed before it was proposed. In eventual mode, there may
    /// also be too many tentative operations.
    ///
    /// **Definitely not executed.** Back off, then retry on any node.
    #[error("overloaded: {}. The request was not executed", .0.escaped())]
    Overloaded(CodedError),

    /// The encoded command, key or query exceeds a limit in `Config`, or a query result exceeds the
    /// 32 MiB message limit.
    ///
    /// **Definitely not executed.** Retrying will not help. Send a smaller request, or query less
    /// data.
    #[error("too large: {}. The request was not executed", .0.escaped())]
    TooLarge(CodedError),

    /// The request was rejected.
    ///
    /// **Definitely not executed.** [`Error::refusal`] classifies the reason and tells you whether
    /// a later retry can succeed.
    #[error("refused: {}. The request was not executed", .0.escaped())]
    Refused(CodedError),

    /// In eventual mode, this node has not yet received everything that the causal session has
    /// seen, or a read would expose writes that the node has not yet fsynced.
    ///
    /// **Definitely not executed.** Retry later, or on the node that the session last used.
    /// If [`Error::refusal`] is [`Refusal::Gone`], no node will catch up, so start a new session.
    #[error("{}: {}. The request was not executed", match .0.code {
        ErrorCode::NoLongerKept => "the session cannot continue",
        _ => "the node is behind",
    }, .0.escaped())]
    NotYet(CodedError),

    /// The outcome is unknown: the request timed out, or the connection or leadership was lost,
    /// after the command may have been proposed.
    ///
    /// The command **may have been executed, or may still be executed later**. Sending it again
    /// could apply it twice, unless you use the same idempotency key. The automatic retries of
    /// [`Client`](crate::Client) are safe, because they reuse the session and sequence number.
    #[doc(alias = "timeout", alias = "indeterminate")]
    #[error("{}: {}", match .0.code {
        ErrorCode::CarriedOut => "no response",
        _ => "outcome unknown",
    }, .0.escaped())]
    Unknown(CodedError),

    /// The session was evicted to stay within `Config::sessions_max`.
    ///
    /// This attempt was not executed, but **an earlier attempt may have been**, and its response is
    /// no longer available. The next command opens a new session automatically.
    #[error("session expired; an earlier attempt may have been executed")]
    SessionExpired,

    /// The node is shutting down or has stopped after a fault. The fault is logged and reported in
    /// `Status`.
    ///
    /// The command **may have been executed**, unless it was still [waiting for its
    /// turn](crate::call::Write::wait). The error then [is definite](Self::is_definite).
    #[error("the node has stopped: {}", .0.escaped())]
    Stopped(CodedError),

    /// No node could accept the request in time. For example, no node was reachable, a session
    /// could not be opened, or the node has not yet contacted its peers.
    ///
    /// **Definitely not executed.** Back off and retry. If the error persists, check the network
    /// and the cluster's health.
    #[error("unavailable: {}. The request was not executed", .0.escaped())]
    Unavailable(CodedError),
}

impl Error {
    /// Returns `true` if this call definitely did not execute the command, and `false` if the
    /// command may have been executed or may still be.
    pub fn is_definite(&self) -> bool {
        match self {
            Error::NotLeader { .. }
            | Error::Overloaded(_)
            | Error::Unavailable(_)
            | Error::TooLarge(_)
            | Error::NotYet(_)
            | Error::Refused(_) => true,
            Error::Stopped(reason) => reason.note() == Some(&Note::CommandNotSent),
            Error::Unknown(_) | Error::SessionExpired => false,
        }
    }

    /// Returns the reason why the request was rejected, if it was.
    ///
    /// This is `Some` for every [`Error::Refused`], and for an [`Error::Unavailable`] caused by a
    /// node denying the connection, for example because of a wrong secret. It is also `Some` for an
    /// [`Error::NotYet`] whose session has seen a lost write.
    pub fn refusal(&self) -> Option<Refusal> {
        match (self, self.code()) {
            (Error::Refused(_), code) => Some(Refusal::from_code(code)),
            (Error::NotYet(_), ErrorCode::NoLongerKept) => Some(Refusal::Gone),
            (Error::Unavailable(_), ErrorCode::ShutOut) => Some(Refusal::Forbidden),
            (Error::Unavailable(_), ErrorCode::OlderBuild) => Some(Refusal::NotUpgraded),
            (Error::Unavailable(_), code) if code.is_permanent() || code.is_tls_error() => {
                Some(Refusal::Misconfigured)
            }
            _ => None,
        }
    }

    /// Returns the machine-readable cause, or [`ErrorCode::Unknown`] if nothing more is known than
    /// the variant says.
    pub fn code(&self) -> ErrorCode {
        match self {
            Error::NotLeader { .. } => ErrorCode::NoLeader,
            Error::TooLarge(_) => ErrorCode::TooLarge,
            _ => self.reason().map_or(ErrorCode::Unknown, |reason| reason.code),
        }
    }

    /// Returns the code and the bare message, without the text that `Display` adds.
    pub(crate) fn to_coded(&self) -> CodedError {
        match self.reason() {
            Some(reason) => reason.escaped(),
            None => self.to_string().into(),
        }
    }

    /// Describes this error for use in a log line or inside another message.
    ///
    /// Unlike `Display`, this does not say that the request was not executed. The reader did not
    /// send that request, and could mistake the statement for the outcome of their own. An
    /// indefinite error keeps its full `Display` text.
    pub(crate) fn message_without_outcome(&self) -> String {
        if self.is_definite() { self.to_coded().to_string() } else { self.to_string() }
    }

    fn reason(&self) -> Option<&CodedError> {
        match self {
            Error::NotLeader { .. } | Error::SessionExpired => None,
            Error::Overloaded(reason)
            | Error::TooLarge(reason)
            | Error::Refused(reason)
            | Error::NotYet(reason)
            | Error::Unknown(reason)
            | Error::Stopped(reason)
            | Error::Unavailable(reason) => Some(reason),
        }
    }

    /// Creates a rejection with the given code.
    pub(crate) fn refused(code: ErrorCode, text: impl Into<String>) -> Self {
        Error::Refused(code.with_message(text))
    }

    /// Creates a rejection of an invalid request.
    pub(crate) fn invalid(text: impl fmt::Display) -> Self {
        Error::refused(ErrorCode::Invalid, text.to_string())
    }

    pub(crate) fn unavailable(reason: impl Into<CodedError>) -> Self {
        Error::Unavailable(reason.into())
    }

    pub(crate) fn unknown(reason: impl Into<CodedError>) -> Self {
        Error::Unknown(reason.into())
    }

    pub(crate) fn stopped(reason: impl Into<CodedError>) -> Self {
        Error::Stopped(reason.into())
    }

    /// The error for a request that needs storage which the node has closed.
    pub(crate) fn shut_down() -> Self {
        Self::Stopped("it was shut down".into())
    }

    /// Adds `code` to an error that has none.
    pub(crate) fn or_code(mut self, code: ErrorCode) -> Self {
        if let Error::Overloaded(reason)
        | Error::Unavailable(reason)
        | Error::Unknown(reason)
        | Error::Stopped(reason) = &mut self
            && reason.code == ErrorCode::Unknown
        {
            reason.code = code;
        }
        self
    }

    /// Records that the failed request was a read, so that a stopped node leaves no outcome in
    /// doubt.
    pub(crate) fn of_read(self) -> Self {
        match self {
            Error::Stopped(reason) => Error::Stopped(reason.with_note(Note::Read)),
            other => other,
        }
    }

    /// Records that the failed request only waited for a turn, and so makes the error definite.
    pub(crate) fn of_wait(self) -> Self {
        match self {
            // `Stopped` tells a worker to end its loop, whereas `Unavailable` would make it retry.
            Error::Stopped(reason) => Error::Stopped(reason.with_note(Note::CommandNotSent)),
            definite if definite.is_definite() => definite,
            other => Error::Unavailable(other.to_coded()),
        }
    }

    /// Creates the rejection of a read whose query or closure panicked.
    pub(crate) fn query_panicked(message: String) -> Self {
        Error::refused(ErrorCode::Panicked, message)
    }

    /// Puts `cause` in front of the message of an `Unknown` or `Unavailable` error.
    pub(crate) fn with_cause(mut self, cause: &str) -> Self {
        if let Error::Unknown(reason) | Error::Unavailable(reason) = &mut self {
            reason.text = format!("{cause}; {}", reason.text);
        }
        self
    }

    /// Adds the request ID to errors that `sixbells trace` can help to diagnose.
    pub(crate) fn with_request_id(self, request_id: u128) -> Self {
        let note = Note::RequestId(format!("{request_id:032x}"));
        match self {
            Error::Unknown(reason) if reason.code != ErrorCode::CarriedOut => {
                Error::Unknown(reason.with_note(note))
            }
            Error::Unavailable(reason) => Error::Unavailable(reason.with_note(note)),
            other => other,
        }
    }

    /// Reports that a command was applied, but that its response cannot be delivered.
    pub(crate) fn applied_without_response(reason: &str) -> Self {
        let text = format!("the command was carried out, but {reason}");
        Error::Unknown(ErrorCode::CarriedOut.with_message(text))
    }

    /// Whether the command was applied but its response cannot be delivered. A retry cannot resolve
    /// this kind of `Unknown` error.
    pub(crate) fn is_applied_without_response(&self) -> bool {
        matches!(self, Error::Unknown(_)) && self.code() == ErrorCode::CarriedOut
    }
}

/// The reason why a request was rejected, returned by [`Error::refusal`]. The request was not
/// executed.
#[doc(alias = "rejection")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Refusal {
    /// The request is invalid. For example, it adds a node with a previously used ID. This is also
    /// the reason if a query panics, or if its result cannot be serialized.
    Invalid,
    /// The caller does not have the required [rights](crate::Rights), or is denied access
    /// altogether.
    Forbidden,
    /// The caller's configuration does not match the cluster. Its mode, encoding, cluster name or
    /// secret differs, its addresses belong to two clusters, it sent a command that a newer
    /// application version has removed, or its types cannot hold a change of the feed.
    Misconfigured,
    /// A member runs a version that does not support the request. Retry after the rolling upgrade
    /// has finished.
    NotUpgraded,
    /// The admin operation is not possible right now, because a member is unreachable, lagging,
    /// still running, or out of disk space. Retry once that is resolved.
    NotNow,
    /// The change-feed position, receipt, revocation notice or session's write is no longer
    /// retained. Read the current state and resume from there.
    Gone,
    /// The idempotency key passed to [`write_once_checked`](crate::Handle::write_once_checked) was
    /// already used for a different command.
    KeyReused,
    /// The membership does not match the [precondition](crate::Node::if_members) of the admin
    /// operation.
    OtherMembers,
}

impl Refusal {
    fn from_code(code: ErrorCode) -> Self {
        match code {
            ErrorCode::Forbidden => Self::Forbidden,
            ErrorCode::Misconfigured | ErrorCode::OtherCluster => Self::Misconfigured,
            ErrorCode::OlderRelease | ErrorCode::OlderBuild | ErrorCode::Unreadable => {
                Self::NotUpgraded
            }
            ErrorCode::NotNow | ErrorCode::BacklogFull | ErrorCode::DiskFull => Self::NotNow,
            ErrorCode::NoLongerKept => Self::Gone,
            ErrorCode::KeyReused => Self::KeyReused,
            ErrorCode::OtherMembers => Self::OtherMembers,
            // No wildcard, so that each new code has to be classified explicitly.
            ErrorCode::Invalid
            | ErrorCode::NeverMember
            | ErrorCode::TooLate
            | ErrorCode::Skipped
            | ErrorCode::TooLarge
            | ErrorCode::Unserializable
            | ErrorCode::NoLeader
            | ErrorCode::ShutDown
            | ErrorCode::Unknown
            | ErrorCode::Deadline
            | ErrorCode::NotListening
            | ErrorCode::NameNotFound
            | ErrorCode::HungUp
            | ErrorCode::NotANode
            | ErrorCode::Refused
            | ErrorCode::Full
            | ErrorCode::OtherClusterName
            | ErrorCode::OtherNode
            | ErrorCode::OtherDisk
            | ErrorCode::OtherSecret
            | ErrorCode::OneSidedTls
            | ErrorCode::CertificateName
            | ErrorCode::CertificateInvalid
            | ErrorCode::ShutOut
            | ErrorCode::Removed
            | ErrorCode::Replaced
            | ErrorCode::Strangers
            | ErrorCode::CarriedOut
            | ErrorCode::Diverged
            | ErrorCode::EntriesLost
            | ErrorCode::DiskHangs
            | ErrorCode::Repairing
            | ErrorCode::Panicked
            | ErrorCode::SplitBrain
            | ErrorCode::SecondCluster
            | ErrorCode::LowMemory
            | ErrorCode::SnapshotFailed
            | ErrorCode::SharedState
            | ErrorCode::Nondeterministic
            | ErrorCode::ChangedResponse
            | ErrorCode::DroppedFields
            | ErrorCode::Settings
            | ErrorCode::Damaged => Self::Invalid,
        }
    }

    /// Returns `true` if the same request may succeed later. A `Client` does not retry these
    /// automatically, because an upgrade can take hours.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::NotUpgraded | Self::NotNow)
    }
}

/// An error that prevented a node or client from starting.
///
/// No requests were served, but a node may have created its data directory and an empty log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is out of range or conflicts with another.
    #[error("invalid configuration: {0}")]
    Config(String),

    /// The node cannot listen on the address.
    #[error("cannot listen on {addr}: {source}")]
    Bind {
        /// The address to listen on.
        addr: String,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// The data directory is locked by another node, in this or another process. Sharing it would
    /// corrupt the log.
    #[error(
        "{} is in use by another process, or by an earlier node in this one. Stop that process, or \
         call `shutdown` on that node and drop its `Handle`s and `Table` clones. If one of that \
         node's calls never ends, restart this process",
        .0.display()
    )]
    Locked(PathBuf),

    /// The directory contains data in an unsupported format, written by a different version or
    /// application.
    #[error("{}: {reason}", file.display())]
    Foreign {
        /// The unrecognized file.
        file: PathBuf,
        /// What was expected and what was found.
        reason: String,
    },

    /// The directory belongs to another node or cluster.
    #[error("{} belongs to {found}, but the node being started is {expected}", dir.display())]
    WrongIdentity {
        /// The data directory.
        dir: PathBuf,
        /// The node that wrote it.
        found: String,
        /// The node that is starting.
        expected: String,
    },

    /// Stored data is corrupt and could not be repaired from peers.
    ///
    /// The node cannot start safely, because it may have lost a vote or an acknowledged entry. Use
    /// `Node::replace` to replace it with a node that has a new ID.
    #[error(transparent)]
    Damaged(#[from] Corruption),

    /// This build replays the log to another state than the previous build had, so it would change
    /// the effect of acknowledged writes. The previous build can still start.
    #[error("{reason}")]
    #[non_exhaustive]
    ReplayDiffers {
        /// The path of a field that differs. Empty if the difference is outside any named field.
        field: String,
        /// The ID of this build, for [`Builder::accept_replay`](crate::Builder::accept_replay).
        build_id: String,
        /// The explanation, with the usual remedy.
        reason: String,
    },

    /// An I/O operation failed.
    #[error("failed to {context}: {source}")]
    Io {
        /// The operation that failed, including the file if there is one.
        context: String,
        /// The underlying I/O error.
        source: io::Error,
    },

    /// The node could not [join](crate::Builder::join) the cluster. If the error [is
    /// retryable](Error::is_retryable), start the node again.
    #[error("cannot join the cluster: {}", .0.message_without_outcome())]
    Join(Error),

    /// The leader has assigned this ID to an empty [replica](crate::Node::replica), which has
    /// stored it. Start the replica again on the same storage.
    ///
    /// Only the test kit sees this. [`Builder::start`](crate::Builder::start) restarts by itself.
    #[doc(hidden)]
    #[error("this replica was assigned the node ID {0}; start it again")]
    Reassigned(u64),
}

impl StartError {
    /// Adds context to an I/O error. One that wraps a [`Corruption`] becomes
    /// [`StartError::Damaged`].
    pub(crate) fn io(context: impl Into<String>, source: io::Error) -> Self {
        match source.get_ref().and_then(|inner| inner.downcast_ref::<Corruption>()) {
            Some(corruption) => StartError::Damaged(corruption.clone()),
            None => StartError::Io { context: context.into(), source },
        }
    }
}

/// The location and cause of corruption detected on disk.
#[derive(Clone, Debug, thiserror::Error)]
#[error("damaged data in {} at byte {offset}: {reason}", file.display())]
pub struct Corruption {
    /// The corrupt file.
    pub file: PathBuf,
    /// The offset of the first corrupt byte or record.
    pub offset: u64,
    /// What was expected and what was found.
    pub reason: String,
}

impl From<Corruption> for io::Error {
    fn from(corruption: Corruption) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, corruption)
    }
}

/// Creates the error for a shed request, and counts it under the metric label `reason`.
pub(crate) fn overloaded(reason: &'static str, text: impl Into<CodedError>) -> Error {
    metric::OVERLOADED.add_labelled(&[("reason", reason)], 1);
    Error::Overloaded(text.into())
}

/// Creates the error for a request that was shed because its deadline had passed.
pub(crate) fn expired(text: &str) -> Error {
    overloaded("expired", ErrorCode::Deadline.with_message(text))
}

/// Whether the disk is full, which is the only disk error treated as recoverable.
pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl ErrorCode {
    /// Classifies a storage I/O error.
    pub(crate) fn from_io(error: &io::Error) -> Self {
        let inner = error.get_ref();
        match inner.and_then(|inner| inner.downcast_ref::<CodedError>()) {
            Some(coded) => coded.code,
            None if inner.is_some_and(|inner| inner.is::<Corruption>()) => Self::Damaged,
            None if is_disk_full(error) => Self::DiskFull,
            None => Self::Unknown,
        }
    }
}

impl CodedError {
    /// Converts a storage I/O error into a code and a message.
    pub(crate) fn from_io(error: &io::Error) -> Self {
        ErrorCode::from_io(error).with_message(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid request that is rejected during an upgrade must not be classified as invalid.
    #[test]
    fn rejection_is_classified_by_code_not_message() {
        let table = [
            (ErrorCode::Invalid, Refusal::Invalid, false),
            (ErrorCode::Forbidden, Refusal::Forbidden, false),
            (ErrorCode::Misconfigured, Refusal::Misconfigured, false),
            (ErrorCode::OlderRelease, Refusal::NotUpgraded, true),
            (ErrorCode::Unreadable, Refusal::NotUpgraded, true),
            (ErrorCode::OlderBuild, Refusal::NotUpgraded, true),
            (ErrorCode::NotNow, Refusal::NotNow, true),
            (ErrorCode::NoLongerKept, Refusal::Gone, false),
        ];
        for (code, kind, is_temporary) in table {
            let error = Error::refused(code, "this client may only read");
            assert_eq!((error.refusal(), kind.is_temporary()), (Some(kind), is_temporary));
            assert_eq!(
                error.to_string(),
                "refused: this client may only read. The request was not executed"
            );
        }
        assert_eq!(Error::Refused("made by a program".into()).refusal(), Some(Refusal::Invalid));
        let unavailable = |code: ErrorCode| Error::Unavailable(code.with_message("x")).refusal();
        assert_eq!(unavailable(ErrorCode::NotListening), None);
        assert_eq!(unavailable(ErrorCode::OlderBuild), Some(Refusal::NotUpgraded));
        assert_eq!(unavailable(ErrorCode::ShutOut), Some(Refusal::Forbidden));
        assert_eq!(unavailable(ErrorCode::OtherSecret), Some(Refusal::Misconfigured));
    }

    #[test]
    fn message_without_outcome_shortens_only_definite_failures() {
        assert_eq!(Error::invalid("no such node").message_without_outcome(), "no such node");
        assert_eq!(
            Error::Unknown("timed out".into()).message_without_outcome(),
            "outcome unknown: timed out"
        );
    }

    #[test]
    fn appending_request_id_preserves_code() {
        let error =
            Error::Unavailable(ErrorCode::OtherSecret.with_message("no")).with_request_id(255);
        assert_eq!(error.code(), ErrorCode::OtherSecret);
        assert!(error.to_string().ends_with("00ff. The request was not executed"), "{error}");
    }

    /// New variants must be appended. Otherwise an older node could decode an unknown outcome as a
    /// definite failure.
    #[test]
    fn variant_indexes_are_stable() {
        let text = || CodedError::from("x");
        let variants = [
            Error::NotLeader { leader: None },
            Error::Overloaded(text()),
            Error::TooLarge(text()),
            Error::Refused(text()),
            Error::NotYet(text()),
            Error::Unknown(text()),
            Error::SessionExpired,
            Error::Stopped(text()),
            Error::Unavailable(text()),
        ];
        for (number, error) in (0_u32..).zip(variants) {
            let bytes = crate::encoding::codec::encode(&error);
            assert_eq!(bytes[..4], number.to_le_bytes(), "{error}: {bytes:?}");
        }
    }

    #[test]
    fn classifies_io_errors() {
        let corruption = Corruption { file: "log".into(), offset: 7, reason: "a checksum".into() };
        assert_eq!(ErrorCode::from_io(&corruption.into()), ErrorCode::Damaged);
        assert_eq!(ErrorCode::from_io(&io::ErrorKind::QuotaExceeded.into()), ErrorCode::DiskFull);
        assert_eq!(
            ErrorCode::from_io(&io::Error::other("No space left on device")),
            ErrorCode::Unknown
        );
        let unread = io::Error::other(ErrorCode::Unreadable.with_message("a new variant"));
        assert_eq!(ErrorCode::from_io(&unread), ErrorCode::Unreadable);
    }
}
