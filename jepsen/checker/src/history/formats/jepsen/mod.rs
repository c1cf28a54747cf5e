//! Jepsen's `history.edn` format, which has one map per event.
//!
//! ```edn
//! {:index 0, :type :invoke, :process 4, :f :write, :value 17, :time 1200}
//! ```
//!
//! The maps may be wrapped in a vector or list, and may be tagged (`#jepsen.history.Op{..}`). The
//! `[key value]` pairs of independent keys are left for the keyed model to split. `:log-index` is a
//! sixbells extension.
//!
//! - Writing an event and reading it back gives an equal event.
//! - Unknown keys are counted, not rejected.
//! - An index or time of -1 means that it is unset, because Jepsen's records cannot omit them.
//! - Other negative times are accepted and counted, because Jepsen's clients may start early.
//!
//! There are two equivalent parsers. The slow path converts a fully parsed form, and produces all
//! error messages. Files are read with a path that is several times faster, and that falls back to
//! the slow one on any problem.

mod fast_path;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use smol_str::SmolStr;

use self::fast_path::EdnFields;
use super::edn::{DEPTH_MAX, EdnError, EdnReader};
use crate::history::events::aliases;
use crate::history::events::batch::{Batch, ChunkPosition};
use crate::history::events::parse_error::{EVENT_BYTES_MAX, ParseError, TOO_LARGE};
use crate::history::events::parsed_event::{self, ParsedEvent};
use crate::history::events::process_names::RawProcess;
use crate::history::events::timestamp::TIME_FIELD;
use crate::history::events::value::Value;
use crate::history::{Details, Event, EventType, Process, Skipped};

/// Formats an event as one line, without a trailing newline.
pub fn write(event: &Event) -> String {
    let process = match event.process {
        Process::Client(id) => id.to_string(),
        Process::Nemesis => ":nemesis".to_owned(),
    };
    let event_type = event.event_type.name();
    // A name that is not a valid keyword, such as one with spaces, is written as a string.
    let is_keyword = event.f.chars().all(|c| c.is_alphanumeric() || "-_?!*+/.".contains(c));
    let f = if is_keyword && !event.f.is_empty() {
        Value::Keyword(event.f.to_string())
    } else {
        Value::Text(event.f.to_string())
    };

    let mut line = format!("{{:index {}, :type :{event_type}, :process {process}", event.index);
    line += &format!(", :f {f}, :value {}", event.value);
    if let Some(time) = event.time {
        line += &format!(", :time {time}");
    }
    if let Some(log_index) = event.log_index {
        line += &format!(", :log-index {log_index}");
    }

    let optional = [("node", event.node()), ("request", event.request()), ("error", event.error())];
    for (name, text) in optional {
        if let Some(text) = text {
            line += &format!(", :{name} {}", Value::Text(text.to_owned()));
        }
    }
    line.push('}');
    line
}

/// Converts one form to an event, whose index defaults to `position`. Returns `None` for a named
/// process, because assigning it an ID requires the whole history.
pub fn read(form: Value, position: u64, skipped: &mut Skipped) -> Result<Option<Event>, String> {
    parse_event(form)?.into_standalone_event(position, skipped)
}

/// Jepsen's placeholder for a missing index or time.
const UNSET: i64 = -1;

