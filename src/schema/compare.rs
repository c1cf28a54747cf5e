//! Compares a reader's schema with a writer's schema.
//!
//! A *coarse* schema comes from an older tracer that recorded less detail, so some checks skip it.
//!
//! The result is a [`Difference`] for each path at which a value may fail to decode or may change
//! silently. The comparison sees only types, so it is conservative: a narrower integer is reported
//! as incompatible even if every stored value would fit.

use std::collections::{BTreeMap, BTreeSet};

use super::{Field, Schema, Type, display_name, field_path, std_time};

/// Advice for data that fails to decode. It is conditional, because serde gives the cause only as text.
pub(crate) const MISSING_FIELD_ADVICE: &str = "If a missing field or parameter is new, add \
    `#[serde(default)]`. If it was renamed, add `#[serde(alias = \"..\")]`. If it moved, put it \
    back, because a default discards its data";

/// An incompatibility between two schemas, and where it occurs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The path of the nearest field or variant in the reader's schema, such as `Account.amount` or
    /// `Command::Pay`. Empty for the top-level value.
    #[doc(alias = "path")]
    pub place: String,
    /// The kind of incompatibility.
    #[doc(alias = "kind")]
    pub harm: Incompatibility,
    /// Whether the path is inside a table row.
    pub is_in_row: bool,
}

/// How a schema difference affects the values that are read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Incompatibility {
    /// Some values fail to decode, for the given reason.
    Unreadable(String),
    /// Some values change silently, for the given reason.
    Changed(String),
    /// The reader lacks this field of the writer, and so ignores it. Lists the fields that only the
    /// reader has, one of which may be a rename.
    Gone(Vec<String>),
    /// A table's key encoding has changed, or the type is no longer a table.
    Key,
    /// One of the two types is opaque to the tracer, so they could not be compared.
    Unseen,
    /// The writer lacks this field, and a [thorough](Schema::thorough) reader could not tell whether
    /// it has a default.
    Undecided,
}

impl Schema {
    /// Lists the incompatibilities when this schema reads values written with `writer`.
    pub fn differences(&self, writer: &Schema) -> Vec<Difference> {
        self.compare_with(writer).differences
    }

    /// Describes the fields that [`differences`](Self::differences) reports as `Gone`.
    pub(super) fn missing_fields(&self, writer: &Schema) -> Vec<MissingField> {
        self.compare_with(writer).missing_fields
    }

    /// Returns the paths of the fields that this schema requires and `writer` lacks.
    pub(super) fn unwritten_fields(&self, writer: &Schema) -> Vec<String> {
        self.compare_with(writer).unwritten_fields
    }

    /// Returns a function that gives this schema's paths for a field's path in `writer`. They differ
    /// if the field's type was renamed.
    pub(super) fn path_translation(&self, writer: &Schema) -> impl Fn(&str) -> Vec<String> + use<> {
        let pairs = self.compare_with(writer).visited;
        move |path| {
            let (owner, field) = path.split_once('.').unwrap_or_default();
            let pairs = pairs.iter().filter(|(_, written, _)| display_name(written) == owner);
            let paths = Vec::from_iter(pairs.map(|(name, ..)| field_path(name, field)));
            if paths.is_empty() { vec![path.to_owned()] } else { paths }
        }
    }

    fn compare_with<'a>(&'a self, writer: &'a Schema) -> SchemaComparison<'a> {
        let mut comparison = SchemaComparison {
            reader: self,
            writer,
            differences: Vec::new(),
            missing_fields: Vec::new(),
            unwritten_fields: Vec::new(),
            visited: BTreeSet::new(),
            is_in_row: false,
        };
        comparison.compare("", (&self.root, ""), (&writer.root, ""));
        comparison
    }
}

/// A field of the writer that the reader ignores.
pub(super) struct MissingField {
    /// The field's path, with the reader's name for its type.
    pub(super) path: String,
    /// The writer's name for that type.
    pub(super) owner: String,
    pub(super) name: String,
    pub(super) value_type: Type,
    /// The paths of the fields that only the reader has in that type.
    pub(super) added: Vec<String>,
}

