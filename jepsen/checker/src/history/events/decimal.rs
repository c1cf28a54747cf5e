//! Parses decimal numbers without making different ones equal.
//!
//! A decimal that is too precise, too large or too small for an `f64` becomes a symbol in EDN's
//! notation for exact decimals, such as `1.000000000000000001M`. Equal decimals get equal symbols.

use super::value::{Float, Value};

/// No `f64` needs more significant digits than this, so a longer number is meant to be exact.
pub(crate) const FLOAT_DIGITS_MAX: usize = 17;

/// Parses `token` as a float if it has at most `digits_max` significant digits, and otherwise as an
/// exact decimal.
pub(crate) fn parse(token: &str, digits_max: usize) -> Option<Value> {
    if !token.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte)) {
        return None;
    }
    let float: f64 = token.parse().ok()?;
    let (mantissa, exponent) = token.split_once(['e', 'E']).unwrap_or((token, "0"));
    let significant = mantissa.trim_matches(['+', '-', '0', '.']);
    let count = significant.bytes().filter(u8::is_ascii_digit).count();
    if count == 0 || count <= digits_max && float.is_finite() && float != 0.0 {
        return Some(Value::Float(Float(float)));
    }

    let sign = if token.starts_with('-') { "-" } else { "" };
    let digits = significant.replace('.', "");
    let fraction = mantissa.split_once('.').map_or("", |(_, fraction)| fraction);
    let zeros = mantissa.replace('.', "").bytes().rev().take_while(|digit| *digit == b'0').count();
    // The number is `digits` times ten to this power.
    let power = i64::from(exponent.parse::<i32>().ok()?) + zeros as i64 - fraction.len() as i64;
    Some(Value::Symbol(match usize::try_from(-power) {
        Ok(0) => format!("{sign}{digits}M"),
        Ok(places) if places <= 2 * count => {
            let padded = "0".repeat((places + 1).saturating_sub(count)) + &digits;
            let (whole, fraction) = padded.split_at(padded.len() - places);
            format!("{sign}{whole}.{fraction}M")
        }
        _ => format!("{sign}{digits}e{power}M"),
    }))
}

impl Value {
    /// Returns the JSON notation of a big integer or an exact decimal.
    pub(crate) fn as_exact_number(&self) -> Option<&str> {
        let Value::Symbol(text) = self else { return None };
        let number = text.strip_suffix('M').unwrap_or(text);
        let is_numeric = number.trim_start_matches('-').starts_with(|c: char| c.is_ascii_digit());
        (is_numeric && number.parse::<f64>().is_ok()).then_some(number)
    }

    /// Rounds an exact decimal to a float. Returns `None` for any other value.
    pub(crate) fn round_decimal(&self) -> Option<f64> {
        match self {
            Value::Symbol(text) if text.ends_with('M') => self.as_exact_number()?.parse().ok(),
            _ => None,
        }
    }

    /// Whether the value is or contains a float or an exact decimal.
    pub(crate) fn has_decimal(&self) -> bool {
        match self {
            Value::Float(_) => true,
            Value::Symbol(_) => self.round_decimal().is_some(),
            Value::Vector(items) | Value::List(items) => items.iter().any(Self::has_decimal),
            Value::Set(items) => items.iter().any(Self::has_decimal),
            Value::Map(entries) => entries.values().any(Self::has_decimal),
            Value::Tagged(_, inner) => inner.has_decimal(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_number_are_equal() {
        for (expected, tokens) in [
            ("0.1", "0.10000000000000001 1e-1 0.100000000000000000000"),
            ("1.000000000000000001M", "1.00000000000000000100 1000000000000000001E-18"),
            ("-0.001000000000000000001M", "-1.000000000000000001e-3"),
            ("1000000000000000001M", "1000000000000000001.0"),
            ("1e-400M", "0.10e-399"),
            ("1e400M", "10.0e+399"),
        ] {
            for token in tokens.split(' ') {
                assert_eq!(parse(token, FLOAT_DIGITS_MAX).unwrap().to_string(), expected);
            }
        }
    }
}
