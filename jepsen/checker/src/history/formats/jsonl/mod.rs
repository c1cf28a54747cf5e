//! JSON Lines, the native history format, which has one object per event.
//!
//! ```json
//! {"index":0,"time":1200,"process":4,"type":"invoke","f":"write","value":17}
//! ```
//!
//! `"log-index"`, `"node"`, `"request"` and `"error"` are optional. Nemesis events use the process
//! `"nemesis"`.
//!
//! - Writing an event and reading it back gives an equal event. Values that JSON cannot represent
//!   (keywords, sets, characters, lists, tags and maps with non-string keys) are embedded as EDN:
//!   `{"edn": "#{1 2}"}`.
//! - Objects may also span lines or be wrapped in an array. An object that is not a valid event is
//!   an error.
//! - Unknown fields are counted, not rejected, so that applications can add their own.
//! - A number that fits neither an `i64` nor an `f64` becomes a symbol, as in EDN, instead of being
//!   rounded.
//! - Negative timestamps are accepted and counted.
//!
//! There are two equivalent parsers. The slow path converts a JSON tree, and produces all error
//! messages. Files are read with a path that is several times faster, and that falls back to the
//! slow one on invalid or unusual input.

pub(super) mod exact;
mod fast_path;
mod reader;

use serde::de::IgnoredAny;
use serde_json::{Map, Number, Value as Json};
use smol_str::SmolStr;

pub(crate) use self::reader::JsonEventReader;
#[cfg(test)]
pub(crate) use self::reader::skip_truncated_object;

use super::edn::EdnReader;
use crate::history::events::aliases;
use crate::history::events::parse_error::EVENT_BYTES_MAX;
use crate::history::events::parsed_event::{self, ParsedEvent};
use crate::history::events::process_names::RawProcess;
use crate::history::events::timestamp::TIME_FIELD;
use crate::history::events::value::{Float, Value};
use crate::history::{Details, Event, EventType, Process, Skipped};

/// The key of an embedded EDN value.
const EDN_KEY: &str = "edn";

/// Formats an event as one line, without a trailing newline.
pub fn write(event: &Event) -> String {
    let mut fields = Map::new();
    fields.insert("index".into(), event.index.into());
    if let Some(time) = event.time {
        fields.insert("time".into(), time.into());
    }
    let process = match event.process {
        Process::Client(id) => id.into(),
        Process::Nemesis => "nemesis".into(),
    };
    fields.insert("process".into(), process);
    fields.insert("type".into(), event.event_type.name().into());
    fields.insert("f".into(), event.f.as_str().into());
    fields.insert("value".into(), to_json(&event.value));
    if let Some(log_index) = event.log_index {
        fields.insert("log-index".into(), log_index.into());
    }
    let optional = [("node", event.node()), ("request", event.request()), ("error", event.error())];
    for (name, text) in optional {
        if let Some(text) = text {
            fields.insert(name.into(), text.into());
        }
    }
    Json::Object(fields).to_string()
}

/// Parses one line as an event, whose index defaults to `position`. Returns `None` for a named
/// process, because assigning it an ID requires the whole history.
pub fn read(line: &str, position: u64, skipped: &mut Skipped) -> Result<Option<Event>, String> {
    let json = serde_json::from_str(line).map_err(|error| format_syntax_error(&error, 1, 0))?;
    parse_event(json, line)?.into_standalone_event(position, skipped)
}

/// Formats a syntax error with its location in the file, given where its object starts.
pub(crate) fn format_syntax_error(
    error: &serde_json::Error,
    line: usize,
    column_offset: usize,
) -> String {
    let text = error.to_string();
    let end = text.find(" at line").unwrap_or(text.len());
    let location = match error.line() {
        0 | 1 => format!("column {}", column_offset + error.column()),
        later => format!("line {}, column {}", line + later - 1, error.column()),
    };
    format!("not JSON: {} ({location})", &text[..end])
}

