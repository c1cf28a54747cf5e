//! Parsers and writers for the history file formats.
//!
//! Each parser turns one chunk of text into a [`Batch`](super::events::batch::Batch), and
//! [`syntax`] selects the parser. This layer depends only on `events`: it does not open files or
//! combine chunks.

pub mod edn;
pub mod elle;
pub mod jepsen;
pub mod jsonl;
pub(super) mod log;
pub(super) mod syntax;
pub(super) mod table;
