//! Infers error codes from the messages of older builds.
//!
//! Builds of sixbells that predate error codes send only a message, with no [`ErrorCode`], and a
//! custom `Transport` may omit it. This is the only module that classifies errors by their text,
//! and it is used only when no code is present.
//!
//! Those builds also search our messages for these phrases. Senders therefore build their messages
//! from the constants here, which must never change. New error codes need no phrase.

use crate::{
    error::ErrorCode,
    types::ids::{LogId, NodeId},
};

// Phrases in handshake rejections.
pub(crate) const TOO_MANY_CONNECTIONS: &str = "has too many connections";
pub(crate) const OTHER_CLUSTER_NAME: &str = "this is cluster ";
pub(crate) const OTHER_NODE: &str = "this is node ";
pub(crate) const DATA_LOST: &str = "its data was lost";
pub(crate) const NO_DNS_NAME: &str = "the caller's certificate has no DNS name";
pub(crate) const ACCESS_DENIED: &str = "is not let in: see `Tls::refuse` and `Tls::only_granted`";

// Phrases in request errors. `APPLIED_WITHOUT_RESPONSE` and `TOO_LATE` must start the message.
pub(crate) const APPLIED_WITHOUT_RESPONSE: &str = "the command was carried out, but ";
pub(crate) const TOO_LATE: &str = "your operations come before what is final";
pub(crate) const REPLACED: &str = "another process runs";
pub(crate) const NOT_A_MEMBER: &str = "is not a member; the members are";
pub(crate) const NOT_DECODABLE: &str = "not decodable as";

// Phrases in a node's fatal error.
pub(crate) const DIVERGED: &str = "`apply` is not deterministic, or equal states are serialized differently: look for a \
    clock, a random number, IO, a static variable, or a HashMap";
pub(crate) const ENTRIES_LOST: &str = "has lost entries that it had acknowledged";
pub(crate) const REMOVED: &str = "was removed from the cluster";

// In the quorum-loss warning, this precedes the value that triggers a forced recovery. The value
// ends at a space or semicolon.
pub(crate) const RECOVERY_HINT_PREFIX: &str = "SIXBELLS_RECOVER=";

