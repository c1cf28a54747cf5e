//! openraft's type configuration, and conversions between its types and those of `storage`.
//!
//! The runtime is the only type parameter, because user types are encoded before they get here. We
//! use standard Raft with one leader per term, so a term and an index identify an entry.

use std::{cmp::Ordering, fmt, io, marker::PhantomData};

use bytes::Bytes;
use openraft::{
    EntryPayload,
    alias::{CommittedLeaderIdOf, EntryOf, LogIdOf, StoredMembershipOf, VoteOf},
    impls::{BoxedErrorSource, InlineBatch, leader_id_std},
    vote::RaftLeaderId,
};

use crate::{
    command::{applier::Outcome, batch::ProposalBatch, entry_content::Content, proposal::Proposal},
    encoding::codec::{self, CodecError, FORMAT_VERSION},
    runtime::{
        Runtime,
        openraft_bridge::RaftRuntime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::strong::Member,
    storage::{Record, Vote},
    transport::Peer,
    types::ids::LogId,
};

/// The node ID in a vote that only advances the term, without any election.
pub(crate) const FICTITIOUS_LEADER: u64 = u64::MAX;

/// The content of a log entry.
pub(crate) type RaftPayload = EntryPayload<ProposalBatch, openraft::Membership<u64, Member>>;

/// openraft's type configuration.
pub(crate) struct TypeConfig<R>(PhantomData<fn() -> R>);

impl<R: Runtime> openraft::RaftTypeConfig for TypeConfig<R> {
    type D = ProposalBatch;
    type R = Vec<Outcome>;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<u64, Member>;
    type MembershipEdit = openraft::ChangeMembers<u64, Member>;
    type Payload = RaftPayload;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type Responder<T>
        = WriteCallback<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type AsyncRuntime = RaftRuntime<R>;
    type ErrorSource = BoxedErrorSource;
}

/// The callback that openraft invokes with the result of a write.
pub(crate) struct WriteCallback<T>(pub(crate) Box<dyn FnOnce(T) + Send>);

impl<R: Runtime, T: openraft::OptionalSend + 'static>
    openraft::raft::responder::Responder<TypeConfig<R>, T> for WriteCallback<T>
{
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

// openraft requires these traits. Deriving them would require them of the runtime too.
impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for TypeConfig<R> {}
impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for TypeConfig<R> {}
impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Types")
    }
}

pub(crate) fn log_id_from_raft<R: Runtime>(id: &LogIdOf<TypeConfig<R>>) -> LogId {
    LogId { term: id.leader_id.term, index: id.index }
}

pub(crate) fn log_id_to_raft<R: Runtime>(id: LogId) -> LogIdOf<TypeConfig<R>> {
    LogIdOf::<TypeConfig<R>>::new(CommittedLeaderIdOf::<TypeConfig<R>>::new(id.term), id.index)
}

pub(crate) fn vote_from_raft<R: Runtime>(vote: &VoteOf<TypeConfig<R>>) -> Vote {
    Vote {
        term: vote.leader_id.term,
        voted_for: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(super) fn vote_to_raft<R: Runtime>(vote: Vote) -> VoteOf<TypeConfig<R>> {
    let mut raft = VoteOf::<TypeConfig<R>>::new(vote.term, vote.voted_for);
    raft.committed = vote.committed;
    raft
}

/// The tags of records without proposals. A tag is the record's second byte, after the format
/// version. Proposal batches use lower values.
const BLANK_TAG: u8 = 16;
const MEMBERSHIP_TAG: u8 = 17;

/// Encodes an entry as a log record. A batch's bytes are shared, not copied.
pub(crate) fn to_record<R: Runtime>(entry: EntryOf<TypeConfig<R>>) -> Record {
    let payload = match entry.payload {
        EntryPayload::Normal(batch) => batch.bytes().clone(),
        EntryPayload::Blank => Bytes::from_static(&[FORMAT_VERSION, BLANK_TAG]),
        EntryPayload::Membership(membership) => {
            let mut bytes = vec![FORMAT_VERSION, MEMBERSHIP_TAG];
            codec::encode_into(&membership, &mut bytes);
            bytes.into()
        }
    };
    Record { id: log_id_from_raft::<R>(&entry.log_id), payload }
}

/// The size of the proposals in an entry.
pub(super) fn payload_bytes<R: Runtime>(entry: &EntryOf<TypeConfig<R>>) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.bytes().len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Decodes a log record.
pub(crate) fn to_entry<R: Runtime>(record: Record) -> io::Result<EntryOf<TypeConfig<R>>> {
    let Record { id, payload } = record;
    let payload = match payload.get(..2) {
        Some([FORMAT_VERSION, BLANK_TAG]) => EntryPayload::Blank,
        Some([FORMAT_VERSION, MEMBERSHIP_TAG]) => {
            EntryPayload::Membership(codec::decode(&payload[2..])?)
        }
        _ => {
            EntryPayload::Normal(ProposalBatch::from_bytes(payload).map_err(|e: CodecError| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("failed to process log entry {id}: {e}"),
                )
            })?)
        }
    };
    Ok(EntryOf::<TypeConfig<R>> { log_id: log_id_to_raft::<R>(id), payload })
}

