//! Jepsen-style histories: recording, parsing and writing.
//!
//! A history is a list of [`Event`]s. A process *invokes* an operation, and later *completes* it
//! with `ok`, `fail` (it definitely had no effect) or `info` (the outcome is unknown). [`pairing`]
//! joins these events into [`Operation`]s, which a model then interprets.
//!
//! - [`recorder`] records a history during a test.
//! - [`file`](mod@file) reads any supported format, including Jepsen's logs, files with one record
//!   per operation, and transactions without invocations or processes.
//! - [`follow`] reads a history that is still being written.
//! - [`jsonl`] implements the native format, and [`jepsen`] and [`edn`] implement Jepsen's.
//!   [`elle`] exports histories for Elle.
//! - [`ProcessNames`] maps process numbers back to the names used in a file.
//!
//! In a well-formed history:
//! - The events of each process alternate between invocation and completion.
//! - A process has no events after `info`. Its client continues under a new process ID.
//! - The nemesis (fault injector) has only `info` events, which never affect the verdict.

// The layers, from the bottom up: `events`; then `formats`, `pairing` and `recorder`, which use
// only `events`; then `input`. No layer imports from one above it, except in tests.
mod events;
mod formats;
mod input;
pub mod pairing;
pub mod recorder;

pub use events::batch::TimeField;
pub use events::event::{Details, Event, EventType, Process};
pub(crate) use events::hints::InputHints;
pub use events::process_names::ProcessNames;
#[cfg(feature = "cli")]
pub(crate) use events::timestamp::UNIX_SECONDS;
pub use events::value;
#[cfg(feature = "cli")]
pub(crate) use events::{record_fields::matches_name, records::FieldKind};
pub use file::{Format, History, InputError, Operations, Skipped};
pub use formats::{edn, elle, jepsen, jsonl};
#[cfg(feature = "cli")]
pub(crate) use input::{
    concatenation::Concatenation, decode::complete_lines, source::HistoryReader,
};
pub use input::{file, follow, stream};
pub use pairing::{Clock, Operation, Outcome};
pub use recorder::{Completion, Recorder, Worker};
pub use smol_str::SmolStr;
pub use value::Value;
