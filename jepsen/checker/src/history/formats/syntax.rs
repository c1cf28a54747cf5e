//! Detects the format of a history from its first bytes, and selects the parser.

use super::edn::EdnReader;
use super::jepsen::{self, EdnEventReader};
use super::jsonl::{self, JsonEventReader};
use super::{log, table};
use crate::history::events::batch::ChunkParser;
use crate::history::events::parse_error::require_utf8;
use crate::history::events::parsed_event::Fields;
use crate::history::events::records::RecordLayout;

/// A history file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Detect the format from the contents. This also recognizes CSV and TSV with a header.
    Auto,
    /// Jepsen's `history.edn`.
    Edn,
    /// JSON Lines: one object per line.
    Jsonl,
    /// Lines logged by `jepsen.util`, or Jepsen's `history.txt`. Cannot be written.
    Log,
    /// EDN with each operation written as an Elle transaction. Read as ordinary EDN.
    Elle,
}

/// The concrete syntax of the input, which selects its parser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    Edn,
    Jsonl,
    Log,
    /// Jepsen's `history.txt`.
    Txt,
    /// CSV or TSV with a header.
    Table,
}

impl Syntax {
    /// Resolves `format`. [`Format::Auto`] is detected from the start of the input.
    pub(crate) fn detect(start: &str, format: Format) -> Self {
        match format {
            Format::Edn | Format::Elle => Syntax::Edn,
            Format::Jsonl => Syntax::Jsonl,
            Format::Log | Format::Auto if log::looks_like_history_txt(start) => Syntax::Txt,
            Format::Log => Syntax::Log,
            Format::Auto if looks_like_json(start) => Syntax::Jsonl,
            Format::Auto if log::looks_like_log(start) => Syntax::Log,
            Format::Auto if table::has_header(start) => Syntax::Table,
            Format::Auto => Syntax::Edn,
        }
    }

    pub(crate) fn parser(self) -> ChunkParser {
        match self {
            Syntax::Edn => |bytes, chunk, batch| {
                EdnEventReader::new(require_utf8(bytes)?).read_chunk(chunk, batch)
            },
            Syntax::Jsonl => |bytes, chunk, batch| {
                JsonEventReader::at_line(require_utf8(bytes)?, 1).read_chunk(chunk, batch)
            },
            Syntax::Log => |bytes, _, batch| log::read_log_chunk(bytes, batch),
            Syntax::Txt => |bytes, _, batch| log::read_txt_chunk(require_utf8(bytes)?, batch),
            Syntax::Table => |bytes, _, batch| table::read(require_utf8(bytes)?, batch),
        }
    }

    /// Detects the record layout from the start of the input. Returns `None` for ordinary events.
    pub(crate) fn record_layout(self, start: &str) -> Option<RecordLayout> {
        match self {
            Syntax::Edn => RecordLayout::detect(leading_edn_records(start)),
            Syntax::Jsonl => RecordLayout::detect(jsonl::leading_records(start)),
            Syntax::Table => table::record_layout(start),
            Syntax::Log | Syntax::Txt => None,
        }
    }

    /// Whether `start` is long enough for [`record_layout`](Self::record_layout).
    pub(crate) fn reveals_layout(self, start: &str) -> bool {
        let is_client_record = |fields| RecordLayout::is_client_record(&fields);
        match self {
            Syntax::Edn => leading_edn_records(start).any(is_client_record),
            Syntax::Jsonl => jsonl::leading_records(start).any(is_client_record),
            Syntax::Table | Syntax::Log | Syntax::Txt => true,
        }
    }

    /// Returns the closing bracket to expect, if the input is one vector, list or array.
    pub(crate) fn closing_bracket(self, start: &str) -> Option<u8> {
        match self {
            Syntax::Edn => EdnReader::new(start).enter_sequence().ok()?,
            Syntax::Jsonl => start.trim_start().starts_with('[').then_some(b']'),
            Syntax::Log | Syntax::Txt | Syntax::Table => None,
        }
    }
}

/// Iterates over the maps at the start of `text`, up to the first one that fails to parse.
fn leading_edn_records(text: &str) -> impl Iterator<Item = Fields> {
    let mut edn = EdnReader::new(text);
    let is_readable = edn.enter_sequence().is_ok();
    std::iter::from_fn(move || {
        if !is_readable {
            return None;
        }
        jepsen::parse_record(edn.next_form().ok()??.1).ok()
    })
}

/// Whether the first key is a string, possibly inside an array. EDN events use keywords.
fn looks_like_json(text: &str) -> bool {
    let start = text.trim_start();
    let start = start.strip_prefix('[').unwrap_or(start).trim_start();
    start.strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with('"'))
}