impl MissingField {
    /// Returns the field's path, with the writer's name for its type.
    pub(super) fn written_path(&self) -> String {
        field_path(&self.owner, &self.name)
    }

    /// Whether `paths` has this field, under either name of its type.
    pub(super) fn is_in(&self, paths: &BTreeSet<String>) -> bool {
        paths.contains(&self.path) || paths.contains(&self.written_path())
    }
}

/// A type, and the name under which the schema records its fields or variants.
type NamedType<'a> = (&'a Type, &'a str);

/// The state of a recursive walk over two schemas.
struct SchemaComparison<'a> {
    reader: &'a Schema,
    writer: &'a Schema,
    differences: Vec<Difference>,
    missing_fields: Vec<MissingField>,
    unwritten_fields: Vec<String>,
    /// The reader's type name, the writer's type name and `is_in_row` for each comparison so far,
    /// so that recursive types terminate.
    visited: BTreeSet<(String, String, bool)>,
    /// Whether the walk is inside a row of a disk-backed `Table`.
    is_in_row: bool,
}

impl SchemaComparison<'_> {
    fn record(&mut self, path: &str, incompatibility: Incompatibility) {
        self.differences.push(Difference {
            place: path.to_owned(),
            harm: incompatibility,
            is_in_row: self.is_in_row,
        });
    }

    fn record_unreadable(&mut self, path: &str, reason: impl Into<String>) {
        self.record(path, Incompatibility::Unreadable(reason.into()));
    }

    fn compare_unnamed(&mut self, path: &str, reader: &Type, writer: &Type) {
        self.compare(path, (reader, ""), (writer, ""));
    }

    /// Resolves references to named types, and compares the definitions unless that was already
    /// done.
    fn compare(&mut self, path: &str, reader: NamedType<'_>, writer: NamedType<'_>) {
        let reader_schema = self.reader;
        let writer_schema = self.writer;
        let reader = reader_schema.resolve(reader.0, reader.1);
        let writer = writer_schema.resolve(writer.0, writer.1);

        let is_struct_or_enum =
            |side: NamedType<'_>| matches!(side.0, Type::Fields(_) | Type::Variants(_));
        if is_struct_or_enum(reader)
            && is_struct_or_enum(writer)
            && !self.visited.insert((reader.1.to_owned(), writer.1.to_owned(), self.is_in_row))
        {
            return;
        }

        // A coarse schema records `Page<A>` and `Page<B>` as one type. If the other schema has a
        // second instance, `Page#2`, it is unknown which one to compare.
        let is_conflated = |coarse: &Schema, fine: &Schema, name: &str| {
            coarse.is_coarse && fine.types.contains_key(&format!("{name}#2"))
        };
        if !is_conflated(writer_schema, reader_schema, writer.1)
            && !is_conflated(reader_schema, writer_schema, reader.1)
        {
            self.compare_resolved(path, reader, writer);
        }
    }

    /// Records the differences between two type definitions at `path`. `Type::Maybe` is an
    /// `Option`, and `Type::Plain` is a primitive.
    fn compare_resolved(
        &mut self,
        path: &str,
        (reader, reader_name): NamedType<'_>,
        (writer, writer_name): NamedType<'_>,
    ) {
        let is_precise = !self.reader.is_coarse && !self.writer.is_coarse;
        match (reader, writer) {
            (Type::Any, _) | (_, Type::Any) => self.record(path, Incompatibility::Unseen),
            // A map with opaque keys may be a struct with `#[serde(flatten)]`, so the two types may
            // be compatible even if they look different.
            (Type::Map(key, _), _) | (_, Type::Map(key, _)) if **key == Type::Any => {}
            (Type::Maybe(reader), Type::Maybe(writer)) => {
                self.compare_unnamed(path, reader, writer);
            }
            // The unit type ("nothing") is encoded as nil, which decodes as `None`.
            (Type::Maybe(_), Type::Plain(primitive)) if primitive == "nothing" => {}
            (Type::Maybe(reader), writer) => {
                self.compare(path, (reader, ""), (writer, writer_name));
            }
            (reader, Type::Maybe(writer)) => {
                self.record_unreadable(
                    path,
                    "the value may be `None` when it is written, but the field that reads it is \
                     not optional",
                );
                self.compare(path, (reader, reader_name), (writer, ""));
            }
            (Type::Set(reader), Type::List(writer)) if is_precise => {
                self.record(
                    path,
                    Incompatibility::Changed(
                        "reading a list as a set loses its order and duplicates".into(),
                    ),
                );
                self.compare_unnamed(path, reader, writer);
            }
            (Type::List(reader) | Type::Set(reader), Type::List(writer) | Type::Set(writer)) => {
                self.compare_unnamed(path, reader, writer);
            }
            (Type::List(reader), Type::Tuple(writers)) => {
                writers.iter().for_each(|writer| self.compare_unnamed(path, reader, writer));
            }
            (Type::Plain(bytes), Type::List(byte)) | (Type::List(byte), Type::Plain(bytes))
                if bytes == "bytes" && **byte == Type::Plain("u8".into()) => {}
            (Type::Tuple(readers), Type::Tuple(writers)) => {
                // The reader's tuple may be longer if its extra elements have defaults.
                let extra = readers.get(writers.len()..);
                if !extra.is_some_and(|extra| {
                    extra.iter().all(|part| matches!(part, Type::Defaulted(_)))
                }) {
                    self.record_unreadable(
                        path,
                        format!("found {} elements, expected {}", writers.len(), readers.len()),
                    );
                }
                readers
                    .iter()
                    .zip(writers)
                    .for_each(|(reader, writer)| self.compare_unnamed(path, reader, writer));
            }
            (
                Type::Table(key, row, stored_key),
                Type::Table(writer_key, writer_row, writer_stored_key),
            ) => {
                if !self.is_in_row && !self.has_same_key_encoding(stored_key, writer_stored_key, 0)
                {
                    self.record(path, Incompatibility::Key);
                }
                self.compare_unnamed(path, key, writer_key);
                let was_in_row = std::mem::replace(&mut self.is_in_row, true);
                self.compare_unnamed(path, row, writer_row);
                self.is_in_row = was_in_row;
            }
            (
                Type::Map(key, value) | Type::Table(key, value, _),
                Type::Map(writer_key, writer_value) | Type::Table(writer_key, writer_value, _),
            ) => {
                // A map cannot read the rows that a table left on disk.
                if matches!((reader, writer), (Type::Map(..), Type::Table(..)))
                    && !self.is_in_row
                    && is_precise
                {
                    self.record(path, Incompatibility::Key);
                }
                self.compare_unnamed(path, key, writer_key);
                self.compare_unnamed(path, value, writer_value);
            }
            (Type::Fields(readers), Type::Fields(writers))
                if std_time::are_counterparts(readers, writers) => {}
            (Type::Fields(readers), Type::Fields(writers)) => {
                self.compare_fields(readers, reader_name, writers, writer_name);
            }
            (Type::Fields(_), Type::Map(..)) => {
                self.record(
                    path,
                    Incompatibility::Changed(
                        "reading a map as a struct drops keys that do not match a field".into(),
                    ),
                );
            }
            (Type::Variants(readers), Type::Variants(writers)) => {
                self.compare_variants(readers, reader_name, writers, writer_name);
            }
            (Type::Tagged(tag, readers), Type::Tagged(writer_tag, writers))
                if tag == writer_tag =>
            {
                // `readers` is empty if the tracer could not list the reader's variants.
                for name in writers.difference(readers).filter(|_| !readers.is_empty()) {
                    self.record_unreadable(path, format!("unknown variant `{name}`"));
                }
                // The tracer cannot see the contents of a tagged enum's variants.
                self.record(path, Incompatibility::Unseen);
            }
            // A struct that has the tag as an ordinary field is encoded like a tagged enum, so the
            // two may be compatible.
            (Type::Tagged(..), Type::Fields(_)) | (Type::Fields(_), Type::Tagged(..)) => {
                self.record(path, Incompatibility::Unseen);
            }
            (Type::Plain(reader), Type::Plain(writer)) => {
                // A coarse schema does not record `NonZero`, so ignore it on both sides.
                let primitive = |name: &'_ str| {
                    if is_precise { name.to_owned() } else { name.replace("nonzero ", "") }
                };
                if let Some(harm) = compare_primitives(&primitive(reader), &primitive(writer)) {
                    self.record(path, harm);
                }
            }
            (Type::Plain(primitive), Type::Variants(variants)) if primitive == "text" => {
                if variants.values().any(|variant| *variant != Type::Plain("nothing".into())) {
                    self.record_unreadable(
                        path,
                        "an enum variant with data cannot be read as a string",
                    );
                }
            }
            (Type::Variants(_), Type::Plain(primitive)) if primitive == "text" => {
                self.record_unreadable(
                    path,
                    "the string might not be the name of an enum variant, in which case decoding \
                     fails",
                );
            }
            _ => self.record_unreadable(path, "incompatible types"),
        }
    }

    /// Checks that the reader knows every variant of the writer, and compares their contents.
    fn compare_variants(
        &mut self,
        reader_variants: &BTreeMap<String, Type>,
        reader_name: &str,
        writer_variants: &BTreeMap<String, Type>,
        writer_name: &str,
    ) {
        let has_catch_all =
            self.reader.name_indexes.get(reader_name).is_some_and(|names| names.accepts_unknown);

        for (name, writer) in writer_variants {
            let reader_variant = format!("{reader_name}::{name}");
            let writer_variant = format!("{writer_name}::{name}");
            let path = display_name(&reader_variant);
            match reader_variants.get(name) {
                Some(reader) => {
                    self.compare(&path, (reader, &reader_variant), (writer, &writer_variant));
                }
                // The reader knows this variant under another of its names.
                None if self
                    .writer
                    .aliases(writer_name, name)
                    .any(|other| reader_variants.contains_key(other)) => {}
                None if has_catch_all => self.record(
                    &path,
                    Incompatibility::Changed(
                        "this variant would be read as the `#[serde(other)]` variant".into(),
                    ),
                ),
                None => self.record_unreadable(&path, "unknown variant"),
            }
        }
    }

    /// Matches two structs' fields by name or alias, and compares their types. Also reports fields
    /// that the reader ignores, and required fields that the writer lacks.
    fn compare_fields(
        &mut self,
        reader_fields: &BTreeMap<String, Field>,
        reader_name: &str,
        writer_fields: &BTreeMap<String, Field>,
        writer_name: &str,
    ) {
        let mut matched = BTreeSet::new();
        let mut removed = Vec::new();
        let reader_schema = self.reader;
        let writer_schema = self.writer;

        for (name, writer) in writer_fields.iter().filter(|(_, field)| field.alias.is_none()) {
            // The tracer cannot always tell which of a field's names is the serialized one.
            let may_be_written =
                |other: &&str| writer_fields.get(*other).is_some_and(|field| field.alias.is_none());
            let mut names = writer_schema.aliases(writer_name, name).filter(may_be_written);
            let Some((name, reader)) = reader_fields
                .get_key_value(name)
                .or_else(|| names.find_map(|name| reader_fields.get_key_value(name)))
            else {
                removed.push(name);
                continue;
            };

            let canonical = reader.alias.as_ref().unwrap_or(name);
            matched.extend(reader_schema.aliases(reader_name, name).chain([canonical.as_str()]));
            self.compare_unnamed(
                &field_path(reader_name, canonical),
                &reader_fields.get(canonical).unwrap_or(reader).value_type,
                &writer.value_type,
            );
        }

        let added = reader_fields
            .iter()
            .filter(|(name, field)| field.alias.is_none() && !matched.contains(name.as_str()));
        let added: Vec<(&String, &Field)> = added.collect();

        let denies_unknown_fields =
            self.reader.name_indexes.get(reader_name).is_some_and(|names| !names.accepts_unknown);
        let added_paths =
            Vec::from_iter(added.iter().map(|(name, _)| field_path(reader_name, name)));
        for name in removed {
            self.missing_fields.push(MissingField {
                path: field_path(reader_name, name),
                owner: writer_name.to_owned(),
                name: name.clone(),
                value_type: writer_fields[name].value_type.clone(),
                added: added_paths.clone(),
            });
            self.record(&field_path(reader_name, name), Incompatibility::Gone(added_paths.clone()));
            if denies_unknown_fields {
                self.record_unreadable(
                    &field_path(reader_name, name),
                    "unknown field, rejected by `deny_unknown_fields`",
                );
            }
        }

        for (name, field) in added {
            let path = field_path(reader_name, name);
            if field.is_undecided {
                self.record(&path, Incompatibility::Undecided);
            } else if !field.optional {
                self.unwritten_fields.push(path.clone());
                self.record_unreadable(
                    &path,
                    format!("this field is missing and has no default. {MISSING_FIELD_ADVICE}"),
                );
            }
        }
    }

    /// Whether the reader encodes every key of the writer to the same bytes. The key encoding
    /// depends on positions and widths, not on names.
    fn has_same_key_encoding(&self, reader: &Type, writer: &Type, depth: usize) -> bool {
        let reader = self.reader.resolve(reader, "");
        let writer = self.writer.resolve(writer, "");
        self.has_same_key_encoding_resolved(reader, writer, depth)
    }

    /// Like `has_same_key_encoding`, for types whose references have been resolved.
    fn has_same_key_encoding_resolved(
        &self,
        reader: NamedType<'_>,
        writer: NamedType<'_>,
        depth: usize,
    ) -> bool {
        let same =
            |reader: &Type, writer: &Type| self.has_same_key_encoding(reader, writer, depth + 1);
        match (reader.0, writer.0) {
            // Stop here, so that a recursive key type terminates. Deeper parts are assumed equal.
            _ if depth > 8 => true,
            (Type::Any, _) | (_, Type::Any) => true,
            (Type::Plain(reader), Type::Plain(writer)) => {
                // A `NonZero` integer is encoded like the plain one.
                let without_nonzero = |name: &str| name.replace("nonzero ", "");
                without_nonzero(reader) == without_nonzero(writer)
            }
            (Type::Maybe(reader), Type::Maybe(writer))
            | (Type::List(reader) | Type::Set(reader), Type::List(writer) | Type::Set(writer)) => {
                same(reader, writer)
            }
            (Type::Map(key, value), Type::Map(writer_key, writer_value)) => {
                same(key, writer_key) && same(value, writer_value)
            }
            (reader_type, writer_type) => {
                let (Some(reader_parts), Some(writer_parts)) =
                    (self.reader.parts_in_order(reader), self.writer.parts_in_order(writer))
                else {
                    return false;
                };

                // An enum may gain variants at the end. A struct or tuple must keep its length.
                let is_len_compatible = match (reader_type, writer_type) {
                    (Type::Variants(_), Type::Variants(_)) => {
                        reader_parts.len() >= writer_parts.len()
                    }
                    (Type::Variants(_), _) | (_, Type::Variants(_)) => false,
                    _ => reader_parts.len() == writer_parts.len(),
                };

                is_len_compatible
                    && reader_parts.iter().zip(&writer_parts).all(
                        |((reader_name, reader_type), (writer_name, writer_type))| {
                            // A rename keeps the encoding, but a move to another position does not.
                            let has_moved = reader_name != writer_name
                                && !writer_name.is_empty()
                                && reader_parts.iter().any(|(name, _)| name == writer_name);
                            let reader_path = format!("{}::{reader_name}", reader.1);
                            let writer_path = format!("{}::{writer_name}", writer.1);
                            !has_moved
                                && self.has_same_key_encoding_resolved(
                                    self.reader.resolve(reader_type, &reader_path),
                                    self.writer.resolve(writer_type, &writer_path),
                                    depth + 1,
                                )
                        },
                    )
            }
        }
    }
}

