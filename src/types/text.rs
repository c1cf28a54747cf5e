//! Formats values for messages, and sanitizes and parses untrusted text.

use std::{fmt::Display, time::Duration};

/// Escapes control characters, so that `text` cannot forge log lines or control a terminal.
pub(crate) fn printable(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        c if c.is_control() => c.escape_default().to_string(),
        c => c.to_string(),
    });
    escaped.collect()
}

/// Formats `items` for use in a sentence, as in "1, 2 and 3".
pub(crate) fn format_list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match &items[..] {
        [] => "none".into(),
        [one] => one.clone(),
        [most @ .., last] => format!("{} and {last}", most.join(", ")),
    }
}

/// Formats a duration as "45 s", "53 min", "3 h" or "12 days", rounded down.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Parses the limit of a waiting command, such as `30s`.
pub(crate) fn parse_wait(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration; write it like 500ms, 30s, 2m or 1h");
    let lowercase = text.trim().to_ascii_lowercase();
    let number = lowercase.trim_end_matches(char::is_alphabetic);
    let unit_secs = match &lowercase[number.len()..] {
        "ms" => 0.001,
        "s" => 1.0,
        "m" | "min" => 60.0,
        "h" => 3_600.0,
        "" if number == "0" => 0.0,
        _ => return Err(invalid()),
    };
    let count: f64 = number.trim().parse().map_err(|_unparsed| invalid())?;
    Duration::try_from_secs_f64(count * unit_secs).map_err(|_out_of_range| invalid())
}

/// Like [`parse_wait`], for a caller that gives up at the limit.
pub(crate) fn parse_turn(text: &str) -> Result<Duration, String> {
    let limit = parse_wait(text)?;
    if limit.is_zero() {
        return Err("no turn can come within 0 s; leave out `turn` to send the command now".into());
    }
    Ok(limit)
}

/// Formats an optional value, or returns "none" if it is absent.
pub(crate) fn format_optional(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".into(), |value| value.to_string())
}
