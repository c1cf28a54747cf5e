//! The fast path for JSON events, which deserializes fields without building a JSON tree.
//!
//! The resulting event and skip counts are identical to those of the slow path in the parent
//! module. On invalid or unusual input, such as a duplicate key or a very large number, the fast
//! path gives up without counting anything. The slow path then parses the event again and reports
//! any error.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use smol_str::SmolStr;

use super::{EDN_KEY, exact, parse_embedded_edn};
use crate::history::events::batch::Batch;
use crate::history::events::parse_error::EVENT_BYTES_MAX;
use crate::history::events::process_names::RawProcess;
use crate::history::events::timestamp::TIME_FIELD;
use crate::history::events::value::{Float, Value};
use crate::history::events::{aliases, parsed_event};
use crate::history::{Details, Event, EventType};

/// Validates the `fields` of the object `text`, and appends the event to `batch`. Returns `None` to
/// request the slow path.
pub(super) fn push_event(
    fields: JsonFields,
    text: &str,
    line: usize,
    batch: &mut Batch,
) -> Option<()> {
    let JsonFields {
        raw_process,
        event_type,
        index,
        time,
        log_index,
        f,
        mut value,
        details,
        mut key,
        seen,
        unknown,
    } = fields;

    // `serde_json` may have rounded these numbers.
    if value.has_decimal() || key.as_ref().is_some_and(Value::has_decimal) {
        for (name, exact) in exact::fields(text).ok()? {
            match &*name {
                "value" => value = exact,
                "key" if key.is_some() => key = Some(exact),
                _ => {}
            }
        }
    }

    let to_unsigned = |number: Option<i64>| match number {
        Some(number) => u64::try_from(number).ok().map(Some),
        None => Some(None),
    };
    let event_type = event_type?;
    if unknown.iter().any(|(name, _)| aliases::may_apply(name, event_type, f.is_some(), &value)) {
        return None;
    }
    let has_value = seen & (1 << VALUE) != 0;
    let f = f.or_else(|| parsed_event::infer_function(event_type, &value).filter(|_| has_value))?;
    if !has_value
        && unknown.iter().any(|(name, _)| parsed_event::may_be_value(event_type, &f, name))
    {
        return None;
    }

    let index = to_unsigned(index)?;
    let log_index = to_unsigned(log_index)?;
    let raw_process = raw_process?;
    let mut negative_time = time.filter(|time| *time < 0).map(i64::unsigned_abs);
    let mut time = time.map(|time| u64::try_from(time).unwrap_or(0));
    if !unknown.is_empty() {
        let (field_time, field_negative_time) = batch.add_unknown_fields(time, unknown).ok()?;
        (time, negative_time) = (field_time, negative_time.or(field_negative_time));
    }

    let process = batch.resolve_process(raw_process);
    if key.is_some() || negative_time.is_some() {
        batch.record_key_and_negative_time(process, key, negative_time);
    }
    let event = Event {
        index: 0,
        time,
        process,
        event_type,
        f,
        value,
        log_index,
        details: details.boxed(),
    };
    batch.push(line, event, index);
    Some(())
}

/// The fields of one JSON event.
#[derive(Default)]
pub(super) struct JsonFields {
    raw_process: Option<RawProcess>,
    event_type: Option<EventType>,
    index: Option<i64>,
    time: Option<i64>,
    log_index: Option<i64>,
    f: Option<SmolStr>,
    value: Value,
    details: Details,
    key: Option<Value>,
    /// A bit set of the known keys seen so far.
    seen: u16,
    /// Unknown fields, and a timestamp that is not an integer.
    unknown: Vec<(SmolStr, Value)>,
}

impl<'de> Deserialize<'de> for JsonFields {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = JsonFields;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an event")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<JsonFields, A::Error> {
        let mut fields = JsonFields::default();
        while let Some(key) = map.next_key()? {
            let key = match key {
                FieldKey::Known(key) => key,
                FieldKey::Unknown(key) => {
                    let ValueField(value) = map.next_value()?;
                    fields.unknown.push((key, value));
                    continue;
                }
            };

            if fields.seen & (1 << key) != 0 {
                return Err(fallback_error());
            }
            fields.seen |= 1 << key;
            match key {
                0 => fields.index = map.next_value()?,
                1 => match map.next_value::<ValueField>()?.0 {
                    Value::Int(time) => fields.time = Some(time),
                    Value::Nil => {}
                    time @ (Value::Float(_) | Value::Text(_)) => {
                        fields.unknown.push((TIME_FIELD.into(), time));
                    }
                    _ => return Err(fallback_error()),
                },
                2 => fields.raw_process = Some(map.next_value::<ProcessField>()?.0),
                3 => fields.event_type = Some(map.next_value::<TypeField>()?.0),
                4 => fields.f = map.next_value::<Option<StringField>>()?.map(|name| name.0),
                VALUE => fields.value = map.next_value::<ValueField>()?.0,
                6 => fields.log_index = map.next_value()?,
                7 => {
                    fields.details.node =
                        map.next_value::<Option<StringField>>()?.map(|name| name.0);
                }
                8 => {
                    fields.details.request =
                        map.next_value::<Option<StringField>>()?.map(|name| name.0);
                }
                9 => {
                    fields.key =
                        Some(map.next_value::<ValueField>()?.0).filter(|key| *key != Value::Nil);
                }
                _ => {
                    fields.details.error =
                        map.next_value::<Option<StringField>>()?.map(|name| name.0);
                }
            }
        }
        if parsed_event::has_duplicate_name(&fields.unknown) {
            return Err(fallback_error());
        }
        Ok(fields)
    }
}

