//! What nodes say of themselves, as plain data: statuses, reports, causes and traces.
//!
//! [`Fact`] says what happened: why a call has no answer, why a request was refused, why a node stopped. [`Explained`] adds a sentence.
//! Code decides by the fact. The sentence is for people, and may change. A fact keeps its name for ever.
//!
//! Does not: ask a node, or say what to do; [`why`](crate::why) does that.

pub(crate) mod cause;
pub(crate) mod eventual;
pub(crate) mod health;
pub(crate) mod news;
pub(crate) mod report;
pub(crate) mod status;
pub(crate) mod trace;

pub use crate::base::fact::{Explained, Fact};
