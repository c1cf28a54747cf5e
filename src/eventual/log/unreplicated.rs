//! Lists the acknowledged writes that exist only in one node's data directory.
//!
//! Such writes are lost when the node is removed, so the operator needs them to notify the affected
//! clients. [`unreplicated_writes`] reads a stopped node's log without modifying it or contacting
//! peers. It relies on the version vector that a removed node fetches from its peers and logs just
//! before it stops.

use std::{fmt, path::Path};

use bytes::Bytes;
use serde::{Serialize, Serializer, ser::SerializeStruct};

use super::{LoadedLog, Operation, load, response::TentativeResponse};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    encoding::payload,
    error::{Error, StartError},
    machine::StateMachine,
    status::eventual::ReplicaId,
    storage::{Identity, LogEngine, LogStore, OsDisk, open_log},
    types::time::Time,
};

/// A write that a node accepted in eventual mode but did not replicate. See
/// [`unreplicated_writes`].
#[derive(Clone)]
pub struct UnreplicatedWrite {
    accepted_at: Time,
    client: Option<String>,
    command: Bytes,
    response: Option<Bytes>,
}

impl UnreplicatedWrite {
    /// Returns the time at which the node accepted the write.
    pub fn accepted(&self) -> Time {
        self.accepted_at
    }

    /// Returns the name of the client that sent the write. See [`At::client`](crate::At::client).
    pub fn client(&self) -> Option<&str> {
        self.client.as_deref()
    }

    /// Decodes the command.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the data does not match the types of `S`.
    pub fn command<S: StateMachine>(&self) -> Result<S::Command, Error> {
        payload::read(&self.command).map_err(Error::invalid)
    }

    /// Decodes the response that the client received, if it is still stored. Large responses are
    /// not stored.
    ///
    /// # Errors
    /// See [`command`](Self::command).
    pub fn response<S: StateMachine>(&self) -> Result<Option<S::Response>, Error> {
        let response = self.response.as_ref().map(|response| payload::read(response));
        response.transpose().map_err(Error::invalid)
    }
}

impl fmt::Debug for UnreplicatedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnreplicatedWrite({self})")
    }
}

/// Decodes a command or response as JSON without knowing its type, falling back to hexadecimal.
fn to_json(bytes: &[u8]) -> serde_json::Value {
    payload::read(bytes).unwrap_or_else(|_| hex::encode(bytes).into())
}

/// Formats a time in UTC, as in `2026-12-22 10:33:05`.
fn format_utc(time: Time) -> String {
    let rfc_3339 = time.to_string();
    rfc_3339[..rfc_3339.len() - ".000Z".len()].replace('T', " ")
}

impl fmt::Display for UnreplicatedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  {}", format_utc(self.accepted_at), to_json(&self.command))?;
        match &self.response {
            Some(response) => write!(f, "  response: {}", to_json(response)),
            None => Ok(()),
        }
    }
}

impl Serialize for UnreplicatedWrite {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("UnreplicatedWrite", 4)?;
        out.serialize_field("accepted_ms", &self.accepted_at.as_millis())?;
        out.serialize_field("client", &self.client)?;
        out.serialize_field("command", &to_json(&self.command))?;
        out.serialize_field("response", &self.response.as_deref().map(to_json))?;
        out.end()
    }
}

/// Lists the writes that exist only in a stopped node's data directory, oldest first. Eventual mode
/// only.
///
/// If the node has been removed, start it once beforehand, so that it learns which writes its peers
/// have. It then stops by itself, or, if a forced recovery removed it, rejects writes until you stop
/// it. Otherwise, all of its tentative writes are listed.
///
/// # Errors
/// Returns a [`StartError`] if the directory is in use, is unreadable, or does not belong to a node
/// in eventual mode.
pub fn unreplicated_writes(
    data_dir: impl AsRef<Path>,
) -> Result<Vec<UnreplicatedWrite>, StartError> {
    let dir = data_dir.as_ref();
    let config_error = |reason: &str| StartError::Config(format!("{}: {reason}", dir.display()));
    if !dir.join("identity").is_file() {
        return Err(config_error("not a sixbells data directory"));
    }
    let disk = OsDisk::open(dir)?;
    let identity =
        Identity::read(&disk)?.ok_or_else(|| config_error("not a sixbells data directory"))?;
    let engine = match identity.eventual_engine() {
        Some("wal") => LogEngine::Wal,
        Some(_) => LogEngine::Sled,
        None => {
            return Err(config_error(
                "this node is in strong mode, where every acknowledged write is already \
                 replicated to a majority",
            ));
        }
    };
    let log = open_log(engine, dir)?;
    let writes = read_unreplicated(&*log, identity.node);
    writes.map_err(|error| StartError::io(format!("read the log in {}", dir.display()), error))
}

