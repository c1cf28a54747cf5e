//! What a log record or a message says, for tools and tests that read them and are no part of a node.
//!
//! Owns [`Content`]. In: a [`Record`], as a [`LogStore`](crate::storage::LogStore) keeps it. Out: its
//! kind, and the little of it that means something outside.
//!
//! Invariant: understands every record that a node of this release writes, and calls anything else
//! an error.
//!
//! Does not: decode the user's commands. Their bytes belong to the machine.

use std::io;

use crate::{
    base::{codec, ids::LogId, runtime::TokioRuntime},
    storage::Record,
    strong,
    transport::{Kind, Message, rpc::Admin},
};

pub use crate::command::content::Content;

/// Reads a record.
///
/// # Errors
/// `InvalidData` if it is damaged, or written by a release with another format.
pub fn content(record: &Record) -> io::Result<Content> {
    strong::content::<TokioRuntime>(record)
}

/// The entry that the sender of a message cannot read. It asks for a state that holds what the entry did.
pub fn unread(request: &Message) -> Option<LogId> {
    let admin = (request.kind == Kind::Admin).then(|| codec::decode(&request.body))?;
    match admin {
        Ok(Admin::Lend { entry, offset: 0, .. }) => Some(entry),
        _ => None,
    }
}
