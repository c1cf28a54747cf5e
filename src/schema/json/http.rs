//! What only the HTTP API asks of a method's schema.

use std::collections::BTreeSet;

use serde_json::{json, value::RawValue};

use super::{Method, object};
use crate::schema::{Schema, Type};

impl Method<'_> {
    /// Converts a query string to arguments. A value is JSON, unless its parameter takes text.
    pub(crate) fn query_string_to_json(self, query: &str) -> Result<String, String> {
        // The parser replaces invalid UTF-8 by U+FFFD.
        let is_lossy =
            form_urlencoded::parse(query.as_bytes()).any(|(_, value)| value.contains('\u{fffd}'));
        if is_lossy {
            return Err(
                "the query string is not UTF-8, or contains U+FFFD; use POST for that".into()
            );
        }

        let schema = &self.methods.requests;
        object(form_urlencoded::parse(query.as_bytes()).map(|(name, value)| {
            let ty = match schema.member(self.parameters(), &name) {
                Type::Maybe(inner) => inner,
                ty => ty,
            };
            let is_text = ty.is_text() || serde_json::from_str::<&RawValue>(&value).is_err();
            (name.into_owned(), if is_text { json!(value).to_string() } else { value.into_owned() })
        }))
    }

    /// Whether the arguments or the result can contain a map whose keys JSON cannot write.
    pub(crate) fn has_compound_key(self) -> bool {
        has_compound_key(&self.methods.requests, self.parameters())
            || has_compound_key(&self.methods.replies, self.result().0)
    }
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
    match ty {
        Type::Any => true,
        Type::Variants(variants) => variants.values().all(|ty| ty.primitive() == "nothing"),
        ty => !matches!(ty.primitive(), "" | "bytes" | "nothing"),
    }
}
