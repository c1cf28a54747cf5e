//! Lists the commands in a data directory, for `sixbells log`.

use std::{io, path::Path};

use crate::{
    command::{batch::position, proposal::ProposalKind},
    error::StartError,
    runtime::TokioRuntime,
    schema::Schema,
    storage::{LogEngine, OsDisk, Record, data_dir, log::read_only::ReadOnlyWal, markers},
    strong::record_batch,
    types::time::Time,
};

/// A command in the log. A retry can appear twice, although it was applied once.
#[derive(Clone, Debug)]
pub struct LoggedCommand {
    /// The position that [`rewind`](crate::offline::rewind) takes.
    pub position: u64,
    /// The cluster time, if the entry has one.
    pub time: Option<Time>,
    /// The method's name, if the command type is an enum.
    pub method: Option<String>,
    /// The arguments in JSON, unless they are in bincode.
    pub arguments: Option<String>,
    /// The request ID.
    pub request: u128,
    /// The idempotency key, which a retry shares with its original.
    pub key: Option<Vec<u8>>,
    /// Whether the directory records the command as committed.
    pub is_committed: bool,
}

/// Reads the retained commands in order, without writing or locking anything.
#[derive(Debug)]
pub struct LogReader {
    wal: ReadOnlyWal,
    schema: Schema,
    next_index: u64,
}

impl LogReader {
    /// Verifies the log of a strong-mode node with the default log engine.
    pub fn open(dir: &Path) -> Result<Self, StartError> {
        let (_, engine) = data_dir::peek_strong(dir)?;
        if engine == LogEngine::Sled {
            let reason = "this node uses the sled log engine, which cannot be opened without \
                          writing to it. Only the default engine's log can be listed";
            return Err(StartError::Foreign { file: dir.into(), reason: reason.into() });
        }

        let history = markers::read_schema_history(&OsDisk::inspect(dir))?;
        let schema = history.last_started.unwrap_or_default().command;
        Ok(Self { wal: ReadOnlyWal::open(dir)?, schema, next_index: 0 })
    }

    /// Returns the commands of the next entries, or `None` at the end of the log.
    pub fn next_commands(&mut self) -> Result<Option<Vec<LoggedCommand>>, StartError> {
        let records = self.wal.read_from(self.next_index)?;
        let Some(last) = records.last() else { return Ok(None) };
        self.next_index = last.id.index + 1;

        let mut commands = Vec::new();
        for record in records {
            commands
                .extend(self.commands_in(record).map_err(|e| StartError::io("read the log", e))?);
        }
        Ok(Some(commands))
    }

    fn commands_in(&self, record: Record) -> io::Result<Vec<LoggedCommand>> {
        let index = record.id.index;
        let Some(batch) = record_batch::<TokioRuntime>(record)? else { return Ok(Vec::new()) };

        let commands = batch.proposals().enumerate().filter(|(_, proposal)| proposal.is_command());
        let commands = commands.map(|(nth, proposal)| {
            let (method, arguments) = self.schema.describe_command(proposal.command());
            let key = match proposal.kind() {
                ProposalKind::Keyed { key, .. } => Some(key.to_vec()),
                _ => None,
            };
            LoggedCommand {
                position: position(index, nth),
                time: batch.time(),
                method,
                arguments,
                request: proposal.request_id(),
                key,
                is_committed: self.wal.state.is_committed(index),
            }
        });
        Ok(commands.collect())
    }
}
