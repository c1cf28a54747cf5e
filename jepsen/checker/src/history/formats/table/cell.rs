//! Infers the type of a cell, because CSV has only text.
//!
//! A value must parse identically on its own and inside a list, or a write of `7` would not match a
//! read of `[7]`. Only numbers in their usual notation are converted, so `007` differs from `7`.

use serde_json::Number;

use crate::history::Value;
use crate::history::events::flags::parse_flag;
use crate::history::events::records::FieldKind;
use crate::history::events::timestamp::is_infinite;
use crate::history::events::value::Float;
use crate::history::formats::jsonl::{exact, parse_embedded_edn};

/// How databases and programming languages export a missing value.
const NULLS: [&str; 13] =
    ["", "null", "NULL", "nil", "<nil>", "None", "\\N", "NA", "N/A", "NaN", "nan", "NaT", "<NA>"];

/// Parses a cell. `kind` is `None` for an unknown column. An error is the predicate of a sentence
/// about the cell.
pub(super) fn parse(
    cell: &str,
    kind: Option<FieldKind>,
    delimiter: u8,
) -> Result<Value, &'static str> {
    // Most cells are plain integers, to which none of the rules below applies.
    if matches!(kind, None | Some(FieldKind::Value | FieldKind::Time | FieldKind::Other))
        && cell.starts_with(|first| matches!(first, '1'..='9'))
        && let Ok(number) = cell.parse()
    {
        return Ok(Value::Int(number));
    }

    let text = cell.trim();
    if kind == Some(FieldKind::Value)
        && let Some(list) = parse_braced_list(text)
    {
        return Ok(list);
    }

    let value = parse_collection(text).unwrap_or_else(|| parse_scalar(text));
    match kind {
        _ if value == Value::Nil => Ok(value),
        Some(FieldKind::Name) => Ok(Value::Text(value.as_name().to_ascii_lowercase())),
        Some(FieldKind::Flag) => Ok(parse_flag(&value).map_or(value, Value::Bool)),
        Some(FieldKind::Error) if parse_flag(&value) == Some(false) => Ok(Value::Nil),
        // A word such as `WAHR` may mean true, so it cannot be ignored as a setting.
        Some(FieldKind::Timeout)
            if parse_flag(&value).is_none()
                && !text.starts_with(|first: char| first.is_ascii_digit() || first == '-') =>
        {
            Err("is not a boolean: write true or false")
        }
        Some(FieldKind::Time) if is_infinite(&value) => Ok(value),
        Some(_)
            if text.bytes().any(|byte| byte == b'+')
                && text.contains("E+")
                && text.replace(',', ".").parse::<f64>().is_ok() =>
        {
            Err("may have been rounded by a spreadsheet: export the column with all its digits")
        }
        // pandas converts a column of integers to floats if it has an empty cell.
        Some(FieldKind::Time) if text.contains("e+") && text.parse::<f64>().is_ok() => {
            Err("may have been rounded to a float: export the column with all its digits (in \
                 pandas, load it with the dtype Int64)")
        }
        // Python writes 0.00005 as 5e-05.
        Some(FieldKind::Time) if text.contains("e-") => {
            Ok(text.parse().map_or(value, |time| Value::Float(Float(time))))
        }
        // Spreadsheets use semicolons in the locales that have a decimal comma.
        Some(FieldKind::Time) if delimiter == b';' && text.contains(',') => {
            Ok(Value::Text(text.replace(',', ".")))
        }
        Some(FieldKind::Time) if delimiter == b';' && may_have_thousands_point(text) => {
            Err("is ambiguous in a file with semicolons: if the `.` separates thousands, remove \
                 it; otherwise, write a decimal comma")
        }
        // Spaces in a string value are significant: appending "a " and "b" gives "a b".
        Some(FieldKind::Value) if matches!(value, Value::Text(_)) => Ok(cell.into()),
        _ => Ok(value),
    }
}

/// Whether `text` is like `1.500`, which means 1500 in locales that have a decimal comma.
fn may_have_thousands_point(text: &str) -> bool {
    text.split_once('.')
        .is_some_and(|(whole, rest)| matches!(whole.parse(), Ok(1..=999_u16)) && rest.len() == 3)
}

