//! Formats values for messages, and sanitizes untrusted text.

use std::fmt::Display;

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

/// Formats an optional value, or returns "none" if it is absent.
pub(crate) fn format_optional(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".into(), |value| value.to_string())
}
