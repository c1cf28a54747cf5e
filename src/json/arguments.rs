//! Serializes JSON text as the type that a schema describes.
//!
//! MessagePack's decoder accepts more than serde_json does, such as an index for a variant, or -1
//! for a `u128`, so the kind of each value is checked here. Numbers are parsed from their text, so
//! 128-bit integers and floats are exact.

use std::{borrow::Cow, cell::Cell, fmt, iter};

use serde::{
    Serialize, Serializer,
    ser::{Error, SerializeMap, SerializeSeq},
};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::{
    document::{Document, Json},
    list,
};
use crate::schema::{Schema, Type, value::sanitize_name};

/// This bounds the stack.
const DEPTH_MAX: usize = 64;

/// The format to which an [`Argument`] is serialized.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    MessagePack,
    /// Plain JSON, without quoted integers. Opaque values are copied.
    #[cfg(feature = "http")]
    Json,
}

/// The settings and findings that all the values of one call share.
pub(super) struct Conversion<'a> {
    schema: &'a Schema,
    pub(super) format: Format,
    /// Whether the schema could not check some value or key, such as one of an opaque type.
    pub(super) has_opaque_value: Cell<bool>,
    /// The number of bytes that were written as numbers, each of which may take two.
    pub(super) listed_bytes: Cell<usize>,
}

impl<'a> Conversion<'a> {
    pub(super) fn new(schema: &'a Schema, format: Format) -> Self {
        Self { schema, format, has_opaque_value: Cell::new(false), listed_bytes: Cell::new(0) }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Argument<'a> {
    conversion: &'a Conversion<'a>,
    ty: &'a Type,
    json: Json<'a>,
    /// The enclosing value, and this value's name or index in it.
    parent: Option<(&'a Argument<'a>, &'a dyn fmt::Display)>,
    depth: usize,
}

impl<'a> Argument<'a> {
    pub(super) fn new(conversion: &'a Conversion<'a>, ty: &'a Type, json: Json<'a>) -> Self {
        Self { conversion, ty, json, parent: None, depth: 0 }
    }

    fn schema(self) -> &'a Schema {
        self.conversion.schema
    }

    fn child(&'a self, name: &'a dyn fmt::Display, ty: &'a Type, json: Json<'a>) -> Self {
        let ty = self.schema().definition(ty);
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
        let found = match self.json.text().as_bytes() {
            [b'{', ..] => "an object".into(),
            [b'[', ..] => "an array".into(),
            [b'"', ..] => "a string".into(),
            _ => list([self.json.text()]),
        };
        self.error(format!("found {found}; expected {}", self.schema().shape(self.ty)))
    }

    fn string<E: Error>(self) -> Result<Cow<'a, str>, E> {
        self.json.string().map_err(|error| self.error(error))
    }

    fn serialize_object<S: Serializer>(self, out: S) -> Result<S::Ok, S::Error> {
        let mut entries = object_entries(self.json).map_err(|error| self.error(error))?;
        let content = self.schema().content_field(self.ty);
        self.check_fields(&entries, content)?;

        let first = match (self.ty, content) {
            // serde writes a tag first, and that is where the schema check looks for it.
            (Type::Tagged(tag, _), _) => entries.iter().position(|(name, _)| name == tag),
            (_, Some(content)) if self.conversion.format == Format::MessagePack => {
                tag_or_content(content, &entries)
            }
            // Content that precedes its tag is buffered, and then cannot be a 128-bit integer.
            (_, Some(content)) => entries.iter().position(|(name, _)| name != content),
            (_, None) => None,
        };
        if let Some(first) = first {
            entries[..=first].rotate_right(1);
        }

        let mut map = out.serialize_map(Some(entries.len()))?;
        for (name, value) in &entries {
            match self.ty {
                // JSON has only strings as keys, so any other key is the JSON in that string.
                Type::Map(key, _)
                    if !self.schema().takes_text(key, name)
                        && !name.starts_with('"')
                        && let Ok(document) = Document::parse(name)
                        && document.root().text() == name =>
                {
                    map.serialize_key(&self.child(name, key, document.root()))?;
                }
                Type::Tagged(tag, _) if tag == name && !value.text().starts_with('"') => {
                    return Err(self.child(name, &Type::Plain("text".into()), *value).mismatch());
                }
                Type::Map(key, _) if !self.schema().takes_text(key, name) => {
                    self.conversion.has_opaque_value.set(true);
                    map.serialize_key(name)?;
                }
                _ => map.serialize_key(name)?,
            }
            map.serialize_value(&self.child(name, self.schema().member(self.ty, name), *value))?;
        }
        map.end()
    }