/// Maps phrases to error codes. The first match wins.
type PhraseTable = [(&'static str, ErrorCode)];

/// Handshake rejections.
const HANDSHAKE_REJECTIONS: &PhraseTable = &[
    (DATA_LOST, ErrorCode::OtherDisk),
    (OTHER_NODE, ErrorCode::OtherNode),
    (OTHER_CLUSTER_NAME, ErrorCode::OtherClusterName),
    (TOO_MANY_CONNECTIONS, ErrorCode::Full),
    (ACCESS_DENIED, ErrorCode::ShutOut),
    (NO_DNS_NAME, ErrorCode::CertificateName),
    ("its certificate lacks the name", ErrorCode::CertificateName),
    ("another cluster", ErrorCode::OtherCluster),
    (", which was removed", ErrorCode::Removed),
    ("has been started again since", ErrorCode::Replaced),
    ("stop the copy", ErrorCode::Replaced),
];

/// Connection errors that the caller detects locally.
const CONNECTION_ERRORS: &PhraseTable = &[
    ("nobody listens", ErrorCode::NotListening),
    ("Connection refused", ErrorCode::NotListening),
    ("failed to lookup address", ErrorCode::NameNotFound),
    ("does not accept this one's secret or certificate", ErrorCode::OtherSecret),
    ("it has another secret, or a certificate of another authority", ErrorCode::OtherSecret),
    ("the other side uses TLS, and this one does not", ErrorCode::OneSidedTls),
    ("the other side does not use TLS", ErrorCode::OneSidedTls),
    ("does not have the host that was called", ErrorCode::CertificateName),
    ("the other side: its certificate", ErrorCode::CertificateInvalid),
    ("the other side refuses the certificate", ErrorCode::CertificateInvalid),
    ("an HTTP server answers there", ErrorCode::NotANode),
    ("refused: ", ErrorCode::Refused),
    ("the other side", ErrorCode::HungUp),
    ("cannot find ", ErrorCode::NameNotFound),
];

/// Request rejections.
const REQUEST_REJECTIONS: &PhraseTable = &[
    // These come first, because they are followed by arbitrary text from application types.
    ("not a command of this machine", ErrorCode::Unreadable),
    ("not a query", ErrorCode::Unreadable),
    ("which does not know this command", ErrorCode::OlderRelease),
    ("this command needs release", ErrorCode::OlderRelease),
    ("; upgrade it first", ErrorCode::OlderRelease),
    (NOT_DECODABLE, ErrorCode::OlderBuild),
    (REPLACED, ErrorCode::Replaced),
    (NOT_A_MEMBER, ErrorCode::NeverMember),
    ("this client may ", ErrorCode::Forbidden),
    ("only members of the cluster ask for this", ErrorCode::Forbidden),
    ("this node is in strong mode", ErrorCode::Misconfigured),
    ("this node is in eventual mode", ErrorCode::Misconfigured),
    ("this cluster takes ", ErrorCode::Misconfigured),
    ("is beyond the log's end", ErrorCode::NoLongerKept),
    ("has revoked too many answers since", ErrorCode::NoLongerKept),
    ("does not know what it answered", ErrorCode::NoLongerKept),
    ("the rest would be no majority", ErrorCode::NotNow),
    ("cannot reach node", ErrorCode::NotNow),
    ("still lacks", ErrorCode::NotNow),
    ("still runs", ErrorCode::NotNow),
];

/// Fatal errors and snapshot failures.
const FAULTS: &PhraseTable = &[
    (DIVERGED, ErrorCode::Diverged),
    ("No space left", ErrorCode::DiskFull),
    ("no storage space", ErrorCode::DiskFull),
    ("quota exceeded", ErrorCode::DiskFull),
    ("Disk quota", ErrorCode::DiskFull),
    (ENTRIES_LOST, ErrorCode::EntriesLost),
    (REMOVED, ErrorCode::Removed),
];

fn look_up(table: &PhraseTable, text: &str) -> Option<ErrorCode> {
    table.iter().find(|(phrase, _)| text.contains(phrase)).map(|(_, code)| *code)
}

/// Classifies a handshake rejection.
pub(crate) fn classify_handshake(text: &str) -> ErrorCode {
    look_up(HANDSHAKE_REJECTIONS, text).unwrap_or(ErrorCode::Refused)
}

/// Classifies the error of an RPC that was never sent.
pub(crate) fn classify_rpc(text: &str) -> ErrorCode {
    look_up(HANDSHAKE_REJECTIONS, text)
        .or_else(|| look_up(CONNECTION_ERRORS, text))
        .unwrap_or(ErrorCode::Unknown)
}

/// Classifies a node's fatal error.
pub(crate) fn classify_fault(text: &str) -> ErrorCode {
    look_up(FAULTS, text).unwrap_or(ErrorCode::Unknown)
}

/// Classifies a request rejection.
pub(crate) fn classify_request(text: &str) -> ErrorCode {
    match text.starts_with(TOO_LATE) {
        true => ErrorCode::TooLate,
        false => look_up(REQUEST_REJECTIONS, text).unwrap_or(ErrorCode::Invalid),
    }
}

/// Classifies the message of an unknown-outcome error.
pub(crate) fn classify_outcome(text: &str) -> ErrorCode {
    if text.starts_with(APPLIED_WITHOUT_RESPONSE) {
        ErrorCode::CarriedOut
    } else {
        ErrorCode::Unknown
    }
}

/// Parses the lost members and the last log ID from a warning that suggests forced recovery
/// (restarting from one survivor after quorum loss).
///
/// For example, `2,3@5.160` means that nodes 2 and 3 are lost, and the log ends at term 5, index
/// 160.
pub(crate) fn parse_recovery_hint(warning: &str) -> Option<(Vec<NodeId>, LogId)> {
    let argument = warning.split_once(RECOVERY_HINT_PREFIX)?.1.split([' ', ';']).next()?;
    let (lost_ids, last_log_id) = argument.split_once('@')?;
    let (term, index) = last_log_id.split_once('.')?;
    let lost_ids = lost_ids.split(',').map(|node| node.parse().ok()).collect::<Option<_>>()?;
    Some((lost_ids, LogId { term: term.parse().ok()?, index: index.parse().ok()? }))
}

#[cfg(test)]
mod tests;
