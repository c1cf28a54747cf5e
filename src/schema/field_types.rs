//! Fingerprints the type of each field of a state, to tell which fields two builds can compare.
//!
//! A field's [hash](crate::encoding::payload::field_hashes) depends on its type as well as on its
//! values. Two builds can compare it only if they give the field the same fingerprint. That covers
//! the field's type, with the order of its fields and variants, and the collections on the way to
//! the field. It ignores the names of types, and the other fields of the enclosing structs.

use std::collections::{BTreeMap, BTreeSet};

use super::{Schema, Type, app_schema::fingerprint};

/// Limits the fields that are listed, because a recursive type has infinitely many. An omitted
/// field is still compared as part of the field that contains it.
const FIELDS_MAX: usize = 1_024;
const DEPTH_MAX: usize = 8;

/// What two builds need to know about a field in order to compare it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FieldType {
    pub(crate) fingerprint: u64,
    /// For a collection, a fingerprint that ignores the type of its elements. Builds that agree on
    /// it can compare the collection's length.
    pub(crate) collection: Option<u64>,
    /// Whether the field is a struct, so that its own fields make up all of it.
    pub(crate) is_struct: bool,
}

/// One place where a field occurs. Several variants or tuple elements may share a field name.
struct Occurrence<'a> {
    /// The collections, variants and tuple elements between the root and the field.
    route: String,
    ty: &'a Type,
}

/// The occurrences of each field, by name or by dotted path.
type Occurrences<'a> = BTreeMap<String, Vec<Occurrence<'a>>>;

/// A type's structure, written out as text.
#[derive(Default)]
struct Outline<'a> {
    text: String,
    /// The structs and enums that have been written out, each with a number to refer to it by.
    numbers: BTreeMap<&'a str, usize>,
    is_opaque: bool,
}

impl Schema {
    /// Returns each field's type by dotted path. The root's path is empty.
    ///
    /// Nothing shows whether an opaque type has changed, except that a change needs a new
    /// `app_version`. The fingerprint of a field that contains one therefore includes that version.
    pub(crate) fn field_types(&self, app_version: u32) -> BTreeMap<String, FieldType> {
        let mut types = BTreeMap::new();
        let root = Occurrence { route: String::new(), ty: &self.root };
        let mut level = Occurrences::from([(String::new(), vec![root])]);

        for _ in 0..DEPTH_MAX {
            let mut next_level = Occurrences::new();
            for (path, occurrences) in level {
                let collection = self.collection_fingerprint(&occurrences);
                let is_struct = occurrences
                    .iter()
                    .all(|at| matches!(self.resolve(at.ty, "").0, Type::Fields(_)));
                let mut outline = Outline::default();
                let mut fields = Occurrences::new();
                for Occurrence { route, ty } in occurrences {
                    outline.text += &route;
                    self.outline(ty, "", &mut outline);
                    self.find_fields(ty, "", &route, &mut BTreeSet::new(), &mut fields);
                }

                let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
                next_level
                    .extend(fields.into_iter().map(|(name, at)| (prefix.clone() + &name, at)));
                let version = outline.is_opaque.then_some(app_version);
                let fingerprint = fingerprint(&(outline.text, version));
                types.insert(path, FieldType { fingerprint, collection, is_struct });
            }

            if types.len() + next_level.values().map(Vec::len).sum::<usize>() > FIELDS_MAX {
                break;
            }
            level = next_level;
        }
        types
    }

    /// Returns [`FieldType::collection`].
    fn collection_fingerprint(&self, occurrences: &[Occurrence<'_>]) -> Option<u64> {
        let mut text = String::new();
        for Occurrence { route, ty } in occurrences {
            text += route;
            text += match self.resolve(ty, "").0 {
                // This may be a struct with `flatten`, whose length is its number of fields.
                Type::Map(key, _) if **key == Type::Any => return None,
                Type::Map(..) | Type::Table(..) => "map",
                Type::List(_) => "list",
                Type::Set(_) => "set",
                _ => return None,
            };
        }
        Some(fingerprint(&text))
    }

    /// Appends the structure of `ty`, which is the definition of `owner` if it has named parts.
    fn outline<'a>(&'a self, ty: &'a Type, owner: &str, out: &mut Outline<'a>) {
        if let Type::Named(name) = ty {
            let next_number = out.numbers.len();
            let number = *out.numbers.entry(name).or_insert(next_number);
            if number != next_number {
                out.text += &format!("#{number}");
                return;
            }
        }

        let (ty, owner) = self.resolve(ty, owner);
        out.is_opaque |= matches!(ty, Type::Any | Type::Tagged(..));
        out.text += kind_name(ty);
        out.text.push('(');
        for (name, part) in parts(ty) {
            out.text += &format!("{name}@{:?}:", self.declaration_index(owner, name));
            self.outline(part, &format!("{owner}::{name}"), out);
        }
        out.text.push(')');
    }