/// Creates an error that triggers the slow path. Its message is never shown.
fn fallback_error<E: Error>() -> E {
    E::custom("use the slow path")
}

/// The ID of the `"value"` key.
const VALUE: u8 = 5;

/// An object key. The ID of a known key is also its bit in [`JsonFields::seen`].
enum FieldKey {
    Known(u8),
    Unknown(SmolStr),
}

/// Implements `Deserialize` for a type that is parsed from a string.
macro_rules! from_text {
    ($type:ty, $from:expr) => {
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
                struct Text;
                impl Visitor<'_> for Text {
                    type Value = $type;

                    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                        out.write_str("a name")
                    }

                    fn visit_str<E: Error>(self, text: &str) -> Result<$type, E> {
                        let from: fn(&str) -> Option<$type> = $from;
                        from(text).ok_or_else(fallback_error)
                    }
                }
                json.deserialize_str(Text)
            }
        }
    };
}

from_text!(FieldKey, |text| Some(match text {
    "index" => FieldKey::Known(0),
    "time" => FieldKey::Known(1),
    "process" => FieldKey::Known(2),
    "type" => FieldKey::Known(3),
    "f" => FieldKey::Known(4),
    "value" => FieldKey::Known(VALUE),
    "log-index" => FieldKey::Known(6),
    "node" => FieldKey::Known(7),
    "request" => FieldKey::Known(8),
    "key" => FieldKey::Known(9),
    "error" => FieldKey::Known(10),
    other => FieldKey::Unknown(other.into()),
}));

struct TypeField(EventType);
from_text!(TypeField, |text| EventType::from_name(text).map(TypeField));

struct StringField(SmolStr);
from_text!(StringField, |text| Some(StringField(SmolStr::new(text))));

struct ProcessField(RawProcess);

impl<'de> Deserialize<'de> for ProcessField {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(ProcessVisitor)
    }
}

struct ProcessVisitor;

impl Visitor<'_> for ProcessVisitor {
    type Value = ProcessField;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a process")
    }

    fn visit_u64<E: Error>(self, id: u64) -> Result<ProcessField, E> {
        Ok(ProcessField(RawProcess::from_id(id)))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<ProcessField, E> {
        Ok(ProcessField(RawProcess::from_name(text)))
    }
}

/// A larger record is measured before its values are built.
const SMALL_RECORD_BYTES: usize = 1 << 16;

/// Parses the record at the start of `text`, and returns its fields and byte length. Returns `None`
/// to request the slow path.
pub(super) fn try_parse_record(text: &str) -> Option<(parsed_event::Fields, usize)> {
    let start = &text[..text.floor_char_boundary(SMALL_RECORD_BYTES)];
    let mut records = serde_json::Deserializer::from_str(start).into_iter();
    if let Some(Ok(PlainRecord(fields))) = records.next() {
        return Some((exact::sort_fields(fields).ok()?, records.byte_offset()));
    }

    let text = &text[..text.floor_char_boundary(EVENT_BYTES_MAX)];
    let mut objects = serde_json::Deserializer::from_str(text).into_iter();
    let IgnoredAny = objects.next()?.ok()?;
    let end = objects.byte_offset();
    Some((exact::fields(&text[..end]).ok()?, end))
}

/// A record without decimals, which `serde_json` might round.
struct PlainRecord(parsed_event::Fields);

impl<'de> Deserialize<'de> for PlainRecord {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(PlainRecord(Vec::with_capacity(exact::USUAL_FIELDS)))
    }
}

impl<'de> Visitor<'de> for PlainRecord {
    type Value = Self;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a record")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((StringField(name), ValueField(value))) = map.next_entry()? {
            if value.has_decimal() {
                return Err(fallback_error());
            }
            self.0.push((name, value));
        }
        Ok(self)
    }
}

/// Deserializes a [`Value`] directly, with the result that [`super::from_json`] would give.
struct ValueField(Value);

impl<'de> Deserialize<'de> for ValueField {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = ValueField;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<ValueField, E> {
        Ok(ValueField(Value::Nil))
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<ValueField, E> {
        Ok(ValueField(Value::Bool(flag)))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<ValueField, E> {
        Ok(ValueField(Value::Int(number)))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<ValueField, E> {
        i64::try_from(number).map(|number| ValueField(Value::Int(number))).map_err(E::custom)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<ValueField, E> {
        Ok(ValueField(Value::Float(Float(number))))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<ValueField, E> {
        Ok(ValueField(Value::Text(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<ValueField, A::Error> {
        let mut items = Vec::new();
        while let Some(ValueField(item)) = sequence.next_element()? {
            if items.is_empty() {
                // Most sequences are `[key value]` pairs, so avoid the default capacity of four.
                items.reserve_exact(2);
            }
            items.push(item);
        }
        Ok(ValueField(Value::Vector(items)))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<ValueField, A::Error> {
        let mut entries = BTreeMap::new();
        while let Some((key, ValueField(value))) = map.next_entry::<String, ValueField>()? {
            if key == EDN_KEY {
                // An object holds embedded EDN only if this is its only key.
                return match (entries.is_empty(), value, map.next_key::<String>()?) {
                    (true, Value::Text(text), None) => {
                        parse_embedded_edn(&text).map(ValueField).map_err(A::Error::custom)
                    }
                    _ => Err(fallback_error()),
                };
            }
            if entries.insert(Value::Text(key), value).is_some() {
                return Err(fallback_error());
            }
        }
        Ok(ValueField(Value::Map(entries)))
    }
}
