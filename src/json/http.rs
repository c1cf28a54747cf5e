//! What only the HTTP API asks of a method's schema.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Number, json, value::RawValue};

use super::{
    Method, Methods,
    arguments::{Conversion, Format, with_path},
    object,
};
use crate::{
    encoding::{
        bounded_de,
        payload::{self, Encoding, Token, next_token},
    },
    schema::{Schema, Type},
};

/// The longest part of an error message that may quote the caller's input.
const QUOTE_BYTES_MAX: usize = 1_000;

/// A call's arguments as MessagePack, which the application's type has yet to accept.
pub(crate) struct Converted<'a> {
    method: Method<'a>,
    arguments: &'a str,
    msgpack: Bytes,
    conversion: Conversion<'a>,
}

impl Converted<'_> {
    /// Returns the size of the encoded request, if it must be checked before decoding. An opaque value
    /// can take hundreds of times its size in memory.
    pub(crate) fn opaque_size(&self) -> Option<usize> {
        let Conversion { has_opaque_value, listed_bytes, .. } = &self.conversion;
        has_opaque_value.get().then(|| self.msgpack.len() - listed_bytes.get())
    }

    /// Decodes the application's command or query.
    pub(crate) fn decode<T: DeserializeOwned>(self) -> Result<T, String> {
        let Self { method, arguments, msgpack, conversion } = self;
        if !conversion.has_opaque_value.get()
            && let Ok(request) = payload::read(&msgpack)
        {
            return Ok(request);
        }

        // serde_json decides what is valid, because the schema cannot check inside an opaque type.
        let json =
            method.convert(&Conversion::new(&method.methods.requests, Format::Json), arguments)?;
        let from_json =
            || bounded_de::deserialize::<T, _>(&mut serde_json::Deserializer::from_slice(&json));
        let decoded = match from_json().map(drop) {
            // It can misread the last bit of a float, though, so prefer the other decoder's value.
            Ok(()) => payload::read(&msgpack).or_else(|_| from_json()),
            // With `arbitrary_precision`, it gives an opaque type a map in place of each fraction.
            Err(error) if has_arbitrary_precision() && floats(&msgpack).next().is_some() => {
                payload::read(&msgpack).or(Err(error))
            }
            Err(error) => Err(error),
        };
        decoded.map_err(|error| {
            let mut input = payload::strip_msgpack_prefix(&msgpack).unwrap_or_default();
            let path = payload::decode_error_path::<T>(Encoding::MessagePack, &mut input);
            method.explain(&error, &path)
        })
    }
}

impl<'a> Method<'a> {
    /// Checks the arguments against the schema.
    pub(crate) fn check(self, arguments: &'a str) -> Result<Converted<'a>, String> {
        let conversion = Conversion::new(&self.methods.requests, Format::MessagePack);
        let msgpack = self.convert(&conversion, arguments)?;
        Ok(Converted { method: self, arguments, msgpack, conversion })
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
        let reason = shorten(error.to_string().trim_suffix(&position));
        let path = &shorten(path);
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
        let decoded = self.check(&with_floats).and_then(Converted::decode::<T>);
        let decoded = decoded.and_then(|query| payload::to_msgpack(&query));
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
        let to_json = |ty: &Type, value: &str| {
            let ty = schema.without_option(ty);
            let is_text = schema.takes_text(ty, value)
                || (*ty == Type::Any && (needs_quotes(value) || is_padded_word(value)))
                || serde_json::from_str::<&RawValue>(value).is_err();
            match value {
                // That is how Python writes them.
                "True" | "False" if ty.primitive() == "bool" => value.to_ascii_lowercase(),
                _ if is_text => json!(value).to_string(),
                _ => value.to_owned(),
            }
        };

        let mut values_by_name = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            values_by_name.entry(name.into_owned()).or_default().push(value);
        }
        let mut fields = Vec::new();
        for (name, values) in values_by_name {
            let declared = schema.member(self.parameters(), &name);
            let ty = schema.without_option(declared);
            let is_one_item_each = match (ty, &values[..]) {
                (Type::List(_) | Type::Set(_), [whole]) => {
                    !whole.starts_with('[') && whole != "null"
                }
                (Type::List(_) | Type::Set(_) | Type::Any, [_, _, ..]) => true,
                _ => false,
            };
            if is_one_item_each {
                let items = Vec::from_iter(values.iter().map(|item| to_json(ty.item(0), item)));
                fields.push((name, format!("[{}]", items.join(","))));
            } else {
                fields.extend(values.iter().map(|value| (name.clone(), to_json(ty, value))));
            }
        }
        object(fields)
    }

    /// Returns advice for a query string that was refused, if an opaque parameter may have wanted a
    /// string in place of a number or a boolean.
    pub(crate) fn quoting_advice(self, query: &str) -> Option<String> {
        let schema = &self.methods.requests;
        let (name, value) = form_urlencoded::parse(query.as_bytes()).find(|(name, value)| {
            *schema.without_option(schema.member(self.parameters(), name)) == Type::Any
                && (value.parse::<Number>().is_ok() || value.parse::<bool>().is_ok())
        })?;
        let quoted = shorten(&format!("{name}=\"{value}\""));
        Some(format!("To pass a string, quote it, as in `{quoted}`"))
    }

    /// Whether the arguments or the result can contain a map whose keys JSON cannot write.
    pub(crate) fn has_compound_key(self) -> bool {
        let Methods { requests, replies, .. } = self.methods;
        [(requests, self.parameters()), (replies, self.result().0)].into_iter().any(
            |(schema, root)| {
                reaches(
                    schema,
                    root,
                    |ty| matches!(ty, Type::Map(key, _) if !is_simple_key(schema.definition(key))),
                )
            },
        )
    }

    /// Whether the result can contain a float, as far as the schema shows.
    pub(crate) fn may_return_float(self) -> bool {
        reaches(&self.methods.replies, self.result().0, |ty| {
            matches!(ty, Type::Any | Type::Tagged(..) | Type::Table(..))
                || matches!(ty.primitive(), "f32" | "f64")
        })
    }
}

/// Cuts the middle out of a long `text`, because serde quotes a wrong value in full.
fn shorten(text: &str) -> String {
    let head_end = text.floor_char_boundary(QUOTE_BYTES_MAX / 2);
    let tail_start = text.ceil_char_boundary(text.len().saturating_sub(QUOTE_BYTES_MAX / 2));
    if tail_start <= head_end {
        return text.to_owned();
    }
    format!("{} [...] {}", &text[..head_end], &text[tail_start..])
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

/// Whether JSON would drop whitespace from `value`, as from an unescaped `+4912345`.
fn is_padded_word(value: &str) -> bool {
    value.trim() != value && !value.trim().starts_with(['[', '{', '"'])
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

/// Whether a value of the type `root` can contain one whose type `matches`. Ignores the keys of maps.
fn reaches(schema: &Schema, root: &Type, matches: impl Fn(&Type) -> bool) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(ty) = pending.pop() {
        match ty {
            _ if matches(ty) => return true,
            Type::Named(name) if seen.insert(name) => pending.push(schema.definition(ty)),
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
