//! Converts MessagePack to JSON, without the application's types.

use std::{
    fmt::Display,
    io::{self, Write},
};

use serde::de::IgnoredAny;
use serde_json::json;

use crate::{
    encoding::payload::{
        self, Token,
        token_reader::{TokenReader, malformed},
    },
    schema::{Schema, Type},
};

/// The nesting limit, which is well above that of any stored value.
const DEPTH_MAX: usize = 512;

/// JavaScript's `Number.MAX_SAFE_INTEGER`.
pub(crate) const SAFE_INTEGER_MAX: u128 = (1 << 53) - 1;

/// How to write an integer whose magnitude exceeds [`SAFE_INTEGER_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsafeIntegers {
    Plain,
    Quoted,
}

impl UnsafeIntegers {
    fn format(self, value: impl Display, magnitude: u128) -> String {
        if self == Self::Quoted && magnitude > SAFE_INTEGER_MAX {
            format!("\"{value}\"")
        } else {
            value.to_string()
        }
    }
}

pub(super) fn to_json(schema: &Schema, reply: &[u8]) -> Result<String, String> {
    // This limits the nesting, and finds a reply that is only an error message.
    payload::read::<IgnoredAny>(reply).map_err(|error| error.to_string())?;
    let mut input = payload::strip_msgpack_prefix(reply).unwrap_or_default();
    let mut json = Vec::new();
    let written =
        schema.write_json(&mut TokenReader::new(&mut input), UnsafeIntegers::Plain, &mut json);
    written.map_err(|error| error.to_string())?;
    String::from_utf8(json).map_err(|error| error.to_string())
}

impl Schema {
    /// Converts the next value of `input`, without holding it in memory.
    pub(crate) fn write_json(
        &self,
        input: &mut TokenReader<'_>,
        integers: UnsafeIntegers,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        Converter { schema: self, input, integers }.write_value(&self.root, DEPTH_MAX, out)
    }
}

struct Converter<'a, 'b> {
    schema: &'a Schema,
    input: &'a mut TokenReader<'b>,
    integers: UnsafeIntegers,
}

/// A scalar in JSON, or the length of a collection.
enum Item {
    Scalar(String),
    List(usize),
    Map(usize),
}

impl Converter<'_, '_> {
    fn write_value(&mut self, ty: &Type, depth_left: usize, out: &mut dyn Write) -> io::Result<()> {
        let ty = self.schema.without_option(ty);
        match self
            .input
            .next_with(|token| to_item(token, ty, self.integers))?
            .ok_or_else(malformed)?
        {
            Item::Scalar(json) => out.write_all(json.as_bytes()),
            _ if depth_left == 0 => Err(io::Error::other("it is nested too deeply")),
            Item::List(len) => {
                out.write_all(b"[")?;
                for index in 0..len {
                    if index > 0 {
                        out.write_all(b",")?;
                    }
                    self.write_value(ty.item(index), depth_left - 1, out)?;
                }
                out.write_all(b"]")
            }
            Item::Map(len) => {
                out.write_all(b"{")?;
                for index in 0..len {
                    if index > 0 {
                        out.write_all(b",")?;
                    }
                    self.write_entry(ty, depth_left - 1, out)?;
                }
                out.write_all(b"}")
            }
        }
    }

    fn write_entry(&mut self, ty: &Type, depth_left: usize, out: &mut dyn Write) -> io::Result<()> {
        let key_type = match ty {
            Type::Map(key, _) | Type::Table(key, ..) => key,
            _ => &Type::Any,
        };
        let mut key = Vec::new();
        // Each key inside a key doubles the escapes, so allow only a few such levels.
        self.write_value(key_type, depth_left / 4, &mut key)?;

        let mut key = String::from_utf8(key).map_err(io::Error::other)?;
        if !key.starts_with('"') {
            // A key that is not a string becomes a string that holds its JSON.
            key = json!(key).to_string();
        }
        out.write_all(key.as_bytes())?;
        out.write_all(b":")?;
        self.write_value(self.schema.member(ty, &key[1..key.len() - 1]), depth_left, out)
    }
}

fn to_item(token: Token<'_>, ty: &Type, integers: UnsafeIntegers) -> Option<Item> {
    Some(Item::Scalar(match (token, ty.primitive()) {
        (Token::Nil, _) | (Token::List(0), "nothing") => "null".into(),
        (Token::Bool(value), _) => value.to_string(),
        (Token::Int(value), _) => integers.format(value, value.unsigned_abs()),
        (Token::Float(value), _) if !value.is_finite() => format!("\"{value}\""),
        #[expect(clippy::cast_possible_truncation, reason = "the value was an f32")]
        (Token::Float(value), "f32") => format!("{:?}", value as f32),
        (Token::Float(value), _) => format!("{value:?}"),
        (Token::Text(text), _) => json!(str::from_utf8(text).ok()?).to_string(),
        (Token::Bytes(bytes), "u128") => {
            let value = u128::from_be_bytes(bytes.try_into().ok()?);
            integers.format(value, value)
        }
        (Token::Bytes(bytes), "i128") => {
            let value = i128::from_be_bytes(bytes.try_into().ok()?);
            integers.format(value, value.unsigned_abs())
        }
        (Token::Bytes(bytes), _) => serde_json::to_string(bytes).ok()?,
        (Token::List(len), _) => return Some(Item::List(len)),
        (Token::Map(len), _) => return Some(Item::Map(len)),
    }))
}
