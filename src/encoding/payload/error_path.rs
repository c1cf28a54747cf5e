//! Finds the path to the field at which decoding a MessagePack state failed, or changed a value.
//!
//! [`PathTracker`] follows the bytes that the decoder consumes. Wrapping the deserializer instead
//! would compile a second decoder for every state type, only to improve an error message.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use super::token::{Token, next_token, skip_first_value, split_container};

/// The number of characters of a map key that a path shows.
const KEY_CHARS_MAX: usize = 40;

/// A reader that knows the path to the last value that was read through it.
pub(super) struct PathTracker<'a> {
    input: &'a mut dyn io::Read,
    /// The bytes read so far of an incomplete token.
    partial_token: Vec<u8>,
    /// The lists and maps around the last value, outermost first.
    containers: Vec<Container>,
}

/// A list or map that the decoder has entered.
struct Container {
    /// The number of items. A map's keys and values count separately.
    len: usize,
    /// The number of items that the decoder has started to read.
    items_started: usize,
    /// The current key of a map, or `None` for a list.
    key: Option<String>,
}

impl<'a> PathTracker<'a> {
    pub(super) fn new(input: &'a mut dyn io::Read) -> Self {
        Self { input, partial_token: Vec::new(), containers: Vec::new() }
    }

    /// The first `depth` segments of the path, such as `orders.7.amount`.
    pub(super) fn path(&self, depth: usize) -> String {
        let segments = self.containers.iter().take(depth).filter_map(|container| {
            let index = container.items_started.checked_sub(1)?;
            Some(container.key.clone().unwrap_or_else(|| index.to_string()))
        });
        segments.collect::<Vec<_>>().join(".")
    }

    /// Feeds one consumed byte to the tokenizer, and updates the path once a token is complete.
    fn on_byte(&mut self, byte: u8) {
        if self.partial_token.is_empty() {
            // A new token starts. Finished containers stay open until this point, so that the path
            // still includes them if their last item fails to decode.
            while self
                .containers
                .pop_if(|container| container.items_started == container.len)
                .is_some()
            {}
            if let Some(container) = self.containers.last_mut() {
                container.items_started += 1;
            }
        }

        self.partial_token.push(byte);
        let Some((token, _)) = next_token(&self.partial_token) else { return };

        // A map alternates keys and values, so its first, third, fifth... item is a key. The parts
        // of a key such as a tuple are listed with commas.
        let is_in_key = |it: &Container| it.key.is_some() && it.items_started % 2 == 1;
        if let Some(depth) = self.containers.iter().position(is_in_key) {
            let starts_key = depth + 1 == self.containers.len();
            let key = self.containers[depth].key.get_or_insert_default();
            if starts_key {
                key.clear();
            }
            if !matches!(token, Token::List(_) | Token::Map(_)) && key.len() <= KEY_CHARS_MAX {
                if !key.is_empty() {
                    key.push(',');
                }
                key.push_str(&display_key(token));
            }
        }

        match token {
            Token::List(len) => {
                self.containers.push(Container { len, items_started: 0, key: None });
            }
            Token::Map(entries) => {
                let len = entries.saturating_mul(2);
                self.containers.push(Container { len, items_started: 0, key: Some("?".into()) });
            }
            _ => {}
        }
        self.partial_token.clear();
    }
}

impl io::Read for PathTracker<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        buffer[..count].iter().for_each(|byte| self.on_byte(*byte));
        Ok(count)
    }
}

/// Returns the path of the first value in the state `saved` that `reencoded` does not have. Other
/// data may follow the state. The order of maps and lists is ignored, because a hash map or a hash
/// set has another in every copy.
pub(crate) fn changed_path(saved: &[u8], reencoded: &[u8]) -> Option<String> {
    let saved = &saved[..saved.len() - skip_first_value(saved)?.len()];
    let changed = first_change(saved, reencoded)?;

    // Track the input through the first token of the changed value.
    let start = changed.as_ptr().addr() - saved.as_ptr().addr();
    let (_, rest) = next_token(&saved[start..])?;
    let mut input = &saved[..saved.len() - rest.len()];
    let mut tracker = PathTracker::new(&mut input);
    io::copy(&mut tracker, &mut io::sink()).ok()?;
    Some(tracker.path(usize::MAX))
}

/// Returns the innermost part of `old` that differs in `new`.
fn first_change<'a>(old: &'a [u8], new: &[u8]) -> Option<&'a [u8]> {
    if old == new {
        return None;
    }
    match (split_container(old), split_container(new)) {
        (Some((Token::Map(_), old)), Some((Token::Map(_), new))) => {
            let new =
                BTreeMap::from_iter(new.as_chunks().0.iter().map(|&[key, value]| (key, value)));
            old.as_chunks().0.iter().find_map(|&[key, old_value]| match new.get(key) {
                Some(new_value) => first_change(old_value, new_value),
                None => Some(old_value),
            })
        }
        (Some((Token::List(len), old)), Some((Token::List(new_len), new))) if len == new_len => {
            let kept = BTreeSet::from_iter(new.iter().copied());
            let mut changed = old.into_iter().zip(new).filter(|(old, _)| !kept.contains(old));
            changed.find_map(|(old, new)| first_change(old, new))
        }
        _ => Some(old),
    }
}

/// Truncates and escapes a key, because it is user data and the path ends up in a log.
fn display_key(key: Token<'_>) -> String {
    match key {
        Token::Text(text) => {
            let text = String::from_utf8_lossy(text);
            let shown = text.chars().take(KEY_CHARS_MAX).flat_map(char::escape_debug);
            shown.chain(text.chars().nth(KEY_CHARS_MAX).map(|_| '…')).collect()
        }
        Token::Int(number) => number.to_string(),
        Token::Bool(flag) => flag.to_string(),
        _ => "?".into(),
    }
}
