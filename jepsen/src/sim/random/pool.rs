//! Keeps parts of earlier calls and results, to reuse them as arguments.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value as Json;

/// How many recent numbers, and how many recent strings, are kept for reuse.
const RECENT_MAX: usize = 8;

/// Keeps a method that joins its arguments from doubling them forever.
const STRING_BYTES_MAX: usize = 256;

#[derive(Clone, Default)]
pub(super) struct Pool {
    pub(super) numbers: Vec<i128>,
    pub(super) strings: Vec<String>,
    /// The latest number or string in a field of each name.
    fields: BTreeMap<String, Json>,
}

impl Pool {
    /// Adds the parts of `value`, and forgets the oldest ones.
    pub(super) fn remember(&mut self, value: &impl Serialize) {
        self.keep(value);
        self.numbers.drain(..self.numbers.len().saturating_sub(RECENT_MAX));
        self.strings.drain(..self.strings.len().saturating_sub(RECENT_MAX));
    }

    pub(super) fn keep(&mut self, value: &impl Serialize) {
        self.add(serde_json::to_value(value).unwrap_or_default(), None);
    }

    /// Returns the latest value of a field that is named like `parameter`, as `id` is like `job_id`.
    pub(super) fn field(&self, parameter: &str) -> Option<&Json> {
        self.fields.get(parameter).or_else(|| self.fields.get(parameter.rsplit_once('_')?.1))
    }

    fn add(&mut self, json: Json, field: Option<String>) {
        match json {
            Json::Number(ref number) => {
                let is_new = |n: &i128| !(0..4).contains(n) && !self.numbers.contains(n);
                self.numbers.extend(number.as_i128().filter(is_new));
            }
            Json::String(ref text) if text.len() <= STRING_BYTES_MAX => {
                if !self.strings.contains(text) {
                    self.strings.push(text.clone());
                }
            }
            Json::Array(items) => {
                return items.into_iter().take(4).for_each(|item| self.add(item, None));
            }
            Json::Object(map) => {
                return map.into_iter().take(8).for_each(|(name, item)| self.add(item, Some(name)));
            }
            _ => return,
        }
        if let Some(field) = field {
            self.fields.insert(field, json);
        }
    }
}
