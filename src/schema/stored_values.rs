//! Finds the stored fields that a new application version would ignore, without using a schema.
//!
//! The tracer cannot see into `tag`, `untagged` or `flatten`. For such types, a stored value is
//! decoded and encoded again, and each field that has disappeared becomes a suspect. It may just
//! have an alias or be omitted as a default, so its value is replaced with a probe. The field is
//! ignored only if that makes no difference to the result.
//!
//! Encoded values have no type names, so an entry of `MAY_LOSE` matches by its field name alone.
//! All values here are raw MessagePack.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use super::{
    Schema,
    lossy_read::Scalar,
    value::{MASK_BYTE, is_zero, sanitize_name},
};
use crate::{
    encoding::payload::{Token, next_token},
    telemetry::warn_once::warn_once,
};

/// An arbitrary 64-bit float. A type that reads it either fails or yields a different value.
const PROBE: [u8; 9] = *b"\xcbAprobed!";

/// The most suspects per value, because each one costs another decoding.
const SUSPECTS_MAX: usize = 64;

/// Decodes a value with the running version's type, and encodes it again.
pub(crate) type Reencode<'a> = &'a dyn Fn(&[u8]) -> Result<Vec<u8>, String>;

/// Why a stored value does not pass.
#[derive(Debug, PartialEq)]
pub(crate) enum StoredValueError {
    Undecodable(String),
    /// A field appears to have been renamed. The message includes the remedy.
    Renamed(String),
}

/// Checks that no field of `stored` appears to have been renamed, and warns about removed fields.
/// `subject` describes the value, and `may_lose` has the paths whose values may be dropped.
pub(crate) fn check(
    subject: &str,
    stored: &[u8],
    reencode: Reencode<'_>,
    may_lose: &BTreeSet<String>,
) -> Result<(), StoredValueError> {
    let current = reencode(stored).map_err(StoredValueError::Undecodable)?;
    let mut suspects = Suspects::default();
    suspects.compare(stored, &current);

    for (Suspect { name, added }, value) in suspects.0 {
        if is_listed(may_lose, name) || !is_ignored(stored, value, &current, reencode) {
            continue;
        }

        let name = sanitize_name(name);
        if let Some(added) = added.iter().find(|added| !is_listed(may_lose, added)) {
            return Err(StoredValueError::Renamed(format!(
                "the field `{name}` in {subject} is on disk but missing from this application \
                 version. If the field was renamed to `{}`, add `#[serde(alias = \"{name}\")]`. \
                 To drop the field, list \"{name}\" in `StateMachine::MAY_LOSE`",
                sanitize_name(added)
            )));
        }
        warn_once(
            format!("{subject} {name}"),
            format_args!(
                "{subject} has the field `{name}`, which this application version does not define. \
                 The field's values are discarded on this node. If the field was renamed, stop \
                 the upgrade and add `#[serde(alias = \"{name}\")]`"
            ),
        );
    }
    Ok(())
}

/// Returns the names of the fields that `reencode` ignores, and that are neither zero nor empty in
/// `stored`. A value that cannot be decoded has none.
pub(crate) fn dropped_fields(stored: &[u8], reencode: Reencode<'_>) -> BTreeSet<String> {
    let Ok(current) = reencode(stored) else { return BTreeSet::new() };
    let mut suspects = Suspects::default();
    suspects.compare(stored, &current);

    let mut dropped = BTreeSet::new();
    for (Suspect { name, .. }, value) in suspects.0 {
        if is_set(value) && is_ignored(stored, value, &current, reencode) {
            dropped.insert(sanitize_name(name));
        }
    }
    dropped
}

fn is_set(value: &[u8]) -> bool {
    next_token(value).is_some_and(|(token, _)| !is_zero(token))
}

/// Whether one of `paths` ends with the name `field`.
pub(crate) fn is_listed(paths: &BTreeSet<String>, field: &[u8]) -> bool {
    // The name itself may contain a dot.
    let mut owners = paths.iter().filter_map(|path| path.as_bytes().strip_suffix(field));
    owners.any(|owner| owner.is_empty() || owner.ends_with(b"."))
}

/// Whether `stored` still yields `current` if its subslice `value` is replaced with [`PROBE`].
fn is_ignored(stored: &[u8], value: &[u8], current: &[u8], reencode: Reencode<'_>) -> bool {
    let start = value.as_ptr().addr() - stored.as_ptr().addr();
    let probed = [&stored[..start], &PROBE, &stored[start + value.len()..]].concat();
    reencode(&probed).is_ok_and(|result| unordered_hash(&result) == unordered_hash(current))
}

/// Hashes a value's tokens regardless of their order, which varies for hash maps.
fn unordered_hash(mut bytes: &[u8]) -> u64 {
    let mut sum = 0_u64;
    while let Some((_, rest)) = next_token(bytes) {
        sum = sum.wrapping_add(crc32fast::hash(&bytes[..bytes.len() - rest.len()]).into());
        bytes = rest;
    }
    sum
}

/// A field that has disappeared, and the fields that have appeared next to it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suspect<'a> {
    name: &'a [u8],
    added: Vec<&'a [u8]>,
}

/// Each suspect, with its first stored value that is set, or else with any.
#[derive(Default)]
struct Suspects<'a>(BTreeMap<Suspect<'a>, &'a [u8]>);

