//! Histories: what clients asked, what they were answered, and when.
//!
//! A history is a list of [`Event`]s in the order in which they happened. A process *invokes* an operation. Later it
//! *completes* the operation with `ok`, `fail` (it definitely did not happen) or `info` (the outcome is unknown).
//! [`pairing`] turns events into [`Operation`]s for the checkers.
//!
//! - [`recorder`] records a history while a test runs.
//! - [`file`](mod@file) reads a history in any format. An error names file, line and reason. Large files are read in
//!   pieces, in parallel.
//! - [`follow`] reads a history that is still being written.
//! - [`jsonl`] is our own format. [`jepsen`] is Jepsen's format, with the EDN reader in [`edn`]. Jepsen's logs and its
//!   `history.txt` can also be read. [`elle`] writes histories for Elle.
//! - One record for each operation, and transactions without calls or processes, are read as events too.
//! - [`ProcessNames`] knows the processes that have names instead of numbers.
//!
//! Invariants:
//! - The events of one process alternate: invoke, completion, invoke, completion.
//! - After `info`, a process has no more events. Its worker continues under a new id.
//! - The nemesis has only `info` events. They never affect a verdict.
//!
//! Nothing here knows what an operation means. The model does.

mod batch;
mod cuts;
mod decode;
pub mod each;
pub mod edn;
pub mod elle;
mod event;
pub mod file;
pub mod follow;
mod foreign;
mod found;
#[cfg(test)]
mod hostile;
mod input;
pub mod jepsen;
pub mod jsonl;
mod log;
mod names;
pub mod pairing;
mod parallel;
mod plain;
pub mod recorder;
mod records;
mod rising;
mod seam;
mod skipped;
mod source;
mod time;
pub mod value;

pub use batch::TimeField;
pub use event::{Details, Event, EventType, Process};
pub use file::{Format, History, InputError, Operations, Skipped};
pub use names::ProcessNames;
pub use pairing::{Clock, Operation, Outcome};
pub use recorder::{Completion, Recorder, Worker};
pub use smol_str::SmolStr;
pub use value::Value;
