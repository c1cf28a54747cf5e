//! Checks that the files of a merged history can have been recorded with one clock.
//!
//! Only timestamps order the events of different files. Without them, or with different clocks, one
//! file would seem to follow the other, which can both cause and hide a violation.

use std::collections::BTreeMap;

use crate::history::{Concatenation, History, InputError, Process, UNIX_SECONDS};
use crate::report::Report;

/// Two Unix times that are at most this many seconds apart belong to the same test.
const SAME_TEST_SECONDS: u64 = 24 * 3600;

/// Fails if the `files` of `history` have no common clock. Returns a warning if that is in doubt.
pub(super) fn compare(
    history: &History,
    files: &Concatenation,
) -> Result<Option<String>, InputError> {
    // `None` sorts first, so a file with an untimed event has no start.
    let mut by_file = BTreeMap::new();
    for (position, event) in history.events.iter().enumerate() {
        if event.process != Process::Nemesis
            && let Some((file, _)) = files.locate(history.line(position))
        {
            let (start, end) = by_file.entry(file).or_insert((event.time, event.time));
            *start = event.time.min(*start);
            *end = event.time.max(*end);
        }
    }
    if by_file.len() < 2 {
        return Ok(None);
    }

    let mut spans = Vec::new();
    for (name, span) in by_file {
        let (Some(start), Some(end)) = span else {
            let reason = "--merge needs a timestamp in every event, to order the events of \
                different files: record a `time` from one clock, or write all events to one file";
            return Err(InputError { name, line: 0, reason: reason.to_owned() });
        };
        spans.push((start, end, name));
    }
    spans.sort_unstable();

    let mut warning = None;
    let mut latest = &spans[0];
    for span @ (start, end, name) in &spans[1..] {
        let (_, latest_end, earlier) = latest;
        if let Some((seconds, unit)) = as_unix_time(*start)
            && let Some((other_seconds, other_unit)) = as_unix_time(*latest_end)
            && unit != other_unit
            && seconds.abs_diff(other_seconds) <= SAME_TEST_SECONDS
        {
            let reason = format!(
                "the timestamps are Unix time in {unit}, but those of {earlier} are in \
                 {other_unit}: record all files in one unit"
            );
            return Err(InputError { name: name.clone(), line: 0, reason });
        }
        if start > latest_end && warning.is_none() {
            warning = Some(format!(
                "{}: {earlier} ends before {name} starts, so check that they share a clock",
                Report::DISJOINT_FILES
            ));
        }
        if end > latest_end {
            latest = span;
        }
    }
    Ok(warning)
}

/// Returns the seconds and the unit of `time`, if it is a recent Unix time in some unit.
fn as_unix_time(time: u64) -> Option<(u64, &'static str)> {
    (0..)
        .zip(["seconds", "milliseconds", "microseconds", "nanoseconds"])
        .map(|(power, unit)| (time / 1000_u64.pow(power), unit))
        .find(|(seconds, _)| UNIX_SECONDS.contains(seconds))
}
