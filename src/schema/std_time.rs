//! Lets the schemas of `Duration` and `SystemTime` stand for each other.
//!
//! serde reads both types with a visitor that returns a `Duration`, so a schema gives both the
//! fields of whichever comes first. Schemas are stored and exchanged, so that cannot be corrected:
//! an unchanged program would disagree with its own data.

use std::collections::BTreeMap;

use super::Field;

type Fields = BTreeMap<String, Field>;

/// The sorted field names of the two types.
const SHAPES: [[&str; 2]; 2] = [["nanos", "secs"], ["nanos_since_epoch", "secs_since_epoch"]];

/// If `fields` are those of one type, returns the field names of the other.
fn other_shape(fields: &Fields) -> Option<[&'static str; 2]> {
    let index = SHAPES.iter().position(|shape| fields.keys().eq(shape))?;
    Some(SHAPES[1 - index])
}

pub(super) fn are_counterparts(one: &Fields, other: &Fields) -> bool {
    other_shape(one).is_some_and(|shape| other.keys().eq(shape))
}

/// Returns the one of `fields` that the other type calls `name`.
pub(super) fn counterpart<'a>(fields: &'a Fields, name: &str) -> Option<(&'a String, &'a Field)> {
    let index = other_shape(fields)?.iter().position(|other| *other == name)?;
    fields.iter().nth(index)
}