/// The slow path: converts a form to an event, or explains why it is invalid.
pub(crate) fn parse_event(form: Value) -> Result<ParsedEvent, String> {
    let mut fields = into_map(form)?;
    let keywords = fields.clone().into_iter().filter(|(key, _)| matches!(key, Value::Keyword(_)));
    for (alias, standard) in aliases::renames(&into_named_fields(keywords)) {
        if let (Some(contents), Some(standard)) = (take_field(&mut fields, &alias), standard) {
            fields.insert(Value::Keyword(standard.to_owned()), contents);
        }
    }

    if !fields.keys().any(|name| name.to_name() == "type") {
        let numbers =
            fields.iter().filter(|(_, value)| matches!(value, Value::Int(_) | Value::Float(_)));
        parsed_event::check_not_operation_record(numbers.map(|(name, _)| name.to_name()))?;
    }

    let raw_process = match take_field(&mut fields, "process") {
        Some(Value::Int(id)) => match u64::try_from(id) {
            Ok(id) => RawProcess::from_id(id),
            Err(_) => return Err(format!("process {id} is negative")),
        },
        Some(Value::Nil) | None => {
            return Err(format!("the event has no :process: {}", parsed_event::NO_PROCESS_HINT));
        }
        Some(name) => RawProcess::from_name(&name.to_name()),
    };
    let type_name = take_field(&mut fields, "type").ok_or("the event has no :type")?;
    let event_type = EventType::from_name(&type_name.to_name())
        .ok_or_else(|| format!(":type {type_name} is not one of :invoke, :ok, :fail, :info"))?;

    let index = parse_uint(take_field(&mut fields, "index").filter(is_set), ":index")?;
    // Fractions, strings and `#inst` dates stay with the unknown fields, where `Batch` finds them.
    let is_deferred = fields.get(&Value::Keyword(TIME_FIELD.to_owned())).is_some_and(|time| {
        matches!(time, Value::Float(_) | Value::Text(_) | Value::Tagged(..))
            || time.round_decimal().is_some()
    });
    let (time, negative_time) =
        if is_deferred { (None, None) } else { parse_time(take_field(&mut fields, TIME_FIELD))? };
    let log_index = parse_uint(take_field(&mut fields, "log-index"), ":log-index")?;

    let value = take_field(&mut fields, "value");
    let f = parse_name(take_field(&mut fields, "f"))
        .or_else(|| parsed_event::infer_function(event_type, value.as_ref()?))
        .ok_or("the event has no :f")?;
    let details = Details {
        node: parse_name(take_field(&mut fields, "node")),
        request: parse_name(take_field(&mut fields, "request")),
        error: parse_name(take_field(&mut fields, "error")),
    };
    let key = take_field(&mut fields, "key").filter(|key| *key != Value::Nil);

    if value.is_none()
        && let mut names = fields.keys().map(Value::to_name)
        && let Some(name) = names.find(|name| parsed_event::may_be_value(event_type, &f, name))
    {
        let reason = "rename it to :value, or add :value nil if it is neither argument nor result";
        return Err(format!("the event has no :value, and :{name} would be ignored: {reason}"));
    }

    let unknown = into_named_fields(fields);
    let process = Process::Nemesis;
    let value = value.unwrap_or_default();
    let details = details.boxed();
    let event = Event { index: 0, time, process, event_type, f, value, log_index, details };
    Ok(ParsedEvent { raw_process, event, index, key, negative_time, unknown })
}

/// Converts a map to the fields of a record.
pub(crate) fn parse_record(form: Value) -> Result<parsed_event::Fields, String> {
    into_map(form).map(into_named_fields)
}

fn into_map(form: Value) -> Result<BTreeMap<Value, Value>, String> {
    match form {
        Value::Map(fields) => Ok(fields),
        Value::Tagged(_, inner) => into_map(*inner),
        other => Err(format!("an event must be a map, not {}", abbreviate(&other))),
    }
}

/// Converts EDN keys to plain field names.
fn into_named_fields(fields: impl IntoIterator<Item = (Value, Value)>) -> Vec<(SmolStr, Value)> {
    fields.into_iter().map(|(key, value)| (key.to_name().into(), value)).collect()
}

fn take_field(fields: &mut BTreeMap<Value, Value>, name: &str) -> Option<Value> {
    fields.remove(&Value::Keyword(name.to_owned()))
}

fn parse_name(value: Option<Value>) -> Option<SmolStr> {
    value.filter(|value| *value != Value::Nil).map(|value| SmolStr::from(value.to_name()))
}

fn parse_uint(value: Option<Value>, name: &str) -> Result<Option<u64>, String> {
    match value {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Int(number)) => match u64::try_from(number) {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(format!("{name} {number} is negative")),
        },
        Some(other) => Err(format!("{name} {} is not an integer", abbreviate(&other))),
    }
}

/// Returns the timestamp clamped to 0, and its magnitude if it is negative.
fn parse_time(value: Option<Value>) -> Result<(Option<u64>, Option<u64>), String> {
    match value.filter(is_set) {
        Some(Value::Int(negative_time)) if negative_time < 0 => {
            Ok((Some(0), Some(negative_time.unsigned_abs())))
        }
        other => Ok((parse_uint(other, ":time")?, None)),
    }
}

/// Whether an index or time is not the [`UNSET`] placeholder.
fn is_set(number: &Value) -> bool {
    *number != Value::Int(UNSET)
}

/// Formats a value, truncated for an error message.
fn abbreviate(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Parses EDN events from a whole input or one chunk.
#[derive(Debug)]
pub(crate) struct EdnEventReader<'a> {
    edn: EdnReader<'a>,
    /// The closing bracket to expect, if the events are wrapped in a vector or list.
    closing_bracket: Option<u8>,
    /// The nesting depth of events: 1 inside a vector or list, and 0 otherwise.
    depth: usize,
}

