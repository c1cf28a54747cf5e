//! Scans the operation log, without modifying it, to rebuild its in-memory state and collect
//! what the node needs at startup.
//!
//! Each log record stores the incarnation that wrote it in place of a Raft term.

use std::io;

use super::{
    LoadedLog, OperationLogEntry, OperationLogState,
    response::{LoggedResponse, TentativeResponse},
    revocation_outbox::RevocationOutbox,
};
use crate::{
    encoding::codec,
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::eventual::ReplicaId,
    storage::LogStore,
};

/// The number of bytes to read per batch.
const READ_BATCH_BYTES: u64 = 16 << 20;

/// The range of the random step between incarnations. Two copies of a disk pick the same
/// incarnation with a probability of one in this number.
const INCARNATION_STEP_MAX: u64 = 1 << 32;

/// Returns whether two incarnations ran on different disks. Each disk starts from a random 63-bit
/// number, which thousands of restarts hardly change.
pub(crate) fn are_of_different_disks(one: ReplicaId, other: ReplicaId) -> bool {
    one.incarnation.abs_diff(other.incarnation) > 4_096 * INCARNATION_STEP_MAX
}

/// Reads the entire log, and derives the next incarnation from `random`, a random number below
/// 2^63.
pub(super) fn load(
    store: &dyn LogStore,
    node: u64,
    random: u64,
) -> io::Result<(OperationLogState, LoadedLog)> {
    let end_index = store.state().last.map_or(0, |last| last.index + 1);
    let first_index = store.state().purged.map_or(0, |purged| purged.index + 1);
    let mut loaded = LoadedLog { incarnation: random, ..LoadedLog::default() };
    let mut state = OperationLogState {
        first_index,
        next_index: end_index,
        outbox: RevocationOutbox::new(node),
        ..OperationLogState::default()
    };

    let mut next_index = first_index;
    while next_index < end_index {
        let records = store.read(next_index..end_index, READ_BATCH_BYTES)?;
        let Some(last) = records.last() else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("log entry {next_index} is missing"),
            ));
        };
        next_index = last.id.index + 1;
        for record in records {
            let entry: OperationLogEntry = codec::decode_tagged(&record.payload)?;
            state.track_entry(&record, &entry);
            loaded.metadata.apply(&entry);
            replay_entry(
                entry,
                ReplicaId { node, incarnation: record.id.term },
                &mut state,
                &mut loaded,
            );
        }
    }
    state.feed.start_run(random);

    // 0 means that the log is new, in which case the first incarnation is `random` itself.
    if loaded.previous_incarnation != 0 {
        // Injected bug: counts up by one, so a rolled-back disk reuses an incarnation.
        let step =
            if !bug_injected(Bug::CountedIncarnation) { random % INCARNATION_STEP_MAX } else { 0 };
        loaded.incarnation = loaded.previous_incarnation + 1 + step;
    }
    Ok((state, loaded))
}

/// Replays an entry that the local incarnation `author` wrote. The caller handles metadata entries.
fn replay_entry(
    entry: OperationLogEntry,
    author: ReplicaId,
    state: &mut OperationLogState,
    loaded: &mut LoadedLog,
) {
    let mut add_responses =
        |first_sequence: u64, responses: &mut dyn Iterator<Item = LoggedResponse>| {
            loaded
                .responses
                .extend((first_sequence..).map(|sequence| (author, sequence)).zip(responses));
        };

    match entry {
        OperationLogEntry::LegacyResponseHashes { first_sequence, hashes } => {
            let logged = |hash| LoggedResponse {
                response: TentativeResponse::Hash(hash),
                app_version: None,
            };
            add_responses(first_sequence, &mut hashes.into_iter().map(logged));
        }
        OperationLogEntry::Responses { app_version, first_sequence, responses } => {
            let logged = |response| LoggedResponse { response, app_version: Some(app_version) };
            add_responses(first_sequence, &mut responses.into_iter().map(logged));
        }
        OperationLogEntry::RemoteOperation(operation, logged) => {
            loaded.responses.insert((operation.author, operation.sequence), logged);
            loaded.operations.push(operation);
        }
        OperationLogEntry::Start { incarnation } => loaded.previous_incarnation = incarnation,
        OperationLogEntry::ResponsesComplete { since_incarnation: since } => {
            state.responses_complete_since = Some(since);
        }
        OperationLogEntry::Notice(notice) => {
            if notice.author.node == author.node {
                loaded.revoked.insert((notice.author, notice.sequence), notice.outcome.clone());
            }
            state.feed.insert(notice);
        }
        OperationLogEntry::Revocation(revocation) => {
            let notice = &revocation.notice;
            if notice.author.node == author.node {
                loaded.revoked.insert((notice.author, notice.sequence), notice.outcome.clone());
            }
            state.outbox.insert(revocation);
        }
        OperationLogEntry::Outbox(outbox_state) => {
            state.outbox.ack(outbox_state.acked_up_to.clone());
            state.outbox.state = outbox_state;
            // Only builds that record peers' responses write this entry.
            state.records_peer_responses = true;
        }
        OperationLogEntry::Operation(operation) => loaded.operations.push(operation),
        OperationLogEntry::Ceiling(_)
        | OperationLogEntry::Finality(_)
        | OperationLogEntry::Members(_)
        | OperationLogEntry::InitialAppVersion(_)
        | OperationLogEntry::ClusterId(_)
        | OperationLogEntry::Acceptor(_)
        | OperationLogEntry::Excluded { .. }
        | OperationLogEntry::MinNoticeNumber(_)
        | OperationLogEntry::StateHash(_)
        | OperationLogEntry::HlcOffset(_)
        | OperationLogEntry::AgreedProtocol(_)
        | OperationLogEntry::HasConsumer => {}
    }
}
