//! The data model of a history, independent of file format.
//!
//! [`event`] and [`value`] define what a history contains. A parser produces a [`parsed_event`] for
//! each event and appends it to a [`batch`], which holds one chunk of the input. [`records`]
//! converts input that has one record per operation.
//!
//! This is the bottom layer of `history`: it uses none of the others.

pub(super) mod aliases;
pub(super) mod batch;
mod clients;
pub(super) mod decimal;
pub(super) mod event;
pub(super) mod flags;
pub(super) mod hints;
pub(super) mod line_map;
pub(super) mod parse_error;
pub(super) mod parsed_event;
mod plain_json;
pub(super) mod process_names;
pub(super) mod record_fields;
pub(super) mod records;
pub(super) mod skipped;
pub(super) mod timestamp;
pub mod value;
