//! Converts values to the JSON that an application would have written, for custom models.
//!
//! Unlike the history format, this conversion loses the types that only EDN has.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use super::value::{Float, Value};

impl Value {
    /// Deserializes the value as if it were JSON. Keywords are read as strings, and lists and sets
    /// as arrays.
    ///
    /// # Errors
    /// Fails if the value does not have the shape of `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, String> {
        let decoded = match serde_json::from_value(self.to_json_tree()?) {
            // A tree cannot hold a 128-bit integer. Text can, but its floats would be rounded.
            Err(error) if !self.has_decimal() => {
                serde_json::from_str(&self.to_plain_json()?).or(Err(error))
            }
            decoded => decoded,
        };
        decoded.map_err(|error| error.to_string())
    }

    /// Formats the value as JSON with sorted keys, keeping every digit of its numbers.
    pub(crate) fn to_plain_json(&self) -> Result<String, String> {
        if let Some(number) = self.untagged().as_exact_number() {
            return Ok(number.to_owned());
        }
        if let Some(items) = self.items() {
            let items: Result<Vec<_>, _> = items.into_iter().map(Self::to_plain_json).collect();
            return Ok(format!("[{}]", items?.join(",")));
        }
        let Value::Map(entries) = self.untagged() else {
            return Ok(self.to_json_tree()?.to_string());
        };

        let mut fields = Vec::new();
        for (name, value) in by_name(entries)? {
            fields.push(format!("{}:{}", Json::from(name), value.to_plain_json()?));
        }
        Ok(format!("{{{}}}", fields.join(",")))
    }

    fn to_json_tree(&self) -> Result<Json, String> {
        Ok(match self {
            Value::Nil => Json::Null,
            Value::Bool(flag) => (*flag).into(),
            Value::Int(number) => (*number).into(),
            Value::Float(Float(number)) if number.is_finite() => (*number).into(),
            // `serde_json` would turn NaN and both infinities into null.
            Value::Float(_) => self.to_string().into(),
            Value::Char(symbol) => symbol.to_string().into(),
            Value::Text(text) | Value::Keyword(text) => text.as_str().into(),
            // The parsers store a number as a symbol if it fits neither an `i64` nor an `f64`.
            Value::Symbol(text) => match (text.parse::<u64>(), self.round_decimal()) {
                (Ok(number), _) => number.into(),
                (_, Some(number)) if number.is_finite() => number.into(),
                _ => text.as_str().into(),
            },
            Value::List(items) | Value::Vector(items) => {
                items.iter().map(Self::to_json_tree).collect::<Result<_, _>>()?
            }
            Value::Set(items) => items.iter().map(Self::to_json_tree).collect::<Result<_, _>>()?,
            Value::Map(entries) => by_name(entries)?
                .into_iter()
                .map(|(name, value)| Ok((name, value.to_json_tree()?)))
                .collect::<Result<_, String>>()?,
            Value::Tagged(_, inner) => inner.to_json_tree()?,
        })
    }
}

/// Converts the keys of a map to strings. Fails if that would lose an entry.
fn by_name(entries: &BTreeMap<Value, Value>) -> Result<BTreeMap<String, &Value>, String> {
    let mut named = BTreeMap::new();
    for (key, value) in entries {
        if named.insert(key.to_name(), value).is_some() {
            return Err(format!(
                "two keys of a map are both {:?} in JSON: record the map as a list of pairs",
                key.to_name()
            ));
        }
    }
    Ok(named)
}
