//! What only the HTTP API asks of a method's schema.

use std::{collections::BTreeSet, iter};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Number, json, value::RawValue};

use super::{
    Method,
    arguments::{Format, with_path},
    object,
};
use crate::{
    encoding::{
        bounded_de,
        payload::{self, Encoding, Token, next_token},
    },
    schema::{Schema, Type},
};

impl Method<'_> {
    /// Converts the arguments to the application's command or query.
    pub(crate) fn decode<T: DeserializeOwned>(self, arguments: &str) -> Result<T, String> {
        let msgpack = self.encode(arguments)?;
        let json = self.encode_as(Format::Json, arguments)?;

        // serde_json decides what is valid, because the schema cannot check inside an opaque type.
        match bounded_de::deserialize(&mut serde_json::Deserializer::from_slice(&json)) {
            // It can misread the last bit of a float, though, so prefer the other decoder's value.
            Ok(request) => Ok(payload::read(&msgpack).unwrap_or(request)),
            // With `arbitrary_precision`, it gives an opaque type a map in place of each fraction.
            Err(_)
                if has_arbitrary_precision()
                    && floats(&msgpack).next().is_some()
                    && let Ok(request) = payload::read(&msgpack) =>
            {
                Ok(request)
            }
            Err(error) => {
                let mut input = payload::strip_msgpack_prefix(&msgpack).unwrap_or_default();
                let path = payload::decode_error_path::<T>(Encoding::MessagePack, &mut input);
                Err(self.explain(&error, &path))
            }
        }
    }

    /// Describes an error at `path`, which starts at the request.
    fn explain(self, error: &serde_json::Error, path: &str) -> String {
        let schema = &self.methods.requests;
        let path = path.strip_prefix(self.variant.unwrap_or_default()).unwrap_or(path);
        let path = path.trim_start_matches('.');
        let mut ty = self.parameters();
        for name in path.split_terminator('.') {
            ty = match (schema.without_option(ty), name.parse()) {
                (list @ (Type::List(_) | Type::Set(_) | Type::Tuple(_)), Ok(index)) => {
                    list.item(index)
                }
                (object, _) => schema.member(object, name),
            };
        }

        // The position is not in the caller's text.
        let position = format!(" at line {} column {}", error.line(), error.column());
        let reason = error.to_string().replace(&position, "");
        match ty {
            Type::Any => with_path(path, reason),
            ty => with_path(path, format!("{reason}; the shape is {}", schema.shape(ty))),
        }
    }

    /// Converts a query string to the arguments of a `T`. A value is JSON, unless its parameter takes
    /// text.
    pub(crate) fn query_string_to_json<T: Serialize + DeserializeOwned>(
        self,
        query: &str,
    ) -> Result<String, String> {
        // The parser replaces invalid UTF-8 by U+FFFD.
        let is_lossy =
            form_urlencoded::parse(query.as_bytes()).any(|(_, value)| value.contains('\u{fffd}'));
        if is_lossy {
            return Err(
                "the query string is not UTF-8, or contains U+FFFD; use POST for that".into()
            );
        }

        // A decimal type is opaque, and reads all digits only from a string.
        let exact = self.convert_query_string(query, would_be_rounded)?;
        let with_floats = self.convert_query_string(query, is_longer_than_a_float)?;
        if with_floats == exact {
            return Ok(exact);
        }

        // C prints the float 0.1 as 0.10000000000000001. That is a number if `T` keeps it as a float.
        let decoded = self.decode::<T>(&with_floats).and_then(|query| payload::to_msgpack(&query));
        let kept = Vec::from_iter(floats(&decoded.unwrap_or_default()));
        self.convert_query_string(query, |word| {
            let is_kept = word.parse().is_ok_and(|float| kept.contains(&float));
            is_longer_than_a_float(word) || (would_be_rounded(word) && !is_kept)
        })
    }

    /// `needs_quotes` selects the numbers that an opaque type gets as strings.
    fn convert_query_string(
        self,
        query: &str,
        needs_quotes: impl Fn(&str) -> bool,
    ) -> Result<String, String> {
        let schema = &self.methods.requests;
        object(form_urlencoded::parse(query.as_bytes()).map(|(name, value)| {
            let ty = schema.without_option(schema.member(self.parameters(), &name));
            let is_text = schema.takes_text(ty, &value)
                || (*ty == Type::Any && needs_quotes(&value))
                || serde_json::from_str::<&RawValue>(&value).is_err();
            (name.into_owned(), if is_text { json!(value).to_string() } else { value.into_owned() })
        }))
    }

    /// Whether the arguments or the result can contain a map whose keys JSON cannot write.
    pub(crate) fn has_compound_key(self) -> bool {
        has_compound_key(&self.methods.requests, self.parameters())
            || has_compound_key(&self.methods.replies, self.result().0)
    }
}

/// Whether any crate in the build enables serde_json's feature `arbitrary_precision`.
fn has_arbitrary_precision() -> bool {
    serde_json::from_str::<Number>("1e999").is_ok()
}

/// Returns all floats in a value that is encoded as MessagePack.
pub(crate) fn floats(msgpack: &[u8]) -> impl Iterator<Item = f64> {
    let first = payload::strip_msgpack_prefix(msgpack).and_then(next_token);
    let tokens = iter::successors(first, |(_, rest)| next_token(rest));
    tokens.filter_map(|(token, _)| if let Token::Float(value) = token { Some(value) } else { None })
}

/// Whether `word` is a number with more digits than a 64-bit integer or float keeps.
fn would_be_rounded(word: &str) -> bool {
    let Ok(float) = word.parse::<f64>() else { return false };
    let is_integer = word.parse::<u64>().is_ok() || word.parse::<i64>().is_ok();
    !is_integer && significant_digits(word) != significant_digits(&format!("{float:e}"))
}

/// Whether `word` would be rounded, and has more digits than any `f64` needs.
fn is_longer_than_a_float(word: &str) -> bool {
    would_be_rounded(word) && significant_digits(word).len() > 17
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

fn has_compound_key(schema: &Schema, root: &Type) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(ty) = pending.pop() {
        match ty {
            Type::Named(name) if seen.insert(name) => pending.push(schema.definition(ty)),
            Type::Map(key, _) if !is_simple_key(schema.definition(key)) => return true,
            Type::Maybe(inner)
            | Type::List(inner)
            | Type::Set(inner)
            | Type::Defaulted(inner)
            | Type::Map(_, inner) => pending.push(inner),
            Type::Tuple(items) => pending.extend(items),
            Type::Fields(fields) => pending.extend(fields.values().map(|field| &field.value_type)),
            Type::Variants(variants) => pending.extend(variants.values()),
            _ => {}
        }
    }
    false
}

fn is_simple_key(ty: &Type) -> bool {
    *ty == Type::Any || ty.is_scalar()
}

impl Type {
    /// Whether every value is a string, a number or a boolean in JSON.
    pub(super) fn is_scalar(&self) -> bool {
        match self {
            Type::Variants(variants) => variants.values().all(|ty| ty.primitive() == "nothing"),
            ty => !matches!(ty.primitive(), "" | "bytes" | "nothing"),
        }
    }
}
