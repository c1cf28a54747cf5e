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

/// Parses a duration such as `30s`, `1m30s` or `0`, in either case.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    // humantime panics on a sum of exactly 2^64 seconds, which takes a longer text than this.
    const BYTES_MAX: usize = 20;
    // humantime would read `10M` as ten months.
    let text = text.trim().to_ascii_lowercase();
    if text.len() > BYTES_MAX {
        return None;
    }
    humantime::parse_duration(&text).ok()
}

/// Parses the limit of a waiting command, such as `30s`.
pub(crate) fn parse_wait(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok_or_else(|| format!("{text:?} is not a duration; write it like 500ms, 30s, 2m or 1h"))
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

/// Returns the name under which `#[state_machine]` stores a method.
pub(crate) fn pascal_case(name: &str) -> String {
    let letters = name.split('_').flat_map(str::char_indices);
    letters.map(|(at, letter)| if at == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

pub(crate) fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit_in_either_case() {
        for (text, ms) in [
            ("0", 0),
            ("500ms", 500),
            (" 1.5 s", 1_500),
            ("1m30s", 90_000),
            ("2min", 120_000),
            ("10M", 600_000),
            ("1d", 86_400_000),
        ] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "30", "-1s", "soon", "999999999999y", "18446744073709551615s1000ms"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
