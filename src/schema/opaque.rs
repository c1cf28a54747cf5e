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

    /// Whether a command that this schema decodes has a struct or a map inside an opaque type. Only
    /// its reader can tell whether it knows all those fields.
    pub(crate) fn has_hidden_fields(&self, command: &[u8]) -> bool {
        self.hides_fields()
            && strip_msgpack_prefix(command).is_some_and(|value| self.hides_in(&self.root, value))
    }

    fn hides_in(&self, ty: &Type, value: &[u8]) -> bool {
        let Some((token, content)) = next_token(value) else { return false };
        let ty = self.resolve(ty, "").0;
        match (ty, token) {
            _ if token.item_count() == 0 => false,
            (_, Token::Map(_)) if is_opaque(ty) => true,
            (_, Token::List(_)) if is_opaque(ty) => values(content).any(|it| self.hides_in(ty, it)),
            (Type::Maybe(inner), _) => self.hides_in(inner, value),
            (Type::List(item) | Type::Set(item), _) => {
                values(content).any(|it| self.hides_in(item, it))
            }
            (Type::Tuple(parts), _) => {
                parts.iter().zip(values(content)).any(|(part, it)| self.hides_in(part, it))
            }
            (Type::Map(_, item) | Type::Table(_, item, _), _) => {
                entries(content).any(|(_, it)| self.hides_in(item, it))
            }
            (Type::Fields(fields), _) => entries(content).any(|(name, it)| {
                fields.get(text(name)).is_some_and(|field| self.hides_in(&field.value_type, it))
            }),
            (Type::Variants(variants), _) => entries(content)
                .any(|(name, it)| variants.get(text(name)).is_some_and(|ty| self.hides_in(ty, it))),
            _ => false,
        }
    }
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
