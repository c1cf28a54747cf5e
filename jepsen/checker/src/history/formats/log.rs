//! Parses histories from Jepsen's logs and its `history.txt`.
//!
//! ```text
//! INFO  jepsen.util - 4  :invoke  :write  17
//! 2024-01-01 12:00:00,123{GMT}  INFO  [jepsen worker 4] jepsen.util: 4  :ok  :write  17
//! INFO  jepsen.util - 4  :info  :read  :timed-out
//! ```
//!
//! Some old histories exist only as logs. After the logger name come the process, type, function,
//! EDN value and optional error, separated by tabs or spaces. `history.txt` has only those columns,
//! but an error may span several lines. Log timestamps are not monotonic, so events are ordered by
//! position. A timestamp in place of the error is rejected, because it may contradict that order.
//!
//! - Other log lines are skipped and counted. A line that ends after the type is an error, because
//!   skipping an event could hide a violation.
//! - The value of an `:invoke` or `:ok` must be valid EDN, because the verdict depends on it.
//! - The text after a `:fail`, an `:info` or a nemesis event is informational, and need not be EDN.
//!   Like a skipped line, it need not be UTF-8, because the JVM logs in the platform's encoding.
//!   A lone keyword after a client's `:fail` or `:info` is taken as its error.
//!
//! This module has no writer, because the format loses fields.

use std::borrow::Cow;

use memchr::memmem;
use smol_str::SmolStr;

use super::edn::{EdnError, EdnReader};
use crate::history::events::batch::{Batch, TimeField};
use crate::history::events::parse_error::{EVENT_BYTES_MAX, NOT_UTF8, ParseError, TOO_LARGE};
use crate::history::events::parsed_event::ParsedEvent;
use crate::history::events::process_names::RawProcess;
use crate::history::events::timestamp::numeric_value;
use crate::history::events::value::Value;
use crate::history::{Details, Event, EventType, Process};

/// The logger that Jepsen writes events to.
const LOGGER: &str = "jepsen.util";

/// Whether `text` starts like a Jepsen log, or any line is a logged event. Ignores lines that start
/// like EDN or JSON.
pub(crate) fn looks_like_log(text: &str) -> bool {
    let is_data = |line: &str| line.trim_start().starts_with(['{', '#']);
    text.lines().next().is_some_and(|line| !is_data(line) && is_logged_by_jepsen(line))
        || text.lines().any(|line| !is_data(line) && split_log_line(line).is_some())
}

/// Whether `line` has a log level, the name of one of Jepsen's loggers, and a message. An event from
/// an unexpected logger does not count, because it would be skipped.
fn is_logged_by_jepsen(line: &str) -> bool {
    let is_level = |word: &str| ["DEBUG", "INFO", "WARN", "ERROR"].contains(&word);
    let mut words = line.split_whitespace().skip_while(|word| !is_level(word));
    let logger = words.find(|word| word.starts_with("jepsen."));
    let message = logger.and_then(|logger| line.split_once(logger));
    message.is_some_and(|(_, message)| LogColumns::parse(message).is_none())
}

/// Whether `text` is a `history.txt`, whose first line is an event without a logger name.
pub(crate) fn looks_like_history_txt(text: &str) -> bool {
    let first = text.lines().find(|line| !line.trim().is_empty()).and_then(LogColumns::parse);
    // In EDN such as `{:type :info`, the second word is an event type too.
    first.is_some_and(|columns| !columns.process.contains(['{', '[', '(', '#', ';']))
}

/// Parses one chunk of a `history.txt`.
pub(crate) fn read_txt_chunk(text: &str, batch: &mut Batch) -> Result<(), ParseError> {
    for (position, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let error_at_line = |reason| ParseError { line: position + 1, reason };
        batch.begin_form().map_err(error_at_line)?;
        let Some(columns) = LogColumns::parse(line) else {
            if batch.ends_in_error && !may_be_malformed_event(line) {
                batch.skipped.other_lines += 1;
                continue;
            }
            let reason = "expected a process, a :type, a function and a value";
            return Err(error_at_line(reason.to_owned()));
        };
        let parsed = columns.to_event(&batch.time_field).map_err(error_at_line)?;
        batch.ends_in_error = parsed.event.error().is_some();
        batch.push_parsed(position + 1, parsed).map_err(error_at_line)?;
    }
    batch.newlines = memchr::memchr_iter(b'\n', text.as_bytes()).count();
    Ok(())
}

/// Whether `line` resembles an event too closely to be skipped as the continuation of an error.
fn may_be_malformed_event(line: &str) -> bool {
    let is_type = |word: &str| EventType::from_name(word.trim_start_matches(':')).is_some();
    let mut words = line.split_whitespace();
    let has_process = words.next().is_some_and(|word| word.parse::<u64>().is_ok());
    let has_type = words.next().is_some_and(|word| word.starts_with(':') || is_type(word));
    has_process && has_type
        || line.contains("\t:")
        || line.split_whitespace().any(|word| word.starts_with(':') && is_type(word))
        || looks_like_event(line)
}

