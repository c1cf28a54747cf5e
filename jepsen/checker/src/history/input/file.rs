//! Reads and writes history files.
//!
//! [`History`] keeps every event, and [`History::operations`] pairs the events into operations. If
//! you need only the operations, [`Operations`] uses less memory because it pairs events while
//! reading.
//!
//! - Every [`InputError`] about the contents includes the file, line and reason.
//! - Large files are parsed in parallel, with the same results and errors as a sequential parse.
//! - All ignored input is counted in [`Skipped`]. Input that could hide a violation if it were
//!   ignored is an error.
//!
#![doc = include_str!("parsing.md")]

use std::io::{self, Write};
use std::path::Path;

pub use super::loaded::{History, InputError, Operations};
use super::parallel::ParallelConfig;
use super::source::{self, InputLocation};
use crate::history::Event;
use crate::history::events::batch::TimeField;
pub use crate::history::events::skipped::Skipped;
pub use crate::history::formats::syntax::Format;
use crate::history::formats::{elle, jepsen, jsonl};

/// Defines the constructors as inherent methods, so that callers need not import a trait.
macro_rules! constructors {
    ($target:ty, $read:path) => {
        impl $target {
            /// Reads a file.
            pub fn read(path: &Path, format: Format) -> Result<Self, InputError> {
                Self::read_with(path, format, &TimeField::Unsaid)
            }

            /// Parses a string. `name` identifies it in error messages.
            pub fn parse(name: &str, text: &str, format: Format) -> Result<Self, InputError> {
                Self::from_bytes(name, text.as_bytes(), format)
            }

            /// Parses raw file contents, which may be gzip-compressed or UTF-16.
            pub fn from_bytes(
                name: &str,
                bytes: &[u8],
                format: Format,
            ) -> Result<Self, InputError> {
                Self::from_bytes_with(name, bytes, format, &TimeField::Unsaid)
            }

            /// Reads a file, taking timestamps from `time_field`.
            pub fn read_with(
                path: &Path,
                format: Format,
                time_field: &TimeField,
            ) -> Result<Self, InputError> {
                let name = path.display().to_string();
                let file = InputLocation::File(path);
                $read(&name, file, format, time_field, ParallelConfig::default())
            }

            /// Parses raw file contents, taking timestamps from `time_field`.
            pub fn from_bytes_with(
                name: &str,
                bytes: &[u8],
                format: Format,
                time_field: &TimeField,
            ) -> Result<Self, InputError> {
                $read(
                    name,
                    InputLocation::Memory(bytes),
                    format,
                    time_field,
                    ParallelConfig::default(),
                )
            }
        }
    };
}

constructors!(History, source::read_history);
constructors!(Operations, source::read_operations);

/// Writes one event per line. [`Format::Auto`] writes JSON Lines.
pub fn write(out: &mut impl Write, events: &[Event], format: Format) -> io::Result<()> {
    let line = match format {
        Format::Edn => jepsen::write,
        Format::Jsonl | Format::Auto => jsonl::write,
        Format::Elle => return elle::write(out, events),
        Format::Log => {
            let reason = "cannot write a history in the log format, which would lose fields: use \
                          EDN or JSON Lines";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
    };
    for event in events {
        writeln!(out, "{}", line(event))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Clock, Value};

    const EDN: &str = "; a test\n\
        {:type :invoke, :f :write, :value [1 17], :process 0, :time 10, :index 0}\n\
        {:type :info, :f :kill, :value {:node \"n1\"}, :process :nemesis, :time 11, :index 1}\n\
        #jepsen.history.Op{:type :ok, :f :write, :value [1 17], :process 0, :time 12, :index 2,\n\
         :link :x}\n";

    #[test]
    fn lines_and_vector_parse_identically() {
        let lines = History::parse("h", EDN, Format::Auto).unwrap();
        let vector = format!("[{EDN}]");
        let vector = History::parse("h", &vector, Format::Auto).unwrap();
        assert_eq!(lines.events, vector.events);
        assert_eq!([0, 1, 2].map(|position| lines.line(position)), [2, 3, 4]);
        assert_eq!((lines.skipped.nemesis_events, lines.skipped.unknown_keys), (1, 1));
        let (clock, operations) = lines.operations().unwrap();
        assert_eq!((clock, operations.len()), (Clock::Nanoseconds, 1));
        assert_eq!(operations[0].value, Value::pair(1, 17));
    }

    #[test]
    fn edn_and_jsonl_round_trip() {
        let history = History::parse("h", EDN, Format::Edn).unwrap();
        for format in [Format::Edn, Format::Jsonl] {
            let mut text = Vec::new();
            write(&mut text, &history.events, format).unwrap();
            let text = String::from_utf8(text).unwrap();
            assert_eq!(History::parse("h", &text, Format::Auto).unwrap().events, history.events);
        }
    }

    #[test]
    fn errors_report_file_line_and_reason() {
        let cases = [
            ("\n{\"process\":0}", "h:2: the event has no type"),
            ("{:type :ok, :f :read, :process 0}", "h:1: process 0 completes an operation"),
            ("\n[\n {\"process\": 0}]", "h:3: the event has no type"),
            ("{\"process\": 0,\n\n x}", "h:1: not JSON: key must be a string (line 3, column 2)"),
            ("{:type :ok, :f :read}", "h:1: the event has no :process"),
            ("{:type :maybe, :f :read, :process 0}", "h:1: :type :maybe is not one of"),
            ("[{:a 1", "h:1: unexpected end of input: missing"),
            ("[] 1", "h:1: unexpected data after"),
            ("INFO jepsen.core - 0 :ok :read 1", "h:1: an event must be a map, not INFO"),
        ];
        for (text, expected) in cases {
            let history = History::parse("h", text, Format::Auto);
            let error = history.and_then(|history| history.operations()).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
