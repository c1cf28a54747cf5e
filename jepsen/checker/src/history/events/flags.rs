//! Interprets booleans as databases and spreadsheets export them.
//!
//! SQLite and MySQL write booleans as 0 and 1. In a `timeout` field, 1 may also be a setting of one
//! second, so [`TimeoutColumn`] decides from the values of all records.

use super::value::Value;

/// Parses a boolean, 0 or 1, or a word such as `TRUE`, `t` or `no`.
pub(crate) fn parse_flag(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::Int(number @ (0 | 1)) => Some(*number == 1),
        Value::Text(text) => match text.to_ascii_lowercase().as_str() {
            "1" | "true" | "t" | "yes" | "y" => Some(true),
            "0" | "false" | "f" | "no" | "n" => Some(false),
            _ => None,
        },
        _ => None,
    }
}

/// The values seen in the `timeout` field of a file's records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeoutColumn {
    has_zero: bool,
    has_one: bool,
    has_other: bool,
}

impl TimeoutColumn {
    /// Records a value. Returns whether it is 1, whose meaning depends on the other records.
    pub(super) fn observe(&mut self, value: &Value) -> bool {
        let is_one = *value == Value::Int(1) || matches!(value, Value::Text(text) if text == "1");
        let flag = parse_flag(value);
        self.has_one |= is_one;
        self.has_zero |= flag == Some(false);
        self.has_other |= flag.is_none() && *value != Value::Nil;
        is_one
    }

    /// Whether 1 means that the operation timed out.
    pub(super) fn is_boolean(self) -> bool {
        self.has_zero && self.has_one && !self.has_other
    }

    /// Whether 1 is the only number, so that it could be either a boolean or a setting.
    pub(super) fn is_ambiguous(self) -> bool {
        self.has_one && !self.has_zero && !self.has_other
    }
}
