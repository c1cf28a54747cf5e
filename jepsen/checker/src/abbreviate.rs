//! Shortens long values in messages, so that a report stays readable.

/// The maximum number of characters shown for one value.
pub(crate) const VALUE_CHARS_MAX: usize = 80;
/// The maximum number of characters shown for a phrase that may contain several values.
pub(crate) const PHRASE_CHARS_MAX: usize = 400;

/// Replaces the middle of `text` if it has more than `chars_max` characters. Both ends are kept,
/// because values tend to differ at one of them.
pub(crate) fn abbreviate(text: String, chars_max: usize) -> String {
    if text.len() <= chars_max {
        return text;
    }
    let count = text.chars().count();
    if count <= chars_max {
        return text;
    }

    let kept = chars_max / 3;
    let head: String = text.chars().take(kept).collect();
    let tail: String = text.chars().skip(count - kept).collect();
    format!("{head} ..{} characters.. {tail}", count - 2 * kept)
}
