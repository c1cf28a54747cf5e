//! Parses timestamps: integer nanoseconds, fractional seconds, numeric strings and dates.
//!
//! Many programs print 12.0 as 12, so integers have the same unit as the history's fractional
//! timestamps. `ChunkMerger` applies that rule, because it sees all timestamps. Fractions are
//! seconds, unless their magnitude is that of Unix time in milliseconds or microseconds.
//!
//! Conversion never reverses the order of two timestamps. Overflow is an error.

use std::collections::BTreeMap;
use std::ops::Range;

use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

use super::value::{Float, Value};

/// The default name of the timestamp field.
pub(crate) const TIME_FIELD: &str = "time";

/// A second, in nanoseconds.
pub(crate) const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The Unix times that are recognized, in seconds: the years 2010 to 2049.
pub(crate) const UNIX_SECONDS: Range<u64> = 1_262_304_000..2_524_608_000;

/// A limit on seconds that keeps their nanoseconds within an `i64`.
const SECONDS_MAX: f64 = 9e9;

/// From this many seconds on, as in Unix time, the sub-microsecond digits of an `f64` are noise.
const IMPRECISE_SECONDS: f64 = 1e9;

/// A parsed timestamp whose unit may not be known yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RawTimestamp {
    /// Nanoseconds if the timestamp was fractional, and otherwise the integer as written.
    number: i64,
    /// The unit, in nanoseconds, of a timestamp that was written as a fraction or a date.
    pub(crate) unit: Option<u64>,
}

impl RawTimestamp {
    /// Parses the value of the field `name`. Returns `None` for nil.
    pub(crate) fn parse(name: &str, value: &Value) -> Result<Option<Self>, String> {
        match value.untagged() {
            Value::Nil => Ok(None),
            Value::Int(number) => Ok(Some(Self { number: *number, unit: None })),
            Value::Float(Float(time)) => match infer_unit(*time) {
                Some(unit) => Ok(Some(Self { number: to_nanos(*time, unit), unit: Some(unit) })),
                None => Err(format!(
                    "{name} {value} is too large for seconds: use fractional seconds, or integers \
                     in any unit"
                )),
            },
            Value::Text(text) => match (parse_number(text), parse_date(text)) {
                (Some(number), _) => Self::parse(name, &number),
                (None, Some(number)) => Ok(Some(Self { number, unit: Some(NANOS_PER_SECOND) })),
                (None, None) => Err(format!(
                    "{name} {value} is neither a number nor a date such as 2026-01-31T10:00:00.5Z"
                )),
            },
            Value::Map(fields) if let Some(number) = system_time(fields) => {
                Ok(Some(Self { number, unit: Some(NANOS_PER_SECOND) }))
            }
            other => match other.round_decimal() {
                Some(time) => Self::parse(name, &Value::Float(Float(time))),
                None => Err(format!("{name} {other} is not a number")),
            },
        }
    }

    /// Returns the timestamp clamped to 0, and its magnitude if it is negative.
    pub(crate) fn split_sign(self) -> (Option<u64>, Option<u64>) {
        match u64::try_from(self.number) {
            Ok(time) => (Some(time), None),
            Err(_) => (Some(0), Some(self.number.unsigned_abs())),
        }
    }

    /// Returns a sort key that also orders a mix of integers and fractions of the same unit.
    pub(crate) fn sort_key(self) -> i128 {
        i128::from(self.number) * i128::from(NANOS_PER_SECOND / self.unit.unwrap_or(1))
    }
}

/// Converts a possible timestamp to a number, without range checks. A date gives nanoseconds.
pub(crate) fn numeric_value(value: &Value) -> Option<f64> {
    match value.untagged() {
        Value::Int(number) => Some(*number as f64),
        Value::Float(Float(number)) => Some(*number),
        Value::Text(text) => {
            numeric_value(&parse_number(text).or_else(|| parse_date(text).map(Value::Int))?)
        }
        Value::Map(fields) => system_time(fields).map(|nanos| nanos as f64),
        other => other.round_decimal(),
    }
}

/// Whether a return time is 2^63-1, which histories for Porcupine use for "never returned". Tools
/// that store numbers as floats round it, so anything close or larger counts too.
pub(crate) fn is_infinite(value: &Value) -> bool {
    const INFINITE_MIN: f64 = 9.22e18;
    let number = match value {
        Value::Symbol(digits) => digits.trim_end_matches('M').parse().ok(),
        Value::Text(digits) => digits.parse().ok(),
        other => numeric_value(other),
    };
    number.is_some_and(|number| number >= INFINITE_MIN)
}

fn parse_number(text: &str) -> Option<Value> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || b"-.".contains(&byte));
    let float = || text.parse().ok().map(|number| Value::Float(Float(number)));
    is_plain.then(|| text.parse().ok().map(Value::Int).or_else(float))?
}

