//! Which fields and variants the types in a value have: two programs whose types differ say the same thing otherwise.
//!
//! Owns [`Shape`], which members send each other, and the rule that tells other types from another value.
//!
//! Invariant: two values of the same types never count as of [other types](Shape::differs) because one of them lacks something.
//!
//! Does not: walk over the value; [`walk`](super::walk) does.

use std::collections::{BTreeMap, BTreeSet};

use super::walk::Sort;

/// What is noted of a field or variant: its place, and behind this number what was in it. That of its elements has twice this number, and
/// so on.
const CONTENT: u32 = 1 << 24;

/// Levels of elements that are told apart.
const LEVELS_MAX: u32 = 100;

/// A type, a variant of it or nothing, and a field of that or nothing.
type Key = [&'static str; 3];

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shape {
    known: BTreeMap<Key, BTreeSet<u32>>,
    here: Value,
}

/// The value that the walk is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Value {
    key: Key,
    level: u32,
    /// What it began with.
    first: Option<Sort>,
}

/// A [`Shape`] in the form that is sent to other members.
pub(crate) type Outline = BTreeMap<String, BTreeSet<u32>>;

/// The types of two programs, if they differ in something that both have: the first such place.
pub(crate) fn difference<'a>(one: &'a Outline, other: &Outline) -> Option<&'a str> {
    let differs = |(name, own): &(&String, &BTreeSet<u32>)| {
        other.get(*name).is_some_and(|theirs| are_of_two_types(own, theirs))
    };
    one.iter().find(differs).map(|(name, _)| name.as_str())
}

fn are_of_two_types(own: &BTreeSet<u32>, theirs: &BTreeSet<u32>) -> bool {
    // Each has seen something that the other has not. If only one has, its state may hold more.
    theirs.difference(own).any(|known| {
        own.difference(theirs).any(|mine| match (mine / CONTENT, known / CONTENT) {
            (0, 0) => true,
            // One field may hold a number here and a text there. But no program writes one number in two widths.
            (level, same) if level == same => {
                let sorts = [mine % CONTENT, known % CONTENT];
                let is = |one: Sort, other: Sort| {
                    let pair = [one as u32, other as u32];
                    sorts == pair || sorts == [pair[1], pair[0]]
                };
                is(Sort::Int, Sort::Wide) || is(Sort::Text, Sort::Variant)
            }
            _ => false,
        })
    })
}

impl Shape {
    /// Something of this sort.
    pub(super) fn sees(&mut self, sort: Sort) {
        if !matches!(sort, Sort::Some | Sort::None | Sort::Skipped) {
            self.here.first.get_or_insert(sort);
        }
    }

    /// A type has a field or variant at this place.
    pub(super) fn has(&mut self, [owner, variant]: [&'static str; 2], name: &'static str, at: u32) {
        self.known.entry([owner, variant, name]).or_default().insert(at);
    }

    /// A field begins, or an element. What is returned goes to [`leave`](Self::leave).
    pub(super) fn enter(&mut self, field: Option<Key>) -> Value {
        let Value { key, level, .. } = self.here;
        let (key, level) = field.map_or((key, LEVELS_MAX.min(level + 1)), |field| (field, 0));
        std::mem::replace(&mut self.here, Value { key, level, first: None })
    }

    pub(super) fn leave(&mut self, around: Value) {
        let Value { key, level, first } = std::mem::replace(&mut self.here, around);
        let seen = first.map(|sort| CONTENT * (level + 1) + sort as u32);
        self.known.entry(key).or_default().extend(seen);
    }

    pub(crate) fn outline(&self) -> Outline {
        self.known.iter().map(|(key, known)| (key.join("."), known.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;

    use super::*;
    use crate::base::payload::walk::shape;

    fn outline<T: Serialize>(value: &T) -> Outline {
        shape(value).unwrap().outline()
    }

    /// What a type is called does not tell two releases of it apart.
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
    fn a_field_that_is_new_moved_or_wider_makes_another_type() {
        let first = outline(&first::Shop::default());
        for other in [
            outline(&grown::Shop::default()),
            outline(&moved::Shop::default()),
            outline(&wider::Shop::default()),
        ] {
            assert!(difference(&first, &other).is_some(), "{other:?}");
            assert!(difference(&other, &first).is_some(), "{other:?}");
        }
    }

    /// The members of the map have no names of their own.
    #[test]
    fn a_number_that_is_wider_within_a_list_or_map_makes_another_type() {
        let (narrow, wide) =
            (BTreeMap::from([("a", vec![1_u64])]), BTreeMap::from([("a", vec![1_u128])]));
        assert!(difference(&outline(&narrow), &outline(&wide)).is_some());
        #[derive(Serialize)]
        enum Color {
            Red,
        }
        assert!(difference(&outline(&["red"]), &outline(&[Color::Red])).is_some());
    }

    /// What a value is may depend on what was written.
    #[test]
    fn another_sort_of_value_is_no_other_type() {
        let values = [serde_value(&1_u8), serde_value(&"one"), serde_value(&[1.5])];
        for one in &values {
            for other in &values {
                assert_eq!(difference(one, other), None);
            }
        }
    }

    fn serde_value<T: Serialize>(value: &T) -> Outline {
        #[derive(Serialize)]
        struct Row<'a, T> {
            value: &'a T,
        }
        outline(&Row { value })
    }

    /// A machine that is not deterministic must not pass for an upgraded one.
    #[test]
    fn another_value_is_no_other_type() {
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
                assert_eq!(difference(&outline(one), &outline(other)), None);
            }
        }
        assert_eq!(difference(&outline(&states), &outline(&[&states[0]])), None);
    }
}
