//! Serializes JSON text as the type that a schema describes.
//!
//! MessagePack's decoder accepts more than serde_json does, such as an index for a variant, or -1
//! for a `u128`, so the kind of each value is checked here. Numbers are parsed from their text, so
//! 128-bit integers and floats are exact.

use std::{collections::BTreeSet, fmt, iter};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor},
    ser::{Error, SerializeMap, SerializeSeq},
};
use serde_json::{Value, value::RawValue};

use super::list;
use crate::schema::{Schema, Type, value::sanitize_name};

/// Each level parses its content again, so this bounds the time as well as the stack.
const DEPTH_MAX: usize = 64;

/// The format to which an [`Argument`] is serialized.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    MessagePack,
    /// Plain JSON, without quoted integers. Opaque values are copied.
    #[cfg(feature = "http")]
    Json,
}

#[derive(Clone, Copy)]
pub(super) struct Argument<'a> {
    schema: &'a Schema,
    ty: &'a Type,
    json: &'a RawValue,
    format: Format,
    /// The enclosing value, and this value's name or index in it.
    parent: Option<(&'a Argument<'a>, &'a dyn fmt::Display)>,
    depth: usize,
}

impl<'a> Argument<'a> {
    pub(super) fn new(
        schema: &'a Schema,
        ty: &'a Type,
        json: &'a RawValue,
        format: Format,
    ) -> Self {
        Self { schema, ty, json, format, parent: None, depth: 0 }
    }

    fn child(&'a self, name: &'a dyn fmt::Display, ty: &'a Type, json: &'a RawValue) -> Self {
        let ty = self.schema.definition(ty);
        Self { ty, json, parent: Some((self, name)), depth: self.depth + 1, ..*self }
    }

    fn error<E: Error>(self, reason: impl fmt::Display) -> E {
        let parents = iter::successors(self.parent, |(parent, _)| parent.parent);
        let mut path =
            Vec::from_iter(parents.map(|(_, name)| sanitize_name(name.to_string().as_bytes())));
        path.reverse();
        E::custom(with_path(&path.join("."), reason))
    }

    fn mismatch<E: Error>(self) -> E {
        let found = match self.json.get().as_bytes() {
            [b'{', ..] => "an object".into(),
            [b'[', ..] => "an array".into(),
            [b'"', ..] => "a string".into(),
            _ => list([self.json.get()]),
        };
        self.error(format!("found {found}; expected {}", self.schema.shape(self.ty)))
    }

    fn parse<T: Deserialize<'a>, E: Error>(self) -> Result<T, E> {
        serde_json::from_str(self.json.get()).map_err(|error| self.error(error))
    }

    fn serialize_object<S: Serializer>(self, out: S) -> Result<S::Ok, S::Error> {
        let mut entries = parse_object(self.json.get()).map_err(|error| self.error(error))?;
        self.check_fields(&entries)?;

        let first = match self.ty {
            // serde writes a tag first, and that is where the schema check looks for it.
            Type::Tagged(tag, _) => Some(tag.clone()),
            ty if self.format == Format::MessagePack => {
                self.schema.content_field(ty).and_then(|content| tag_or_content(content, &entries))
            }
            // Content that precedes its tag is buffered, and then cannot be a 128-bit integer.
            ty => self.schema.content_field(ty).and_then(|content| {
                entries.iter().map(|(name, _)| name).find(|name| *name != content).cloned()
            }),
        };
        entries.sort_by_key(|(name, _)| first.as_ref() != Some(name));

        let mut map = out.serialize_map(Some(entries.len()))?;
        for (name, value) in &entries {
            match self.ty {
                // JSON has only strings as keys, so any other key is the JSON in that string.
                Type::Map(key, _)
                    if !self.schema.takes_text(key, name)
                        && let Ok(json) = serde_json::from_str::<&RawValue>(name)
                        && json.get() == name
                        && !name.starts_with('"') =>
                {
                    map.serialize_key(&self.child(name, key, json))?;
                }
                Type::Tagged(tag, _) if tag == name && !value.get().starts_with('"') => {
                    return Err(self.child(name, &Type::Plain("text".into()), value).mismatch());
                }
                _ => map.serialize_key(name)?,
            }
            map.serialize_value(&self.child(name, self.schema.member(self.ty, name), value))?;
        }
        map.end()
    }

    /// Checks that a struct has all of its required fields, and no unknown one.
    fn check_fields<E: Error>(self, entries: &[Entry<'_>]) -> Result<(), E> {
        let Type::Fields(fields) = self.ty else { return Ok(()) };
        // A unit variant has no content.
        let mut given = BTreeSet::from_iter(self.schema.content_field(self.ty));
        for (name, _) in entries {
            let Some(field) = fields.get(name) else {
                let valid = list(fields.keys());
                return Err(self.error(format!("unknown field {}; expected {valid}", list([name]))));
            };
            given.insert(field.alias.as_ref().unwrap_or(name));
        }

        for (name, field) in fields {
            if !field.optional && field.alias.is_none() && !given.contains(name.as_str()) {
                let shape = self.schema.shape(self.ty);
                return Err(self.error(format!("missing field `{name}`; expected {shape}")));
            }
        }
        Ok(())
    }

    fn serialize_array<S: Serializer>(self, out: S) -> Result<S::Ok, S::Error> {
        let items: Vec<&RawValue> = self.parse()?;
        let mut array = out.serialize_seq(Some(items.len()))?;
        for (index, item) in items.into_iter().enumerate() {
            array.serialize_element(&self.child(&index, self.ty.item(index), item))?;
        }
        array.end()
    }

    fn serialize_number<S: Serializer>(self, text: &str, out: S) -> Result<S::Ok, S::Error> {
        match self.ty.primitive() {
            "u128" if let Ok(number) = text.parse() => out.serialize_u128(number),
            "i128" if let Ok(number) = text.parse() => out.serialize_i128(number),
            "u128" => Err(self.mismatch()),
            _ if let Ok(number) = text.parse() => out.serialize_u64(number),
            // serde_json reads -0 as a float.
            _ if let Ok(number @ ..0) = text.parse() => out.serialize_i64(number),
            "f32" if let Ok(number @ f32::MIN..=f32::MAX) = text.parse() => {
                out.serialize_f32(number)
            }
            "f64" | "" if let Ok(number @ f64::MIN..=f64::MAX) = text.parse() => {
                out.serialize_f64(number)
            }
            "" => Err(self.error(format!("{} is out of range", list([text])))),
            _ => Err(self.mismatch()),
        }
    }
}