/// The slow path: converts `json`, parsed from `text`, to an event or explains why it is invalid.
pub(crate) fn parse_event(json: Json, text: &str) -> Result<ParsedEvent, String> {
    let Json::Object(mut fields) = json else {
        return Err("an event must be a JSON object".to_owned());
    };
    let exact = exact::fields(text)?;
    for (name, value) in exact.iter().filter(|(name, _)| aliases::may_hold_data(name)) {
        fields.insert(name.to_string(), to_json(value));
    }
    for (alias, standard) in aliases::renames(&exact) {
        if let (Some(contents), Some(standard)) = (fields.remove(&*alias), standard) {
            fields.insert(standard.to_owned(), contents);
        }
    }

    if !fields.contains_key("type") {
        let numbers = fields.iter().filter(|(_, value)| value.is_number());
        parsed_event::check_not_operation_record(numbers.map(|(name, _)| name.clone()))?;
    }

    let raw_process = match fields.remove("process") {
        Some(Json::Number(id)) => match id.as_u64() {
            Some(id) => RawProcess::from_id(id),
            None => return Err(format!("process {id} is not a non-negative integer")),
        },
        Some(Json::String(name)) => RawProcess::from_name(&name),
        Some(Json::Null) | None => {
            return Err(format!("the event has no process: {}", parsed_event::NO_PROCESS_HINT));
        }
        Some(other) => RawProcess::from_name(&other.to_string()),
    };
    let type_name = take_string(&mut fields, "type")?.ok_or("the event has no type")?;
    let event_type = EventType::from_name(&type_name)
        .ok_or_else(|| format!("type {type_name:?} is not one of invoke, ok, fail, info"))?;

    let index = take_uint(&mut fields, "index")?;
    let (time, negative_time) = take_time(&mut fields)?;
    let log_index = take_uint(&mut fields, "log-index")?;

    let f = take_string(&mut fields, "f")?;
    let value = fields.remove("value");
    if value.is_none()
        && let f = f.as_deref().unwrap_or_default()
        && let Some(name) = unknown_field_names(&fields)
            .find(|name| parsed_event::may_be_value(event_type, f, name))
    {
        let reason =
            "rename it to value, or add \"value\": null if it is neither argument nor result";
        return Err(format!("the event has no value, and `{name}` would be ignored: {reason}"));
    }

    let has_value = value.is_some();
    let value = from_json(value.unwrap_or(Json::Null))?;
    let f = f
        .or_else(|| parsed_event::infer_function(event_type, &value).filter(|_| has_value))
        .ok_or("the event has no `f` (the operation name)")?;
    let details = Details {
        node: take_string(&mut fields, "node")?,
        request: take_string(&mut fields, "request")?,
        error: take_error(&mut fields),
    };
    let key = fields.remove("key").filter(|key| !key.is_null()).map(from_json).transpose()?;

    let unknown = fields.into_iter().map(|(name, value)| Ok((name.into(), from_json(value)?)));
    let unknown = unknown.collect::<Result<Vec<_>, String>>()?;
    let process = Process::Nemesis;
    let details = details.boxed();
    let event = Event { index: 0, time, process, event_type, f, value, log_index, details };
    Ok(ParsedEvent { raw_process, event, index, key, negative_time, unknown })
}

/// Iterates over the objects at the start of `text`, up to the first one that fails to parse.
pub(crate) fn leading_records(text: &str) -> impl Iterator<Item = parsed_event::Fields> {
    let mut rest = text.trim_start().trim_start_matches('[');
    std::iter::from_fn(move || {
        rest = rest.trim_start().trim_start_matches(',');
        let (fields, end) = fast_path::try_parse_record(rest)?;
        rest = &rest[end..];
        Some(fields)
    })
}

/// Whether `text` starts with a JSON value that is too large to parse. This does not build it.
pub(crate) fn is_too_large(text: &[u8]) -> bool {
    text.len() > EVENT_BYTES_MAX
        && serde_json::from_slice::<IgnoredAny>(&text[..EVENT_BYTES_MAX])
            .is_err_and(|error| error.is_eof())
}

/// Returns the unknown field names. The caller must have removed the main event fields.
fn unknown_field_names(fields: &serde_json::Map<String, Json>) -> impl Iterator<Item = &str> {
    let known = ["node", "request", "error", "key"];
    fields.keys().map(String::as_str).filter(move |name| !known.contains(name))
}

/// Removes the timestamp. Returns it clamped to 0, and its magnitude if it is negative. Fractional
/// seconds and strings stay with the unknown fields, from which `Batch` extracts them.
fn take_time(fields: &mut Map<String, Json>) -> Result<(Option<u64>, Option<u64>), String> {
    if fields.get(TIME_FIELD).is_some_and(|time| time.is_f64() || time.is_string()) {
        return Ok((None, None));
    }
    match fields.get("time").and_then(Json::as_i64).filter(|time| *time < 0) {
        Some(negative_time) => {
            fields.remove("time");
            Ok((Some(0), Some(negative_time.unsigned_abs())))
        }
        None => Ok((take_uint(fields, "time")?, None)),
    }
}

fn take_uint(fields: &mut Map<String, Json>, name: &str) -> Result<Option<u64>, String> {
    match fields.remove(name) {
        None | Some(Json::Null) => Ok(None),
        Some(json) => match json.as_u64() {
            Some(number) => Ok(Some(number)),
            None => Err(format!("{name} {json} is not a non-negative integer")),
        },
    }
}

fn take_string(fields: &mut Map<String, Json>, name: &str) -> Result<Option<SmolStr>, String> {
    match fields.remove(name) {
        None | Some(Json::Null) => Ok(None),
        Some(Json::String(text)) => Ok(Some(text.into())),
        Some(Json::Number(number)) => Ok(Some(number.to_string().into())),
        Some(other) => Err(format!("{name} {other} is not a string")),
    }
}

