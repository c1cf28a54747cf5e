//! Detects a collection that has moved to another struct, where its default would replace it.
//!
//! A node checks this only at the first start of a changed schema. Snapshots and backups are
//! exempt, because they may be older than a move that was accepted, or made in two steps.

use std::collections::BTreeSet;

use super::{Incompatibility, Schema, Type, compare::MissingField, field_path};

/// A field that holds a collection, within a field that another schema lacks.
struct Collection<'a> {
    /// The path of the field that the other schema lacks.
    missing_path: &'a str,
    path: String,
    name: &'a str,
    ty: &'a Type,
}

impl Schema {
    /// Returns why this state must not replace that of `writer`: a collection has left one struct,
    /// and appeared in another with the same name and type. `may_lose` exempts a field by its path.
    pub fn moved_collection(
        &self,
        writer: &Schema,
        may_lose: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let removed = self.missing_fields(writer);
        let added = writer.missing_fields(self);
        let appeared = self.collections_in(&added);

        let mut vanished = writer.collections_in(&removed);
        vanished.retain(|old| !may_lose(old.missing_path));
        vanished.iter().find_map(|old| {
            let new = appeared
                .iter()
                .find(|new| new.name == old.name && self.can_read(new.ty, writer, old.ty))?;
            Some(format!(
                "`{}` appears to have moved to `{}`, which would discard its contents. Keep both \
                 fields, and move the contents with a command; see docs/upgrades.md#move-a-field. \
                 To discard them instead, list \"{}\" in `StateMachine::MAY_LOSE`",
                old.path, new.path, old.missing_path
            ))
        })
    }

    /// Returns the collections among `fields`, and in the structs that those fields hold.
    fn collections_in<'a>(&'a self, fields: &'a [MissingField]) -> Vec<Collection<'a>> {
        let mut collections = Vec::new();
        for field in fields {
            let mut visited = BTreeSet::new();
            let mut pending = vec![(field.owner.as_str(), &field.name, &field.value_type)];
            while let Some((owner, name, ty)) = pending.pop() {
                match self.resolve(ty, "") {
                    (Type::Maybe(inner), _) => pending.push((owner, name, inner)),
                    (Type::Fields(inner), owner) if visited.insert(owner) => {
                        pending
                            .extend(inner.iter().map(|(name, it)| (owner, name, &it.value_type)));
                    }
                    (Type::List(_) | Type::Set(_) | Type::Map(..) | Type::Table(..), _) => {
                        let path = field_path(owner, name);
                        collections.push(Collection { missing_path: &field.path, path, name, ty });
                    }
                    _ => {}
                }
            }
        }
        collections
    }

    /// Whether `ty` can decode the values of `written`, which is a type in `writer`.
    fn can_read(&self, ty: &Type, writer: &Schema, written: &Type) -> bool {
        let reader = Schema { root: ty.clone(), ..self.clone() };
        let differences = reader.differences(&Schema { root: written.clone(), ..writer.clone() });
        !differences.iter().any(|it| matches!(it.harm, Incompatibility::Unreadable(_)))
    }
}
