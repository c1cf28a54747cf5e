//! Converts values to the JSON that an application would have written, for custom models.
//!
//! Unlike the history format, this conversion loses the types that only EDN has.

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
        serde_json::from_value(self.to_plain_json()).map_err(|error| error.to_string())
    }

    pub(crate) fn to_plain_json(&self) -> Json {
        match self {
            Value::Nil => Json::Null,
            Value::Bool(flag) => (*flag).into(),
            Value::Int(number) => (*number).into(),
            Value::Float(Float(number)) => (*number).into(),
            Value::Char(symbol) => symbol.to_string().into(),
            Value::Text(text) | Value::Keyword(text) => text.as_str().into(),
            // The parsers store an integer as a symbol if it does not fit in an `i64`.
            Value::Symbol(text) => match text.parse::<u64>() {
                Ok(number) => number.into(),
                Err(_) => text.as_str().into(),
            },
            Value::List(items) | Value::Vector(items) => {
                items.iter().map(Self::to_plain_json).collect()
            }
            Value::Set(items) => items.iter().map(Self::to_plain_json).collect(),
            Value::Map(entries) => {
                entries.iter().map(|(key, value)| (key.to_name(), value.to_plain_json())).collect()
            }
            Value::Tagged(_, inner) => inner.to_plain_json(),
        }
    }
}
