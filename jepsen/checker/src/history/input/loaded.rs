//! The results of reading a history file: a [`History`] of events, paired [`Operations`], or an
//! [`InputError`].

use std::fmt;

use smol_str::SmolStr;

use crate::history::events::batch::fields_at;
use crate::history::events::line_map::LineMap;
use crate::history::events::parse_error::ParseError;
use crate::history::events::parsed_event::Fields;
use crate::history::events::process_names::ProcessNames;
use crate::history::pairing::{Clock, Operation, PairingError, pair, pair_owned};
use crate::history::{Event, InputHints, Skipped, Value};
use crate::terminal::escape_line;

/// A history that was read from a file.
#[derive(Clone, Debug)]
pub struct History {
    /// The source name used in error messages.
    pub name: String,
    /// The events, in order.
    pub events: Vec<Event>,
    /// Counts of ignored input.
    pub skipped: Skipped,
    /// Whether the events had a `key` field. If so, values are converted to `[key value]`.
    pub keyed: bool,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
    /// The names of the fields that were skipped.
    #[doc(alias = "unknown_fields")]
    pub others: Vec<SmolStr>,
    pub(super) lines: LineMap,
    pub(super) unknown_fields: Vec<(usize, Fields)>,
    pub(crate) hints: InputHints,
}

/// The operations of a history that was read from a file, without its events.
#[derive(Clone, Debug)]
pub struct Operations {
    /// The source name used in error messages.
    pub name: String,
    /// The unit of the operations' timestamps.
    pub clock: Clock,
    /// The client operations, sorted by invocation time.
    pub operations: Vec<Operation>,
    /// Counts of ignored input.
    pub skipped: Skipped,
    /// Whether the events had a `key` field. If so, values are converted to `[key value]`.
    pub keyed: bool,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
    /// The names of the fields that were skipped.
    #[doc(alias = "unknown_fields")]
    pub others: Vec<SmolStr>,
    pub(super) lines: LineMap,
    pub(crate) hints: InputHints,
}

/// An error in a history file, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError {
    /// The file.
    pub name: String,
    /// The 1-based line number, or 0 if the error is not tied to a line.
    pub line: usize,
    /// A description of the error.
    pub reason: String,
}

impl fmt::Display for InputError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The reason may quote input that contains line breaks.
        let reason = escape_line(&self.reason);
        match self.line {
            0 => write!(out, "{}: {reason}", self.name),
            line => write!(out, "{}:{line}: {reason}", self.name),
        }
    }
}

impl std::error::Error for InputError {}

impl InputError {
    pub(super) fn new(name: &str, error: ParseError) -> Self {
        Self { name: name.to_owned(), line: error.line, reason: error.reason }
    }
}

impl History {
    /// Pairs the client events into operations.
    pub fn operations(&self) -> Result<(Clock, Vec<Operation>), InputError> {
        pair(&self.events)
            .map_err(|error| self.error_at(error.position, self.names.substitute(&error.reason)))
    }

    /// Consumes the history and pairs its events into operations without copying them.
    pub fn into_operations(self) -> Result<Operations, InputError> {
        let Self { name, events, lines, skipped, keyed, names, others, hints, .. } = self;
        match pair_owned(events) {
            Ok((clock, operations)) => Ok(Operations {
                name,
                clock,
                operations,
                skipped,
                keyed,
                names,
                others,
                lines,
                hints,
            }),
            Err(PairingError { position, reason }) => {
                let reason = names.substitute(&reason).into_owned();
                Err(InputError { name, line: lines.line(position), reason })
            }
        }
    }

    /// Returns the unrecognized fields of the event at `position`.
    pub fn fields(&self, position: usize) -> &[(SmolStr, Value)] {
        fields_at(&self.unknown_fields, position)
    }

    /// Returns the 1-based line number of the event at `position`, or 0 if there is no such event.
    pub fn line(&self, position: usize) -> usize {
        self.lines.line(position)
    }

    /// Creates an error that points to the line of the event at `position`.
    pub fn error_at(&self, position: usize, reason: impl Into<String>) -> InputError {
        let line = self.line(position);
        InputError { name: self.name.clone(), line, reason: reason.into() }
    }
}

impl Operations {
    /// Combines `operations` with the metadata of the `history` from which they were paired.
    #[cfg(feature = "cli")]
    pub(crate) fn from_paired(history: &History, clock: Clock, operations: Vec<Operation>) -> Self {
        Self {
            name: history.name.clone(),
            clock,
            operations,
            skipped: history.skipped,
            keyed: history.keyed,
            names: history.names.clone(),
            others: history.others.clone(),
            lines: history.lines.clone(),
            hints: history.hints,
        }
    }

    /// Creates an error that points to the line of the event at `position`.
    pub fn error_at(&self, position: usize, reason: impl Into<String>) -> InputError {
        let line = self.lines.line(position);
        InputError { name: self.name.clone(), line, reason: reason.into() }
    }
}