/// Parses one chunk of a log.
pub(crate) fn read_log_chunk(chunk: &[u8], batch: &mut Batch) -> Result<(), ParseError> {
    let logger = memmem::Finder::new(LOGGER);
    let mut start = 0;
    for (position, end) in memchr::memchr_iter(b'\n', chunk).chain([chunk.len()]).enumerate() {
        let error_at_line = |reason| ParseError { line: position + 1, reason };
        batch.begin_form().map_err(error_at_line)?;
        batch.newlines = position;
        let bytes = chunk[start..end].trim_suffix(b"\r");
        start = end + 1;

        let line = str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::from);
        let after = logger.find(line.as_bytes()).map(|offset| &line[offset + LOGGER.len()..]);
        let Some(columns) = after.and_then(LogColumns::parse) else {
            if looks_like_event(&line) {
                let reason =
                    "mixed formats: the preceding lines are a Jepsen log, but this event is not";
                return Err(error_at_line(reason.to_owned()));
            }
            batch.skipped.other_lines += u64::from(!line.trim().is_empty());
            continue;
        };

        if matches!(line, Cow::Owned(_)) && !columns.is_informational() {
            return Err(error_at_line(NOT_UTF8.to_owned()));
        }
        let parsed = columns.to_event(&batch.time_field).map_err(error_at_line)?;
        batch.push_parsed(position + 1, parsed).map_err(error_at_line)?;
    }
    Ok(())
}

/// Whether `line` is a complete EDN or JSON event, which means that the file mixes formats. The
/// analysis at the end of a log also contains events, but spreads them over several lines.
fn looks_like_event(line: &str) -> bool {
    if !line.starts_with(['{', '#']) || !(line.contains("\"process\"") || line.contains(":process"))
    {
        return false;
    }
    if line.len() > EVENT_BYTES_MAX {
        return true;
    }
    let names = ["process", "type"];
    let in_json = serde_json::from_str::<serde_json::Value>(line);
    let in_edn = EdnReader::new(line).next_form();
    in_json.is_ok_and(|event| names.iter().all(|name| event.get(name).is_some()))
        || matches!(in_edn, Ok(Some((_, event))) if names.iter().all(|name| has_field(&event, name)))
}

fn has_field(event: &Value, name: &str) -> bool {
    match event {
        Value::Map(fields) => fields.contains_key(&Value::Keyword(name.to_owned())),
        Value::Tagged(_, inner) => has_field(inner, name),
        _ => false,
    }
}

fn split_log_line(line: &str) -> Option<LogColumns<'_>> {
    let (_, after) = line.split_once(LOGGER)?;
    LogColumns::parse(after)
}

/// The columns of a logged event.
struct LogColumns<'a> {
    process: &'a str,
    event_type: EventType,
    /// The unparsed function, value and optional error.
    rest: &'a str,
}

impl<'a> LogColumns<'a> {
    /// Splits the text after the logger name. Returns `None` if it is not an event.
    fn parse(after: &'a str) -> Option<Self> {
        let separators = [' ', '\t'];
        let after = after.strip_prefix(':').unwrap_or(after).trim_start_matches(separators);
        let after = after.strip_prefix("- ").or(after.strip_prefix("-\t")).unwrap_or(after);
        let (process, after) = after.trim_start_matches(separators).split_once(separators)?;
        let after = after.trim_start_matches(separators);
        let (name, rest) = after.split_once(separators).unwrap_or((after.trim_end(), ""));
        let event_type = EventType::from_name(name.strip_prefix(':')?)?;
        Some(Self { process, event_type, rest })
    }

    fn raw_process(&self) -> RawProcess {
        RawProcess::from_name(self.process.trim_start_matches(':').trim_matches('"'))
    }

    /// Whether the verdict is independent of the text after the function.
    fn is_informational(&self) -> bool {
        matches!(self.event_type, EventType::Fail | EventType::Info)
            || self.raw_process() == RawProcess::Resolved(Process::Nemesis)
    }

