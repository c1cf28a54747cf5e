//! The fields and variants observed while [hashing](super::hasher) a value.
//!
//! Application versions with different types hash equivalent states differently. Members exchange a
//! summary of their [`ObservedSchema`] to distinguish such a schema change from real divergence.
//!
//! Two values of one type must never appear to have different types merely because one lacks a
//! variant or has an empty collection. That would hide a nondeterministic state machine.

use std::collections::{BTreeMap, BTreeSet};

/// Packs two sorts of observation into one `u32`. A number below this one is the index of a field
/// or variant. Any other is a [`ValueKind`], encoded as `KIND_STRIDE * (depth + 1) + kind`, where
/// `depth` counts the collections between the field and the value.
const KIND_STRIDE: u32 = 1 << 24;

/// The number of collection nesting levels that are distinguished.
const DEPTH_MAX: u32 = 100;

/// A type name, variant name and field name. The last two may be empty.
type FieldKey = [&'static str; 3];

/// The indexes and value kinds observed for each field and variant in a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObservedSchema {
    /// See [`KIND_STRIDE`] for the meaning of the numbers.
    observations: BTreeMap<FieldKey, BTreeSet<u32>>,
    current: ValueScope,
}

/// The value that is currently being serialized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ValueScope {
    /// The nearest enclosing field.
    key: FieldKey,
    /// The number of collections between that field and the value.
    depth: u32,
    /// The first kind seen in this value, ignoring `Option` wrappers.
    kind: Option<ValueKind>,
}

/// An [`ObservedSchema`] in the form that is sent to other members.
pub(crate) type SchemaSummary = BTreeMap<String, BTreeSet<u32>>;

/// Returns the first path that both summaries contain with conflicting types.
pub(crate) fn first_conflict<'a>(one: &'a SchemaSummary, other: &SchemaSummary) -> Option<&'a str> {
    let differs = |(name, ours): &(&String, &BTreeSet<u32>)| {
        other.get(*name).is_some_and(|theirs| observations_conflict(ours, theirs))
    };
    one.iter().find(differs).map(|(name, _)| name.as_str())
}

/// Whether two members' observations of one field imply that it has different types.
fn observations_conflict(ours: &BTreeSet<u32>, theirs: &BTreeSet<u32>) -> bool {
    // A conflict needs an observation unique to each side. A superset may just mean more data.
    theirs.difference(ours).any(|their_observation| {
        ours.difference(theirs).any(|our_observation| {
            match (our_observation / KIND_STRIDE, their_observation / KIND_STRIDE) {
                // Both are indexes, so a field or variant has moved, or the field count has
                // changed.
                (0, 0) => true,
                // A dynamically typed field may hold a number on one member and a string on
                // another. Only the following pairs of kinds imply a different type.
                (our_depth, their_depth) if our_depth == their_depth => {
                    let kinds = [our_observation % KIND_STRIDE, their_observation % KIND_STRIDE];
                    let is_pair = |one: ValueKind, other: ValueKind| {
                        let pair = [one as u32, other as u32];
                        kinds == pair || kinds == [pair[1], pair[0]]
                    };
                    is_pair(ValueKind::Int, ValueKind::Int128)
                        || is_pair(ValueKind::Text, ValueKind::Variant)
                        || is_pair(ValueKind::List, ValueKind::UnorderedList)
                }
                _ => false,
            }
        })
    })
}

impl ObservedSchema {
    /// Records the kind of the current value.
    pub(super) fn record_kind(&mut self, kind: ValueKind) {
        if !matches!(kind, ValueKind::Some | ValueKind::None | ValueKind::Skipped) {
            self.current.kind.get_or_insert(kind);
        }
    }

    /// Records the index of a field or variant within its type. With an empty `name`, `index` is
    /// the variant's index or the number of fields.
    pub(super) fn record_index(
        &mut self,
        [type_name, variant]: [&'static str; 2],
        name: &'static str,
        index: u32,
    ) {
        self.observations.entry([type_name, variant, name]).or_default().insert(index);
    }

    /// Enters a field, or an element if `field` is `None`. Pass the result to
    /// [`leave`](Self::leave).
    pub(super) fn enter(&mut self, field: Option<FieldKey>) -> ValueScope {
        let ValueScope { key, depth, .. } = self.current;
        let (key, depth) = field.map_or((key, DEPTH_MAX.min(depth + 1)), |field| (field, 0));
        std::mem::replace(&mut self.current, ValueScope { key, depth, kind: None })
    }

    /// Records the kind of the value that has just ended, and returns to the `parent` scope.
    pub(super) fn leave(&mut self, parent: ValueScope) {
        let ValueScope { key, depth, kind: first_kind } =
            std::mem::replace(&mut self.current, parent);
        let observation = first_kind.map(|kind| KIND_STRIDE * (depth + 1) + kind as u32);
        self.observations.entry(key).or_default().extend(observation);
    }

    pub(crate) fn summary(&self) -> SchemaSummary {
        self.observations
            .iter()
            .map(|(key, observations)| (key.join("."), observations.clone()))
            .collect()
    }
}

/// A type tag that separates values with equal bits. The discriminants are hashed, so do not
/// reorder the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    Bool,
    Int,
    Float,
    Text,
    Bytes,
    None,
    Some,
    Unit,
    Variant,
    List,
    Map,
    /// A field omitted by `skip_serializing_if`.
    Skipped,
    /// A struct or tuple, whose element order is always significant.
    Fields,
    /// A 128-bit integer. Used only in the observed schema.
    Int128,
    /// A list whose order is ignored. Used only in the observed schema.
    UnorderedList,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;

