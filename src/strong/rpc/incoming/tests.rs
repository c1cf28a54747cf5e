//! Tests of the access that each request requires, and of client identification.

use std::time::Duration;

use super::*;
use crate::{
    command::proposal::ProposalKind,
    transport::{
        Rights,
        rpc::tests::{ADMIN, MEMBER, READ, WRITE, assert_default_access, message},
    },
    types::ids::LogId,
};

#[test]
fn empty_and_malformed_requests_require_the_default_access_for_their_kind() {
    assert_default_access(required_access);
}

#[test]
fn required_access_of_requests_sent_as_admin() {
    let forward = AdminRequest::Forward { proposal: Bytes::new() };
    for (expected, request) in [
        (WRITE, forward.clone()),
        (WRITE, AdminRequest::ProposeBatch { proposals: Vec::new(), forwarded: true }),
        (WRITE, AdminRequest::Reencode { command: Bytes::new(), local: true }),
        (ADMIN, AdminRequest::Add { node: 1, addr: "a:1".into() }),
        (ADMIN, AdminRequest::Join { node: 1, addr: "a:1".into() }),
        (ADMIN, AdminRequest::AddLearner { node: 1, addr: "a:1".into() }),
        (ADMIN, AdminRequest::Remove { node: 1 }),
        (ADMIN, AdminRequest::Replace { lost: 1, node: 2, addr: "a:1".into() }),
        (ADMIN, AdminRequest::Recover { lost: [1].into() }),
        (ADMIN, AdminRequest::TransferLeadership { to: 1 }),
        (ADMIN, AdminRequest::IfMembers { members: [1].into(), op: Box::new(forward) }),
        (ADMIN, AdminRequest::Backup { id: 1, offset: 0 }),
        (ADMIN, AdminRequest::Snapshot),
        (ADMIN, AdminRequest::PrepareInit),
        (ADMIN, AdminRequest::Init { disks: [(1, 2)].into() }),
        (MEMBER, AdminRequest::PermitBootstrap { disks: [(1, 2)].into() }),
        (MEMBER, AdminRequest::FetchSnapshot { id: 1, offset: 0, entry: LogId::default() }),
    ] {
        assert_eq!(required_access(&message(Kind::Admin, &request)), expected, "{request:?}");
    }
}

#[test]
fn required_access_of_requests_sent_as_status() {
    for (expected, request) in [
        (READ, StatusRequest::Status),
        (READ, StatusRequest::EventualStatus),
        (READ, StatusRequest::Report),
        (READ, StatusRequest::Diagnose),
        (READ, StatusRequest::Trace { request_id: 1, entry: None }),
        (READ, StatusRequest::TraceAll { request_id: 1 }),
        (READ, StatusRequest::Watch { query: Bytes::new(), seen: None }),
        (READ, StatusRequest::ReadWithin { query: Bytes::new(), age: Duration::ZERO }),
        (READ, StatusRequest::ReadWithAge { query: Bytes::new() }),
        (READ, StatusRequest::Unwatch { query: Bytes::new() }),
        (READ, StatusRequest::Changes { from: 1 }),
        (READ, StatusRequest::ChangesFromPeers { from: 1 }),
        (MEMBER, StatusRequest::Ping { node: 1 }),
        (MEMBER, StatusRequest::Replaying { node: 1, entries_left: 2 }),
        (MEMBER, StatusRequest::CallBack { node: 1 }),
        (MEMBER, StatusRequest::HasTwoWayQuorum),
        (MEMBER, StatusRequest::PollHealing),
        (READ, StatusRequest::Signatures),
        (MEMBER, StatusRequest::Schemas),
        (MEMBER, StatusRequest::ShareSchemas { node: 1, history: Bytes::new() }),
        (MEMBER, StatusRequest::SchemaSummary),
        (READ, StatusRequest::RunningQueries),
        (MEMBER, StatusRequest::StateHash { index: 9 }),
        (MEMBER, StatusRequest::ChangeBackfill { upto: 9 }),
        (MEMBER, StatusRequest::Entries { cluster: 1, range: 2..3 }),
        (MEMBER, StatusRequest::SplitBrain { cluster: 1, member: 2, disk: 3 }),
    ] {
        assert_eq!(required_access(&message(Kind::Status, &request)), expected, "{request:?}");
    }
}

/// The leader trusts the client name in a forwarded proposal, so the forwarding node must set
/// it.
#[test]
fn forwarded_proposal_requires_write_access_and_gets_client_name() {
    let forged = Proposal::new(7, ProposalKind::Keyed { key: b"k", keys_max: 9 }, b"pay")
        .with_client(Some("boss"));
    let request = message(Kind::Admin, &AdminRequest::Forward { proposal: forged.into_bytes() });
    assert_eq!(required_access(&request), RequiredAccess::Client(Rights::Write));
    for client in [Some("till"), None] {
        let Ok(AdminRequest::Forward { proposal }) =
            decode_request(&attach_client_name(request.clone(), client).body)
        else {
            panic!()
        };
        assert_eq!(Proposal::from_bytes(proposal).unwrap().client(), client);
    }
}

#[test]
fn peer_rpcs_require_member_access() {
    let split_brain = StatusRequest::SplitBrain { cluster: 1, member: 2, disk: 3 };
    let entries = StatusRequest::Entries { cluster: 1, range: 2..3 };
    for request in [split_brain, entries, StatusRequest::ChangeBackfill { upto: 9 }] {
        assert_eq!(required_access(&message(Kind::Status, &request)), RequiredAccess::Member);
    }
}
