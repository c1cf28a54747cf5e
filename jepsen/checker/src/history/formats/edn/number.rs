//! Parses Clojure number literals.
//!
//! Different spellings of a number compare equal: `0x1f`, `037`, `2r11111`, `31N` and `62/2` are
//! all 31.
//!
//! Exact numbers are never rounded, because that could make different values compare equal.
//! Integers beyond 64 bits, ratios, and decimals (`0.1M`) that are too precise for an `f64` become
//! symbols. No real symbol starts with a digit, so the two cannot be confused.

use std::fmt::Write;

use crate::history::events::decimal::{self, FLOAT_DIGITS_MAX};
use crate::history::events::value::Value;

/// The number of significant decimal digits that an `f64` always preserves.
const FLOAT_DIGITS: usize = 15;

/// The maximum number of digits to convert from another radix, which takes quadratic time.
const RADIX_DIGITS_MAX: usize = 100;

/// Parses `token`, or returns `None` if it is not a valid number.
pub(super) fn parse(token: &str) -> Option<Value> {
    let (sign, digits) = match token.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", token.strip_prefix('+').unwrap_or(token)),
    };
    let negative = !sign.is_empty();
    if let Some((numerator, denominator)) = digits.split_once('/') {
        return ratio(negative, numerator, denominator);
    }
    if let Some(magnitude) = integer(digits) {
        return Some(signed(negative, &magnitude));
    }

    match token.strip_suffix('M') {
        Some(exact) => decimal::parse(exact, FLOAT_DIGITS),
        None if token.contains(['.', 'e', 'E']) => decimal::parse(token, FLOAT_DIGITS_MAX),
        None => None,
    }
}

/// Builds an integer from decimal digits without leading zeros, or a symbol if it overflows.
fn signed(negative: bool, digits: &str) -> Value {
    let text = if negative { format!("-{digits}") } else { digits.to_owned() };
    text.parse().map_or_else(|_| Value::Symbol(text), Value::Int)
}

/// Converts an unsigned integer literal in any radix to decimal digits.
fn integer(token: &str) -> Option<String> {
    let whole = token.strip_suffix('N').unwrap_or(token);
    if let Some(digits) = token.strip_prefix("0x").or(token.strip_prefix("0X")) {
        return to_decimal(digits.strip_suffix('N').unwrap_or(digits), 16);
    }
    if let Some((radix, digits)) = token.split_once(['r', 'R']) {
        let radix = radix.parse().ok().filter(|radix| (2..=36).contains(radix))?;
        return to_decimal(digits, radix);
    }
    match whole.strip_prefix('0') {
        Some(digits) if !digits.is_empty() => to_decimal(digits, 8),
        _ => to_decimal(whole, 10),
    }
}

fn to_decimal(digits: &str, radix: u32) -> Option<String> {
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }

    let digits = digits.trim_start_matches('0');
    if let Ok(number) = u128::from_str_radix(if digits.is_empty() { "0" } else { digits }, radix) {
        return Some(number.to_string());
    }
    if radix == 10 {
        return Some(digits.to_owned());
    }
    if digits.len() > RADIX_DIGITS_MAX {
        return Some(format!("{radix}r{}", digits.to_ascii_lowercase()));
    }

    // Long multiplication in base 10^9, least significant limb first.
    const LIMB_BASE: u64 = 1_000_000_000;
    let mut limbs: Vec<u64> = vec![0];
    for digit in digits.chars().filter_map(|digit| digit.to_digit(radix)) {
        let mut carry = u64::from(digit);
        for limb in &mut limbs {
            let sum = *limb * u64::from(radix) + carry;
            (*limb, carry) = (sum % LIMB_BASE, sum / LIMB_BASE);
        }
        if carry > 0 {
            limbs.push(carry);
        }
    }

    let mut text = limbs.pop().unwrap_or_default().to_string();
    for limb in limbs.iter().rev() {
        let _ = write!(text, "{limb:09}");
    }
    Some(text)
}

fn ratio(negative: bool, numerator: &str, denominator: &str) -> Option<Value> {
    let numerator = to_decimal(numerator, 10)?;
    let denominator = to_decimal(denominator, 10)?;
    if denominator == "0" {
        return None;
    }
    let sign = if negative { "-" } else { "" };
    let (Ok(num), Ok(den)) = (numerator.parse::<u128>(), denominator.parse::<u128>()) else {
        return Some(Value::Symbol(format!("{sign}{numerator}/{denominator}")));
    };
    // Reduce the fraction with Euclid's algorithm.
    let mut gcd = num;
    let mut remainder = den;
    while remainder > 0 {
        (gcd, remainder) = (remainder, gcd % remainder);
    }
    Some(match den / gcd {
        1 => signed(negative, &(num / gcd).to_string()),
        denominator => Value::Symbol(format!("{sign}{}/{denominator}", num / gcd)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_literals_are_equal() {
        let cases = [
            ("31", "0x1f 0X1F 037 2r11111 16r1F 31N +31 62/2 0x1fN"),
            ("-9223372036854775808", "-9223372036854775808N -0x8000000000000000"),
            ("340282366920938463463374607431768211456", "0x100000000000000000000000000000000"),
            ("1/3", "2/6 +1/3"),
            ("-1/3", "-3/9"),
            ("0", "0x0 00 0/7 -0"),
            ("1.5", "1.50M 15e-1"),
        ];
        for (expected, tokens) in cases {
            for token in tokens.split(' ') {
                assert_eq!(parse(token), parse(expected), "{token}");
                assert_eq!(parse(token).unwrap().to_string(), expected, "{token}");
            }
        }
    }

    #[test]
    fn keeps_big_numbers_distinct_and_rejects_invalid_ones() {
        assert_ne!(parse("9223372036854775808"), parse("9223372036854775809"));
        assert_ne!(parse("0.1234567890123456781M"), parse("0.1234567890123456782M"));
        let long = |end: &str| parse(&format!("0x{}{end}", "f".repeat(5000)));
        assert_ne!(long("1"), long("2"));
        for token in ["1x", "08", "1/0", "1/", "37r1", "2r2", "0x", "0x1g", "1.2.3", "12NN"] {
            assert_eq!(parse(token), None, "{token}");
        }
    }
}
