//! Times as other programs write them: whole nanoseconds, or seconds with a fraction.
//!
//! Owns [`Time`], one time as it stood in a text. Many programs write 12.0 as 12, so whole numbers are seconds too if a time of
//! the same history has a fraction. [`Seam`](super::seam::Seam) applies that, because it sees all of them.
//!
//! Invariant: a later time never becomes an earlier one. A time that does not fit is an error.

use super::value::{Float, Value};

/// The name of the field that holds the time, unless the user names another.
pub(super) const TIME: &str = "time";

/// A second, in nanoseconds.
pub(super) const SECOND: u64 = 1_000_000_000;

/// More seconds than these do not fit in 63 bits as nanoseconds.
const SECONDS_MAX: f64 = 9e9;

/// From so many seconds on, as by the wall clock, the digits of a float below a microsecond are noise.
const COARSE: f64 = 1e9;

/// A time of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Time {
    /// The whole number, or the seconds as nanoseconds.
    number: i64,
    /// Whether it was written as seconds with a fraction.
    pub(super) has_fraction: bool,
}

impl Time {
    /// The time in a field; `None` if the field holds nil.
    pub(super) fn of(name: &str, value: &Value) -> Result<Option<Self>, String> {
        match value.untagged() {
            Value::Nil => Ok(None),
            Value::Int(number) => Ok(Some(Self { number: *number, has_fraction: false })),
            Value::Float(Float(seconds)) if seconds.abs() < SECONDS_MAX => {
                Ok(Some(Self { number: nanoseconds(*seconds), has_fraction: true }))
            }
            Value::Float(_) => Err(format!(
                "{name} {value} is too large for seconds: write seconds, or whole numbers without a point"
            )),
            other => Err(format!("{name} {other} is no number")),
        }
    }

    /// The time as an event has it, and how long it is before the beginning.
    pub(super) fn split(self) -> (Option<u64>, Option<u64>) {
        match u64::try_from(self.number) {
            Ok(time) => (Some(time), None),
            Err(_) => (Some(0), Some(self.number.unsigned_abs())),
        }
    }

    /// Orders the times of one history, with and without a fraction.
    pub(super) fn rank(self) -> i128 {
        i128::from(self.number) * if self.has_fraction { 1 } else { i128::from(SECOND) }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "there are fewer seconds than SECONDS_MAX")]
fn nanoseconds(seconds: f64) -> i64 {
    let step = if seconds.abs() < COARSE { 1.0 } else { 1e3 };
    let fraction = (seconds.fract() * 1e9 / step).round() * step;
    seconds.trunc() as i64 * SECOND.cast_signed() + fraction as i64
}
