//! The fast path for EDN events, which parses fields directly instead of building a map.
//!
//! Keys are matched in place, without allocation. The resulting event and skip counts are identical
//! to those of the slow path in the parent module.
//!
//! On any problem, such as bad syntax, a duplicate key or an invalid field, the fast path returns
//! `None` without counting anything. The slow path then parses the event again and reports the
//! error.

use smol_str::SmolStr;

use super::{UNSET, parse_name};
use crate::history::events::batch::Batch;
use crate::history::events::process_names::RawProcess;
use crate::history::events::{aliases, parsed_event};
use crate::history::formats::edn::EdnReader;
use crate::history::{Details, Event, EventType, Value};

/// The fields of one EDN event.
#[derive(Debug, Default)]
pub(super) struct EdnFields {
    raw_process: Option<RawProcess>,
    event_type: Option<EventType>,
    index: OptionalInt,
    time: OptionalInt,
    log_index: OptionalInt,
    f: Option<SmolStr>,
    value: Value,
    details: Details,
    key: Option<Value>,
    /// A bit set of the known keys seen so far.
    seen: u16,
    /// Unknown fields, and a timestamp that is not an integer.
    unknown: Vec<(Value, Value)>,
}

/// An integer field that has not been checked for presence or sign.
type OptionalInt = Option<i64>;

impl EdnFields {
    /// Parses the next map into `self`.
    pub(super) fn read(&mut self, edn: &mut EdnReader<'_>, depth: usize) -> Option<()> {
        if !edn.take_if(b'{') {
            return None;
        }
        loop {
            edn.skip_whitespace(depth + 1).ok()?;
            if edn.take_if(b'}') {
                return (!parsed_event::has_duplicate_name(&self.unknown)).then_some(());
            }
            match known_key(edn) {
                Some(key) if self.seen & (1 << key) == 0 => {
                    self.seen |= 1 << key;
                    edn.skip_whitespace(depth + 1).ok()?;
                    self.read_field(edn, depth, key)?;
                }
                Some(_) => return None,
                None => {
                    let key = edn.form(depth + 1).ok()?;
                    // A known key ends up here if Unicode whitespace follows it.
                    if is_known(&key) {
                        return None;
                    }
                    edn.skip_whitespace(depth + 1).ok()?;
                    self.unknown.push((key, edn.form(depth + 1).ok()?));
                }
            }
        }
    }

    /// Reads the value of a known key.
    fn read_field(&mut self, edn: &mut EdnReader<'_>, depth: usize, key: usize) -> Option<()> {
        match key {
            INDEX => self.index = number(edn, depth)?,
            TYPE => self.event_type = Some(event_type(edn, depth)?),
            PROCESS => self.raw_process = Some(process(edn, depth)?),
            F => self.f = text(edn, depth)?,
            VALUE => self.value = edn.form(depth + 1).ok()?,
            TIME => {
                match edn.take_small_uint().map(Value::Int).or_else(|| edn.form(depth + 1).ok())? {
                    Value::Int(time) => self.time = Some(time),
                    Value::Nil => {}
                    time @ (Value::Float(_) | Value::Text(_) | Value::Tagged(..)) => {
                        self.unknown.push((Value::Keyword(KEYS[TIME].into()), time));
                    }
                    _ => return None,
                }
            }
            LOG_INDEX => self.log_index = number(edn, depth)?,
            NODE => self.details.node = text(edn, depth)?,
            KEY => self.key = Some(edn.form(depth + 1).ok()?).filter(|key| *key != Value::Nil),
            REQUEST => self.details.request = text(edn, depth)?,
            _ => self.details.error = text(edn, depth)?,
        }
        Some(())
    }

