//! Compares two schemas by position, as bincode reads them.
//!
//! Bincode stores neither names nor types, so any other layout decodes to wrong values. A rename
//! changes nothing, and an unknown variant at the end of an enum fails to decode.

use std::collections::BTreeSet;

use super::{Schema, Type, display_name, field_path, std_time};

impl Schema {
    /// Returns why this schema must not read the bincode that `writer` has written.
    pub(crate) fn layout_rejection(&self, writer: &Schema) -> Option<String> {
        if self == writer || self.is_coarse || writer.is_coarse {
            return None;
        }
        let mut walk = Walk { reader: self, writer, visited: BTreeSet::new() };
        let path = walk.compare("", (&self.root, ""), (&writer.root, "")).err()?;
        let subject = if path.is_empty() { "a type".to_owned() } else { format!("`{path}`") };
        Some(format!(
            "{subject} has another layout than in the stored data. The cluster uses bincode, which \
             would read wrong values. Keep the order, number and types of all fields, and add \
             variants only at the end; see docs/reference.md#clusters-that-use-bincode"
        ))
    }
}

struct Walk<'a> {
    reader: &'a Schema,
    writer: &'a Schema,
    /// The pairs of named types that were compared, so that recursive types terminate.
    visited: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Walk<'a> {
    /// Fails with the path of the first difference. Each type comes with the name of its owner.
    fn compare(
        &mut self,
        path: &str,
        (reader, reader_name): (&'a Type, &str),
        (writer, writer_name): (&'a Type, &str),
    ) -> Result<(), String> {
        if let (Type::Named(reader), Type::Named(writer)) = (reader, writer)
            && !self.visited.insert((reader.as_str(), writer.as_str()))
        {
            return Ok(());
        }
        let (reader_schema, writer_schema) = (self.reader, self.writer);
        let (reader, reader_name) = reader_schema.resolve(reader, reader_name);
        let (writer, writer_name) = writer_schema.resolve(writer, writer_name);

        match (reader, writer) {
            (Type::Any | Type::Tagged(..), _) | (_, Type::Any | Type::Tagged(..)) => Ok(()),
            (Type::Plain(reader), Type::Plain(writer))
                if reader.replace("nonzero ", "") == writer.replace("nonzero ", "") =>
            {
                Ok(())
            }
            (Type::Plain(bytes), Type::List(byte)) | (Type::List(byte), Type::Plain(bytes))
                if bytes == "bytes" && **byte == Type::Plain("u8".into()) =>
            {
                Ok(())
            }
            (Type::Maybe(reader), Type::Maybe(writer))
            | (Type::List(reader), Type::List(writer) | Type::Set(writer))
            | (Type::Set(reader), Type::Set(writer)) => {
                self.compare(path, (&**reader, ""), (&**writer, ""))
            }
            (
                Type::Map(key, value) | Type::Table(key, value, _),
                Type::Map(writer_key, writer_value) | Type::Table(writer_key, writer_value, _),
            ) => {
                self.compare(path, (&**key, ""), (&**writer_key, ""))?;
                self.compare(path, (&**value, ""), (&**writer_value, ""))
            }
            (Type::Fields(readers), Type::Fields(writers))
                if std_time::are_counterparts(readers, writers) =>
            {
                Ok(())
            }
            (Type::Variants(_), Type::Variants(_))
            | (Type::Fields(_) | Type::Tuple(_), Type::Fields(_) | Type::Tuple(_)) => {
                self.compare_parts(path, (reader, reader_name), (writer, writer_name))
            }
            _ => Err(path.to_owned()),
        }
    }

    /// Compares the variants of two enums, or the parts of two structs or tuples.
    fn compare_parts(
        &mut self,
        path: &str,
        reader: (&'a Type, &str),
        writer: (&'a Type, &str),
    ) -> Result<(), String> {
        let (reader_schema, writer_schema) = (self.reader, self.writer);
        let (Some(readers), Some(writers)) =
            (reader_schema.parts_in_order(reader), writer_schema.parts_in_order(writer))
        else {
            return Ok(());
        };
        let is_enum = matches!(reader.0, Type::Variants(_));
        let own_path = if reader.1.is_empty() { path.to_owned() } else { display_name(reader.1) };
        if !is_enum && readers.len() != writers.len() {
            return Err(own_path);
        }

        let has = |parts: &[(&str, &Type)], name: &str| {
            !name.is_empty() && parts.iter().any(|(other, _)| *other == name)
        };
        for (&(name, part), &(writer_name, writer_part)) in readers.iter().zip(&writers) {
            if name != writer_name && (has(&readers, writer_name) || has(&writers, name)) {
                return Err(own_path);
            }
            if is_enum {
                let owner = format!("{}::{name}", reader.1);
                let writer_owner = format!("{}::{writer_name}", writer.1);
                self.compare(&display_name(&owner), (part, &owner), (writer_part, &writer_owner))?;
            } else {
                let path =
                    if name.is_empty() { own_path.clone() } else { field_path(reader.1, name) };
                self.compare(&path, (part, ""), (writer_part, ""))?;
            }
        }
        Ok(())
    }
}
