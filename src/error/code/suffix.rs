//! Embeds an [`ErrorCode`] in the message of an [`Error`](crate::Error).
//!
//! Applications construct and match variants such as `Error::Refused(String)`, so no field can be
//! added. The code is appended in brackets instead: `this client may only read [forbidden]`. Older
//! members forward it unchanged.
//!
//! Only this suffix, and the request ID, resume position or read marker before it, are parsed.
//! Messages without a code are classified by [`legacy_messages`](crate::error::legacy_messages).

use crate::{error::ErrorCode, types::text::printable};

/// Appends a code to a message.
pub(crate) fn join(text: &str, code: ErrorCode) -> String {
    format!("{text} [{code}]")
}

/// Splits a string into its message and code. An unrecognized code stays part of the message.
pub(crate) fn split(coded: &str) -> (&str, Option<ErrorCode>) {
    let parts = coded.strip_suffix(']').and_then(|rest| rest.rsplit_once(" ["));
    match parts.and_then(|(text, name)| Some((text, ErrorCode::from_name(name)?))) {
        Some((text, code)) => (text, Some(code)),
        None => (coded, None),
    }
}

/// Appends a request ID to a message that has no code yet.
pub(crate) fn join_request_id(text: &str, request_id: u128) -> String {
    format!("{text}; request {request_id:032x}")
}

/// Returns the request ID that [`join_request_id`] appended, if any.
pub(crate) fn request_id(coded: &str) -> Option<&str> {
    let (_, id) = split(coded).0.rsplit_once("; request ")?;
    (id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

/// Appends `note` to the text of a message, before its request ID and its code.
pub(crate) fn insert_note(coded: &mut String, note: &str) {
    let id_len = request_id(coded).map_or(0, |id| "; request ".len() + id.len());
    coded.insert_str(split(coded).0.len() - id_len, note);
}

/// Appends the notice number from which to resume to a message that has no code yet.
pub(crate) fn join_resume_position(text: &str, number: u64) -> String {
    format!("{text}; resume from {number}")
}

/// Returns the number that [`join_resume_position`] appended, if any.
pub(crate) fn resume_position(coded: &str) -> Option<u64> {
    split(coded).0.rsplit_once("; resume from ")?.1.parse().ok()
}

/// Ends the message of a read that failed with a variant that could also come from a write.
const READ_MARKER: &str = "; the read can be sent to another node";

/// Marks a message that has no code yet as the error of a read.
pub(crate) fn join_read_marker(text: &str) -> String {
    format!("{text}{READ_MARKER}")
}

pub(crate) fn has_read_marker(coded: &str) -> bool {
    split(coded).0.ends_with(READ_MARKER)
}

/// Ends the message of a wait whose node stopped before the command had its turn.
const UNSENT_MARKER: &str = "; this call did not send its command";

/// Marks a message that has no code yet as the error of a wait.
pub(crate) fn join_unsent_marker(text: &str) -> String {
    format!("{text}{UNSENT_MARKER}")
}

pub(crate) fn has_unsent_marker(coded: &str) -> bool {
    split(coded).0.ends_with(UNSENT_MARKER)
}

/// Returns the message without its code. It may come from a peer, so control characters are
/// escaped.
pub(crate) fn text(coded: &str) -> String {
    printable(split(coded).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_keeps_the_request_id_and_the_code_readable() {
        let coded = |text| join(&join_request_id(text, 7), ErrorCode::Deadline);
        let mut noted = coded("late");
        insert_note(&mut noted, " (note)");
        assert_eq!(noted, coded("late (note)"));
    }

    #[test]
    fn only_known_suffix_is_parsed_as_code() {
        let coded = join("the members are [1, 2]", ErrorCode::NeverMember);
        assert_eq!(split(&coded), ("the members are [1, 2]", Some(ErrorCode::NeverMember)));
        for plain in ["the members are [1, 2]", "a [forbidden] word", "[full]", "new [on-fire]", ""]
        {
            assert_eq!(split(plain), (plain, None));
        }
    }
}
