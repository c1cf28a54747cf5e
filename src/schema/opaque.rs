//! Finds the parts of a schema, or of a command, whose fields the tracer cannot see.

use super::{
    Schema, Type,
    stored_values::{entries, values},
};
use crate::encoding::payload::{Token, next_token, strip_msgpack_prefix};

impl Schema {
    /// Whether a value may have fields that this schema does not list.
    pub(crate) fn hides_fields(&self) -> bool {
        self.contains(is_opaque)
    }

    /// Whether `command` has a struct or a map inside an opaque type. Only its reader can tell
    /// whether it knows all those fields.
    pub(crate) fn has_hidden_fields(&self, command: &[u8]) -> bool {
        let Some(value) = strip_msgpack_prefix(command).filter(|_| self.hides_fields()) else {
            return false;
        };
        let mut pending = vec![(&self.root, value)];
        while let Some((ty, value)) = pending.pop() {
            let Some((token, content)) = next_token(value) else { continue };
            match self.resolve(ty, "").0 {
                _ if token.item_count() == 0 => {}
                ty if is_opaque(ty) && has_map(value) => return true,
                Type::Maybe(inner) => pending.push((&**inner, value)),
                Type::List(item) | Type::Set(item) => {
                    pending.extend(values(content).map(|it| (&**item, it)));
                }
                Type::Tuple(parts) => pending.extend(parts.iter().zip(values(content))),
                Type::Map(_, item) | Type::Table(_, item, _) => {
                    pending.extend(entries(content).map(|(_, it)| (&**item, it)));
                }
                Type::Fields(fields) => pending.extend(
                    entries(content)
                        .filter_map(|(name, it)| Some((&fields.get(text(name))?.value_type, it))),
                ),
                Type::Variants(variants) => pending.extend(
                    entries(content).filter_map(|(name, it)| Some((variants.get(text(name))?, it))),
                ),
                _ => {}
            }
        }
        false
    }
}

fn has_map(value: &[u8]) -> bool {
    std::iter::successors(next_token(value), |(_, rest)| next_token(rest))
        .any(|(token, _)| matches!(token, Token::Map(1..)))
}

fn is_opaque(ty: &Type) -> bool {
    match ty {
        Type::Any | Type::Tagged(..) => true,
        // This may be a struct with `#[serde(flatten)]`.
        Type::Map(key, _) => **key == Type::Any,
        _ => false,
    }
}

fn text(value: &[u8]) -> &str {
    match next_token(value) {
        Some((Token::Text(text), _)) => std::str::from_utf8(text).unwrap_or_default(),
        _ => "",
    }
}
