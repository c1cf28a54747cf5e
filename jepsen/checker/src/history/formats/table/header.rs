//! Finds the header of a table, and uses it to convert rows to named fields.

use csv::StringRecord;
use smol_str::SmolStr;

use super::{ALIGNED, DELIMITERS, Row, cell, count_line_breaks, rows};
use crate::history::Value;
use crate::history::events::parse_error::ParseError;
use crate::history::events::parsed_event::Fields;
use crate::history::events::records::FieldKind;
use crate::history::events::timestamp::numeric_value;

/// The number of lines to search for the header.
const SEARCH_LINES: usize = 100;

/// The number of recognized column names that distinguishes a header from a title.
const KNOWN_COLUMNS_MIN: usize = 3;

/// How a row of units below the header describes a time column.
const TIME_UNITS: [&str; 5] = ["s", "ms", "us", "µs", "ns"];

/// The position and columns of a table's header.
pub(super) struct Header {
    offset: usize,
    line: usize,
    delimiter: u8,
    cells: StringRecord,
    /// The field name of each column.
    pub(super) names: Vec<SmolStr>,
    kinds: Vec<Option<FieldKind>>,
}

impl Header {
    /// Finds the first line that names enough known fields.
    pub(super) fn find(text: &str) -> Option<Self> {
        let mut offset = 0;
        for line in text.split_inclusive(['\r', '\n']).take(SEARCH_LINES) {
            // Stop at the first sign of EDN or JSON.
            if line.contains('{') {
                return None;
            }
            // An EDN comment may list field names too.
            let is_comment = line.trim_start().starts_with(';');
            let delimiters: &[u8] = if is_comment { b";" } else { &DELIMITERS };
            if let Some(header) =
                delimiters.iter().find_map(|delimiter| Self::parse(line, *delimiter))
            {
                return Some(Self {
                    offset,
                    line: 1 + count_line_breaks(&text[..offset]),
                    ..header
                });
            }
            offset += line.len();
        }
        None
    }

    fn parse(text: &str, delimiter: u8) -> Option<Self> {
        if !text.as_bytes().contains(&delimiter) {
            return None;
        }
        let Row { line, cells } = rows(text, delimiter, 1).next()?.ok()?;
        let (names, kinds): (Vec<_>, Vec<_>) = cells.iter().enumerate().map(parse_column).unzip();
        let is_header = kinds.iter().flatten().count() >= KNOWN_COLUMNS_MIN;
        is_header.then_some(Self { offset: 0, line, delimiter, cells, names, kinds })
    }

    /// Rejects a known column that appears twice, because one of the two would be ignored.
    pub(super) fn check_unique_names(&self) -> Result<(), ParseError> {
        for (index, name) in self.names.iter().enumerate() {
            if self.kinds[index].is_some() && self.names[..index].contains(name) {
                let reason = format!("the header has two columns named `{name}`: rename one");
                return Err(ParseError { line: self.line, reason });
            }
        }
        Ok(())
    }

    /// Counts the rows above the header. Fails if one looks like data, as after sorting the file.
    pub(super) fn count_title_rows(&self, text: &str) -> Result<u64, ParseError> {
        let mut count = 0;
        for row in rows(&text[..self.offset], self.delimiter, 1) {
            let Row { line, cells } = row?;
            let fields = self.fields(&cells).unwrap_or_default();
            let values =
                || fields.iter().map(|(_, value)| value).filter(|value| **value != Value::Nil);
            if values().count() >= KNOWN_COLUMNS_MIN
                && values().any(|value| numeric_value(value).is_some())
            {
                let reason = format!(
                    "this row looks like data, but the header is on line {}: move the header to \
                     the top",
                    self.line
                );
                return Err(ParseError { line, reason });
            }
            count += 1;
        }
        Ok(count)
    }

    /// Iterates over the data rows. Skips row counts, and the headers of concatenated files.
    pub(super) fn body(&self, text: &str) -> impl Iterator<Item = Result<Row, ParseError>> {
        let is_header = |row: &Row| {
            row.cells.iter().map(|cell| cell.trim_start_matches('\u{feff}')).eq(&self.cells)
        };
        rows(&text[self.offset..], self.delimiter, self.line).filter(move |row| {
            !row.as_ref().is_ok_and(|row| is_header(row) || is_row_count(&row.cells))
        })
    }

    /// Converts a row to fields. An empty cell is an absent field, except that the value is nil.
    pub(super) fn fields(&self, cells: &StringRecord) -> Result<Fields, String> {
        let row = cells.as_slice();
        let is_dashes = row.chars().all(|symbol| "-+: ".contains(symbol));
        let is_ruler = is_dashes
            && (self.delimiter == b'|' || cells.len() == 1)
            && cells.iter().any(|cell| cell.contains("--"));
        // Padding cannot be told from the spaces in a string value, which are significant.
        if is_ruler {
            return Err(ALIGNED.to_owned());
        }
        if is_dashes || self.has_time_unit(cells) {
            return Err("this row holds units or placeholders instead of data: remove it, and \
                        pass `--time-unit` if the timestamps need a unit"
                .to_owned());
        }

        let has_excess =
            |row: &StringRecord, width| row.iter().skip(width).any(|cell| !cell.trim().is_empty());
        if has_excess(cells, self.cells.len()) || has_excess(&self.cells, cells.len()) {
            return Err(format!(
                "the header has {} columns, but this row has {}: write one cell per column, quote \
                 cells that contain {:?}, and remove rows that are not data",
                self.cells.len(),
                cells.len(),
                char::from(self.delimiter)
            ));
        }

        let mut fields = Fields::with_capacity(self.names.len());
        for ((name, kind), text) in self.names.iter().zip(&self.kinds).zip(cells) {
            let value = cell::parse(text, *kind, self.delimiter)
                .map_err(|reason| format!("{name} {text} {reason}"))?;
            if value != Value::Nil || self.holds_result(name) {
                fields.push((name.clone(), value));
            }
        }
        Ok(fields)
    }

    /// Whether a time column holds a unit, such as `ms` or `[s]`, instead of a timestamp.
    fn has_time_unit(&self, cells: &StringRecord) -> bool {
        self.kinds.iter().zip(cells).any(|(kind, cell)| {
            *kind == Some(FieldKind::Time)
                && !cell.ends_with(|last: char| last.is_ascii_digit())
                && TIME_UNITS.contains(&cell.trim_matches([' ', '(', ')', '[', ']']))
        })
    }

    /// Whether the column `name` holds the results of reads, so that an empty cell means nil.
    fn holds_result(&self, name: &str) -> bool {
        let has_value = || self.names.iter().any(|name| name == "value");
        name == "value" || matches!(name, "output" | "result") && !has_value()
    }
}

/// Whether `cells` is the footer that psql prints, such as `(2 rows)`.
fn is_row_count(cells: &StringRecord) -> bool {
    let words = cells.as_slice().strip_prefix('(').and_then(|rest| rest.split_once(' '));
    cells.len() == 1
        && matches!(words, Some((count, "row)" | "rows)")) if count.parse::<u64>().is_ok())
}

/// Returns the field name and kind of a column. Unknown names keep their spelling.
fn parse_column((index, title): (usize, &str)) -> (SmolStr, Option<FieldKind>) {
    let title = title.trim().trim_start_matches(':');
    let name = title.to_ascii_lowercase().replace(' ', "_");
    match FieldKind::of(&name) {
        Some(kind) => (name.into(), Some(kind)),
        None if title.is_empty() => (format!("column{}", index + 1).into(), None),
        None => (title.into(), None),
    }
}