/// Removes the error field and formats it as text. It may hold any JSON value.
fn take_error(fields: &mut Map<String, Json>) -> Option<SmolStr> {
    match fields.remove("error")? {
        Json::Null | Json::Bool(false) => None,
        Json::String(text) => Some(text.into()),
        other => Some(other.to_string().into()),
    }
}

/// Converts a value to JSON. Anything that JSON cannot represent becomes `{"edn": "..."}`.
pub fn to_json(value: &Value) -> Json {
    match value {
        Value::Nil => Json::Null,
        Value::Bool(flag) => (*flag).into(),
        Value::Int(number) => (*number).into(),
        Value::Float(Float(number)) => {
            Number::from_f64(*number).map_or_else(|| as_edn(value), Json::Number)
        }
        Value::Text(text) => text.clone().into(),
        Value::Vector(items) => items.iter().map(to_json).collect(),
        Value::Map(entries) => {
            let mut fields = Map::new();
            for (key, entry) in entries {
                match key {
                    Value::Text(key) if key != EDN_KEY => {
                        fields.insert(key.clone(), to_json(entry))
                    }
                    _ => return as_edn(value),
                };
            }
            Json::Object(fields)
        }
        Value::Char(_)
        | Value::Keyword(_)
        | Value::Symbol(_)
        | Value::List(_)
        | Value::Set(_)
        | Value::Tagged(..) => as_edn(value),
    }
}

fn as_edn(value: &Value) -> Json {
    Json::Object(Map::from_iter([(EDN_KEY.to_owned(), value.to_string().into())]))
}

/// Converts JSON to a value. This is the inverse of [`to_json`].
pub fn from_json(json: Json) -> Result<Value, String> {
    Ok(match json {
        Json::Null => Value::Nil,
        Json::Bool(flag) => Value::Bool(flag),
        Json::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(whole), _) => Value::Int(whole),
            (None, Some(float)) if !number.is_u64() => Value::Float(Float(float)),
            _ => Value::Symbol(number.to_string()),
        },
        Json::String(text) => Value::Text(text),
        Json::Array(items) => {
            Value::Vector(items.into_iter().map(from_json).collect::<Result<_, _>>()?)
        }
        Json::Object(fields) => {
            if let (1, Some(Json::String(text))) = (fields.len(), fields.get(EDN_KEY)) {
                return parse_embedded_edn(text);
            }
            Value::Map(
                fields
                    .into_iter()
                    .map(|(key, value)| Ok((Value::Text(key), from_json(value)?)))
                    .collect::<Result<_, String>>()?,
            )
        }
    })
}

/// Parses embedded EDN, which must be exactly one form.
pub(super) fn parse_embedded_edn(text: &str) -> Result<Value, String> {
    let mut reader = EdnReader::new(text);
    let form = reader.next_form().map_err(|error| error.reason)?;
    let (_, form) = form.ok_or("the EDN is empty")?;
    match reader.next_form() {
        Ok(None) => Ok(form),
        Ok(Some(_)) | Err(_) => {
            Err(format!("unexpected data after the first EDN form in {text:?}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_values_round_trip() {
        let text = r#"[nil true -3 1.5 ##Inf "text" :key sym \a (1) #{1 2} {"a" [1]} {:a 1}
                      {"edn" "x"} #tag 1]"#;
        let (_, value) = EdnReader::new(text).next_form().unwrap().unwrap();
        assert_eq!(from_json(to_json(&value)).unwrap(), value);
    }

    #[test]
    fn embedded_edn_must_be_one_form() {
        let read = |text: &str| from_json(serde_json::json!({ "edn": text }));
        assert_eq!(read(" 1 ; a comment"), Ok(Value::Int(1)));
        for text in ["1 ] garbage", "1 2", "1 ]", "(1) #"] {
            assert!(read(text).unwrap_err().contains("unexpected data after"), "{text}");
        }
        assert_eq!(read(" "), Err("the EDN is empty".to_owned()));
    }

    #[test]
    fn event_round_trips_and_unknown_fields_are_counted() {
        let details = Details {
            node: Some("2".into()),
            request: Some("9:4".into()),
            error: Some("timed out".into()),
        };
        let event = Event {
            index: 7,
            time: Some(12),
            log_index: Some(4),
            details: details.boxed(),
            ..Event::new(Process::Client(3), EventType::Info, "cas", Value::pair(1, 2))
        };
        let mut skipped = Skipped::default();
        assert_eq!(read(&write(&event), 0, &mut skipped), Ok(Some(event)));
        let line = r#"{"process":0,"type":"ok","f":"read","value":1,"thread":4,"zone":"a"}"#;
        assert_eq!(read(line, 5, &mut skipped).unwrap().unwrap().index, 5);
        assert_eq!(skipped.unknown_keys, 2);
    }
}
