//! Converts the timestamps of a history to nanoseconds since its start, for the report.
//!
//! The parser takes integers for nanoseconds and fractions for seconds. The real unit comes from
//! `--time-unit`, from a field name such as `start_ms`, or from recognizing Unix time. The
//! conversion preserves the order of timestamps down to a nanosecond, so a wrong guess affects only
//! the displayed times. A note in the report states any guess.

use std::time::Duration;

use clap::ValueEnum;

use crate::history::{Clock, Event, InputError, InputHints, Operation, UNIX_SECONDS};
use crate::time_format::{format_time, format_utc};

const SECOND: u64 = 1_000_000_000;

/// A monotonic nanosecond clock can also fall within [`UNIX_SECONDS`] of a coarser unit. To tell
/// the two apart, Unix time requires an operation that took fewer than this many ticks, which no
/// network round trip does in nanoseconds.
const FASTEST_TICKS_MAX: u64 = 10_000;

/// Unix time also requires a test that ran for at most a week.
const TEST_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// A clock that starts below this already counts from the start of the test, like Jepsen's. Its
/// times are not shifted, so that they match the test's logs.
const RELATIVE_START_MAX: u64 = 600 * SECOND;

/// The unit of a history's timestamps. The discriminant is its length in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TimeUnit {
    Ns = 1,
    #[value(alias = "µs")]
    Us = 1000,
    Ms = 1_000_000,
    S = 1_000_000_000,
}

/// The conversion from parsed timestamps to displayed ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimeScale {
    /// The parsed timestamp that is displayed as 0.
    origin: u64,
    multiplier: u64,
    divisor: u64,
    /// Explains the conversion in the report.
    pub(super) notes: Vec<String>,
}

/// What is known about the timestamps of the history `name`.
#[derive(Clone, Copy)]
pub(super) struct TimeSource<'a> {
    pub(super) name: &'a str,
    pub(super) clock: Clock,
    pub(super) hints: InputHints,
    /// The `--time-unit` setting.
    pub(super) unit: Option<TimeUnit>,
}

impl TimeSource<'_> {
    /// Converts `operations`, which must be sorted by invocation time.
    pub(super) fn rescale(self, operations: &mut [Operation]) -> Result<TimeScale, InputError> {
        let start = operations.first().map_or(0, |first| first.invoked);
        let scale = self.scale(start, operations.iter().map(|one| (one.invoked, one.returned)))?;
        if (scale.origin, scale.multiplier, scale.divisor) != (0, 1, 1) {
            for operation in operations {
                operation.invoked = scale.convert(operation.invoked);
                operation.returned = operation.returned.map(|time| scale.convert(time));
            }
        }
        Ok(scale)
    }

    /// Chooses the conversion, given the earliest invocation and each operation's invocation and
    /// return time. Fails if a converted time would overflow.
    pub(super) fn scale(
        self,
        start: u64,
        spans: impl Iterator<Item = (u64, Option<u64>)> + Clone,
    ) -> Result<TimeScale, InputError> {
        let mut scale = TimeScale { origin: 0, multiplier: 1, divisor: 1, notes: Vec::new() };
        if self.clock == Clock::Positions {
            return Ok(scale);
        }

        let declared = self.unit.map(|unit| unit as u64).or(self.hints.nanos_per_tick);
        if self.hints.in_seconds {
            // Dates have no unit to override.
            if !UNIX_SECONDS.contains(&(start / SECOND)) {
                scale.divisor = SECOND / declared.unwrap_or(SECOND);
            } else if self.unit.is_some() {
                let note =
                    "--time-unit was not used: it does not apply to dates or fractional Unix time";
                scale.notes.push(note.to_owned());
            }
        } else if let Some(tick) = declared {
            scale.multiplier = tick;
        } else if let Some((unit, name)) = detect_unix_time(start, spans.clone()) {
            scale.multiplier = unit as u64;
            scale.notes.push(format!(
                "the timestamps look like Unix time in {name}; if they are not, pass --time-unit"
            ));
        }

        let start_nanos = scale.convert(start);
        if start_nanos >= RELATIVE_START_MAX {
            scale.origin = start;
            let start = format_start(start_nanos);
            scale.notes.push(format!("times are relative to the first operation, at {start}"));
        }

        let mut ends = spans.map(|(invoked, returned)| returned.unwrap_or(invoked));
        let limit = i64::MAX.unsigned_abs() / scale.multiplier;
        if scale.multiplier > 1
            && let Some(time) = ends.find(|time| *time > limit)
        {
            let reason = format!(
                "the timestamp {time} is too large for its unit, because it overflows when \
                 converted to nanoseconds: pass a finer --time-unit"
            );
            return Err(InputError { name: self.name.to_owned(), line: 0, reason });
        }
        Ok(scale)
    }
}

impl TimeScale {
    /// Converts a timestamp. Only a nemesis event can precede the origin, and it is moved there.
    pub(super) fn convert(&self, time: u64) -> u64 {
        time.saturating_sub(self.origin).saturating_mul(self.multiplier) / self.divisor
    }

    pub(super) fn convert_events(&self, events: &mut [Event]) {
        for event in events {
            event.time = event.time.map(|time| self.convert(time));
        }
    }
}

/// Recognizes Unix time in a unit coarser than nanoseconds. Returns the unit and its name.
fn detect_unix_time(
    start: u64,
    mut spans: impl Iterator<Item = (u64, Option<u64>)> + Clone,
) -> Option<(TimeUnit, &'static str)> {
    let seconds = |ticks: u64, unit: TimeUnit| ticks / (SECOND / unit as u64);
    let units =
        [(TimeUnit::S, "seconds"), (TimeUnit::Ms, "milliseconds"), (TimeUnit::Us, "microseconds")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| UNIX_SECONDS.contains(&seconds(start, *unit)))?;
    let is_plausible = spans.clone().all(|(invoked, returned)| {
        seconds(returned.unwrap_or(invoked) - start, unit) <= TEST_SECONDS_MAX
    }) && spans.any(|(invoked, returned)| {
        returned.is_some_and(|returned| returned - invoked < FASTEST_TICKS_MAX)
    });
    is_plausible.then_some((unit, name))
}

/// Formats the start of a history, as a UTC date if it is a Unix time.
fn format_start(nanos: u64) -> String {
    if !UNIX_SECONDS.contains(&(nanos / SECOND)) {
        return format_time(Clock::Nanoseconds, nanos);
    }
    format_utc(Duration::from_nanos(nanos))
}
