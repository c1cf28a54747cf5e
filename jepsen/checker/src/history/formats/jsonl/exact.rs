//! Converts valid JSON to values, parsing each number from its text.
//!
//! `serde_json` rounds big integers, and may miss the last bit of a float. Its features that prevent
//! this would also change every program that depends on this crate.
//!
//! Duplicate keys are rejected. `serde_json` keeps the last value, which could hide a violation.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{EDN_KEY, parse_embedded_edn};
use crate::history::Value;
use crate::history::events::decimal::{self, FLOAT_DIGITS_MAX};
use crate::history::events::parsed_event::Fields;

/// The maximum nesting, which limits the recursion.
const DEPTH_MAX: usize = 128;

/// Few records have more fields than this.
pub(super) const USUAL_FIELDS: usize = 8;

/// Converts `json`, whose syntax the caller has checked.
pub(crate) fn parse(json: &str) -> Result<Value, String> {
    Reader { rest: json }.value(DEPTH_MAX)
}

/// Like [`parse`], but returns the fields of an object, sorted by name.
pub(super) fn fields(json: &str) -> Result<Fields, String> {
    let mut reader = Reader { rest: json };
    if !reader.take_if(b'{') {
        return Err("an event must be a JSON object".to_owned());
    }
    let mut fields = Fields::with_capacity(USUAL_FIELDS);
    while !reader.take_if(b'}') {
        fields.push((reader.string()?.into(), reader.value(DEPTH_MAX - 1)?));
    }
    sort_fields(fields)
}

/// Sorts `fields` by name. Fails if a name occurs twice.
pub(super) fn sort_fields(mut fields: Fields) -> Result<Fields, String> {
    fields.sort_unstable_by(|(one, _), (other, _)| one.bytes().cmp(other.bytes()));
    match fields.array_windows().find(|[(one, _), (other, _)]| one == other) {
        Some([(name, _), _]) => Err(format!("duplicate object key {}", Value::from(&**name))),
        None => Ok(fields),
    }
}

struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    fn value(&mut self, depth_left: usize) -> Result<Value, String> {
        let depth_left = depth_left.checked_sub(1).ok_or("the value is nested too deeply")?;
        if self.take_if(b'{') {
            return self.object(depth_left);
        }
        if self.take_if(b'[') {
            let mut items = Vec::new();
            while !self.take_if(b']') {
                items.push(self.value(depth_left)?);
            }
            return Ok(Value::Vector(items));
        }
        if self.rest.starts_with('"') {
            Ok(Value::Text(self.string()?.into()))
        } else {
            self.scalar()
        }
    }

    fn object(&mut self, depth_left: usize) -> Result<Value, String> {
        let mut entries = BTreeMap::new();
        while !self.take_if(b'}') {
            match entries.entry(Value::Text(self.string()?.into())) {
                Entry::Vacant(entry) => entry.insert(self.value(depth_left)?),
                Entry::Occupied(entry) => {
                    return Err(format!("duplicate object key {}", entry.key()));
                }
            };
        }
        match entries.first_key_value() {
            Some((Value::Text(key), Value::Text(edn))) if key == EDN_KEY && entries.len() == 1 => {
                parse_embedded_edn(edn)
            }
            _ => Ok(Value::Map(entries)),
        }
    }

    fn string(&mut self) -> Result<Cow<'a, str>, String> {
        // A string without escapes needs no decoding.
        if let Some(rest) = self.rest.strip_prefix('"')
            && let Some(end) = rest.bytes().position(|byte| matches!(byte, b'"' | b'\\'))
            && rest.as_bytes()[end] == b'"'
        {
            self.rest = &rest[end + 1..];
            return Ok(Cow::Borrowed(&rest[..end]));
        }

        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter();
        let text = strings.next().ok_or("expected a string")?.map_err(|error| error.to_string())?;
        self.rest = &self.rest[strings.byte_offset()..];
        Ok(Cow::Owned(text))
    }

    fn scalar(&mut self) -> Result<Value, String> {
        let end = self.rest.bytes().position(|byte| matches!(byte, b',' | b']' | b'}'));
        let (token, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        match token.trim_ascii_end() {
            "" => Err("expected a value".to_owned()),
            "null" => Ok(Value::Nil),
            "true" => Ok(Value::Bool(true)),
            "false" => Ok(Value::Bool(false)),
            number
                if number != "-0"
                    && let Ok(number) = number.parse() =>
            {
                Ok(Value::Int(number))
            }
            number if number == "-0" || number.contains(['.', 'e', 'E']) => {
                decimal::parse(number, FLOAT_DIGITS_MAX)
                    .ok_or_else(|| format!("the number {number} is out of range"))
            }
            digits => Ok(Value::Symbol(digits.into())),
        }
    }

    /// Skips separators, and consumes `bracket` if it comes next.
    fn take_if(&mut self, bracket: u8) -> bool {
        let is_separator = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | b':');
        let skipped = self.rest.bytes().take_while(is_separator).count();
        let is_next = self.rest.as_bytes().get(skipped) == Some(&bracket);
        self.rest = &self.rest[skipped + usize::from(is_next)..];
        is_next
    }
}
