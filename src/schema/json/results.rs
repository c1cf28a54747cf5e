//! Converts MessagePack to JSON, without the application's types.

use serde::de::IgnoredAny;
use serde_json::json;

use crate::{
    encoding::payload::{self, Token, next_token},
    schema::{Schema, Type},
};

pub(super) fn to_json(schema: &Schema, reply: &[u8]) -> Result<String, String> {
    // This limits the nesting, and finds a reply that is only an error message.
    payload::read::<IgnoredAny>(reply).map_err(|error| error.to_string())?;
    let mut input = payload::strip_msgpack_prefix(reply).unwrap_or_default();
    next_value(schema, &schema.root, &mut input).ok_or_else(|| "it is not MessagePack".into())
}

fn next_value(schema: &Schema, ty: &Type, input: &mut &[u8]) -> Option<String> {
    let ty = schema.without_option(ty);
    let token;
    (token, *input) = next_token(input)?;

    Some(match (token, ty.primitive()) {
        (Token::Nil, _) | (Token::List(0), "nothing") => "null".into(),
        (Token::Bool(value), _) => value.to_string(),
        (Token::Int(value), _) => value.to_string(),
        (Token::Float(value), _) if !value.is_finite() => format!("\"{value}\""),
        #[expect(clippy::cast_possible_truncation, reason = "the value was an f32")]
        (Token::Float(value), "f32") => format!("{:?}", value as f32),
        (Token::Float(value), _) => format!("{value:?}"),
        (Token::Text(text), _) => json!(str::from_utf8(text).ok()?).to_string(),
        (Token::Bytes(bytes), "u128") => u128::from_be_bytes(bytes.try_into().ok()?).to_string(),
        (Token::Bytes(bytes), "i128") => i128::from_be_bytes(bytes.try_into().ok()?).to_string(),
        (Token::Bytes(bytes), _) => serde_json::to_string(bytes).ok()?,
        (Token::List(len), _) => {
            let items = (0..len).map(|index| next_value(schema, ty.item(index), input));
            format!("[{}]", items.collect::<Option<Vec<_>>>()?.join(","))
        }
        (Token::Map(len), _) => {
            let entries = (0..len).map(|_| next_entry(schema, ty, input));
            format!("{{{}}}", entries.collect::<Option<Vec<_>>>()?.join(","))
        }
    })
}

fn next_entry(schema: &Schema, ty: &Type, input: &mut &[u8]) -> Option<String> {
    let key_type = if let Type::Map(key, _) = ty { key } else { &Type::Any };
    let key = next_value(schema, key_type, input)?;
    // A key that is not a string becomes a string that holds its JSON.
    let name: String = serde_json::from_str(&key).unwrap_or(key);
    let value = next_value(schema, schema.member(ty, &name), input)?;
    Some(format!("{}:{value}", json!(name)))
}