    fn to_event(&self, time_field: &TimeField) -> Result<ParsedEvent, String> {
        if self.rest.len() > EVENT_BYTES_MAX {
            return Err(TOO_LARGE.to_owned());
        }
        let raw_process = self.raw_process();
        let nemesis = raw_process == RawProcess::Resolved(Process::Nemesis);
        let mut edn = EdnReader::new(self.rest);
        let f = next_value(&mut edn)?.ok_or("the event has no function")?.to_name();

        let is_informational = self.is_informational();
        let (value, error) = match (parse_value_and_error(&mut edn.clone()), is_informational) {
            (Ok((Value::Keyword(error), None)), true) if !nemesis => {
                (Value::Nil, Some(SmolStr::from(error)))
            }
            (Ok((_, Some(extra))), false)
                if self.event_type == EventType::Invoke
                    && *time_field != TimeField::Nowhere
                    && numeric_value(&extra).is_some() =>
            {
                return Err(format!(
                    "the fifth column ({extra}) looks like a timestamp, but Jepsen's text format \
                     has none: add the tab-separated header `process type f value time` to use \
                     it, or pass `--time-field none` to order events by line"
                ));
            }
            (Ok((value, error)), _) => (value, error.map(|error| error.to_name().into())),
            (Err(_), true) => {
                let text = self.rest[edn.position()..].trim();
                (Value::Nil, Some(SmolStr::new(text)))
            }
            (Err(reason), false) => return Err(reason),
        };

        let details = Details { error, ..Details::default() };
        let event = Event::new(Process::Nemesis, self.event_type, &f, value);
        let event = Event { details: details.boxed(), ..event };
        Ok(ParsedEvent {
            raw_process,
            event,
            index: None,
            key: None,
            negative_time: None,
            unknown: Vec::new(),
        })
    }
}

/// Parses the value, which defaults to nil, and the optional error.
fn parse_value_and_error(edn: &mut EdnReader<'_>) -> Result<(Value, Option<Value>), String> {
    let value = next_value(edn)?.unwrap_or_default();
    let error = next_value(edn)?;
    match next_value(edn)? {
        Some(more) => Err(format!("unexpected {more} after the value and the error")),
        None => Ok((value, error)),
    }
}

fn next_value(edn: &mut EdnReader<'_>) -> Result<Option<Value>, String> {
    let form = edn.next_form().map_err(|EdnError { reason, .. }| reason)?;
    Ok(form.map(|(_, form)| form))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Clock, Format, History, Outcome};

    const LOG: &str = "\
        INFO  jepsen.core - nodes are up\n\
        INFO  jepsen.util - 4\t:invoke\t:write\t17\n\
        2024-01-01 12:00:00,123{GMT}\tINFO\t[jepsen worker 1] jepsen.util: 1 :invoke :cas [17 18]\n\
        [main] INFO jepsen.util :nemesis\t:info\t:start\t\"Cut off {:n1 #object[a.B 0x1f\"\n\
        INFO  jepsen.util - 4\t:ok\t:write\t17\r\n\
        INFO  jepsen.util - 1\t:info\t:cas\t[17 18]\t:timed-out\n\n\
        INFO  jepsen.util - 9\t:invoke\t:read\tnil\n\
        INFO  jepsen.util - 9\t:info\t:read\t:timed-out\n\
        INFO  jepsen.util - :stats :info :read nil\n\
        INFO  jepsen.util - 14\t:invoke\t:read\n\
        INFO  jepsen.util - 14\t:fail\t:read\tconnection refused #object[x";

    #[test]
    fn finds_events_among_other_log_lines() {
        for format in [Format::Log, Format::Auto] {
            let history = History::parse("log", LOG, format).unwrap();
            assert_eq!((history.skipped.other_lines, history.skipped.other_processes), (1, 1));
            assert_eq!(history.skipped.nemesis_events, 1);
            let (clock, operations) = history.operations().unwrap();
            assert_eq!(clock, Clock::Positions);
            let outcomes: Vec<_> = operations.iter().map(|o| (o.process, o.outcome)).collect();
            let expected =
                [(4, Outcome::Ok), (1, Outcome::Info), (9, Outcome::Info), (14, Outcome::Fail)];
            assert_eq!(outcomes, expected);
            let errors: Vec<_> = operations.iter().map(|o| o.error()).collect();
            let refused = "connection refused #object[x";
            assert_eq!(errors, [None, Some("timed-out"), Some("timed-out"), Some(refused)]);
            assert_eq!(operations[1].value, Value::pair(17, 18));
            assert_eq!(history.line(1), 3);
        }
    }

    #[test]
    fn rejects_malformed_event_with_its_line() {
        let cases = [
            ("INFO jepsen.util - 0 :ok :read [1", "log:2: unexpected end of input: missing"),
            ("INFO jepsen.util - 0 :ok :read 1 2 3", "log:2: unexpected 3 after the value"),
            ("INFO jepsen.util - 0 :ok :read 9x", "log:2: `9x` is not a number"),
            ("INFO jepsen.util - 0 :ok ", "log:2: the event has no function"),
            (
                "INFO jepsen.util - 0 :invoke :read nil\n{\"process\": 1, \"type\": \"ok\"}",
                "log:3: mixed formats",
            ),
        ];
        for (line, expected) in cases {
            let text = format!("\n{line}\n");
            let error = History::parse("log", &text, Format::Auto).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