/// Converts Rust's `SystemTime`, as serde writes it, to Unix nanoseconds.
fn system_time(fields: &BTreeMap<Value, Value>) -> Option<i64> {
    let field = |name: &str| {
        fields.iter().find_map(|entry| match entry {
            (Value::Text(key) | Value::Keyword(key), Value::Int(number)) if key == name => {
                Some(*number)
            }
            _ => None,
        })
    };
    let seconds = field("secs_since_epoch")?.checked_mul(NANOS_PER_SECOND.cast_signed())?;
    seconds.checked_add(field("nanos_since_epoch")?)
}

/// Converts a date such as `2026-01-31T10:00:00.5+01:00` to Unix nanoseconds. The day, seconds and
/// offset are optional, and the offset may be a separate word, as Rust, Go and Ruby print it.
fn parse_date(text: &str) -> Option<i64> {
    let (day, rest) = match text.split_once(['T', 't', ' ']) {
        Some((day, rest)) if !day.contains(':') => (day, rest),
        _ => ("1970-01-01", text),
    };
    let padding = if rest.find(':')? == 1 { "0" } else { "" };
    let (clock, offset) = match rest.split(' ').collect::<Vec<_>>()[..] {
        [clock] => (clock, ""),
        [clock, "UTC"] => (clock, "Z"),
        // Go adds the name of the zone, and a reading of the monotonic clock.
        [clock, offset, ..] if offset.starts_with(['+', '-']) => (clock, offset),
        _ => return None,
    };

    // Go's `log` writes the day with slashes.
    let text = format!("{}T{padding}{clock}{offset}", day.replace('/', "-"));
    let pieces = Pieces::parse(&text).ok()?;
    let offset = match (pieces.to_numeric_offset(), pieces.time_zone_annotation()) {
        (Some(offset), _) => offset,
        (None, None) => Offset::UTC,
        (None, Some(_)) => return None,
    };
    let time = offset.to_timestamp(pieces.date().to_datetime(pieces.time()?)).ok()?;
    time.as_nanosecond().try_into().ok()
}

/// Returns the unit of a fractional timestamp, in nanoseconds.
fn infer_unit(time: f64) -> Option<u64> {
    if time.abs() < SECONDS_MAX {
        return Some(NANOS_PER_SECOND);
    }
    let unix_seconds = UNIX_SECONDS.start as f64..UNIX_SECONDS.end as f64;
    [1_000_000, 1000].into_iter().find(|unit| unix_seconds.contains(&(time * *unit as f64 / 1e9)))
}

#[expect(clippy::cast_possible_truncation, reason = "`infer_unit` checks the range")]
fn to_nanos(time: f64, unit: u64) -> i64 {
    let resolution = if time.abs() < IMPRECISE_SECONDS { 1.0 } else { 1e3 };
    let fraction = (time.fract() * unit as f64 / resolution).round() * resolution;
    time.trunc() as i64 * unit.cast_signed() + fraction as i64
}

#[cfg(test)]
mod tests {
    use super::parse_date;

    #[test]
    fn parses_dates_in_any_time_zone() {
        assert_eq!(parse_date("1970-01-01T00:00:01.5Z"), Some(1_500_000_000));
        assert_eq!(parse_date("00:00:01.000000001"), Some(1_000_000_001));
        for text in [
            "2024-03-01T00:00:00Z",
            "2024-02-29 18:30:00-05:30",
            "2024-03-01T01:00:00,0+0100",
            "2024-03-01T02:00:00+02",
            "2024-03-01t00:00:00z",
            // Rust's chrono and time, and Ruby
            "2024-03-01 00:00:00 UTC",
            "2024-03-01 01:00:00.000 +01:00",
            "2024-03-01 0:00:00.0 +00:00:00",
            "2024-02-29 19:00:00 -0500",
            // Go
            "2024-03-01 00:00:00 +0000 UTC",
            "2024-03-01 01:00:00 +0100 CET m=+0.000012345",
            "2024/03/01 00:00:00.000000",
            // Java
            "2024-03-01T00:00Z",
            "2024-03-01T01:00+01:00[Europe/Paris]",
            // Python
            "2024-03-01 00:00:00.000000+00:00",
            "2024-03-01 00:00:00,000",
        ] {
            assert_eq!(parse_date(text), Some(1_709_251_200_000_000_000), "{text}");
        }
        for text in [
            "",
            "soon",
            "12",
            "2024-03-01",
            "25:00:00",
            "10:00:00+é",
            "9999-01-01T00:00:00Z",
            "2024-02-31T00:00:00Z",
            "03/01/2024 10:00:00",
            "2024-03-01 10:00:00 PM",
            "2024-03-01 10:00:00 CST",
            "2024-03-01 10:00:00 UTC +01:00",
            "2024-03-01T10:00:00[Europe/Paris]",
        ] {
            assert_eq!(parse_date(text), None, "{text}");
        }
    }
}
