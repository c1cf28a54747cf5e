//! Fuzz targets for the decoders of Raft messages and log entries. See [`crate::fuzz`].

use bytes::Bytes;
use openraft::{
    alias::{StoredMembershipOf, VoteOf},
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteResponse},
};

use super::{
    raft::{
        types,
        wire::{AppendReply, WireVoteRequest},
    },
    read_index::confirmation::Confirmation,
};
use crate::{
    error::Error,
    fuzz::MessageFuzzer,
    runtime::TokioRuntime,
    storage::Record,
    transport::{rpc::BackupChunk, transfer::snapshot_sender::SnapshotReply},
    types::ids::LogId,
};

type FuzzTypeConfig = types::TypeConfig<TokioRuntime>;

/// One fuzzer for each type of Raft or snapshot message that a node decodes.
pub(crate) const MESSAGES: &[MessageFuzzer] = &[
    MessageFuzzer::new::<AppendEntriesRequest<FuzzTypeConfig>>(),
    MessageFuzzer::new::<WireVoteRequest<TokioRuntime>>(),
    MessageFuzzer::new::<TransferLeaderRequest<FuzzTypeConfig>>(),
    MessageFuzzer::new::<VoteOf<FuzzTypeConfig>>(),
    MessageFuzzer::new::<StoredMembershipOf<FuzzTypeConfig>>(),
    MessageFuzzer::new::<Result<AppendReply<TokioRuntime>, Error>>(),
    MessageFuzzer::new::<Result<VoteResponse<FuzzTypeConfig>, Error>>(),
    MessageFuzzer::new::<Result<SnapshotReply<VoteOf<FuzzTypeConfig>>, Error>>(),
    MessageFuzzer::new::<Result<LogId, Error>>(),
    MessageFuzzer::new::<Result<BackupChunk, Error>>(),
    MessageFuzzer::new::<Confirmation>(),
];

/// Decodes `bytes` as a log entry and checks that it round-trips. Returns whether it decoded.
pub(crate) fn entry(bytes: &[u8]) -> bool {
    let id = LogId { term: 1, index: 1 };
    let record = Record { id, payload: Bytes::copy_from_slice(bytes) };
    let Ok(entry) = types::to_entry::<TokioRuntime>(record.clone()) else { return false };
    types::record_content::<TokioRuntime>(&record).expect("the record decoded above");
    let encoded = types::to_record::<TokioRuntime>(entry);
    let decoded =
        types::to_entry::<TokioRuntime>(encoded.clone()).expect("an encoded entry decodes");
    assert_eq!(types::to_record::<TokioRuntime>(decoded), encoded);
    true
}
