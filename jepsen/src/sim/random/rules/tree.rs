//! A value of any type as a tree, to find where two states differ.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use sixbells::__encoding::{Token, next_token, skip_value, to_msgpack};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tree {
    Nil,
    Bool(bool),
    Int(i128),
    /// The bits of an `f64`.
    Float(u64),
    /// A string, or the name of a field or variant.
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Tree>),
    Map(BTreeMap<Tree, Tree>),
}

/// An innermost part in which two trees differ. `None` stands for a missing entry of a map.
pub(super) struct Difference<'a> {
    /// The keys and list indexes that lead to the part.
    pub(super) path: Vec<Tree>,
    pub(super) old: Option<&'a Tree>,
    pub(super) new: Option<&'a Tree>,
}

impl Tree {
    /// Returns `None` if the value cannot be serialized.
    pub(super) fn of(value: &impl Serialize) -> Option<Self> {
        Self::parse(&to_msgpack(value)?)
    }

    pub(super) fn parse(mut msgpack: &[u8]) -> Option<Self> {
        Self::read(&mut msgpack)
    }

    /// Parses two values, without most of the parts that are the same in both. The trees have the
    /// same [differences](Self::differences) as the full ones, and cost far less for a large state.
    pub(super) fn parse_changes(old: &[u8], new: &[u8]) -> Option<(Self, Self)> {
        match (next_token(old)?, next_token(new)?) {
            ((Token::Map(length), old_rest), (Token::Map(other), new_rest)) if length == other => {
                if let Some(maps) = Self::changed_entries(old_rest, new_rest) {
                    return Some(maps);
                }
            }
            ((Token::List(length), old), (Token::List(other), new)) if length == other => {
                return Self::changed_items(old, new);
            }
            _ => {}
        }
        Some((Self::parse(old)?, Self::parse(new)?))
    }

    /// Omits the equal entries of two maps. Returns `None` if their keys differ.
    fn changed_entries(mut old: &[u8], mut new: &[u8]) -> Option<(Self, Self)> {
        let mut old_entries = BTreeMap::new();
        let mut new_entries = BTreeMap::new();
        while old != new {
            let key = take_value(&mut old)?;
            if key != take_value(&mut new)? {
                return None;
            }

            let old_value = take_value(&mut old)?;
            let new_value = take_value(&mut new)?;
            if old_value != new_value {
                let (old_part, new_part) = Self::parse_changes(old_value, new_value)?;
                old_entries.insert(Self::parse(key)?, old_part);
                new_entries.insert(Self::parse(key)?, new_part);
            }
        }
        Some((Self::Map(old_entries), Self::Map(new_entries)))
    }

    /// Blanks the equal items of two lists, and omits those after the last difference.
    fn changed_items(mut old: &[u8], mut new: &[u8]) -> Option<(Self, Self)> {
        let mut old_items = Vec::new();
        let mut new_items = Vec::new();
        while old != new {
            let old_item = take_value(&mut old)?;
            let new_item = take_value(&mut new)?;
            let is_same = old_item == new_item;
            old_items.push(if is_same { Self::Nil } else { Self::parse(old_item)? });
            new_items.push(if is_same { Self::Nil } else { Self::parse(new_item)? });
        }
        Some((Self::List(old_items), Self::List(new_items)))
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        let (token, rest) = next_token(input)?;
        *input = rest;
        Some(match token {
            Token::Nil => Self::Nil,
            Token::Bool(value) => Self::Bool(value),
            Token::Int(number) => Self::Int(number),
            Token::Float(number) => Self::Float(number.to_bits()),
            Token::Text(text) => Self::Text(String::from_utf8_lossy(text).into()),
            Token::Bytes(bytes) => Self::Bytes(bytes.into()),
            Token::List(length) => {
                Self::List((0..length).map(|_| Self::read(input)).collect::<Option<_>>()?)
            }
            Token::Map(length) => {
                let entries = (0..length).map(|_| Some((Self::read(input)?, Self::read(input)?)));
                Self::Map(entries.collect::<Option<_>>()?)
            }
        })
    }

    /// Counts the values in the tree. Unlike the encoded size, this does not grow with a counter.
    pub(super) fn value_count(&self) -> usize {
        match self {
            Self::List(items) => 1 + items.iter().map(Self::value_count).sum::<usize>(),
            Self::Map(entries) => 1 + entries.values().map(Self::value_count).sum::<usize>(),
            _ => 1,
        }
    }

    /// Returns the part at `path`.
    pub(super) fn get(&self, path: &[Self]) -> Option<&Self> {
        path.iter().try_fold(self, |tree, key| match (tree, key) {
            (Self::Map(map), key) => map.get(key),
            (Self::List(items), Self::Int(index)) => items.get(usize::try_from(*index).ok()?),
            _ => None,
        })
    }

    pub(super) fn differences<'a>(&'a self, new: &'a Self) -> Vec<Difference<'a>> {
        let mut found = Vec::new();
        compare(Some(self), Some(new), &mut Vec::new(), &mut found);
        found
    }
}

/// Splits the first value, with all of its parts, off `input`.
fn take_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let rest = skip_value(input)?;
    input.split_off(..input.len() - rest.len())
}

fn compare<'a>(
    old: Option<&'a Tree>,
    new: Option<&'a Tree>,
    path: &mut Vec<Tree>,
    found: &mut Vec<Difference<'a>>,
) {
    match (old, new) {
        _ if old == new => {}
        (Some(Tree::Map(old)), Some(Tree::Map(new))) => {
            for key in old.keys().chain(new.keys().filter(|key| !old.contains_key(key))) {
                path.push(key.clone());
                compare(old.get(key), new.get(key), path, found);
                path.pop();
            }
        }
        (Some(Tree::List(old)), Some(Tree::List(new)))
            if old.len() == new.len() && !is_permutation(old, new) =>
        {
            for (index, (old, new)) in (0..).zip(old.iter().zip(new)) {
                path.push(Tree::Int(index));
                compare(Some(old), Some(new), path, found);
                path.pop();
            }
        }
        _ => found.push(Difference { path: path.clone(), old, new }),
    }
}

fn is_permutation(one: &[Tree], other: &[Tree]) -> bool {
    let mut one: Vec<_> = one.iter().collect();
    let mut other: Vec<_> = other.iter().collect();
    one.sort();
    other.sort();
    one == other
}

impl Difference<'_> {
    /// Whether only the order of a list differs. For a hash set, that means nothing.
    pub(super) fn is_reordering(&self) -> bool {
        matches!((self.old, self.new), (Some(Tree::List(old)), Some(Tree::List(new))) if is_permutation(old, new))
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("None"),
            Self::Bool(value) => value.fmt(f),
            Self::Int(number) => number.fmt(f),
            Self::Float(bits) => f64::from_bits(*bits).fmt(f),
            Self::Text(text) => text.fmt(f),
            Self::Bytes(bytes) => bytes.fmt(f),
            Self::List(items) => items.fmt(f),
            Self::Map(map) => map.fmt(f),
        }
    }
}
