//! Serializes JSON text as the type that a schema describes.
//!
//! Numbers are parsed from their text, so 128-bit integers and floats are exact.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor},
    ser::{Error, SerializeMap},
};
use serde_json::value::RawValue;

use super::list;
use crate::schema::{Schema, Type};

/// Each level parses its content again, so this bounds the time as well as the stack.
const DEPTH_MAX: usize = 64;

#[derive(Clone, Copy)]
pub(super) struct Argument<'a> {
    schema: &'a Schema,
    ty: &'a Type,
    json: &'a str,
    depth: usize,
}

impl<'a> Argument<'a> {
    pub(super) fn new(schema: &'a Schema, ty: &'a Type, json: &'a RawValue) -> Self {
        Self { schema, ty, json: json.get(), depth: 0 }
    }

    fn child(self, ty: &'a Type, json: &'a str) -> Self {
        Self { ty: self.schema.definition(ty), json, depth: self.depth + 1, ..self }
    }

    fn parse<T: Deserialize<'a>, E: Error>(self) -> Result<T, E> {
        serde_json::from_str(self.json).map_err(E::custom)
    }

    fn serialize_object<S: Serializer>(self, out: S) -> Result<S::Ok, S::Error> {
        let entries = parse_object(self.json).map_err(S::Error::custom)?;
        // serde writes a tag first, and that is where the schema check looks for it.
        let mut ordered = Vec::from_iter(&entries);
        ordered.sort_by_key(|(name, _)| !matches!(self.ty, Type::Tagged(tag, _) if tag == *name));

        let mut map = out.serialize_map(Some(entries.len()))?;
        for (name, value) in ordered {
            match self.ty {
                Type::Fields(fields) if !fields.contains_key(name) => {
                    let (name, valid) = (list([name]), list(fields.keys()));
                    return Err(Error::custom(format!("unknown field {name}; expected {valid}")));
                }
                // JSON has only strings as keys, so any other key is the JSON in that string.
                Type::Map(key, _)
                    if **key != Type::Any
                        && !self.schema.definition(key).is_text()
                        && let Ok(json) = serde_json::from_str::<&RawValue>(name) =>
                {
                    map.serialize_key(&self.child(key, json.get()))?;
                }
                _ => map.serialize_key(name)?,
            }
            map.serialize_value(&self.child(self.schema.member(self.ty, name), value.get()))?;
        }

        if let Type::Fields(fields) = self.ty {
            let given = |name: &String| {
                entries.keys().any(|key| fields[key].alias.as_ref().unwrap_or(key) == name)
            };
            let missing = fields
                .iter()
                .find(|(name, field)| !field.optional && field.alias.is_none() && !given(name));
            if let Some((name, _)) = missing {
                return Err(Error::custom(format!(
                    "missing field `{name}`; expected {}",
                    list(fields.keys())
                )));
            }
        }
        map.end()
    }

    fn serialize_number<S: Serializer>(self, text: &str, out: S) -> Result<S::Ok, S::Error> {
        match self.ty.primitive() {
            "u128" if let Ok(number) = text.parse() => out.serialize_u128(number),
            "i128" if let Ok(number) = text.parse() => out.serialize_i128(number),
            _ if let Ok(number) = text.parse() => out.serialize_u64(number),
            _ if let Ok(number) = text.parse() => out.serialize_i64(number),
            "f32" if let Ok(number @ f32::MIN..=f32::MAX) = text.parse() => {
                out.serialize_f32(number)
            }
            "f64" | "" if let Ok(number @ f64::MIN..=f64::MAX) = text.parse() => {
                out.serialize_f64(number)
            }
            "" => Err(Error::custom(format!("{} is out of range", list([text])))),
            name => Err(Error::custom(format!("{} is not a valid {name}", list([text])))),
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

        match (self.ty, self.json.as_bytes()) {
            (_, b"null") => out.serialize_unit(),
            (ty, b"{}") if ty.primitive() == "nothing" => out.serialize_unit(),
            (Type::Maybe(inner), _) => self.child(inner, self.json).serialize(out),
            (_, [b'{', ..]) => self.serialize_object(out),
            // MessagePack would also take a struct from a list, and a variant from its index.
            (Type::Fields(fields), [b'[', ..]) => {
                Err(Error::custom(format!("expected the named fields {}", list(fields.keys()))))
            }
            (Type::Variants(variants), [b'0'..=b'9', ..]) => {
                Err(Error::custom(format!("expected one of {}", list(variants.keys()))))
            }
            (ty, [b'[', ..]) => {
                let items = self.parse::<Vec<&RawValue>, _>()?.into_iter().enumerate();
                out.collect_seq(items.map(|(index, item)| self.child(ty.item(index), item.get())))
            }
            (ty, [b'"', ..]) => {
                let text: String = self.parse()?;
                if ty.primitive().starts_with(['i', 'u']) && text.parse::<f64>().is_ok() {
                    return self.serialize_number(&text, out);
                }
                out.serialize_str(&text)
            }
            (_, b"true" | b"false") => out.serialize_bool(self.json == "true"),
            _ => self.serialize_number(self.json, out),
        }
    }
}

/// Parses one level of an object. A repeated name is an error, because readers differ on which wins.
pub(super) fn parse_object(json: &str) -> serde_json::Result<BTreeMap<String, &RawValue>> {
    struct Entries;

    impl<'de> Visitor<'de> for Entries {
        type Value = BTreeMap<String, &'de RawValue>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut entries = Self::Value::new();
            while let Some((name, value)) = map.next_entry::<String, _>()? {
                if entries.contains_key(&name) {
                    return Err(de::Error::custom(format!("{} appears twice", list([name]))));
                }
                entries.insert(name, value);
            }
            Ok(entries)
        }
    }

    serde_json::Deserializer::from_str(json).deserialize_map(Entries)
}
