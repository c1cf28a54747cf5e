//! Lets events use the field names of operation records, such as `client`, `input` and `output`.
//!
//! An alias applies only if the standard field is absent. Otherwise, it is an unknown field.
//! As an exception, `input` and `output` also replace a `value` of nil.

use smol_str::SmolStr;

use super::parsed_event::Fields;
use super::record_fields::{field_index, matches_name};
use super::records::{CLIENT_FIELDS, ERROR_FIELDS, OUTCOME_FIELDS};
use crate::history::{EventType, Value};

const FUNCTION_FIELDS: [&str; 4] = ["f", "op", "operation", "kind"];
const INPUT_FIELDS: [&str; 1] = ["input"];
/// Unlike in a record, `return` and `ret` are not results, because they may be the timestamp.
const OUTPUT_FIELDS: [&str; 2] = ["output", "result"];

/// A field to remove, and the standard field that gets its contents, if any.
pub(crate) type Rename = (SmolStr, Option<&'static str>);

/// Returns the changes, in order, that give the fields of an event their standard names.
pub(crate) fn renames(fields: &Fields) -> Vec<Rename> {
    let find = |names: &[&str]| field_index(fields, names).map(|index| &fields[index]);
    let event_type =
        find(&OUTCOME_FIELDS).and_then(|(_, name)| EventType::from_name(&name.to_name()));
    let Some(event_type) = event_type else { return Vec::new() };

    let mut renames = Vec::new();
    for (standard, aliases) in [
        ("type", &OUTCOME_FIELDS[..]),
        ("process", &CLIENT_FIELDS),
        ("f", &FUNCTION_FIELDS),
        ("key", &["key"]),
        ("value", &["value"]),
        ("error", error_fields(event_type)),
    ] {
        if fields.iter().all(|(name, _)| name != standard) {
            renames.extend(find(aliases).map(|(name, _)| (name.clone(), Some(standard))));
        }
    }

    let value = find(&["value"]);
    if value.is_some_and(|(_, value)| *value != Value::Nil) {
        return renames;
    }
    let (own, other) = match event_type {
        EventType::Invoke => (find(&INPUT_FIELDS), find(&OUTPUT_FIELDS)),
        _ => (find(&OUTPUT_FIELDS), find(&INPUT_FIELDS)),
    };
    // Next to a `value`, a `result` may be a status, such as "not found" or 404.
    if let Some((name, _)) = own
        && (value.is_none() || !matches_name(name, "result"))
    {
        renames.push((name.clone(), Some("value")));
    }
    // A completion may repeat the input, and an invocation may have a placeholder for the output.
    if let Some((name, contents)) = other
        && (event_type != EventType::Invoke || own.is_some() || *contents == Value::Nil)
    {
        renames.push((name.clone(), None));
    }
    renames
}

/// Whether [`renames`] may affect the unknown field `name` of an event with a process and a type.
pub(crate) fn may_apply(name: &str, event_type: EventType, has_f: bool, value: &Value) -> bool {
    is_in(name, &["key"])
        || is_in(name, error_fields(event_type))
        || !has_f && is_in(name, &FUNCTION_FIELDS)
        || *value == Value::Nil && may_hold_data(name)
}

/// Whether the field `name` may hold an argument, a result or a key.
pub(crate) fn may_hold_data(name: &str) -> bool {
    is_in(name, &["value", "key"]) || is_in(name, &INPUT_FIELDS) || is_in(name, &OUTPUT_FIELDS)
}

/// An error in a successful event stays an unknown field, so that a violation points it out.
fn error_fields(event_type: EventType) -> &'static [&'static str] {
    match event_type {
        EventType::Fail | EventType::Info => &ERROR_FIELDS,
        EventType::Invoke | EventType::Ok => &[],
    }
}

fn is_in(name: &str, names: &[&str]) -> bool {
    names.iter().any(|wanted| matches_name(name, wanted))
}
