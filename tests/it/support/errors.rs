//! Assertions that identify an error by its code. Tests check its text only for advice, or to tell
//! apart two causes that share a code.

use sixbells::{Error, ErrorCode};

#[track_caller]
pub(crate) fn assert_refused(error: &Error, code: ErrorCode) {
    assert!(matches!(error, Error::Refused(_)) && error.code() == code, "not `{code}`: {error:?}");
}

/// Like [`assert_refused`], but also checks that the message contains `text`.
#[track_caller]
pub(crate) fn assert_refused_with(error: &Error, code: ErrorCode, text: &str) {
    assert_refused(error, code);
    assert!(error.to_string().contains(text), "{error}");
}
