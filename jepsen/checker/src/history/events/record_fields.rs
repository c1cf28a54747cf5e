//! Looks up the fields of a record by name, ignoring case, `_` and `-`.
//!
//! Interpreting a record takes dozens of lookups, nearly all for names that it lacks. A Bloom filter
//! answers those without comparing any names.

use std::ops::Deref;

use smol_str::SmolStr;

use super::parsed_event::Fields;
use super::value::Value;

/// The fields of a record that have not been interpreted yet.
#[derive(Debug)]
pub(super) struct RecordFields {
    fields: Fields,
    /// Has the [`filter_bit`] of every field.
    filter: u64,
}

impl RecordFields {
    pub(super) fn new(fields: Fields) -> Self {
        let mut filter = 0;
        for (name, _) in &fields {
            filter |= filter_bit(normalize(name).next(), normalize(name).count());
        }
        Self { fields, filter }
    }

    /// Adds a field, whose name must be normalized.
    pub(super) fn push(&mut self, name: &'static str, value: Value) {
        self.filter |= filter_bit(name.bytes().next(), name.len());
        self.fields.push((SmolStr::new_static(name), value));
    }

    /// Returns the field that matches the earliest of the normalized `names`.
    #[inline]
    pub(super) fn get(&self, names: &[&str]) -> Option<&Value> {
        Some(&self.fields[self.index(names)?].1)
    }

    #[inline]
    pub(super) fn remove(&mut self, names: &[&str]) -> Option<Value> {
        Some(self.fields.remove(self.index(names)?).1)
    }

    /// Removes a field, treating nil as absent.
    #[inline]
    pub(super) fn take(&mut self, names: &[&str]) -> Option<Value> {
        self.remove(names).filter(|value| *value != Value::Nil)
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&(SmolStr, Value)) -> bool) {
        self.fields.retain(keep);
    }

    /// Returns the remaining fields without spare capacity, because they are kept for every record.
    pub(super) fn into_remaining(mut self) -> Fields {
        self.fields.shrink_to_fit();
        self.fields
    }

    #[inline]
    fn index(&self, names: &[&str]) -> Option<usize> {
        for name in names {
            if self.filter & filter_bit(name.bytes().next(), name.len()) != 0
                && let Some(index) = field_index(&self.fields, &[name])
            {
                return Some(index);
            }
        }
        None
    }
}

impl Deref for RecordFields {
    type Target = Fields;

    fn deref(&self) -> &Fields {
        &self.fields
    }
}

/// Hashes a normalized name, given its first byte and its length.
#[inline]
fn filter_bit(first: Option<u8>, len: usize) -> u64 {
    1 << ((usize::from(first.unwrap_or(0)) + 11 * len) % 64)
}

fn normalize(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| !matches!(byte, b'_' | b'-')).map(|byte| byte.to_ascii_lowercase())
}

/// Compares a field name with the normalized name `wanted`.
pub(crate) fn matches_name(name: &str, wanted: &str) -> bool {
    name.len() >= wanted.len() && normalize(name).eq(wanted.bytes())
}

/// Returns the index of the field that matches the earliest entry of `names`.
pub(super) fn field_index(fields: &Fields, names: &[&str]) -> Option<usize> {
    names.iter().find_map(|wanted| fields.iter().position(|(name, _)| matches_name(name, wanted)))
}
