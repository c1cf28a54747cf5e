//! Rejects values that differ only in their EDN tags, because the built-in models ignore tags and
//! would take one for the other.

use std::collections::BTreeMap;

use crate::OpError;
use crate::history::{Operation, Value};

/// Whether `value` is a standard tagged string, which equals the plain string.
fn is_tagged_string(value: &Value) -> bool {
    matches!(value, Value::Tagged(tag, inner)
        if matches!((tag.as_str(), &**inner), ("uuid" | "inst", Value::Text(_))))
}

fn contains_tag(value: &Value) -> bool {
    match value {
        Value::Tagged(..) => !is_tagged_string(value),
        Value::List(items) | Value::Vector(items) => items.iter().any(contains_tag),
        Value::Set(items) => items.iter().any(contains_tag),
        _ => false,
    }
}

/// Whether `operation` has a tag that may be all that distinguishes two values.
pub(crate) fn has_tag(operation: &Operation) -> bool {
    contains_tag(&operation.input) || contains_tag(&operation.value)
}

/// Fails if two values of one key differ only in their tags. `split` returns the key of an argument
/// or result, and the values in it whose tags the model ignores.
pub(crate) fn check<'a>(
    operations: &'a [Operation],
    split: impl Fn(&Operation, &'a Value) -> (Option<&'a Value>, Vec<&'a Value>),
) -> Result<(), OpError> {
    if !operations.iter().any(has_tag) {
        return Ok(());
    }

    let mut first_spellings = BTreeMap::new();
    for operation in operations {
        for (key, values) in [&operation.input, &operation.value].map(|all| split(operation, all)) {
            for value in values {
                let first = *first_spellings.entry((key, value.untagged())).or_insert(value);
                let is_plain = |value: &Value| is_tagged_string(value) || value == value.untagged();
                if first != value && !(is_plain(first) && is_plain(value)) {
                    let reason = format!(
                        "{first} and {value} differ only in their tags, which this model ignores: \
                         record values that differ without their tags"
                    );
                    return Err(OpError { index: operation.index, reason });
                }
            }
        }
    }
    Ok(())
}