    /// Validates the fields, and appends the event to `batch`.
    pub(super) fn push_event(self, line: usize, batch: &mut Batch) -> Option<()> {
        let to_unsigned = |number: OptionalInt| match number {
            Some(number) => u64::try_from(number).ok().map(Some),
            None => Some(None),
        };
        let is_set = |number: &i64| *number != UNSET;
        let index = self.index.filter(is_set);
        let time = self.time.filter(is_set);
        let index = to_unsigned(index)?;
        let log_index = to_unsigned(self.log_index)?;
        let raw_process = self.raw_process?;
        let event_type = self.event_type?;
        for (key, _) in &self.unknown {
            if let Value::Keyword(name) = key
                && aliases::may_apply(name, event_type, self.f.is_some(), &self.value)
            {
                return None;
            }
        }

        let has_value = self.seen & (1 << VALUE) != 0;
        let f = self.f.or_else(|| {
            parsed_event::infer_function(event_type, &self.value).filter(|_| has_value)
        })?;
        let value_like =
            |(key, _): &(Value, Value)| parsed_event::may_be_value(event_type, &f, &key.to_name());
        if !has_value && self.unknown.iter().any(value_like) {
            return None;
        }

        let mut negative_time = time.filter(|time| *time < 0).map(i64::unsigned_abs);
        let mut time = time.map(|time| u64::try_from(time).unwrap_or(0));
        if !self.unknown.is_empty() {
            let (field_time, field_negative_time) =
                batch.add_unknown_fields(time, super::into_named_fields(self.unknown)).ok()?;
            (time, negative_time) = (field_time, negative_time.or(field_negative_time));
        }

        let process = batch.resolve_process(raw_process);
        if self.key.is_some() || negative_time.is_some() {
            batch.record_key_and_negative_time(process, self.key, negative_time);
        }
        let value = self.value;
        let details = self.details.boxed();
        let event = Event { index: 0, time, process, event_type, f, value, log_index, details };
        batch.push(line, event, index);
        Some(())
    }
}

/// The known keys, indexed by the constants below.
const KEYS: [&str; 11] = [
    "index",
    "type",
    "process",
    "f",
    "value",
    "time",
    "log-index",
    "node",
    "request",
    "error",
    "key",
];

const INDEX: usize = 0;
const TYPE: usize = 1;
const PROCESS: usize = 2;
const F: usize = 3;
const VALUE: usize = 4;
const TIME: usize = 5;
const LOG_INDEX: usize = 6;
const NODE: usize = 7;
const REQUEST: usize = 8;
const ERROR: usize = 9;
const KEY: usize = 10;

/// Consumes the next token if it is a known key, and returns its index in [`KEYS`].
#[inline]
fn known_key(edn: &mut EdnReader<'_>) -> Option<usize> {
    // Literals let the compiler compare a few machine words instead of calling `memcmp`.
    match edn.peek_second()? {
        b'i' => edn.take_token(":index").then_some(INDEX),
        b't' if edn.take_token(":type") => Some(TYPE),
        b't' => edn.take_token(":time").then_some(TIME),
        b'p' => edn.take_token(":process").then_some(PROCESS),
        b'f' => edn.take_token(":f").then_some(F),
        b'v' => edn.take_token(":value").then_some(VALUE),
        b'l' => edn.take_token(":log-index").then_some(LOG_INDEX),
        b'n' => edn.take_token(":node").then_some(NODE),
        b'r' => edn.take_token(":request").then_some(REQUEST),
        b'e' => edn.take_token(":error").then_some(ERROR),
        b'k' => edn.take_token(":key").then_some(KEY),
        _ => None,
    }
}

fn is_known(key: &Value) -> bool {
    matches!(key, Value::Keyword(name) if KEYS.contains(&name.as_str()))
}

fn number(edn: &mut EdnReader<'_>, depth: usize) -> Option<OptionalInt> {
    if let Some(number) = edn.take_small_uint() {
        return Some(Some(number));
    }
    match edn.form(depth + 1).ok()? {
        Value::Int(number) => Some(Some(number)),
        Value::Nil => Some(None),
        _ => None,
    }
}

fn event_type(edn: &mut EdnReader<'_>, depth: usize) -> Option<EventType> {
    let plain = match edn.peek_second()? {
        b'o' => edn.take_token(":ok").then_some(EventType::Ok),
        b'f' => edn.take_token(":fail").then_some(EventType::Fail),
        _ if edn.take_token(":invoke") => Some(EventType::Invoke),
        _ => edn.take_token(":info").then_some(EventType::Info),
    };
    if plain.is_some() {
        return plain;
    }
    EventType::from_name(&edn.form(depth + 1).ok()?.to_name())
}

fn process(edn: &mut EdnReader<'_>, depth: usize) -> Option<RawProcess> {
    if let Some(id) = edn.take_small_uint() {
        return Some(RawProcess::from_id(u64::try_from(id).ok()?));
    }
    match edn.form(depth + 1).ok()? {
        Value::Int(id) => Some(RawProcess::from_id(u64::try_from(id).ok()?)),
        Value::Nil => None,
        name => Some(RawProcess::from_name(&name.to_name())),
    }
}

fn text(edn: &mut EdnReader<'_>, depth: usize) -> Option<Option<SmolStr>> {
    if edn.peek() == Some(b':') {
        let token = edn.token();
        return (token.len() > 1).then(|| Some(SmolStr::new(&token[1..])));
    }
    Some(parse_name(Some(edn.form(depth + 1).ok()?)))
}
