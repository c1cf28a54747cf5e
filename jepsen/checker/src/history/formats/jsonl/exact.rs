//! Converts valid JSON to values, parsing each number from its text.
//!
//! `serde_json` rounds big integers, and may miss the last bit of a float. Its features that prevent
//! this would also change every program that depends on this crate.
//!
//! Duplicate keys are rejected. `serde_json` keeps the last value, which could hide a violation.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{EDN_KEY, parse_embedded_edn};
use crate::history::Value;
use crate::history::events::decimal::{self, FLOAT_DIGITS_MAX};
use crate::history::events::parsed_event::Fields;

/// The maximum nesting, which limits the recursion.
const DEPTH_MAX: usize = 128;

/// Converts `json`, whose syntax the caller has checked.
pub(crate) fn parse(json: &str) -> Result<Value, String> {
    Reader { rest: json }.value(DEPTH_MAX)
}

/// Like [`parse`], but returns the fields of an object.
pub(super) fn fields(json: &str) -> Result<Fields, String> {
    let Value::Map(fields) = parse(json)? else {
        return Err("an event must be a JSON object".to_owned());
    };
    Ok(fields.into_iter().map(|(name, value)| (name.to_name().into(), value)).collect())
}

struct Reader<'a> {
    rest: &'a str,
}

impl Reader<'_> {
    fn value(&mut self, depth_left: usize) -> Result<Value, String> {
        let depth_left = depth_left.checked_sub(1).ok_or("the value is nested too deeply")?;
        if self.take_if('{') {
            return self.object(depth_left);
        }
        if self.take_if('[') {
            let mut items = Vec::new();
            while !self.take_if(']') {
                items.push(self.value(depth_left)?);
            }
            return Ok(Value::Vector(items));
        }
        if self.rest.starts_with('"') { self.string() } else { self.scalar() }
    }

    fn object(&mut self, depth_left: usize) -> Result<Value, String> {
        let mut entries = BTreeMap::new();
        while !self.take_if('}') {
            match entries.entry(self.string()?) {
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

    fn string(&mut self) -> Result<Value, String> {
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter();
        let text = strings.next().ok_or("expected a string")?.map_err(|error| error.to_string())?;
        self.rest = &self.rest[strings.byte_offset()..];
        Ok(Value::Text(text))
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
            number if number == "-0" || number.contains(['.', 'e', 'E']) => {
                decimal::parse(number, FLOAT_DIGITS_MAX)
                    .ok_or_else(|| format!("the number {number} is out of range"))
            }
            digits => Ok(digits.parse().map_or_else(|_| Value::Symbol(digits.into()), Value::Int)),
        }
    }

    /// Skips separators, and consumes `bracket` if it comes next.
    fn take_if(&mut self, bracket: char) -> bool {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        let Some(rest) = self.rest.strip_prefix(bracket) else { return false };
        self.rest = rest;
        true
    }
}
