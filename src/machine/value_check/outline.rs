//! Finds where and how a value differs from its decoded copy.
//!
//! An [`Outline`] is the tree of a value's fields and variants, with a hash at each node. Unlike
//! the encoded bytes, it tells a struct from a map, and a skipped field from an undeclared one.
//! It is slow to build, so it is used only for values that are known to differ.

use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Serialize, ser};

use crate::encoding::payload::{
    field_hashes::DigestError,
    hasher::{ListOrder, digest},
};

/// A difference between a value and its copy, with the dotted path of the field.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    /// The copy is a struct with other fields, and holds no value that the original lacks. This is
    /// what happens if an earlier variant of an `untagged` enum fits.
    Variant(String),
    Value(String),
}

/// Hashes a value as the state hash does, ignoring the order of maps and hash sets.
pub(super) fn hash<T: Serialize + ?Sized>(value: &T) -> u64 {
    digest(value, ListOrder::IgnoredInSets, usize::MAX).unwrap_or_default()
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    Struct(&'static str),
    /// A variant of the enum with this name. Its content is the only field.
    Enum(&'static str),
    #[default]
    Other,
}

/// A node in the tree of a value. As a serializer, it records the node's children.
#[derive(Default)]
pub(super) struct Outline {
    kind: Kind,
    hash: u64,
    fields: BTreeMap<String, Outline>,
    /// The elements or map values that contain a struct or an enum. Each has the hash of its key,
    /// which is 0 in a list.
    elements: Vec<(u64, Outline)>,
    /// The hash of the key whose value comes next.
    pending_key: u64,
}

impl Outline {
    pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Self {
        let mut outline = Self { hash: hash(value), ..Self::default() };
        // After an error, the partial outline still locates a change approximately.
        let _ = value.serialize(&mut outline);
        outline
    }

    /// Returns the innermost differences from `copy`.
    pub(super) fn changes(&self, copy: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        self.compare(copy, &mut Vec::new(), &mut changes);
        changes.sort();
        changes.dedup();
        changes
    }

    fn compare<'a>(&'a self, copy: &Self, path: &mut Vec<&'a str>, changes: &mut Vec<Change>) {
        if self.hash == copy.hash {
            return;
        }
        if let Some(change) = self.struct_change(copy, path) {
            return changes.push(change);
        }

        let count_before = changes.len();
        for (name, field) in &self.fields {
            path.push(name);
            match copy.fields.get(name) {
                Some(other) => field.compare(other, path, changes),
                None => changes.push(Change::Value(path.join("."))),
            }
            path.pop();
        }
        if self.elements.len() == copy.elements.len() {
            let others = copy.elements_not_in(self);
            for (element, other) in self.elements_not_in(copy).into_iter().zip(others) {
                element.compare(other, path, changes);
            }
        }

        if changes.len() == count_before {
            changes.push(Change::Value(path.join(".")));
        }
    }

    /// Returns a change if the two nodes are different structs or tagged variants, whose fields
    /// cannot be compared one by one.
    fn struct_change(&self, copy: &Self, path: &[&str]) -> Option<Change> {
        let (Kind::Struct(name), Kind::Struct(_)) = (self.kind, copy.kind) else { return None };
        let mut changed = self.fields.iter().filter_map(|(field_name, field)| {
            (copy.fields.get(field_name)?.hash != field.hash).then_some(field)
        });

        if self.fields.keys().eq(copy.fields.keys()) {
            // With `tag` and `content`, serde writes a struct whose tag is an enum of the same name.
            let has_other_tag = changed.any(|field| field.kind == Kind::Enum(name));
            return has_other_tag.then(|| Change::Value(path.join(".")));
        }

        // A value in a field that the original lacks may come from a deliberate conversion.
        let absent = [hash(&None::<()>), Self::default().hash];
        let has_new_value = copy.fields.iter().any(|(field_name, field)| {
            !self.fields.contains_key(field_name) && !absent.contains(&field.hash)
        });
        if has_new_value || changed.next().is_some() {
            return Some(Change::Value(path.join(".")));
        }
        Some(Change::Variant(path.join(".")))
    }

    /// Returns the elements that have no equal counterpart in `other`, sorted by key.
    fn elements_not_in(&self, other: &Self) -> Vec<&Self> {
        // The index keeps equal elements apart, so that each is matched once.
        let indexed = other.elements.iter().enumerate();
        let mut available: BTreeSet<_> =
            indexed.map(|(index, (key, element))| (*key, element.hash, index)).collect();

        let mut unmatched = Vec::new();
        for (key, element) in &self.elements {
            let equal = (*key, element.hash, 0)..=(*key, element.hash, usize::MAX);
            match available.range(equal).next().copied() {
                Some(found) => drop(available.remove(&found)),
                None => unmatched.push((*key, element)),
            }
        }
        unmatched.sort_by_key(|(key, _)| *key);
        unmatched.into_iter().map(|(_, element)| element).collect()
    }

    fn add_field(&mut self, name: &str, field: Self) -> Result<(), DigestError> {
        self.fields.insert(name.to_owned(), field);
        Ok(())
    }

    fn add_element(&mut self, element: Self) -> Result<(), DigestError> {
        let is_scalar =
            element.kind == Kind::Other && element.fields.is_empty() && element.elements.is_empty();
        if !is_scalar {
            self.elements.push((self.pending_key, element));
        }
        Ok(())
    }

    /// Makes this node an enum, and returns the node for its variant's content.
    fn enter_variant(&mut self, name: &'static str, variant: &str) -> &mut Self {
        self.kind = Kind::Enum(name);
        self.fields.entry(variant.to_owned()).or_insert(Self { hash: self.hash, ..Self::default() })
    }
}

/// Implements the `Serializer` methods for values without children.
macro_rules! ignore_scalars {
    ($($method:ident($($type:ty)?))*) => {$(
        fn $method(self $(, _: $type)?) -> Result<(), DigestError> {
            Ok(())
        }
    )*};
}

type Name = &'static str;

impl ser::Serializer for &mut Outline {
    type Ok = ();
    type Error = DigestError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore_scalars! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_f32(f32) serialize_f64(f64)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), DigestError> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: Name,
        value: &T,
    ) -> Result<(), DigestError> {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, name: Name, _: u32, _: Name) -> Result<(), DigestError> {
        self.kind = Kind::Enum(name);
        Ok(())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), DigestError> {
        value.serialize(self.enter_variant(name, variant))
    }

    fn serialize_tuple_variant(
        self,
        name: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, DigestError> {
        Ok(self.enter_variant(name, variant))
    }

    fn serialize_struct_variant(
        self,
        name: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Self, DigestError> {
        Ok(self.enter_variant(name, variant))
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Self, DigestError> {
        self.kind = Kind::Struct(name);
        Ok(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, DigestError> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, DigestError> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self, DigestError> {
        Ok(self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, DigestError> {
        Ok(self)
    }
}

/// Implements serde's traits for compound values with unnamed elements.
macro_rules! impl_unnamed_elements {
    ($($trait:ident, $method:ident;)*) => {$(
        impl ser::$trait for &mut Outline {
            type Ok = ();
            type Error = DigestError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
                self.add_element(Outline::of(value))
            }

            fn end(self) -> Result<(), DigestError> {
                Ok(())
            }
        }
    )*};
}

impl_unnamed_elements! {
    SerializeSeq, serialize_element;
    SerializeTuple, serialize_element;
    SerializeTupleStruct, serialize_field;
    SerializeTupleVariant, serialize_field;
}

/// Implements serde's traits for compound values with named fields.
macro_rules! impl_named_fields {
    ($($trait:ident)*) => {$(
        impl ser::$trait for &mut Outline {
            type Ok = ();
            type Error = DigestError;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: Name,
                value: &T,
            ) -> Result<(), DigestError> {
                self.add_field(name, Outline::of(value))
            }

            fn skip_field(&mut self, name: Name) -> Result<(), DigestError> {
                self.add_field(name, Outline::default())
            }

            fn end(self) -> Result<(), DigestError> {
                Ok(())
            }
        }
    )*};
}

impl_named_fields! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for &mut Outline {
    type Ok = ();
    type Error = DigestError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), DigestError> {
        self.pending_key = hash(key);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
        self.add_element(Outline::of(value))
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), DigestError> {
        // A struct with `flatten` is written as a map. Only its field names have the type `str`,
        // because a real map owns its keys.
        if type_name::<K>() == type_name::<str>()
            && let Ok(serde_json::Value::String(name)) = serde_json::to_value(key)
        {
            return self.add_field(&name, Outline::of(value));
        }
        self.serialize_key(key)?;
        self.serialize_value(value)
    }

    fn end(self) -> Result<(), DigestError> {
        Ok(())
    }
}
