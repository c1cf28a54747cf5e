//! [`CodedError`]: a failure's code and message, and what the caller can do next.
//!
//! The fields are serialized as one string, such as `timed out; request 00..ff [deadline]`: the
//! message, the [`Note`], and the code in brackets. Only deserialization splits that string.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ErrorCode;
use crate::types::text::printable;

/// An error code with a human-readable message. Most variants of [`Error`](crate::Error) hold one.
///
/// Create one with [`ErrorCode::with_message`], or convert a string, which gives it the code
/// [`ErrorCode::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CodedError {
    /// The error code.
    pub code: ErrorCode,
    /// The human-readable message.
    pub text: String,
    /// Boxed, because few errors have a note.
    note: Option<Box<Note>>,
}

/// What the caller needs in order to continue after an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// The ID under which the request can be traced, as 32 hexadecimal digits.
    RequestId(String),
    /// The position from which a feed can resume.
    ResumeFrom(u64),
    /// The request was a read, so a stopped node leaves no outcome in doubt.
    Read,
    /// The request only waited for a turn, and never sent its command.
    CommandNotSent,
}

impl ErrorCode {
    /// Attaches a human-readable message to this code.
    pub fn with_message(self, text: impl Into<String>) -> CodedError {
        CodedError { code: self, text: text.into(), note: None }
    }
}

impl CodedError {
    pub(crate) fn note(&self) -> Option<&Note> {
        self.note.as_deref()
    }

    pub(crate) fn with_note(self, note: Note) -> Self {
        Self { note: Some(Box::new(note)), ..self }
    }

    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        Self { code, ..self }
    }

    /// Prepends text to the message, keeping the code and the note.
    pub(crate) fn with_prefix(self, prefix: impl fmt::Display) -> Self {
        Self { text: format!("{prefix}{}", self.text), ..self }
    }

    /// Escapes the control characters in the message, which may come from a peer.
    pub(super) fn escaped(&self) -> Self {
        Self { code: self.code, text: printable(&self.text), note: self.note.clone() }
    }

    fn encode(&self) -> String {
        let mut encoded = self.text.clone();
        // The message may quote the application, whose words must not pass for a note or a code.
        if Self::decode(&encoded).text != encoded {
            encoded.push('.');
        }
        if let Some(note) = self.note() {
            encoded += &format!("; {note}");
        }
        if self.code != ErrorCode::Unknown {
            encoded += &format!(" [{}]", self.code);
        }
        encoded
    }

    /// A code that only a newer build knows stays part of the message.
    fn decode(encoded: &str) -> Self {
        let (rest, code) = split_code(encoded).unwrap_or((encoded, ErrorCode::Unknown));
        if let Some((text, last_clause)) = rest.rsplit_once("; ")
            && let Some(note) = Note::decode(last_clause)
        {
            return code.with_message(text).with_note(note);
        }
        code.with_message(rest)
    }
}

fn split_code(encoded: &str) -> Option<(&str, ErrorCode)> {
    let (rest, name) = encoded.strip_suffix(']')?.rsplit_once(" [")?;
    Some((rest, ErrorCode::from_name(name)?))
}

impl Note {
    fn decode(clause: &str) -> Option<Self> {
        if let Some(id) = clause.strip_prefix("request ") {
            let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
            return is_id.then(|| Self::RequestId(id.to_owned()));
        }
        if let Some(position) = clause.strip_prefix("resume from ") {
            return position.parse().ok().map(Self::ResumeFrom);
        }
        [Self::Read, Self::CommandNotSent].into_iter().find(|note| note.to_string() == clause)
    }
}

/// These words are also the wire format, so they cannot change.
impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestId(id) => write!(f, "request {id}"),
            Self::ResumeFrom(position) => write!(f, "resume from {position}"),
            Self::Read => f.write_str("the read can be sent to another node"),
            Self::CommandNotSent => f.write_str("this call did not send its command"),
        }
    }
}

impl fmt::Display for CodedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.note() {
            Some(note) => write!(f, "{}; {note}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

impl std::error::Error for CodedError {}

impl From<String> for CodedError {
    fn from(text: String) -> Self {
        ErrorCode::Unknown.with_message(text)
    }
}

impl From<&str> for CodedError {
    fn from(text: &str) -> Self {
        ErrorCode::Unknown.with_message(text)
    }
}

impl Serialize for CodedError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.encode())
    }
}

impl<'de> Deserialize<'de> for CodedError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::decode(&String::deserialize(deserializer)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn wire_format_is_stable() {
        let late = || ErrorCode::Deadline.with_message("late");
        let id = format!("{:032x}", 255);
        let cases = [
            (CodedError::from("members [1, 2]"), "members [1, 2]".to_owned()),
            (CodedError::from("new [on-fire]"), "new [on-fire]".to_owned()),
            (late(), "late [deadline]".to_owned()),
            (
                late().with_note(Note::RequestId(id.clone())),
                format!("late; request {id} [deadline]"),
            ),
            (late().with_note(Note::ResumeFrom(7)), "late; resume from 7 [deadline]".to_owned()),
            (
                CodedError::from("down").with_note(Note::Read),
                "down; the read can be sent to another node".to_owned(),
            ),
            (
                CodedError::from("down").with_note(Note::CommandNotSent),
                "down; this call did not send its command".to_owned(),
            ),
        ];
        for (error, encoded) in cases {
            assert_eq!(error.encode(), encoded);
            assert_eq!(CodedError::decode(&encoded), error);
        }
    }

    #[test]
    fn message_cannot_pass_for_a_note_or_a_code() {
        for text in ["panic; this call did not send its command", "panic [carried-out]"] {
            let local = Error::Stopped(text.into());
            let remote = Error::Stopped(CodedError::decode(&CodedError::from(text).encode()));
            for error in [local, remote] {
                assert_eq!((error.is_definite(), error.code()), (false, ErrorCode::Unknown));
            }
        }
    }
}
