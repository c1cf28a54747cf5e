//! The timeline of one write, as [`AdminClient::trace`](crate::AdminClient::trace) returns it and
//! `sixbells trace` prints it.
//!
//! These items can also be imported from the crate root.

pub use crate::status::trace::{Row, Step, Trace};
