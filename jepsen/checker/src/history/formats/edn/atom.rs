//! Parses EDN atoms: numbers, symbols, keywords, strings and characters.
//!
//! A token ends only at whitespace, a delimiter or the end of the input. An unpaired surrogate is
//! an error, because a Rust string cannot represent it.

use super::{EdnError, EdnReader, number};
use crate::history::events::value::{Float, Value};

/// Classifies a byte by what it can start.
#[derive(Clone, Copy)]
pub(super) enum ByteClass {
    /// A form, or a syntax error.
    Form,
    /// ASCII whitespace, which in EDN includes the comma.
    Whitespace,
    /// Needs a closer look: a comment, a `#_` discard, Unicode whitespace or a form.
    Ambiguous,
}

const WHITESPACE: &[u8] = b" ,\n\r\t\x0b\x0c";

const BYTE_CLASSES: [ByteClass; 256] = {
    let mut starts = [ByteClass::Form; 256];
    let mut at = 0x80;
    while at < starts.len() {
        starts[at] = ByteClass::Ambiguous;
        at += 1;
    }
    starts[b';' as usize] = ByteClass::Ambiguous;
    starts[b'#' as usize] = ByteClass::Ambiguous;
    at = 0;
    while at < WHITESPACE.len() {
        starts[WHITESPACE[at] as usize] = ByteClass::Whitespace;
        at += 1;
    }
    starts
};

/// Looks up the class of `byte`.
#[inline]
pub(super) fn classify(byte: u8) -> ByteClass {
    BYTE_CLASSES[usize::from(byte)]
}

/// The ASCII characters that end a token.
const ENDS_TOKEN: [bool; 256] = {
    let mut ends = [false; 256];
    let delimiters = b";\"\\()[]{}";
    let mut at = 0;
    while at < delimiters.len() {
        ends[delimiters[at] as usize] = true;
        at += 1;
    }
    at = 0;
    while at < WHITESPACE.len() {
        ends[WHITESPACE[at] as usize] = true;
        at += 1;
    }
    ends
};

#[inline]
fn ends_token(byte: u8) -> bool {
    ENDS_TOKEN[usize::from(byte)]
}

/// A decimal number with at most this many digits always fits in an `i64`.
const I64_SAFE_DIGITS: usize = 18;