/// Decodes the membership in a record's payload, if it is a membership entry.
pub(crate) fn membership_in_payload(payload: &[u8]) -> Option<openraft::Membership<u64, Member>> {
    match payload {
        [FORMAT_VERSION, MEMBERSHIP_TAG, members @ ..] => codec::decode(members).ok(),
        _ => None,
    }
}

/// Describes a record without exposing openraft's types.
pub(crate) fn record_content<R: Runtime>(record: &Record) -> io::Result<Content> {
    Ok(match to_entry::<R>(record.clone())?.payload {
        EntryPayload::Blank => Content::Blank,
        EntryPayload::Membership(membership) => {
            Content::Membership { voters: membership.get_joint_config().clone() }
        }
        EntryPayload::Normal(batch) => Content::from(&batch),
    })
}

/// The batch in a record, or `None` for an entry that Raft itself has appended.
pub(crate) fn record_batch<R: Runtime>(record: Record) -> io::Result<Option<ProposalBatch>> {
    Ok(match to_entry::<R>(record)?.payload {
        EntryPayload::Normal(batch) => Some(batch),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    })
}

/// The proposals in a record.
pub(crate) fn record_proposals<R: Runtime>(record: Record) -> io::Result<Vec<Proposal>> {
    Ok(match to_entry::<R>(record)?.payload {
        EntryPayload::Normal(batch) => batch.proposals().collect(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
    })
}

pub(super) fn encode_membership<R: Runtime>(
    membership: &StoredMembershipOf<TypeConfig<R>>,
) -> Bytes {
    codec::encode_tagged(membership).into()
}

pub(crate) fn decode_membership<R: Runtime>(
    bytes: &[u8],
) -> Result<StoredMembershipOf<TypeConfig<R>>, CodecError> {
    codec::decode_tagged(bytes)
}

/// The transport destination for a member. The disk ID excludes a node that has lost its disk.
pub(crate) fn to_peer(node_id: u64, member: &Member) -> Peer {
    // Injected bug `WipedVotes`: let a node that lost its disk vote again.
    let disk = if !bug_injected(Bug::WipedVotes) { Some(member.disk) } else { None };
    Peer { addr: member.addr.clone(), node: Some(node_id), disk }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::{
        command::proposal::{Proposal, ProposalKind},
        runtime::TokioRuntime,
    };

    type C = TypeConfig<TokioRuntime>;
    type Payload = <C as openraft::RaftTypeConfig>::Payload;

    fn round_trip(payload: Payload) -> Content {
        let log_id = log_id_to_raft::<TokioRuntime>(LogId { term: 2, index: 7 });
        let record = to_record::<TokioRuntime>(EntryOf::<C> { log_id, payload });
        crate::inspect::content(&record).unwrap()
    }

    #[test]
    fn record_content_matches_entry() {
        assert_eq!(round_trip(Payload::Blank), Content::Blank);

        let open = Proposal::new(8, ProposalKind::OpenSession { sessions_max: 1 }, b"");
        let one = |proposal| Payload::Normal(ProposalBatch::new(&[&proposal], None));
        assert_eq!(round_trip(one(open.clone())), Content::Open);
        let session = ProposalKind::Session { session_id: 1, sequence: 2, retry_floor: 0 };
        for origin in [session, ProposalKind::Keyed { key: b"k", keys_max: 1 }] {
            let command = Proposal::new(9, origin, b"command");
            assert_eq!(round_trip(one(command.clone())), Content::Command { request: 9 });
            let both = ProposalBatch::new(&[&open, &command], None);
            let contents = vec![Content::Open, Content::Command { request: 9 }];
            assert_eq!(round_trip(Payload::Normal(both)), Content::Batch(contents));
        }

        let voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])];
        let member = |id| (id, Member { addr: format!("n{id}"), disk: id });
        let members: BTreeMap<u64, Member> = (1..=5).map(member).collect();
        let joint = openraft::Membership::new(voters.clone(), members).unwrap();
        assert_eq!(round_trip(Payload::Membership(joint)), Content::Membership { voters });
    }

    /// A tool that treated an unknown record as blank would miss the write in it.
    #[test]
    fn malformed_record_is_an_error() {
        for bytes in [
            &b""[..],
            &[FORMAT_VERSION, 99],
            &[FORMAT_VERSION, MEMBERSHIP_TAG, 1],
            &[FORMAT_VERSION + 1, BLANK_TAG],
        ] {
            let record = Record { id: LogId::default(), payload: Bytes::copy_from_slice(bytes) };
            assert!(crate::inspect::content(&record).is_err(), "{bytes:?}");
        }
    }
}