    /// Adds the outermost named fields in `ty` to `found`. As in the hashes, the content of a
    /// newtype variant is a field, and the rows of a table have none.
    fn find_fields<'a>(
        &'a self,
        ty: &'a Type,
        owner: &str,
        route: &str,
        visited: &mut BTreeSet<&'a str>,
        found: &mut Occurrences<'a>,
    ) {
        if matches!(ty, Type::Named(name) if !visited.insert(name)) {
            return;
        }

        let (ty, owner) = self.resolve(ty, owner);
        for (nth, (name, part)) in parts(ty).into_iter().enumerate() {
            let (step, is_field) = match (ty, part) {
                (Type::Table(..), _) => return,
                (Type::Fields(_), _) => (String::new(), true),
                // The schema does not tell which of a variant's names is serialized.
                (Type::Variants(_), _) if self.has_alias(owner, name) => continue,
                (Type::Variants(_), Type::Fields(_) | Type::Tuple(_)) => (name.to_owned(), false),
                (Type::Variants(_), _) => (name.to_owned(), true),
                _ => (nth.to_string(), false),
            };
            let route = format!("{route}/{}{step}", kind_name(ty));
            if is_field {
                found.entry(name.to_owned()).or_default().push(Occurrence { route, ty: part });
            } else {
                self.find_fields(part, &format!("{owner}::{name}"), &route, visited, found);
            }
        }
    }

    fn declaration_index(&self, owner: &str, name: &str) -> Option<u64> {
        self.name_indexes.get(owner)?.indexes.get(name).copied()
    }

    pub(super) fn has_alias(&self, owner: &str, name: &str) -> bool {
        let Some(names) = self.name_indexes.get(owner) else { return false };
        let index = names.indexes.get(name);
        names.indexes.values().filter(|other| Some(*other) == index).count() > 1
    }
}

fn kind_name(ty: &Type) -> &str {
    match ty {
        Type::Plain(name) => name,
        Type::FormattedText(_) => "text",
        Type::Maybe(_) => "option",
        Type::List(_) => "list",
        Type::Set(_) => "set",
        Type::Tuple(_) => "tuple",
        Type::Map(..) => "map",
        Type::Table(..) => "table",
        Type::Fields(_) => "struct",
        Type::Variants(_) => "enum",
        Type::Any | Type::Tagged(..) | Type::Named(_) | Type::Defaulted(_) => "opaque",
    }
}

/// Returns the types directly inside `ty`, each with its field or variant name, if it has one.
pub(super) fn parts(ty: &Type) -> Vec<(&str, &Type)> {
    match ty {
        Type::Maybe(inner) | Type::List(inner) | Type::Set(inner) => vec![("", inner)],
        Type::Map(key, value) | Type::Table(key, value, _) => vec![("", key), ("", value)],
        Type::Tuple(elements) => elements.iter().map(|element| ("", element)).collect(),
        Type::Fields(fields) => {
            let serialized = fields.iter().filter(|(_, field)| field.alias.is_none());
            serialized.map(|(name, field)| (name.as_str(), &field.value_type)).collect()
        }
        Type::Variants(variants) => variants.iter().map(|(name, ty)| (name.as_str(), ty)).collect(),
        Type::Any
        | Type::Plain(_)
        | Type::FormattedText(_)
        | Type::Tagged(..)
        | Type::Named(_)
        | Type::Defaulted(_) => Vec::new(),
    }
}

#[cfg(test)]
#[expect(dead_code, reason = "the types are only traced")]
mod tests {
    use serde::{Deserialize, Serialize, de::DeserializeOwned};

    use super::*;

    /// Returns the paths that two consecutive application versions can compare.
    fn comparable<Old: DeserializeOwned, New: DeserializeOwned>() -> Vec<String> {
        let new = Schema::of::<New>().field_types(2);
        let old = Schema::of::<Old>().field_types(1).into_iter();
        old.filter(|(path, ty)| new.get(path) == Some(ty)).map(|(path, _)| path).collect()
    }

    #[derive(Deserialize)]
    struct Shop<Orders> {
        orders: Orders,
        total: u64,
    }

    #[derive(Clone, Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    struct Order {
        item: u32,
        price: u64,
    }

    #[test]
    fn renamed_type_is_compared_but_reordered_struct_only_by_its_fields() {
        #[derive(Deserialize)]
        struct Renamed {
            item: u32,
            #[serde(alias = "cost")]
            price: u64,
        }
        #[derive(Deserialize)]
        struct Reordered {
            price: u64,
            item: u32,
        }

        let all = ["", "orders", "orders.item", "orders.price", "total"];
        assert_eq!(comparable::<Shop<Vec<Order>>, Shop<Vec<Renamed>>>(), all);
        assert_eq!(comparable::<Shop<Vec<Order>>, Shop<Vec<Reordered>>>(), all[2..]);
    }

    #[test]
    fn fields_in_another_kind_of_collection_are_not_compared() {
        assert_eq!(comparable::<Shop<Vec<Order>>, Shop<BTreeSet<Order>>>(), ["total"]);
        assert_eq!(
            comparable::<Shop<BTreeMap<u8, Order>>, Shop<crate::Table<u8, Order>>>(),
            ["total"]
        );
    }

    #[test]
    fn variants_are_compared_by_their_content_after_one_is_inserted() {
        #[derive(Deserialize)]
        enum Old {
            Sold(u64),
            Held { until: u64 },
            Both(Box<Old>, Box<Old>),
        }
        #[derive(Deserialize)]
        enum New {
            Blocked,
            Sold(u64),
            Held { until: u64 },
            Both(Box<New>, Box<New>),
        }

        assert_eq!(comparable::<Old, New>(), ["Sold", "until"]);
    }

    #[test]
    fn opaque_type_is_compared_only_within_one_application_version() {
        type Opaque = Shop<serde_json::Value>;
        assert_eq!(comparable::<Opaque, Opaque>(), ["total"]);
        assert!(Schema::of::<Opaque>().field_types(1).contains_key("orders"));
    }
}