fn parse_scalar(text: &str) -> Value {
    if NULLS.contains(&text) {
        return Value::Nil;
    }
    match text {
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ => match text.strip_prefix(':') {
            Some(name) => Value::Keyword(name.to_owned()),
            None => parse_number(text).unwrap_or_else(|| text.into()),
        },
    }
}

fn parse_number(text: &str) -> Option<Value> {
    if !text.starts_with(|first| matches!(first, '0'..='9' | '-')) {
        return None;
    }
    // pandas writes 7 as 7.0 in a column that has empty cells.
    let digits = text.strip_suffix(".0").filter(|digits| !digits.contains('.')).unwrap_or(text);
    digits.parse::<Number>().ok()?;
    let number = exact::parse(digits).ok()?;
    match number {
        Value::Float(Float(float)) if Number::from_f64(float)?.to_string() != digits => None,
        Value::Symbol(_) if digits.contains(['e', 'E']) => None,
        _ => Some(number),
    }
}

/// Parses a PostgreSQL array or a Python set, such as `{1,2}`.
fn parse_braced_list(text: &str) -> Option<Value> {
    if matches!(text, "{}" | "set()") {
        return parse_collection("[]");
    }
    let elements = text.strip_prefix('{')?.strip_suffix('}')?;
    let list = parse_collection(&format!("[{elements}]"))?;
    // Unlike a map, a list has a comma after every element but the last.
    let items = list.items()?;
    let is_flat = items.iter().all(|item| item.items().is_none() && !matches!(item, Value::Map(_)));
    let inner_commas: usize = items.iter().map(|item| item.to_name().matches(',').count()).sum();
    (is_flat && elements.split(',').count() == items.len() + inner_commas).then_some(list)
}

/// Parses a collection in the notation of JSON, Python or EDN.
fn parse_collection(text: &str) -> Option<Value> {
    if !text.starts_with(['[', '(', '{']) && !text.starts_with("#{") {
        return None;
    }
    // EDN ignores commas, so Python's lists and tuples differ only in their quotes.
    let text = if text.contains('"') { text.to_owned() } else { text.replace('\'', "\"") };
    let text = quote_unusual_numbers(&text);
    let value = match serde_json::from_str::<serde_json::Value>(&text) {
        Ok(_) => exact::parse(&text),
        Err(_) => parse_embedded_edn(&text),
    };
    value.ok().map(normalize_elements)
}

/// Quotes the elements that start like numbers, but are strings in a cell of their own, such as
/// `10.50` and `007`. Parsing them as numbers would lose their spelling. Maps are left as they are.
fn quote_unusual_numbers(collection: &str) -> String {
    let is_delimiter = |symbol: char| symbol.is_whitespace() || ",\"[](){}".contains(symbol);
    let mut quoted = String::with_capacity(collection.len());
    // For each open brace, whether it starts a map rather than a set.
    let mut braces = Vec::new();
    let mut rest = collection;
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => string_length(rest),
            _ if is_delimiter(first) => first.len_utf8(),
            _ => rest.find(is_delimiter).unwrap_or(rest.len()),
        };
        let token;
        (token, rest) = rest.split_at(length);
        match first {
            '{' => braces.push(!quoted.ends_with('#')),
            '}' => drop(braces.pop()),
            _ => {}
        }

        let is_numeric =
            token.trim_start_matches(['+', '-']).starts_with(|first: char| first.is_ascii_digit());
        if is_numeric && !braces.contains(&true) && parse_number(token).is_none() {
            quoted += &Value::from(token).to_string();
        } else {
            quoted += token;
        }
    }
    quoted
}

/// Returns the length of the quoted string at the start of `text`, including its quotes.
fn string_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return index + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

/// Gives each element of a list or set the type that it would have in a cell of its own.
fn normalize_elements(value: Value) -> Value {
    match value {
        Value::Vector(items) | Value::List(items) => {
            Value::Vector(items.into_iter().map(normalize_elements).collect())
        }
        Value::Set(items) => Value::Set(items.into_iter().map(normalize_elements).collect()),
        Value::Symbol(_) if value.as_exact_number().is_some() => value,
        Value::Text(_) | Value::Symbol(_) | Value::Float(_) => parse_scalar(&value.to_name()),
        other => other,
    }
}