/// Returns the commands in the log of `node` that its peers are not known to have.
fn read_unreplicated(log: &dyn LogStore, node: u64) -> std::io::Result<Vec<UnreplicatedWrite>> {
    // The 0 would seed the node's next incarnation (run). It is irrelevant here, because the node
    // does not start.
    let (_, LoadedLog { metadata, operations, mut responses, previous_incarnation, .. }) =
        load::load(log, node, 0)?;
    let last_run = ReplicaId { node, incarnation: previous_incarnation };
    let is_replicated = |operation: &Operation| match &metadata.replicated_at_exclusion {
        Some(replicated) => {
            replicated.get(&operation.author).is_some_and(|up_to| operation.sequence <= *up_to)
        }
        // Without the peers' version vector, assume that the peers have the operations whose
        // position is final, and those that were accepted on another disk.
        None => {
            operation.timestamp <= metadata.finality.final_up_to
                || operation.author.node != node
                || load::are_of_different_disks(operation.author, last_run)
        }
    };

    let unreplicated = operations.into_iter().filter(|operation| !is_replicated(operation));
    let writes = unreplicated.filter_map(|operation| {
        let Operation { author, sequence, timestamp, payload } = operation;
        let proposal = Proposal::from_bytes(payload).ok()?;
        let is_command =
            matches!(proposal.kind(), ProposalKind::Session { .. } | ProposalKind::Keyed { .. });
        let response = match responses
            .remove(&(author, sequence))
            .map(|logged| logged.response.without_key_check().clone())
        {
            Some(TentativeResponse::Full(Outcome::Response(response))) => Some(response),
            _ => None,
        };
        // Timestamps may run ahead of real time by an agreed offset, which is subtracted below.
        let hlc_offset_ms = metadata
            .hlc_offset
            .filter(|offset| offset.effective_from <= timestamp)
            .map_or(0, |offset| offset.offset_ms);
        is_command.then(|| UnreplicatedWrite {
            accepted_at: Time::from_millis(timestamp.wall_ms().saturating_sub(hlc_offset_ms)),
            client: proposal.client().map(str::to_owned),
            command: Bytes::copy_from_slice(proposal.command()),
            response,
        })
    });
    Ok(writes.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        encoding::codec,
        eventual::{log::OperationLogEntry, types::HlcTimestamp},
        storage::{MemoryLog, Record, ignore_flush_result},
        types::ids::LogId,
    };

    /// A new disk gets them from its peers. Resubmitting them would apply them twice.
    #[test]
    fn writes_of_an_earlier_disk_are_not_listed() {
        let (earlier_disk, this_disk) = (1 << 60, 7);
        let write = |incarnation, command: &[u8]| {
            let kind = ProposalKind::Keyed { key: command, keys_max: 9 };
            OperationLogEntry::Operation(Operation {
                author: ReplicaId { node: 3, incarnation },
                sequence: 1,
                timestamp: HlcTimestamp(1),
                payload: Proposal::new(1, kind, command).bytes().clone(),
            })
        };
        let entries = [
            OperationLogEntry::Start { incarnation: this_disk },
            write(earlier_disk, b"old"),
            write(this_disk, b"new"),
        ];
        let records = (0..).zip(&entries).map(|(index, entry)| Record {
            id: LogId { term: this_disk, index },
            payload: codec::encode_tagged(entry).into(),
        });
        let log = MemoryLog::new();
        log.append(records.collect(), ignore_flush_result());

        let listed = read_unreplicated(&log, 3).unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|write| &write.command[..])), [b"new"]);
    }

    #[test]
    fn format_utc_handles_leap_days_and_year_end() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00"),
            (951_782_399, "2000-02-28 23:59:59"),
            (951_782_400, "2000-02-29 00:00:00"),
            (1_798_761_599, "2026-12-31 23:59:59"),
        ] {
            assert_eq!(format_utc(Time::from_millis(seconds * 1_000)), expected);
        }
    }
}
