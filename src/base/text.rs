//! Texts from outside, made safe to show.

/// A text from outside as logs and terminals may show it: without what a terminal would obey.
pub(crate) fn printable(text: &str) -> String {
    let each = text.chars().map(|c| match c {
        c if c.is_control() => c.escape_default().to_string(),
        c => c.to_string(),
    });
    each.collect()
}