    use super::*;
    use crate::encoding::payload::hasher::observe_schema;

    fn summary<T: Serialize>(value: &T) -> SchemaSummary {
        observe_schema(value).unwrap().summary()
    }

    /// Defines one version of `Shop` per module, so that all versions have the same type name.
    macro_rules! shop {
        ($release:ident { $($field:ident: $type:ty),* }) => {
            mod $release {
                #[derive(serde::Serialize, Default)]
                pub(super) struct Shop { $(pub(super) $field: $type),* }
            }
        };
    }
    shop!(first { paid: u64, notes: Vec<String> });
    shop!(grown { paid: u64, notes: Vec<String>, total: u64 });
    shop!(moved { notes: Vec<String>, paid: u64 });
    shop!(wider { paid: u128, notes: Vec<String> });

    #[test]
    fn detects_added_moved_and_widened_fields() {
        let first = summary(&first::Shop::default());
        for other in [
            summary(&grown::Shop::default()),
            summary(&moved::Shop::default()),
            summary(&wider::Shop::default()),
        ] {
            assert!(first_conflict(&first, &other).is_some(), "{other:?}");
            assert!(first_conflict(&other, &first).is_some(), "{other:?}");
        }
    }

    /// Elements have no field names, so they are tracked by nesting depth.
    #[test]
    fn detects_changed_element_types() {
        let (narrow, wide) =
            (BTreeMap::from([("a", vec![1_u64])]), BTreeMap::from([("a", vec![1_u128])]));
        assert!(first_conflict(&summary(&narrow), &summary(&wide)).is_some());
        #[derive(Serialize)]
        enum Color {
            Red,
        }
        assert!(first_conflict(&summary(&["red"]), &summary(&[Color::Red])).is_some());
    }

    /// Sorted sets and hash sets have the same declared schema, but hash differently.
    #[test]
    fn detects_changed_kind_of_set() {
        let sorted = BTreeSet::from([1_u8]);
        let hashed = imbl::HashSet::<u8>::unit(1);
        assert!(first_conflict(&summary(&sorted), &summary(&hashed)).is_some());
        assert!(first_conflict(&serde_value(&hashed), &serde_value(&sorted)).is_some());
        let empty = imbl::HashSet::<u8>::new();
        assert_eq!(first_conflict(&serde_value(&hashed), &serde_value(&empty)), None);
    }

    /// The kind of a dynamically typed value depends on the data.
    #[test]
    fn dynamic_value_kind_is_not_a_schema_change() {
        let values = [serde_value(&1_u8), serde_value(&"one"), serde_value(&[1.5])];
        for one in &values {
            for other in &values {
                assert_eq!(first_conflict(one, other), None);
            }
        }
    }

    fn serde_value<T: Serialize>(value: &T) -> SchemaSummary {
        #[derive(Serialize)]
        struct Row<'a, T> {
            value: &'a T,
        }
        summary(&Row { value })
    }

    /// A nondeterministic state machine must not be mistaken for an upgraded one.
    #[test]
    fn different_data_is_not_a_schema_change() {
        #[derive(Serialize)]
        enum State {
            Open(Option<u8>),
            Paid { by: BTreeMap<u8, Vec<Option<first::Shop>>> },
        }
        let shops = |count: usize| (0..count).map(|n| (n % 2 == 0).then(first::Shop::default));
        let paid = |count| State::Paid { by: [(7, shops(count).collect())].into() };
        let states = [State::Open(None), State::Open(Some(1)), paid(0), paid(1), paid(2)];
        for one in &states {
            for other in &states {
                assert_eq!(first_conflict(&summary(one), &summary(other)), None);
            }
        }
        assert_eq!(first_conflict(&summary(&states), &summary(&[&states[0]])), None);
    }
}
