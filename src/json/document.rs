//! Indexes JSON text in one pass, so that its values can be visited in any order.
//!
//! serde_json validates the text. Its `Value` would round numbers, hide repeated names and take a
//! hundred times the memory, and its `RawValue` would parse each level of nesting again.

use std::{borrow::Cow, iter};

use serde::de::{Error, IgnoredAny};

/// Valid JSON, with the place of each value and each name in the order of the text.
pub(super) struct Document<'a> {
    text: &'a str,
    spans: Vec<Span>,
}

#[derive(Clone, Copy)]
struct Span {
    start: u32,
    end: u32,
    /// The index of the first span that follows this value and its content.
    next: u32,
}

/// A value or a name in a [`Document`].
#[derive(Clone, Copy)]
pub(super) struct Json<'a> {
    document: &'a Document<'a>,
    index: u32,
}

impl<'a> Document<'a> {
    #[expect(clippy::cast_possible_truncation, reason = "the text's length fits in a u32")]
    pub(super) fn parse(text: &'a str) -> serde_json::Result<Self> {
        u32::try_from(text.len()).map_err(|_too_long| Error::custom("it exceeds 4 GiB"))?;
        serde_json::from_str::<IgnoredAny>(text)?;

        let bytes = text.as_bytes();
        let mut spans = Vec::<Span>::new();
        let mut open = Vec::new();
        let mut at = 0;
        while let Some(byte) = bytes.get(at) {
            let start = at;
            at += 1;
            match byte {
                b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' => continue,
                b']' | b'}' => {
                    let next = spans.len() as u32;
                    let index: usize = open.pop().expect("invariant: the text is valid");
                    spans[index] = Span { end: at as u32, next, ..spans[index] };
                    continue;
                }
                b'[' | b'{' => open.push(spans.len()),
                b'"' => {
                    while bytes[at] != b'"' {
                        at += if bytes[at] == b'\\' { 2 } else { 1 };
                    }
                    at += 1;
                }
                _ => at += bytes[at..].iter().take_while(|byte| is_in_word(**byte)).count(),
            }
            spans.push(Span { start: start as u32, end: at as u32, next: spans.len() as u32 + 1 });
        }
        Ok(Self { text, spans })
    }

    pub(super) fn root(&'a self) -> Json<'a> {
        Json { document: self, index: 0 }
    }
}

/// Whether `byte` can be part of a number, `true`, `false` or `null`.
fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'+' | b'-')
}

impl<'a> Json<'a> {
    fn span(self) -> Span {
        self.document.spans[self.index as usize]
    }

    pub(super) fn text(self) -> &'a str {
        let Span { start, end, .. } = self.span();
        &self.document.text[start as usize..end as usize]
    }

    /// Unquotes a string. Fails if it has a lone surrogate.
    pub(super) fn string(self) -> serde_json::Result<Cow<'a, str>> {
        match self.text().strip_circumfix('"', '"') {
            Some(plain) if !plain.as_bytes().contains(&b'\\') => Ok(plain.into()),
            _ => serde_json::from_str::<String>(self.text()).map(Cow::Owned),
        }
    }

    /// Returns the items of an array, or each name of an object followed by its value.
    pub(super) fn children(self) -> impl Iterator<Item = Self> {
        let end = self.span().next;
        let at = move |index| (index < end).then_some(Self { index, ..self });
        iter::successors(at(self.index + 1), move |child| at(child.span().next))
    }

    /// Returns this value, and the values and names at all levels in it.
    pub(super) fn descendants(self) -> impl Iterator<Item = Self> {
        (self.index..self.span().next).map(move |index| Self { index, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_value_whatever_its_strings_contain() {
        let text = r#" { "a\"]" : [ -1.5e+3,true , {} ] ,"é\\":null}"#;
        let document = Document::parse(text).unwrap();
        let members = Vec::from_iter(document.root().children());
        let texts = Vec::from_iter(members.iter().map(|json| json.text()));
        assert_eq!(texts, [r#""a\"]""#, "[ -1.5e+3,true , {} ]", r#""é\\""#, "null"]);
        assert_eq!(members[0].string().unwrap(), "a\"]");

        let items = Vec::from_iter(members[1].children().map(Json::text));
        assert_eq!(items, ["-1.5e+3", "true", "{}"]);
        assert_eq!(document.root().descendants().count(), 8);
    }

    #[test]
    fn rejects_invalid_text() {
        for text in ["", "]", "[1,]", "\"a", "\"\\", "{\"a\"}", "1 2"] {
            assert!(Document::parse(text).is_err(), "{text}");
        }
    }
}