impl<'a> EdnEventReader<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self::at_line(text, 1)
    }

    /// Creates a reader for a chunk that starts on line `first_line` of its file.
    pub(crate) fn at_line(text: &'a str, first_line: usize) -> Self {
        Self { edn: EdnReader::at_line(text, first_line), closing_bracket: None, depth: 0 }
    }

    /// Parses the whole chunk into `batch`.
    pub(crate) fn read_chunk(
        &mut self,
        chunk: ChunkPosition,
        batch: &mut Batch,
    ) -> Result<(), ParseError> {
        self.closing_bracket = match chunk {
            ChunkPosition::Whole | ChunkPosition::First => self.edn.enter_sequence()?,
            ChunkPosition::Later { closing } => closing,
        };
        self.depth = usize::from(self.closing_bracket.is_some());
        while self.read_event(batch)? {}

        batch.closing_bracket = self.closing_bracket;
        batch.closed = self.closing_bracket.is_some_and(|closing| self.edn.take_if(closing));
        if self.closing_bracket.is_some() && !batch.closed && chunk == ChunkPosition::Whole {
            // We are at the end of the input, so this reports the missing bracket.
            self.edn.next_item()?;
        }
        if batch.closed {
            self.edn.skip_whitespace(0)?;
            if self.edn.peek().is_some() {
                // If the trailing data is not valid EDN, report the syntax error instead.
                let line = self.edn.line();
                self.edn.form(0)?;
                let collection = if self.closing_bracket == Some(b')') { "list" } else { "vector" };
                let reason = format!("unexpected data after the {collection} of events");
                return Err(ParseError { line, reason });
            }
        }

        batch.newlines = self.edn.line() - 1;
        Ok(())
    }

    /// Parses all complete events, and returns the number of bytes consumed. Unless `at_eof` is
    /// set, an incomplete event is left for the next call.
    pub(crate) fn read_available(
        &mut self,
        at_eof: bool,
        batch: &mut Batch,
    ) -> Result<usize, ParseError> {
        loop {
            let start = self.edn.position();
            let skipped = batch.skipped;
            match self.read_event(batch) {
                Ok(true) => {}
                Ok(false) if batch.skipped.other_lines > skipped.other_lines && !at_eof => {
                    // The truncated line may still be completed, so do not skip it yet.
                    batch.skipped = skipped;
                    return Ok(start);
                }
                Ok(false) => return Ok(self.edn.position()),
                Err(error) if error.unfinished && !at_eof => return Ok(start),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Parses one event. Returns `false` at the end of the input or of the enclosing collection.
    fn read_event(&mut self, batch: &mut Batch) -> Result<bool, EdnError> {
        self.edn.skip_whitespace(self.depth)?;
        match self.edn.peek() {
            None => return Ok(false),
            byte if self.closing_bracket.is_some() && byte == self.closing_bracket => {
                return Ok(false);
            }
            Some(_) => {}
        }

        let line = self.edn.line();
        let start = self.edn.position();
        batch.begin_form().map_err(|reason| EdnError { line, reason, unfinished: false })?;
        if batch.records.is_some() || self.try_fast_path(line, batch).is_none() {
            self.edn.rewind(start);
            let form = match self.edn.form(self.depth) {
                Err(error)
                    if error.unfinished
                        && self.closing_bracket.is_none()
                        && batch.allows_truncated_line() =>
                {
                    self.edn.rewind(start);
                    // Skip a truncated last line: the writer was killed before it logged the event.
                    if !self.edn.skip_last_line() {
                        return Err(error);
                    }
                    batch.skipped.other_lines += 1;
                    return Ok(false);
                }
                form => form?,
            };

            let parsed = match batch.records {
                Some(_) => parse_record(form).and_then(|fields| batch.push_record(line, fields)),
                None => parse_event(form).and_then(|parsed| batch.push_parsed(line, parsed)),
            };
            parsed.map_err(|reason| EdnError { line, reason, unfinished: false })?;
        }
        if self.edn.position() - start > EVENT_BYTES_MAX {
            return Err(EdnError { line, reason: TOO_LARGE.to_owned(), unfinished: false });
        }
        Ok(true)
    }

    /// Tries the fast path. After `None`, the caller must rewind the reader.
    fn try_fast_path(&mut self, line: usize, batch: &mut Batch) -> Option<()> {
        let mut depth = self.depth;
        while self.edn.peek() == Some(b'#') {
            self.edn.tag()?;
            depth += 1;
            if depth > DEPTH_MAX {
                return None;
            }
            self.edn.skip_whitespace(depth).ok()?;
        }
        let mut fields = EdnFields::default();
        fields.read(&mut self.edn, depth)?;
        fields.push_event(line, batch)
    }
}

impl From<EdnError> for ParseError {
    fn from(EdnError { line, reason, .. }: EdnError) -> Self {
        Self { line, reason }
    }
}
