//! Describes stored states and commands for `sixbells inspect` and `sixbells log`.
//!
//! The oldest data has no schema, so everything here also works with the default one.

use super::{results, variant_content};
use crate::{
    encoding::payload,
    schema::{Schema, Type},
    types::text::snake_case,
};

impl Schema {
    /// Whether the root is known to be a collection, whose keys are data rather than field names.
    pub(crate) fn is_collection(&self) -> bool {
        matches!(
            self.definition(&self.root),
            Type::Map(..) | Type::Table(..) | Type::List(_) | Type::Set(_)
        )
    }

    /// Whether the root's `field` is a struct or an enum, which MessagePack encodes like a map.
    pub(crate) fn is_record(&self, field: &str) -> bool {
        let ty = self.definition(self.member(&self.root, field));
        matches!(ty, Type::Fields(_) | Type::Variants(_) | Type::Tagged(..))
    }

    /// Returns a command's method if it has one, and its arguments in JSON unless it is in bincode.
    pub(crate) fn describe_command(&self, command: &[u8]) -> (Option<String>, Option<String>) {
        let json = results::to_json(self, command).ok();
        let variant = match (self.definition(&self.root), payload::variant_name(command)) {
            // The log may have a method that the latest schema lacks.
            (Type::Variants(_) | Type::Any, name) if !name.is_empty() => Some(name),
            _ => self.variant_of(command),
        };
        let Some(variant) = variant else { return (None, json) };

        let arguments = json.map(|json| match variant_content(&json, variant) {
            Some(content) => content.to_owned(),
            None if json.starts_with('"') => "{}".to_owned(),
            None => json,
        });
        (Some(snake_case(variant)), arguments)
    }
}