impl Schema {
    /// Returns all names of the field or variant `name`, including its aliases.
    pub(super) fn aliases<'a>(
        &'a self,
        type_name: &str,
        name: &str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let indexes = self.name_indexes.get(type_name).map(|names| &names.indexes);
        let index = indexes.and_then(|indexes| indexes.get(name)).copied();
        indexes
            .into_iter()
            .flatten()
            .filter(move |(_, other)| Some(**other) == index)
            .map(|(name, _)| name.as_str())
    }

    /// Returns the elements, fields or variants in declaration order, with one name each.
    pub(super) fn parts_in_order<'a>(
        &'a self,
        (ty, type_name): (&'a Type, &str),
    ) -> Option<Vec<(&'a str, &'a Type)>> {
        let named: Vec<(&String, &Type)> = match ty {
            Type::Tuple(parts) => return Some(parts.iter().map(|part| ("", part)).collect()),
            Type::Fields(fields) => {
                fields.iter().map(|(name, field)| (name, &field.value_type)).collect()
            }
            Type::Variants(variants) => variants.iter().collect(),
            _ => return None,
        };
        let indexes = &self.name_indexes.get(type_name)?.indexes;
        let by_index: BTreeMap<_, _> = named
            .into_iter()
            .map(|(name, part)| (indexes.get(name), (name.as_str(), part)))
            .collect();
        Some(by_index.into_values().collect())
    }
}

