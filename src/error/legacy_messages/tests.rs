//! Tests that error messages stay compatible with older builds, in both directions.

use super::*;
use crate::{encoding::codec, error::Error, transport::rpc};

/// Released builds search for exactly these phrases. `tests/it/bad_input/handshake_errors.rs`
/// checks that real handshakes contain them.
#[test]
fn legacy_phrases_are_stable() {
    let phrases = [
        (TOO_MANY_CONNECTIONS, "has too many connections"),
        (OTHER_CLUSTER_NAME, "this is cluster "),
        (OTHER_NODE, "this is node "),
        (DATA_LOST, "its data was lost"),
        (NO_DNS_NAME, "the caller's certificate has no DNS name"),
        (ACCESS_DENIED, "is not let in: see `Tls::refuse` and `Tls::only_granted`"),
        (APPLIED_WITHOUT_RESPONSE, "the command was carried out, but "),
        (TOO_LATE, "your operations come before what is final"),
        (REPLACED, "another process runs"),
        (NOT_A_MEMBER, "is not a member; the members are"),
        (NOT_DECODABLE, "not decodable as"),
        (
            DIVERGED,
            "`apply` is not deterministic, or equal states are serialized differently: look for a clock, a random number, IO, a \
             static variable, or a HashMap",
        ),
        (ENTRIES_LOST, "has lost entries that it had acknowledged"),
        (REMOVED, "was removed from the cluster"),
        (RECOVERY_HINT_PREFIX, "SIXBELLS_RECOVER="),
    ];
    for (sent, released) in phrases {
        assert_eq!(sent, released);
    }
}

/// An older build classifies by message alone, and must arrive at the same code.
#[test]
fn message_and_code_agree() {
    let newer_request = codec::encode(&99_u32);
    let errors = [
        (
            Error::applied_without_response("its response is too long"),
            classify_outcome as fn(&str) -> ErrorCode,
            ErrorCode::CarriedOut,
        ),
        (
            rpc::decode_status_request(&newer_request).unwrap_err(),
            classify_request,
            ErrorCode::OlderBuild,
        ),
    ];
    for (error, classify, code) in errors {
        assert_eq!((error.code(), classify(&error.to_coded().text)), (code, code), "{error:?}");
    }
}

#[test]
fn classifies_legacy_rpc_errors() {
    let table = [
        ("refused: the caller is not node 1, as it says", ErrorCode::Refused),
        ("refused: cannot find node 1 in the list", ErrorCode::Refused),
        ("refused: node 1 has too many connections", ErrorCode::Full),
        ("refused: this is cluster \"a\", not \"b\"", ErrorCode::OtherClusterName),
        ("refused: node 1 refuses node 2, which was removed", ErrorCode::Removed),
        (
            "handshake: it has another secret, or a certificate of another authority",
            ErrorCode::OtherSecret,
        ),
        ("node 2 belongs to another cluster of the same name", ErrorCode::OtherCluster),
        ("the other side ended the TLS handshake; perhaps it does not use TLS", ErrorCode::HungUp),
        ("handshake: the other side uses TLS, and this one does not", ErrorCode::OneSidedTls),
        (
            "the other side: its certificate has expired, or a clock is wrong",
            ErrorCode::CertificateInvalid,
        ),
        (
            "the other side: its certificate does not have the host that was called",
            ErrorCode::CertificateName,
        ),
        ("no answer to the handshake within 2s", ErrorCode::Unknown),
        ("node 2 at a answered, but this is node 3, not node 2", ErrorCode::OtherNode),
        ("refused: node 2 has another disk: its data was lost", ErrorCode::OtherDisk),
        ("cannot connect: Connection refused (os error 111)", ErrorCode::NotListening),
        ("cannot connect: No route to host (os error 113)", ErrorCode::Unknown),
        ("cannot find b2:7001: failed to lookup address information", ErrorCode::NameNotFound),
    ];
    for (text, code) in table {
        assert_eq!(classify_rpc(text), code, "{text}");
    }
}

#[test]
fn classifies_legacy_rejections() {
    let table = [
        ("this client may only read: nobody gave it the right to write", ErrorCode::Forbidden),
        (
            "this command needs release 2 of the service, and not every member runs that yet",
            ErrorCode::OlderRelease,
        ),
        (
            "node 1 runs release 1 of the service, which does not know this command: not decodable as C",
            ErrorCode::OlderRelease,
        ),
        (
            "not a command of this machine: not decodable as C: unknown variant `still runs`",
            ErrorCode::Unreadable,
        ),
        ("node 9 is not a member; the members are [1, 2, 3]", ErrorCode::NeverMember),
        ("another process runs as node 2", ErrorCode::Replaced),
        ("your operations come before what is final: one of 2", ErrorCode::TooLate),
        ("operations of another node come too late: one of 2", ErrorCode::Invalid),
        ("node 1 is the last voter", ErrorCode::Invalid),
    ];
    for (text, code) in table {
        assert_eq!(Error::Refused(text.into()).code(), code, "{text}");
    }
}

#[test]
fn parses_legacy_recovery_hint() {
    let warning = "no leader; start one survivor with SIXBELLS_RECOVER=2,3@5.160; warning: more";
    assert_eq!(parse_recovery_hint(warning), Some((vec![2, 3], LogId { term: 5, index: 160 })));
    assert_eq!(parse_recovery_hint("no leader"), None);
}
