//! Formats timestamps and durations for reports.

use std::time::Duration;

use jiff::Timestamp;

use crate::history::Clock;

/// Formats a timestamp, such as `1.250 s` or `event 17`.
pub fn format_time(clock: Clock, time: u64) -> String {
    match clock {
        Clock::Positions => format!("event {time}"),
        Clock::Nanoseconds if time < 1_000_000_000 => duration(time),
        Clock::Nanoseconds => {
            format!("{}.{:03} s", time / 1_000_000_000, time / 1_000_000 % 1000)
        }
    }
}

/// Formats a Unix time as `2026-11-23T20:15:00.250Z`.
#[doc(hidden)]
pub fn format_utc(since_epoch: Duration) -> String {
    format!("{:.3}", Timestamp::UNIX_EPOCH.checked_add(since_epoch).unwrap_or(Timestamp::MAX))
}

/// Formats the interval between two timestamps, such as `40 ms` or `3 events`.
pub fn gap(clock: Clock, from: u64, to: u64) -> String {
    match (clock, to.saturating_sub(from)) {
        (Clock::Positions, 1) => "one event".to_owned(),
        (Clock::Positions, gap) => format!("{gap} events"),
        (Clock::Nanoseconds, gap) => duration(gap),
    }
}

/// Formats a duration as an integer, in the largest unit that leaves at least two digits.
pub fn duration(nanoseconds: u64) -> String {
    match nanoseconds {
        0..10_000 => format!("{nanoseconds} ns"),
        10_000..10_000_000 => format!("{} µs", nanoseconds / 1000),
        10_000_000..10_000_000_000 => format!("{} ms", nanoseconds / 1_000_000),
        _ => format!("{} s", nanoseconds / 1_000_000_000),
    }
}
