//! Formats timestamps and durations for reports.

use std::time::Duration;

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
    let seconds = since_epoch.as_secs();
    let (year, month, day) = date_from_days(seconds / 86_400);
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    let millisecond = since_epoch.subsec_millis();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z")
}

/// Converts days since the Unix epoch to a year, month and day.
///
/// It counts in 400-year eras whose years start in March, so that a leap day falls at the end of
/// its year.
fn date_from_days(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let leaps = day_of_era / 1460 + day_of_era / 146_096;
    let year_of_era = (day_of_era - leaps + day_of_era / 36_524) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted + 2) / 5 + 1;
    let month = if shifted < 10 { shifted + 3 } else { shifted - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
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
