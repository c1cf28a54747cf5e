//! Tests of each request's bytes and required access, and of client identification.

use serde_json::{from_value, json};

use super::*;
use crate::{
    command::proposal::ProposalKind,
    transport::rpc::tests::{ADMIN, MEMBER, READ, WRITE, assert_default_access, message, pin},
    types::ids::LogId,
};

#[test]
fn empty_and_malformed_requests_require_the_default_access_for_their_kind() {
    assert_default_access(required_access);
}

fn proposal(client: Option<&str>) -> Proposal {
    Proposal::new(7, ProposalKind::Keyed { key: b"k", keys_max: 9 }, b"pay").with_client(client)
}

fn write(client: Option<&str>) -> ReceiptRequest {
    ReceiptRequest::WriteWithReceipt { token: Token::default(), proposal: proposal(client) }
}

#[test]
fn required_access_of_well_formed_requests() {
    let receipt = |request: ReceiptRequest| message(Kind::Admin, &request);
    let admin = |request: AdminRequest| message(Kind::Admin, &request);
    let status = |request: StatusRequest| message(Kind::Status, &request);
    // A receipt ID has no public constructor, but consists only of integers.
    let receipt_id = codec::read(&mut &[0_u8; 64][..]).unwrap();
    let record_disk =
        StatusRequest::RecordDisk { author: Default::default(), past_operations: [].into() };
    for (expected, message) in [
        (READ, message(Kind::ReadAfter, &(Token::default(), Bytes::new()))),
        (READ, receipt(ReceiptRequest::AwaitOutcome { receipt: receipt_id })),
        (READ, receipt(ReceiptRequest::ListRevocations { after: 1 })),
        (READ, status(StatusRequest::EventualStatus)),
        (READ, status(StatusRequest::Diagnose)),
        (MEMBER, status(StatusRequest::Schemas)),
        (READ, status(StatusRequest::Signatures)),
        (MEMBER, status(StatusRequest::SchemaSummary)),
        (MEMBER, status(StatusRequest::StateHash { index: 1 })),
        (MEMBER, status(record_disk)),
        (WRITE, message(Kind::ProposeAfter, &(Token::default(), proposal(None)))),
        (WRITE, receipt(write(None))),
        (ADMIN, admin(AdminRequest::Add { node: 1, addr: "a:1".into() })),
        (ADMIN, admin(AdminRequest::Remove { node: 1 })),
        (ADMIN, admin(AdminRequest::Replace { lost: 1, node: 2, addr: "a:1".into() })),
        (ADMIN, admin(AdminRequest::Recover { lost: [1].into() })),
        (ADMIN, admin(AdminRequest::Backup { id: 1, offset: 0 })),
        (ADMIN, admin(AdminRequest::Snapshot)),
        // Strong-mode requests require the same access as there, and are then rejected.
        (MEMBER, status(StatusRequest::Ping { node: 1 })),
        (WRITE, admin(AdminRequest::Forward { proposal: Bytes::new() })),
        (MEMBER, admin(AdminRequest::FetchSnapshot { id: 1, offset: 0, entry: LogId::default() })),
    ] {
        assert_eq!(required_access(&message), expected, "{message:?}");
    }
}

#[test]
fn authenticated_name_replaces_the_name_in_a_write() {
    let writes = |client| {
        [
            message(Kind::ProposeAfter, &(Token::default(), proposal(client))),
            message(Kind::Admin, &write(client)),
        ]
    };
    for client in [Some("till"), None] {
        let stamped = writes(Some("boss")).map(|forged| attach_identity(forged, client));
        assert_eq!(stamped, writes(client));
    }
}

/// These bytes must not change, because different builds exchange them. Requests with private
/// fields are built from JSON.
#[test]
fn golden_bytes() {
    let author = json!({"node": 1, "incarnation": 2});
    let receipt = from_value(json!({"author": author, "sequence": 3, "stamp": 4})).unwrap();
    assert_eq!(
        codec::encode(&write(None)),
        codec::encode(&(0_u32, Token::default(), proposal(None)))
    );
    pin(ReceiptRequest::AwaitOutcome { receipt }, "01. 01_ 02_ 03_ 04_");
    pin(ReceiptRequest::ListRevocations { after: 1 }, "02. 01_");

    let members = json!({"id": 7, "ancestors": [], "nodes": {"8": "a"}, "removed": {}});
    let handshake = json!({"mode": "eventual", "node_id": 2, "disk_id": 3, "members": members});
    pin(from_value::<HandshakeRequest>(handshake).unwrap(), "01. 02_ 03_ 07_00_01_08_01_6100_");
    let paxos = json!({"ballot": [1, 2], "current": members, "removed": [3], "cluster_id": 4});
    pin(from_value::<PaxosRequest>(paxos).unwrap(), "01_02_ 07_00_01_08_01_6100_ 00 01_03_ 04_");
    let relay = json!({"sender": author, "target_id": 3, "target_addr": "a", "path": [4],
        "kind": "Status", "header": 5, "body": "b"});
    pin(from_value::<RelayRequest>(relay).unwrap(), "01_02_ 03_ 01_61 01_04_ 03. 05_00_ 01_62");
}
