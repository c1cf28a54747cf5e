//! A value of any type as a tree, to find where two states differ.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use sixbells::__encoding::{Token, next_token, to_msgpack};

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