/// An integer or floating-point type.
pub(crate) struct NumericType {
    /// The first letter of the type's name: `u`, `i` or `f`.
    pub(crate) kind: char,
    pub(crate) bits: u32,
    pub(crate) allows_zero: bool,
}

/// Parses a type name such as `f64` or `nonzero u8`.
pub(crate) fn parse_numeric_type(name: &str) -> Option<NumericType> {
    let (plain, allows_zero) = match name.split_once(' ') {
        Some(("nonzero", plain)) => (plain, false),
        _ => (name, true),
    };
    Some(NumericType {
        kind: plain.chars().next()?,
        bits: plain.get(1..)?.parse().ok()?,
        allows_zero,
    })
}

/// Checks whether the primitive type `reader` can represent every value of `writer`.
fn compare_primitives(reader: &str, writer: &str) -> Option<Incompatibility> {
    let reason = format!("not every `{writer}` fits into `{reader}`");
    let (Some(reader), Some(writer)) = (parse_numeric_type(reader), parse_numeric_type(writer))
    else {
        // A `char` ("letter") can be read as a string, and a string as bytes.
        let fits =
            reader == writer || [("text", "letter"), ("bytes", "text")].contains(&(reader, writer));
        return (!fits).then_some(Incompatibility::Unreadable(reason));
    };

    let fits = match (reader.kind, writer.kind) {
        ('f', 'f') => {
            return (reader.bits < writer.bits).then_some(Incompatibility::Changed(reason));
        }
        // MessagePack has no 128-bit integers. They are encoded as bytes, which no float can read.
        ('f', _) if writer.bits < 128 => {
            // A float represents integers of up to half its width exactly.
            return (reader.bits < 2 * writer.bits).then_some(Incompatibility::Changed(reason));
        }
        ('u', 'i') | (_, 'f') | ('f', _) => false,
        ('i', 'u') => reader.bits > writer.bits,
        _ => reader.bits >= writer.bits,
    };
    (!fits || writer.allows_zero && !reader.allows_zero)
        .then_some(Incompatibility::Unreadable(reason))
}
