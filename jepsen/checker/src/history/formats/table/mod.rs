//! Parses CSV and TSV, with one row per event or per operation.
//!
//! ```text
//! client,f,value,call,return
//! 0,write,17,1000,4000
//! ```
//!
//! [`header`] finds the delimiter and the columns, and [`cell`] infers the type of each value. The
//! rows are then interpreted like JSON records. A title, empty rows and repeats of the header are
//! skipped. Any other malformed row is an error, because skipping it could hide a violation.
//!
//! A table is parsed as a single chunk, because only the first chunk would have the header.

mod cell;
mod header;

use csv::{ReaderBuilder, StringRecord};

use self::header::Header;
use crate::history::EventType;
use crate::history::events::batch::Batch;
use crate::history::events::parse_error::{EVENT_BYTES_MAX, ParseError, TOO_LARGE};
use crate::history::events::records::{self, RecordLayout};

/// The accepted delimiters.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// The error for a table without a usable header.
pub(crate) const NO_HEADER: &str = "the input looks like CSV or TSV, but its header is missing or not recognized: name the \
     columns client, f, value, call and return for one row per operation, or process, type, f, \
     value and time for one row per event";

/// The error for a table that is padded with spaces, as database shells print it.
pub(crate) const ALIGNED: &str = "the table is aligned for display: export it as CSV, for example \
    with `psql --csv` or `sqlite3 -csv -header`";

const STRAY_QUOTE: &str = "a quoted cell has no closing quote, and would hide the rows after it: \
    if the quote is part of the value, double it and put the whole cell in quotes";

/// Whether `start` begins with an underlined header, as `sqlite3 -column` and `-box` print it.
pub(crate) fn is_aligned(start: &str) -> bool {
    let is_ruler = |line: &str| {
        (line.contains("--") || line.contains("──"))
            && line.chars().all(|symbol| "-+ ─├┼┤".contains(symbol))
    };
    let lines = start.trim_start().lines().take_while(|line| !line.contains('{'));
    // The header is the first line, or the second if the table has a border.
    lines.skip(1).take(2).any(is_ruler)
}

/// Whether `start` has the header of a history.
pub(crate) fn has_header(start: &str) -> bool {
    Header::find(start).is_some()
}

/// Whether `start` begins with rows of equal width, but has no recognized header.
pub(crate) fn lacks_header(start: &str) -> bool {
    let is_table = |delimiter| {
        let mut widths = rows(start, delimiter, 1).map_while(Result::ok).map(|row| row.cells.len());
        widths.next().is_some_and(|width| width >= 3 && widths.next() == Some(width))
    };
    let first = start.trim_start().lines().next().unwrap_or_default();
    let may_be_edn = first.contains('{') || first.contains(" :") || first.starts_with(';');
    !may_be_edn && DELIMITERS.into_iter().any(is_table) && !has_header(start)
}

/// Detects the record layout. Returns `None` if the rows are ordinary events.
pub(crate) fn record_layout(start: &str) -> Option<RecordLayout> {
    let header = Header::find(start)?;
    let leading = || header.body(start).map_while(|row| header.fields(&row.ok()?.cells).ok());
    RecordLayout::detect(leading()).or_else(|| {
        // The first row may have an empty or malformed timestamp.
        let layout = RecordLayout::from_columns(&header.names)?;
        (!leading().any(|fields| records::is_invocation(&fields))).then_some(layout)
    })
}

/// Parses a whole table.
pub(crate) fn read(text: &str, batch: &mut Batch) -> Result<(), ParseError> {
    let header =
        Header::find(text).ok_or_else(|| ParseError { line: 1, reason: NO_HEADER.to_owned() })?;
    header.check_unique_names()?;
    batch.skipped.other_lines += header.count_title_rows(text)?;
    for row in header.body(text) {
        let Row { line, cells } = row?;
        batch.begin_form().map_err(|reason| ParseError { line, reason })?;
        let pushed = header.fields(&cells).and_then(|fields| match batch.records {
            Some(_) => batch.push_record(line, fields),
            None => batch.push_parsed(line, records::event_from_row(fields)?),
        });
        pushed.map_err(|reason| ParseError { line, reason })?;
    }
    Ok(())
}

/// A row with at least one non-empty cell.
struct Row {
    line: usize,
    cells: StringRecord,
}

/// Iterates over the non-empty rows of `text`, which starts on line `first_line` of its file.
fn rows(
    text: &str,
    delimiter: u8,
    first_line: usize,
) -> impl Iterator<Item = Result<Row, ParseError>> {
    let mut reader = ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut cells = StringRecord::new();
    let mut line = first_line;
    let mut row_start = 0;
    let mut row_end = 0;

    std::iter::from_fn(move || {
        loop {
            // The reader's own line numbers do not account for empty lines before a row.
            let next = text.len() - text[row_end..].trim_start_matches(['\r', '\n']).len();
            line += count_line_breaks(&text[row_start..next]);
            row_start = next;
            let too_large = || Some(Err(ParseError { line, reason: TOO_LARGE.to_owned() }));
            // Each cell takes memory, so measure the line before splitting it.
            let longest = text.as_bytes()[next..].get(..=EVENT_BYTES_MAX);
            if longest.is_some_and(|row| memchr::memchr2(b'\r', b'\n', row).is_none()) {
                return too_large();
            }
            match reader.read_record(&mut cells) {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return Some(Err(ParseError { line, reason: error.to_string() })),
            }
            row_end = usize::try_from(reader.position().byte()).unwrap_or(text.len());

            let source = &text[row_start..row_end];
            if source.len() > EVENT_BYTES_MAX {
                return too_large();
            }
            if has_stray_quote(source, &cells, delimiter) {
                let reason = STRAY_QUOTE.to_owned();
                return Some(Err(ParseError { line, reason }));
            }
            if !cells.as_slice().trim().is_empty() {
                return Some(Ok(Row { line, cells: cells.clone() }));
            }
        }
    })
}

/// Whether a quote at the start of a value made the reader join several rows of `source` into
/// `cells`. The reader tolerates both an unclosed quote and text after a closing quote.
fn has_stray_quote(source: &str, cells: &StringRecord, delimiter: u8) -> bool {
    if memchr::memchr2(b'\r', b'\n', cells.as_slice().as_bytes()).is_none() {
        return false;
    }

    let mut multiline = cells.iter().filter(|cell| cell.contains(['\r', '\n']));
    if multiline.any(|cell| !source.contains(&format!("\"{}\"", cell.replace('"', "\"\"")))) {
        return true;
    }

    // The quoting is also well-formed if a value in a later row happens to end with a quote. The
    // last line is then a whole row, unlike the end of a multi-line error message.
    let last_line = source.trim_end_matches(['\r', '\n']).rsplit(['\r', '\n']).next();
    let parts: Vec<&str> = last_line.unwrap_or_default().split(char::from(delimiter)).collect();
    parts.len() == cells.len()
        && parts.iter().any(|part| {
            part.starts_with(|first: char| first.is_ascii_digit())
                || EventType::from_name(&part.to_ascii_lowercase()).is_some()
        })
}

/// Counts line breaks, which may be LF, CRLF or CR.
fn count_line_breaks(text: &str) -> usize {
    let breaks = memchr::memchr2_iter(b'\r', b'\n', text.as_bytes());
    breaks.filter(|offset| !text[*offset..].starts_with("\r\n")).count()
}
