//! Takes the values of chosen fields out of a saved state, which may be larger than memory.
//!
//! The state has already been decoded with the schema's type, so its nesting is bounded and its
//! values fit the schema.

use std::{collections::BTreeMap, io};

use super::{Field, Schema, Type, defaults::DEFAULT_BYTES_MAX, field_path};
use crate::encoding::payload::{Token, token_reader::TokenReader};

/// The MessagePack of `"?": nil`, an entry that no struct reads. A removed entry needs a
/// placeholder, because the struct's length has already been written.
const PLACEHOLDER_ENTRY: &[u8] = b"\xa1?\xc0";

/// Chooses the fields to take out, and receives their values.
pub(crate) trait FieldFilter {
    /// Whether to take out the field at `path`, which the schema lacks.
    fn selects(&self, path: &str) -> bool;

    /// Receives a value that was taken out, cut short if it is too long to be a recorded default.
    /// An error ends the copy.
    fn on_value(&mut self, path: &str, value: &[u8]) -> io::Result<()>;
}

impl Schema {
    /// Copies one value to `out`, except for the fields that `filter` selects.
    pub(crate) fn copy_filtered(
        &self,
        input: &mut TokenReader<'_>,
        out: impl io::Write,
        filter: &mut dyn FieldFilter,
    ) -> io::Result<()> {
        let mut copy = FilteredCopy {
            schema: self,
            input,
            out,
            filter,
            selected: Vec::new(),
            taken_value: Vec::new(),
        };
        copy.copy_value(&self.root, Owner::default())
    }
}

/// The struct, or the enum and variant, to which a field belongs.
#[derive(Clone, Copy, Default, PartialEq)]
struct Owner<'a> {
    type_name: &'a str,
    variant: Option<&'a str>,
}

impl Owner<'_> {
    fn path_of(self, field: &str) -> String {
        match self.variant {
            None => field_path(self.type_name, field),
            Some(variant) => field_path(&format!("{}::{variant}", self.type_name), field),
        }
    }
}

/// A field that the filter has selected.
struct SelectedField<'a> {
    owner: Owner<'a>,
    encoded_name: Box<[u8]>,
    path: String,
}

struct FilteredCopy<'a, 'input, W> {
    schema: &'a Schema,
    input: &'a mut TokenReader<'input>,
    out: W,
    filter: &'a mut dyn FieldFilter,
    /// The fields selected so far. They recur in every row, and a path is slow to build.
    selected: Vec<SelectedField<'a>>,
    /// The first tokens of the last value that was taken out.
    taken_value: Vec<u8>,
}

impl<'a, W: io::Write> FilteredCopy<'a, '_, W> {
    fn copy_value(&mut self, ty: &'a Type, owner: Owner<'a>) -> io::Result<()> {
        let header = self.copy_token(|token| match token {
            Token::List(len) => Token::List(len),
            Token::Map(len) => Token::Map(len),
            _ => Token::Nil,
        })?;
        if header.item_count() == 0 { Ok(()) } else { self.copy_items(header, ty, owner) }
    }

    /// Copies the items that follow the `header` of a list or map.
    fn copy_items(&mut self, header: Token<'_>, ty: &'a Type, owner: Owner<'a>) -> io::Result<()> {
        match (ty, header) {
            (Type::Named(type_name), _) => {
                let named = self.schema.types.get(type_name).unwrap_or(&Type::Any);
                self.copy_items(header, named, Owner { type_name, variant: None })
            }
            (Type::Maybe(inner) | Type::Defaulted(inner), _) => {
                self.copy_items(header, inner, owner)
            }
            (Type::List(item) | Type::Set(item), Token::List(len)) => {
                (0..len).try_for_each(|_| self.copy_value(item, owner))
            }
            (Type::Tuple(parts), Token::List(len)) if len <= parts.len() => {
                parts[..len].iter().try_for_each(|part| self.copy_value(part, owner))
            }
            (Type::Map(key, value) | Type::Table(key, value, _), Token::Map(len)) => {
                for _ in 0..len {
                    self.copy_value(key, owner)?;
                    self.copy_value(value, owner)?;
                }
                Ok(())
            }
            (Type::Fields(fields), Token::Map(len)) => {
                (0..len).try_for_each(|_| self.copy_field(fields, owner))
            }
            (Type::Variants(variants), Token::Map(1)) => {
                match self.copy_token(|name| variants.get_key_value(name_of(name)))? {
                    Some((variant, content)) => {
                        self.copy_value(content, Owner { variant: Some(variant), ..owner })
                    }
                    None => self.copy_unchanged(1),
                }
            }
            _ => self.copy_unchanged(header.item_count()),
        }
    }

    /// Copies one entry of a struct, or takes it out.
    fn copy_field(
        &mut self,
        fields: &'a BTreeMap<String, Field>,
        owner: Owner<'a>,
    ) -> io::Result<()> {
        let entry = self.input.next_raw(|name, bytes| {
            let is_this =
                |field: &SelectedField<'_>| *field.encoded_name == *bytes && field.owner == owner;
            if let Some(index) = self.selected.iter().position(is_this) {
                return Ok(Entry::Selected(index));
            }

            let field = fields.get(name_of(name));
            if field.is_none() {
                let path = owner.path_of(name_of(name));
                if self.filter.selects(&path) {
                    self.selected.push(SelectedField { owner, encoded_name: bytes.into(), path });
                    return Ok(Entry::Selected(self.selected.len() - 1));
                }
            }
            let value_type = field.map_or(&Type::Any, |field| &field.value_type);
            self.out.write_all(bytes).map(|()| Entry::Kept(value_type))
        })??;

        match entry {
            Entry::Kept(value_type) => self.copy_value(value_type, owner),
            Entry::Selected(index) => {
                self.out.write_all(PLACEHOLDER_ENTRY)?;
                self.take_value()?;
                self.filter.on_value(&self.selected[index].path, &self.taken_value)
            }
        }
    }

    /// Consumes a value, and leaves its first tokens in `taken_value`.
    fn take_value(&mut self) -> io::Result<()> {
        let value = &mut self.taken_value;
        value.clear();

        let mut remaining = 1_usize;
        while remaining > 0 && value.len() <= DEFAULT_BYTES_MAX {
            let item_count = self.input.next_raw(|token, bytes| {
                value.extend_from_slice(bytes);
                token.item_count()
            })?;
            remaining = (remaining - 1).saturating_add(item_count);
        }
        self.input.skip_values(remaining)
    }

    fn copy_unchanged(&mut self, mut count: usize) -> io::Result<()> {
        while count > 0 {
            count = (count - 1).saturating_add(self.copy_token(|token| token.item_count())?);
        }
        Ok(())
    }

    fn copy_token<T>(&mut self, inspect: impl FnOnce(Token<'_>) -> T) -> io::Result<T> {
        self.input.next_raw(|token, bytes| self.out.write_all(bytes).map(|()| inspect(token)))?
    }
}

