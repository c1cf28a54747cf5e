//! What was read from a history file.
//!
//! Owns [`History`], with its events, and [`Operations`], without them; and [`InputError`], which names file, line and
//! reason. Does not: read; `file` does.

use std::fmt;

use smol_str::SmolStr;

use super::batch::{Fault, Lines, fields_at};
use super::found::Fields;
use super::names::ProcessNames;
use super::pairing::{Clock, Operation, PairingError, pair, pair_owned};
use super::skipped::Skipped;
use super::{Event, Value};

/// How a history is written down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Find out from the contents.
    Auto,
    /// Jepsen's `history.edn`.
    Edn,
    /// One JSON object a line.
    Jsonl,
    /// Lines of Jepsen's log in which `jepsen.util` tells of events, or its `history.txt`; read only.
    Log,
    /// Jepsen's EDN with each operation as a transaction, for Elle; read like any EDN.
    Elle,
}

/// A history that was read from a file.
#[derive(Clone, Debug)]
pub struct History {
    /// Where it came from, for messages.
    pub name: String,
    /// Its events in order.
    pub events: Vec<Event>,
    /// What was left out.
    pub skipped: Skipped,
    /// Whether keys stood in a field of their own. All values are then `[key value]`.
    pub keyed: bool,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
    /// The names of the fields that were skipped.
    pub others: Vec<SmolStr>,
    pub(super) lines: Lines,
    pub(super) fields: Vec<(usize, Fields)>,
}

/// The operations of a history that was read from a file, without its events.
#[derive(Clone, Debug)]
pub struct Operations {
    /// Where they came from, for messages.
    pub name: String,
    /// The clock of their times.
    pub clock: Clock,
    /// The clients' operations, by invocation.
    pub operations: Vec<Operation>,
    /// What was left out.
    pub skipped: Skipped,
    /// Whether keys stood in a field of their own. All values are then `[key value]`.
    pub keyed: bool,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
    /// The names of the fields that were skipped.
    pub others: Vec<SmolStr>,
    pub(super) lines: Lines,
}

/// What is wrong with a file, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError {
    /// The file.
    pub name: String,
    /// The line, from 1; 0 if the file could not be read at all.
    pub line: usize,
    /// The reason, in words.
    pub reason: String,
}

impl fmt::Display for InputError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(out, "{}: {}", self.name, self.reason),
            line => write!(out, "{}:{line}: {}", self.name, self.reason),
        }
    }
}

impl std::error::Error for InputError {}

impl InputError {
    pub(super) fn new(name: &str, fault: Fault) -> Self {
        Self { name: name.to_owned(), line: fault.line, reason: fault.reason }
    }
}

impl History {
    /// The clients' operations, paired; the events stay.
    pub fn operations(&self) -> Result<(Clock, Vec<Operation>), InputError> {
        pair(&self.events)
            .map_err(|error| self.error_at(error.position, self.names.in_words(&error.reason)))
    }

    /// The clients' operations, paired; the events become them.
    pub fn into_operations(self) -> Result<Operations, InputError> {
        let Self { name, events, lines, skipped, keyed, names, others, .. } = self;
        match pair_owned(events) {
            Ok((clock, operations)) => {
                Ok(Operations { name, clock, operations, skipped, keyed, names, others, lines })
            }
            Err(PairingError { position, reason }) => {
                let reason = names.in_words(&reason).into_owned();
                Err(InputError { name, line: lines.line(position), reason })
            }
        }
    }

    /// The fields of the event at a position that were skipped, with their names.
    pub fn fields(&self, position: usize) -> &[(SmolStr, Value)] {
        fields_at(&self.fields, position)
    }

    /// The line that the event at a position began on, from 1; 0 if there is no such event.
    pub fn line(&self, position: usize) -> usize {
        self.lines.line(position)
    }

    /// An error about the event at a position, as when a model cannot read its value.
    pub fn error_at(&self, position: usize, reason: impl Into<String>) -> InputError {
        let line = self.line(position);
        InputError { name: self.name.clone(), line, reason: reason.into() }
    }
}

impl Operations {
    /// An error about the event at a position, as when a model cannot read its value.
    pub fn error_at(&self, position: usize, reason: impl Into<String>) -> InputError {
        let line = self.lines.line(position);
        InputError { name: self.name.clone(), line, reason: reason.into() }
    }
}
