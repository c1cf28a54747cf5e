//! Per-field hashes, used to identify the field in which two values differ.
//!
//! The [hashing serializer](super::hasher) adds up the hashes of all occurrences of each named
//! field. The result is small regardless of the value's size, so two large states can be compared
//! without holding both in memory.

use std::fmt::Display;

use serde::ser::{self, Error};

/// The dotted path and summed hash of each field.
pub(crate) type FieldPaths = Vec<(String, u64)>;

/// The hash of a value, and a summed hash for each field path in it.
#[derive(Debug, Default)]
pub(crate) struct FieldHashes {
    pub(crate) hash: u64,
    /// The value's number of elements, if it is a collection.
    pub(super) length: u64,
    /// The value's approximate size in memory, without the rows of its tables.
    pub(crate) bytes: u64,
    bytes_max: Option<u64>,
    /// Whether the value contains a hash set outside its tables.
    pub(crate) has_hash_set: bool,
    pub(crate) has_table: bool,
    /// The fields in order of first occurrence.
    fields: Vec<FieldHash>,
    /// The index of the field being serialized.
    current_index: Option<usize>,
    /// Where to start searching for the next field, since fields usually repeat in order.
    search_hint: usize,
}

/// The combined hash of all occurrences of one field path.
#[derive(Debug)]
struct FieldHash {
    name: &'static str,
    /// The index of the enclosing field in `FieldHashes::fields`, or `None` at the top level.
    parent_index: Option<usize>,
    sum: u64,
    /// The total number of elements, if the field is a collection.
    length: u64,
}

impl FieldHashes {
    pub(super) fn with_limit(bytes_max: Option<u64>) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Records the size of what has been hashed so far. Fails if that exceeds the limit.
    pub(super) fn set_size(&mut self, bytes: u64) -> Result<(), DigestError> {
        self.bytes = bytes;
        if self.bytes_max.is_some_and(|bytes_max| bytes > bytes_max) {
            return Err(DigestError::custom("the value exceeds the size limit"));
        }
        Ok(())
    }

    pub(super) fn with_hash(self, hash: u64) -> Self {
        Self { hash, ..self }
    }

    /// Enters a field and returns the index to pass to [`leave`](Self::leave).
    pub(super) fn enter(&mut self, name: &'static str) -> usize {
        let count = self.fields.len();
        let parent = self.current_index;
        let existing_index =
            (0..count).map(|step| (self.search_hint + step) % count).find(|index| {
                self.fields[*index].parent_index == parent && self.fields[*index].name == name
            });

        let index = existing_index.unwrap_or(count);
        if index == count {
            self.fields.push(FieldHash { name, parent_index: parent, sum: 0, length: 0 });
        }
        self.current_index = Some(index);
        self.search_hint = index + 1;
        index
    }

    /// Leaves the field at `index`, and adds this occurrence's hash and length to the field's sums.
    pub(super) fn leave(&mut self, index: usize, hash: u64, length: u64) {
        let field = &mut self.fields[index];
        field.sum = field.sum.wrapping_add(hash);
        field.length += length;
        self.current_index = field.parent_index;
    }

    /// Returns the path of the first differing field, an empty path if the difference is outside
    /// any named field, or `None` if the values are equal.
    pub(crate) fn difference(&self, other: &FieldHashes) -> Option<String> {
        (self.hash != other.hash).then(|| differing_field(&self.paths(), &other.paths()))
    }

    /// Returns the length of the value and of every field by path. It is meaningful only for those
    /// that are collections.
    pub(crate) fn lengths(&self) -> impl Iterator<Item = (String, u64)> {
        let fields = self.paths().into_iter().zip(&self.fields);
        fields.map(|((path, _), field)| (path, field.length)).chain([(String::new(), self.length)])
    }

    /// Returns the dotted path and summed hash of every field.
    pub(crate) fn paths(&self) -> FieldPaths {
        let mut paths: Vec<(String, u64)> = Vec::new();
        for FieldHash { name, parent_index: parent, sum, .. } in &self.fields {
            let path = match parent.and_then(|parent_position| paths.get(parent_position)) {
                Some((parent_path, _)) => format!("{parent_path}.{name}"),
                None => (*name).to_owned(),
            };
            paths.push((path, *sum));
        }
        paths
    }
}

/// Returns the path of the first differing field, or an empty path if no named field differs.
pub(crate) fn differing_field(left: &[(String, u64)], right: &[(String, u64)]) -> String {
    let left_only = left.iter().filter(|field| !right.contains(field));
    let right_only = right.iter().filter(|field| !left.contains(field));
    let changed: Vec<&String> = left_only.chain(right_only).map(|(path, _)| path).collect();
    // A change also alters every enclosing field, so report the innermost one.
    let is_innermost =
        |path: &&&String| !changed.iter().any(|other| other.starts_with(&format!("{path}.")));
    changed.iter().find(is_innermost).map(ToString::to_string).unwrap_or_default()
}

/// Returns a phrase that locates a problem, to append to a sentence. Empty if `path` is empty.
pub(crate) fn in_field(path: &str) -> String {
    if path.is_empty() { String::new() } else { format!(" in the field `{path}`") }
}

/// An error while hashing a value.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DigestError(pub(super) String);

impl ser::Error for DigestError {
    fn custom<T: Display>(reason: T) -> Self {
        Self(reason.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use crate::encoding::payload::hasher::field_hashes;

    fn difference<T: Serialize>(one: &T, other: &T) -> Option<String> {
        field_hashes(one, usize::MAX).unwrap().difference(&field_hashes(other, usize::MAX).unwrap())
    }

    #[test]
    fn reports_innermost_differing_field() {
        #[derive(Serialize)]
        enum Command {
            Pay { to: u64, memo: Option<Option<u8>> },
        }
        let pay = |to, memo| vec![Command::Pay { to: 1, memo: None }, Command::Pay { to, memo }];
        assert_eq!(difference(&pay(1, Some(None)), &pay(1, None)).unwrap(), "memo");
        assert_eq!(difference(&pay(2, None), &pay(1, None)).unwrap(), "to");
        assert_eq!(difference(&pay(1, None), &pay(1, None)), None);

        #[derive(Serialize)]
        struct Shop {
            open: bool,
            order: Order,
            last: u8,
        }
        #[derive(Serialize)]
        struct Order {
            item: u8,
        }
        let shop = |item| Shop { open: true, order: Order { item }, last: 3 };
        assert_eq!(difference(&shop(1), &shop(2)).unwrap(), "order.item");
        assert_eq!(difference(&[1], &[2]).unwrap(), "");
    }
}