/// What becomes of an entry of a struct.
enum Entry<'a> {
    /// It is copied, and its value has this type.
    Kept(&'a Type),
    /// It is taken out, and has this index among the selected fields.
    Selected(usize),
}

/// Returns the name of a field or variant, or an empty string if `token` is no name.
fn name_of(token: Token<'_>) -> &str {
    match token {
        Token::Text(name) => std::str::from_utf8(name).unwrap_or_default(),
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::encoding::payload::{self, Encoding};

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename = "Row")]
    struct Narrow {
        price: u8,
    }

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename = "Row")]
    struct Wide {
        #[serde(default)]
        notes: Vec<u8>,
        price: u8,
        #[serde(default)]
        tip: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Order<Row> {
        Empty,
        Single(Row),
        Nested { rows: Option<Vec<(u8, Row)>> },
    }

    type State<Row> = BTreeMap<u8, Order<Row>>;

    fn state(row: &Wide) -> State<Wide> {
        let nested = Order::Nested { rows: Some(vec![(1, row.clone())]) };
        [(1, Order::Empty), (2, Order::Single(row.clone())), (3, nested)].into()
    }

    /// Collects the lengths of the values of `Row.notes`.
    struct Notes(Vec<usize>);

    impl FieldFilter for Notes {
        fn selects(&self, path: &str) -> bool {
            path == "Row.notes"
        }

        fn on_value(&mut self, _path: &str, value: &[u8]) -> io::Result<()> {
            self.0.push(value.len());
            Ok(())
        }
    }

    #[test]
    fn takes_out_only_the_selected_field_wherever_it_occurs() {
        for (note_count, taken_bytes) in [(2, 3), (100_000, DEFAULT_BYTES_MAX + 1)] {
            let row = Wide { notes: vec![1; note_count], price: 5, tip: 7 };
            let mut saved = Vec::new();
            payload::write_state(&state(&row), Encoding::MessagePack, &mut saved).unwrap();

            let mut copy = Vec::new();
            let mut notes = Notes(Vec::new());
            Schema::of::<State<Narrow>>()
                .copy_filtered(&mut TokenReader::new(&mut &saved[..]), &mut copy, &mut notes)
                .unwrap();

            let copy: State<Wide> =
                payload::read_state(Encoding::MessagePack, &mut &copy[..]).unwrap();
            assert_eq!(copy, state(&Wide { notes: Vec::new(), ..row }));
            assert_eq!(notes.0, [taken_bytes; 2]);
        }
    }

    #[test]
    fn keeps_a_field_of_the_same_name_in_another_struct() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Invoice<Row> {
            row: Row,
            notes: Vec<u8>,
        }

        let invoices = |row_notes: &[u8]| {
            let row = Wide { notes: row_notes.into(), ..Wide::default() };
            [2, 3].map(|note| Invoice { row: row.clone(), notes: vec![note] })
        };
        let mut saved = Vec::new();
        payload::write_state(&invoices(&[1]), Encoding::MessagePack, &mut saved).unwrap();

        let mut copy = Vec::new();
        let mut notes = Notes(Vec::new());
        Schema::of::<Vec<Invoice<Narrow>>>()
            .copy_filtered(&mut TokenReader::new(&mut &saved[..]), &mut copy, &mut notes)
            .unwrap();

        let copy: Vec<Invoice<Wide>> =
            payload::read_state(Encoding::MessagePack, &mut &copy[..]).unwrap();
        assert_eq!(copy, invoices(&[]));
    }
}
