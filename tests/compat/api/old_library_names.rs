//! Checks at compile time that each renamed library item is still available under its old name.

#![expect(deprecated, reason = "the old names are deprecated")]

use std::convert::identity;

use sixbells::{
    facts::Fact::Forbidden,
    plant,
    storage::{MemoryLog, Opening::Whole, SteppedLog},
};

fn main() {
    let _: fn(sixbells::Damage) -> sixbells::Corruption = identity;
    let _: fn(sixbells::Doors) -> sixbells::Environment = identity;
    let _: fn(sixbells::Waits) -> sixbells::BlockedOn = identity;
    let _: fn(sixbells::Author) -> sixbells::ReplicaId = identity;
    let _: fn(sixbells::Vector) -> sixbells::VersionVector = identity;
    let _: fn(sixbells::facts::Fact) -> sixbells::facts::ErrorCode = identity;
    let _: fn(sixbells::plant::Branch) -> sixbells::plant::BuggifyPoint = identity;
    let _: fn(sixbells::facts::Explained) -> sixbells::facts::CodedError = identity;
    let _: fn(sixbells::schema::Harm) -> sixbells::schema::Incompatibility = identity;
    let _: fn(sixbells::storage::Opening) -> sixbells::storage::OpenMode = identity;
    let _: fn(sixbells::storage::Done) -> sixbells::storage::FlushCallback = identity;
    let _: fn(sixbells::why::Silent) -> sixbells::why::UnreachableMember = identity;
    let _: fn(sixbells::why::Second) -> sixbells::why::StatsSample = identity;
    let _: fn(sixbells::why::Sending) -> sixbells::why::SnapshotSendFailure = identity;
    let _: fn(sixbells::why::Copying) -> sixbells::why::SnapshotProgress = identity;
    let _: fn(sixbells::why::Trouble) -> sixbells::why::MemberWarning = identity;
    let _: fn(sixbells::transport::Unanswered) -> sixbells::transport::RpcError = identity;
    let _: fn(sixbells::transport::Passport) -> sixbells::transport::HandshakeInfo = identity;
    let _: fn(sixbells::transport::Needs) -> sixbells::transport::RequiredAccess = identity;
    let _: fn(sixbells::facts::ErrorCode, String) -> _ = sixbells::facts::ErrorCode::because;
    let _: fn(String, String) -> _ = sixbells::storage::Backup::place;
    let _ = (plant::plant, plant::planted, plant::steer, plant::set_date_ahead);
    let _ = sixbells::hostile::DECODERS;
    let _ = (sixbells::inspect::unread, sixbells::schema::Schema::unseen, sixbells::Why::and);
    let _ = (MemoryLog::hold, MemoryLog::release, SteppedLog::keep_files);

    // Importing variants and constructing structs must work through the old names too.
    let _ = (Forbidden, Whole);
    let _ = sixbells::Author { node: 1, ..sixbells::Author::default() };
}
