//! Detects a command variant that appears to have been renamed without an alias.
//!
//! In a cluster, such a command is refused under both names until the upgrade ends, and a node
//! cannot replay the logged ones. A command that is only removed is accepted, because replay reports it.

use std::collections::BTreeMap;

use super::{Schema, Type, display_name};

impl Schema {
    /// Returns the names of the root type's variants, if it is an enum.
    pub fn variant_names(&self) -> impl Iterator<Item = &str> {
        let variants = self.root_enum().into_iter().flat_map(|(_, variants)| variants.keys());
        variants.map(String::as_str)
    }

    /// Returns why these commands must not replace those of `writer`: a variant has vanished, and a
    /// new one has the same fields. `may_lose` exempts a variant by its path.
    ///
    /// After a rollback, the variant that `writer` has dropped deliberately is the one that appears,
    /// so `may_lose` must cover both versions.
    pub(super) fn renamed_command(
        &self,
        writer: &Schema,
        may_lose: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let owner = display_name(self.root_enum()?.0);
        let mut vanished = writer.variants_missing_from(self);
        let mut appeared = self.variants_missing_from(writer);
        for variants in [&mut vanished, &mut appeared] {
            variants.retain(|(name, _)| !may_lose(&format!("{owner}::{name}")));
        }

        vanished.iter().find_map(|(old, old_content)| {
            let (new, _) = appeared.iter().find(|(_, new)| has_same_fields(old_content, new))?;
            Some(format!(
                "the command `{owner}::{old}` is on disk but missing from this application \
                 version. If it was renamed to `{new}`, add `#[serde(rename = \"{old}\")]` to \
                 that method or variant. To drop the command, take a snapshot with the previous \
                 version, so that it is not replayed, and list \"{owner}::{old}\" in \
                 `StateMachine::MAY_LOSE`"
            ))
        })
    }

    fn root_enum(&self) -> Option<(&str, &BTreeMap<String, Type>)> {
        match self.resolve(&self.root, "") {
            (Type::Variants(variants), name) => Some((name, variants)),
            _ => None,
        }
    }

    /// Returns the root type's variants that `other` does not know under any of their aliases.
    fn variants_missing_from(&self, other: &Schema) -> Vec<(&String, &Type)> {
        let Some(((owner, variants), (_, known))) = self.root_enum().zip(other.root_enum()) else {
            return Vec::new();
        };
        let mut missing = Vec::from_iter(variants);
        missing.retain(|(name, _)| {
            !self.aliases(owner, name).chain([name.as_str()]).any(|name| known.contains_key(name))
        });
        missing
    }
}

/// Compares named fields by name alone, because their types may be renamed in the same upgrade.
fn has_same_fields(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Fields(one), Type::Fields(other)) => one.keys().eq(other.keys()),
        _ => one == other,
    }
}