impl Serialize for Argument<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if self.depth > DEPTH_MAX {
            return Err(Error::custom(format!(
                "the arguments are nested over {DEPTH_MAX} levels deep"
            )));
        }

        let json = self.json.get();
        match (self.ty, self.ty.primitive(), json.as_bytes()) {
            (Type::Any, ..) if self.format != Format::MessagePack => self.json.serialize(out),
            (Type::Any | Type::Maybe(_), _, b"null") | (_, "nothing", b"null") => {
                out.serialize_unit()
            }
            (_, "nothing", b"{}") if self.parent.is_none() => out.serialize_unit(),
            (Type::Maybe(_), ..) => {
                Self { ty: self.schema.without_option(self.ty), ..*self }.serialize(out)
            }
            (Type::Any, _, [b't' | b'f', ..]) | (_, "bool", [b't' | b'f', ..]) => {
                out.serialize_bool(json == "true")
            }
            (Type::Any | Type::List(_) | Type::Set(_) | Type::Tuple(_), _, [b'[', ..])
            | (_, "bytes", [b'[', ..]) => self.serialize_array(out),
            (Type::List(_) | Type::Set(_) | Type::Tuple(_), ..) => Err(self.mismatch()),
            (_, "", [b'{', ..]) => self.serialize_object(out),
            (Type::Any | Type::Variants(_), _, [b'"', ..])
            | (_, "text" | "letter" | "bytes", [b'"', ..]) => {
                out.serialize_str(&self.parse::<String, _>()?)
            }
            (_, name, [b'"', ..]) if name.starts_with(['i', 'u']) => {
                self.serialize_number(&self.parse::<String, _>()?, out)
            }
            (ty, name, _) if *ty == Type::Any || name.starts_with(['i', 'u', 'f']) => {
                self.serialize_number(json, out)
            }
            _ => Err(self.mismatch()),
        }
    }
}

/// Chooses which field of an enum with `tag` and `content` to send first.
///
/// Content that precedes its tag is buffered, and then cannot be a 128-bit integer. That keeps a
/// negative number from being read as a `u128`. Otherwise, callers rely on alphabetical order.
fn tag_or_content(content: &str, entries: &[Entry<'_>]) -> Option<String> {
    fn has_negative(value: &Value) -> bool {
        match value {
            Value::Array(items) => items.iter().any(has_negative),
            Value::Object(fields) => fields.values().any(has_negative),
            value => value.as_i64().is_some_and(i64::is_negative),
        }
    }

    let mut values = entries.iter().flat_map(|(_, json)| serde_json::from_str::<Value>(json.get()));
    if values.any(|value| has_negative(&value)) {
        return Some(content.to_owned());
    }
    entries.iter().map(|(name, _)| name).min().cloned()
}

/// Formats an error about the argument at `path`, which is empty for the arguments as a whole.
pub(super) fn with_path(path: &str, reason: impl fmt::Display) -> String {
    if path.is_empty() { reason.to_string() } else { format!("`{path}`: {reason}") }
}

type Entry<'a> = (String, &'a RawValue);

/// Parses one level of an object. A repeated name is an error, because readers differ on which wins.
pub(super) fn parse_object(json: &str) -> serde_json::Result<Vec<Entry<'_>>> {
    struct Entries;

    impl<'de> Visitor<'de> for Entries {
        type Value = Vec<Entry<'de>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut entries = Vec::new();
            let mut names = BTreeSet::new();
            while let Some((name, value)) = map.next_entry::<String, _>()? {
                if !names.insert(name.clone()) {
                    return Err(de::Error::custom(format!("{} appears twice", list([name]))));
                }
                entries.push((name, value));
            }
            Ok(entries)
        }
    }

    serde_json::Deserializer::from_str(json).deserialize_map(Entries)
}