impl<'a> Suspects<'a> {
    fn compare(&mut self, stored: &'a [u8], current: &'a [u8]) {
        if stored == current {
            return;
        }
        match (next_token(stored), next_token(current)) {
            (Some((Token::List(_), stored)), Some((Token::List(_), current))) => {
                for (stored, current) in values(stored).zip(values(current)) {
                    self.compare(stored, current);
                }
            }
            (Some((Token::Map(_), stored)), Some((Token::Map(_), current))) => {
                self.compare_maps(stored, current);
            }
            _ => {}
        }
    }

    fn compare_maps(&mut self, stored: &'a [u8], current: &'a [u8]) {
        let mut added: BTreeMap<_, _> = entries(current).collect();
        let mut missing = Vec::new();
        for (key, value) in entries(stored) {
            match added.remove(key) {
                Some(current) => self.compare(value, current),
                None => missing.extend(field_name(key).map(|name| (name, value))),
            }
        }

        for (name, value) in missing {
            if self.0.len() >= SUSPECTS_MAX {
                return;
            }
            let names = added.keys().copied().filter_map(field_name).take(SUSPECTS_MAX).collect();
            let known = self.0.entry(Suspect { name, added: names }).or_insert(value);
            if !is_set(known) {
                *known = value;
            }

            // If the field has an alias, its content is under one of the new names.
            for current in added.values().take(SUSPECTS_MAX) {
                self.compare(value, current);
            }
        }
    }
}

/// Returns the text of a map key, unless the sender masked it during a rolling upgrade.
fn field_name(key: &[u8]) -> Option<&[u8]> {
    match next_token(key)? {
        (Token::Text(name), _) if name.iter().any(|byte| *byte != MASK_BYTE) => Some(name),
        _ => None,
    }
}

/// Splits the content of a list into its values.
pub(crate) fn values(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let start = bytes;
        let mut remaining = 1_usize;
        while remaining > 0 {
            let (token, rest) = next_token(bytes)?;
            remaining = (remaining - 1).saturating_add(token.item_count());
            bytes = rest;
        }
        Some(&start[..start.len() - bytes.len()])
    })
}

/// Splits the content of a map into its keys and values.
pub(super) fn entries(bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut values = values(bytes);
    iter::from_fn(move || values.next().zip(values.next()))
}

/// Whether two raw MessagePack values differ by more than a compatible change of their type, such
/// as a wider number, an alias in `schema`, or a struct with another field.
pub(super) fn differs(schema: &Schema, old: &[u8], new: &[u8]) -> bool {
    let (Some((old_token, old_content)), Some((new_token, new_content))) =
        (next_token(old), next_token(new))
    else {
        return false;
    };
    match (old_token, new_token) {
        _ if is_zero(old_token) && is_zero(new_token) => false,
        (Token::Map(1..), Token::Map(1..)) => {
            let new: BTreeMap<_, _> = entries(new_content).collect();
            entries(old_content)
                .any(|(key, old)| new.get(key).is_some_and(|new| differs(schema, old, new)))
        }
        (Token::List(old_len), Token::List(new_len)) => {
            let [old, new] = [old_content, new_content].map(|it| Vec::from_iter(values(it)));
            // The order of a hash set varies.
            let is_reordered = BTreeSet::from_iter(&old) == BTreeSet::from_iter(&new);
            old_len != new_len
                || !is_reordered && old.iter().zip(&new).any(|(old, new)| differs(schema, old, new))
        }
        (Token::Text(name), Token::Text(_))
            if schema.is_aliased(&String::from_utf8_lossy(name)) =>
        {
            false
        }
        // An `f32` that is widened keeps its rounding.
        #[expect(clippy::cast_possible_truncation, reason = "compares at the lower precision")]
        (Token::Float(old), Token::Float(new)) => (old as f32).to_bits() != (new as f32).to_bits(),
        _ => {
            is_zero(old_token) != is_zero(new_token)
                || Scalar::of(old_token) != Scalar::of(new_token)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    use super::*;
    use crate::encoding::payload::{self, Encoding};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Spec {
        priority: u8,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
        #[serde(alias = "parts")]
        children: Vec<Spec>,
    }

    fn is_rejected(stored: &Value, may_lose: &[&str]) -> bool {
        let bytes = payload::write(stored, Encoding::MessagePack).unwrap();
        let stored = payload::strip_msgpack_prefix(&bytes).unwrap();
        let may_lose = may_lose.iter().map(ToString::to_string).collect();
        match check("a row", stored, &payload::reencode_row::<Spec>, &may_lose) {
            Ok(()) => false,
            Err(StoredValueError::Renamed(_)) => true,
            Err(error) => panic!("{error:?}"),
        }
    }

    #[test]
    fn rejects_a_rename_even_with_a_default_value_or_below_an_alias() {
        for stored in [json!({"weight": 0}), json!({"parts": [{}, {"weight": 5}]})] {
            assert!(is_rejected(&stored, &[]), "{stored}");
            assert!(!is_rejected(&stored, &["Spec.weight"]), "{stored}");
            assert!(!is_rejected(&stored, &["weight"]), "{stored}");
        }
    }

    #[test]
    fn accepts_aliased_omitted_masked_and_removed_fields() {
        for stored in [
            json!({"parts": []}),
            json!({"tags": []}),
            json!({"????": 0}),
            json!({"weight": 5, "priority": 1, "children": []}),
        ] {
            assert!(!is_rejected(&stored, &[]), "{stored}");
        }
    }
}
