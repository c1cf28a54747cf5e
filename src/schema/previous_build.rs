//! Compares the defaults of the running build with the build that last ran on the directory.
//!
//! A member gets a field's value either from its default, when it loads older data, or by applying
//! commands. The members agree only if the default never changes, and if the commands from before
//! the field leave it at that default.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use super::{
    Schema, app_schema::AppSchema, defaults::FieldDefaults, field_filter::FieldFilter, field_path,
    history::SchemaHistory, stored_values::differs,
};
use crate::encoding::payload::{Token, next_token, token_reader::TokenReader};

/// What a directory has recorded of the build that last ran on it.
#[derive(Clone, Debug)]
pub(crate) struct PreviousBuild {
    pub(crate) schema: AppSchema,
    /// The defaults in the command type and in the state type.
    defaults: [FieldDefaults; 2],
    /// Whether it used `7095c113`, which records even a default that varies between runs.
    may_vary: bool,
}

impl PreviousBuild {
    /// `stored` must not have recorded the running build yet.
    pub(crate) fn of(stored: &SchemaHistory) -> Option<Self> {
        let schema = stored.last_started.clone()?;
        let defaults = [schema.command_fingerprint(), schema.state_fingerprint()]
            .map(|fingerprint| stored.defaults.get(&fingerprint).cloned().unwrap_or_default());
        Some(Self { schema, defaults, may_vary: stored.fields.is_none() })
    }

    /// Returns the paths of the command fields that this build had, and that `current` lacks.
    pub(crate) fn parameters_missing_from(&self, current: &AppSchema) -> BTreeSet<String> {
        let missing = self.schema.command.fields_missing_from(&current.command);
        missing.into_iter().map(|field| field.path).collect()
    }

    /// Returns why `current` must not start, if its `defaults` differ from this build's.
    pub(crate) fn changed_default(
        &self,
        current: &AppSchema,
        defaults: &[FieldDefaults; 2],
    ) -> Option<String> {
        if self.may_vary && self.schema == *current {
            return None;
        }
        let sides = [&current.command, &current.state].into_iter().zip(defaults);
        let path = sides.zip(&self.defaults).find_map(|((schema, new), old)| {
            old.recorded().find_map(|(owner, name, old)| {
                let is_changed = differs(schema, old?, new.of_field(owner, name)??);
                let path = field_path(owner, name);
                // An alias has the default of its field, which is the one to declare.
                let is_declared = current.may_lose.contains(&path)
                    || schema
                        .aliases(owner, name)
                        .any(|other| current.may_lose.contains(&field_path(owner, other)));
                (is_changed && !is_declared).then_some(path)
            })
        })?;
        Some(format!(
            "the default of `{path}` has changed, so stored data without that field would get \
             another value than before. Keep the previous default. To accept the change instead, \
             list \"{path}\" in `StateMachine::MAY_LOSE`"
        ))
    }

    /// Returns a state field that `current` adds, and that does not have its default in the
    /// MessagePack that `save` returns. `defaults` are those of `current`.
    pub(crate) fn filled_field(
        &self,
        current: &AppSchema,
        defaults: &FieldDefaults,
        save: impl FnOnce() -> Option<Vec<u8>>,
    ) -> Option<String> {
        let mut scan =
            NewFields { schema: &current.state, defaults: BTreeMap::new(), filled: None };
        for field in self.schema.state.missing_fields(&current.state) {
            // A renamed field has the old one's values, and a field that returns may have its own.
            let is_new = !current.state.has_alias(&field.owner, &field.name)
                && !self.schema.may_lose.contains(&field.path);
            if is_new && let Some(default) = defaults.of_field(&field.owner, &field.name) {
                scan.defaults.entry(field.path).or_default().push(default);
            }
        }
        if scan.defaults.is_empty() {
            return None;
        }

        let saved = save()?;
        let mut saved = &saved[..];
        let mut input = TokenReader::new(&mut saved);
        self.schema.state.copy_filtered(&mut input, io::sink(), &mut scan).ok()?;
        scan.filled
    }
}

/// Finds the first new field that has another value than its default.
struct NewFields<'a> {
    schema: &'a Schema,
    /// By path, which the instances of a generic type share. `None` is a default that is omitted.
    defaults: BTreeMap<String, Vec<Option<&'a [u8]>>>,
    filled: Option<String>,
}

impl FieldFilter for NewFields<'_> {
    fn selects(&self, path: &str) -> bool {
        self.defaults.contains_key(path)
    }

    fn on_value(&mut self, path: &str, value: &[u8]) -> io::Result<()> {
        // `Some(0)` is not `None`.
        let is_nil = |value: &[u8]| matches!(next_token(value), Some((Token::Nil, _)));
        let is_default = self.defaults.get(path).into_iter().flatten().flatten().any(|default| {
            is_nil(default) == is_nil(value) && !differs(self.schema, default, value)
        });
        if !is_default && self.filled.is_none() {
            self.filled = Some(path.to_owned());
        }
        Ok(())
    }
}