impl<'a> EdnReader<'a> {
    /// Consumes everything up to the next whitespace or delimiter.
    pub(crate) fn token(&mut self) -> &'a str {
        let start = self.offset;
        let bytes = self.text.as_bytes();
        while let Some(&byte) = bytes.get(self.offset) {
            if byte < 0x80 {
                if ends_token(byte) {
                    break;
                }
                self.offset += 1;
            } else {
                match self.peek_char() {
                    Some(ch) if !ch.is_whitespace() => self.offset += ch.len_utf8(),
                    _ => break,
                }
            }
        }
        &self.text[start..self.offset]
    }

    /// The fast path for short unsigned decimals. Consumes nothing if the next token is not one.
    pub(crate) fn take_small_uint(&mut self) -> Option<i64> {
        let bytes = self.text.as_bytes();
        let limit = bytes.len().min(self.offset + I64_SAFE_DIGITS);
        let mut number = 0_i64;
        let mut end = self.offset;
        while end < limit {
            let digit = bytes[end].wrapping_sub(b'0');
            if digit > 9 {
                break;
            }
            number = number * 10 + i64::from(digit);
            end += 1;
        }
        // Leave longer numbers, suffixes and octal (a leading 0) to the general parser.
        let octal = end > self.offset + 1 && bytes[self.offset] == b'0';
        if end == self.offset || octal || bytes.get(end).is_some_and(|byte| !ends_token(*byte)) {
            return None;
        }
        self.offset = end;
        Some(number)
    }

    /// Consumes the next token if it equals `expected`.
    #[inline]
    pub(crate) fn take_token(&mut self, expected: &str) -> bool {
        let rest = &self.text.as_bytes()[self.offset..];
        let parsed = rest.starts_with(expected.as_bytes())
            && rest.get(expected.len()).is_none_or(|byte| ends_token(*byte));
        self.offset += if parsed { expected.len() } else { 0 };
        parsed
    }

    /// The byte after the next.
    #[inline]
    pub(crate) fn peek_second(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset + 1).copied()
    }

    pub(super) fn atom(&mut self) -> Result<Value, EdnError> {
        let token = self.token();
        match token {
            "nil" => return Ok(Value::Nil),
            "true" => return Ok(Value::Bool(true)),
            "false" => return Ok(Value::Bool(false)),
            _ => {}
        }
        let digits = token.strip_prefix(['+', '-']).unwrap_or(token);
        if digits.starts_with(|ch: char| ch.is_ascii_digit()) {
            return self.number(token);
        }
        match token.strip_prefix(':') {
            Some("") => self.error("a keyword has no name"),
            Some(name) => Ok(Value::Keyword(name.to_owned())),
            None => Ok(Value::Symbol(token.to_owned())),
        }
    }

    fn number(&self, token: &str) -> Result<Value, EdnError> {
        match number::parse(token) {
            Some(number) => Ok(number),
            None => self.error(format!("`{token}` is not a number")),
        }
    }

    /// Parses the rest of `##Inf`, `##-Inf` or `##NaN`.
    pub(super) fn symbolic(&mut self) -> Result<Value, EdnError> {
        match self.token() {
            "Inf" => Ok(Value::Float(Float(f64::INFINITY))),
            "-Inf" => Ok(Value::Float(Float(f64::NEG_INFINITY))),
            "NaN" => Ok(Value::Float(Float(f64::NAN))),
            other => self.error(format!("`##{other}` is not a number")),
        }
    }

    pub(super) fn string(&mut self) -> Result<Value, EdnError> {
        let opened = self.offset;
        self.offset += 1;
        let mut text = String::new();
        loop {
            let rest = &self.text.as_bytes()[self.offset..];
            let plain = memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len());
            text.push_str(&self.text[self.offset..self.offset + plain]);
            self.offset += plain;
            match self.next_char() {
                Some('"') => return Ok(Value::Text(text)),
                Some(_) => text.push(self.escape()?),
                None => {
                    let opened = self.line_of(opened);
                    return self
                        .eof_error(format!("unterminated string starting on line {opened}"));
                }
            }
        }
    }

    fn escape(&mut self) -> Result<char, EdnError> {
        match self.next_char() {
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some('r') => Ok('\r'),
            Some('b') => Ok('\u{8}'),
            Some('f') => Ok('\u{c}'),
            Some('\\') => Ok('\\'),
            Some('"') => Ok('"'),
            Some('u') => self.unicode_escape(),
            Some(other) => self.error(format!("invalid escape sequence `\\{other}`")),
            None => self.eof_error("unexpected end of input inside a string"),
        }
    }

    /// Parses the rest of `\uXXXX`. Java writes code points above U+FFFF as a surrogate pair.
    fn unicode_escape(&mut self) -> Result<char, EdnError> {
        let first = self.hex4()?;
        let code = if (0xD800..0xDC00).contains(&first) {
            if !(self.take_if(b'\\') && self.take_if(b'u')) {
                return self.error("half of a surrogate pair is missing");
            }
            let second = self.hex4()?;
            if !(0xDC00..0xE000).contains(&second) {
                return self.error("the second half of a surrogate pair is invalid");
            }
            0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00)
        } else {
            first
        };
        match char::from_u32(code) {
            Some(ch) => Ok(ch),
            None => self.error(format!("U+{code:04X} is not a character")),
        }
    }

    fn hex4(&mut self) -> Result<u32, EdnError> {
        let mut code = 0;
        for _ in 0..4 {
            match self.next_char().and_then(|ch| ch.to_digit(16)) {
                Some(digit) => code = code * 16 + digit,
                None => return self.error("`\\u` needs four hexadecimal digits"),
            }
        }
        Ok(code)
    }

    pub(super) fn character(&mut self) -> Result<Value, EdnError> {
        self.offset += 1;
        let start = self.offset;
        let Some(first) = self.next_char() else {
            return self.eof_error("unexpected end of input after `\\`");
        };
        // The first character may be a delimiter itself, as in `\(`.
        self.token();
        let name = &self.text[start..self.offset];

        let ch = match name {
            "newline" => '\n',
            "return" => '\r',
            "space" => ' ',
            "tab" => '\t',
            "formfeed" => '\u{c}',
            "backspace" => '\u{8}',
            single if single.len() == first.len_utf8() => first,
            code if first == 'u' && code.len() == 5 => {
                // `from_str_radix` accepts a sign, but EDN does not.
                let digits = code[1..].bytes().all(|byte| byte.is_ascii_hexdigit());
                let code = u32::from_str_radix(&code[1..], 16).ok().filter(|_| digits);
                match code.and_then(char::from_u32) {
                    Some(ch) => ch,
                    None => return self.error(format!("`\\{name}` is not a character")),
                }
            }
            _ => return self.error(format!("`\\{name}` is not a character")),
        };
        Ok(Value::Char(ch))
    }
}
