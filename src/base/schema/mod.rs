//! What the user's types consist of, and what one program makes of another one's data.
//!
//! Owns [`Schema`]. It is public for the test kit, and not part of the API.
//!
//! | file | says |
//! |---|---|
//! | `trace`, `probe` | what a type consists of |
//! | `compare` | how two schemas differ |
//! | `rules` | which of those differences refuse stored data |
//! | `value` | which parts of one command or query a schema would ignore |
//! | `program`, `memory` | the schemas of one program, and what a node remembers of earlier ones |
//!
//! Invariant: what a type does not show is [`Type::Any`], and never a reason to refuse anything.
//!
//! Does not: touch a disk or a network. Nor does it judge bincode, which has no names.

mod compare;
pub(crate) mod memory;
mod probe;
pub(crate) mod program;
mod rules;
#[cfg(test)]
mod tests;
mod trace;
pub(crate) mod value;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(crate) use self::probe::TABLE;
pub use self::{
    compare::{Difference, Harm},
    trace::samples,
};

/// What a type consists of, as far as that counts when it is read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Type {
    /// It does not show what it is, and is not compared.
    #[default]
    Any,
    /// `u64`, `nonzero u64`, `text` and the like.
    Plain(String),
    /// A struct or an enum, which the schema has under this name.
    Named(String),
    /// An `Option`.
    Maybe(Box<Type>),
    /// A `Vec` or the like.
    List(Box<Type>),
    /// A list that keeps neither order nor duplicates.
    Set(Box<Type>),
    /// A tuple or an array.
    Tuple(Vec<Type>),
    /// An element at the end of a tuple that may be missing.
    Defaulted(Box<Type>),
    /// Keys and values.
    Map(Box<Type>, Box<Type>),
    /// The keys and rows of a `Table`, and the keys as they are stored. An address is no text there.
    Table(Box<Type>, Box<Type>, Box<Type>),
    /// A struct, or a variant with named fields.
    Fields(BTreeMap<String, Field>),
    /// An enum.
    Variants(BTreeMap<String, Type>),
    /// An enum with `#[serde(tag)]`: that field, and the names of the variants.
    Tagged(String, BTreeSet<String>),
}

/// A field of a struct, or another name of one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Field {
    holds: Type,
    /// Whether it may be missing, or that is not known.
    #[serde(default)]
    optional: bool,
    /// The field that this is another name of. It is read and not written.
    #[serde(default)]
    alias: Option<String>,
}

/// What else is known of the names in a struct or an enum.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Names {
    /// The place of each field or variant. Aliases share one.
    places: BTreeMap<String, u64>,
    /// Whether another name is accepted: in a struct without `deny_unknown_fields`, and in an enum with `other`.
    takes_others: bool,
}

/// A type, with all that it holds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Schema {
    root: Type,
    /// Structs and enums by their names. The second one of a name, such as `Page<B>` after `Page<A>`, is `Page#2`.
    types: BTreeMap<String, Type>,
    /// By the name of a type, or by `Type::Variant`.
    names: BTreeMap<String, Names>,
    /// Whether an earlier tracer made it, which knew neither sets nor `NonZero`.
    #[serde(default)]
    is_coarse: bool,
}

impl Schema {
    /// A schema from a file that an earlier test kit wrote.
    pub fn coarse(root: Type, types: BTreeMap<String, Type>) -> Self {
        Self { root, types, names: BTreeMap::new(), is_coarse: true }
    }

    /// The type behind a name, and that name. Other types keep `owner`.
    fn resolve<'a>(&'a self, of: &'a Type, owner: &'a str) -> (&'a Type, &'a str) {
        match of {
            Type::Named(name) => (self.types.get(name).unwrap_or(&Type::Any), name),
            Type::Defaulted(inner) => self.resolve(inner, owner),
            other => (other, owner),
        }
    }

    /// The places whose types do not show what they are.
    pub fn unseen(&self) -> BTreeSet<String> {
        let differences = self.differences(self).into_iter();
        differences.filter(|found| found.harm == Harm::Unseen).map(|found| found.place).collect()
    }
}

/// How people name a field: `Account.amount`, or `Command::Pay.amount`.
fn place_of(owner: &str, field: &str) -> String {
    format!("{}.{field}", shown(owner))
}

/// A type's name without the number that tells it from others of that name.
fn shown(owner: &str) -> String {
    match owner.split_once('#') {
        Some((name, rest)) => {
            format!("{name}{}", rest.trim_start_matches(|c: char| c.is_ascii_digit()))
        }
        None => owner.to_owned(),
    }
}