    /// Checks that a struct has all of its required fields, and no unknown one. `content` is the field
    /// that a unit variant lacks.
    fn check_fields<E: Error>(self, entries: &[Entry<'_>], content: Option<&str>) -> Result<(), E> {
        let Type::Fields(fields) = self.ty else { return Ok(()) };
        let mut given = SmallVec::<&str, INLINE_FIELDS>::from_iter(content);
        for (name, _) in entries {
            let Some(field) = fields.get(&**name) else {
                let valid = list(fields.keys());
                return Err(self.error(format!("unknown field {}; expected {valid}", list([name]))));
            };
            given.push(field.alias.as_deref().unwrap_or(name));
        }

        for (name, field) in fields {
            if !field.optional && field.alias.is_none() && !given.contains(&name.as_str()) {
                let shape = self.schema().shape(self.ty);
                return Err(self.error(format!("missing field `{name}`; expected {shape}")));
            }
        }
        Ok(())
    }

    fn serialize_array<S: Serializer>(self, out: S) -> Result<S::Ok, S::Error> {
        let len = self.json.children().count();
        if self.ty.primitive() == "bytes" {
            self.conversion.listed_bytes.update(|bytes| bytes + len);
        }
        let mut array = out.serialize_seq(Some(len))?;
        for (index, item) in self.json.children().enumerate() {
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

        let json = self.json.text();
        if matches!(self.ty, Type::Any | Type::Tagged(..)) {
            self.conversion.has_opaque_value.set(true);
        }
        match (self.ty, self.ty.primitive(), json.as_bytes()) {
            (Type::Any, ..) if self.conversion.format != Format::MessagePack => {
                serde_json::from_str::<&RawValue>(json).map_err(Error::custom)?.serialize(out)
            }
            (Type::Any | Type::Maybe(_), _, b"null") | (_, "nothing", b"null") => {
                out.serialize_unit()
            }
            (_, "nothing", b"{}") if self.parent.is_none() => out.serialize_unit(),
            (Type::Maybe(_), ..) => {
                Self { ty: self.schema().without_option(self.ty), ..*self }.serialize(out)
            }
            (Type::Any, _, [b't' | b'f', ..]) | (_, "bool", [b't' | b'f', ..]) => {
                out.serialize_bool(json == "true")
            }
            (Type::Any | Type::List(_) | Type::Set(_) | Type::Tuple(_), _, [b'[', ..])
            | (_, "bytes", [b'[', ..]) => self.serialize_array(out),
            (Type::List(_) | Type::Set(_) | Type::Tuple(_), ..) => Err(self.mismatch()),
            (_, "", [b'{', ..]) => self.serialize_object(out),
            (Type::Any | Type::Variants(_), _, [b'"', ..])
            | (_, "text" | "letter" | "bytes", [b'"', ..]) => out.serialize_str(&self.string()?),
            (_, name, [b'"', ..]) if name.starts_with(['i', 'u']) => {
                self.serialize_number(&self.string()?, out)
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
fn tag_or_content(content: &str, entries: &[Entry<'_>]) -> Option<usize> {
    let mut values = entries.iter().flat_map(|(_, json)| json.descendants());
    if values.any(|json| json.text().parse().is_ok_and(i64::is_negative)) {
        return entries.iter().position(|(name, _)| name == content);
    }
    (0..entries.len()).min_by_key(|index| &entries[*index].0)
}

/// Formats an error about the argument at `path`, which is empty for the arguments as a whole.
pub(super) fn with_path(path: &str, reason: impl fmt::Display) -> String {
    if path.is_empty() { reason.to_string() } else { format!("`{path}`: {reason}") }
}

type Entry<'a> = (Cow<'a, str>, Json<'a>);

/// Objects of up to this many fields need no allocation.
const INLINE_FIELDS: usize = 8;

/// Lists the names and values of an object. A repeated name is an error, because readers differ on
/// which wins.
pub(super) fn object_entries(
    object: Json<'_>,
) -> Result<SmallVec<Entry<'_>, INLINE_FIELDS>, String> {
    let mut entries = SmallVec::<Entry<'_>, INLINE_FIELDS>::new();
    let mut children = object.children();
    while let (Some(name), Some(value)) = (children.next(), children.next()) {
        entries.push((name.string().map_err(|error| error.to_string())?, value));
    }

    let mut names =
        SmallVec::<&str, INLINE_FIELDS>::from_iter(entries.iter().map(|(name, _)| &**name));
    names.sort_unstable_by_key(|name| (name.len(), *name));
    if let Some([name, _]) = names.array_windows().find(|[one, other]| one == other) {
        return Err(format!("{} appears twice", list([name])));
    }
    drop(names);
    Ok(entries)
}
