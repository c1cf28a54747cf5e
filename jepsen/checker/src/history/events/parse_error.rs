//! The error that parsers report, before the name of the input is attached.

/// An [`InputError`](crate::history::InputError) without the file name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ParseError {
    pub(crate) line: usize,
    pub(crate) reason: String,
}

/// The error for input in an unsupported encoding, such as Windows-1252.
pub(crate) const NOT_UTF8: &str =
    "the input is not valid UTF-8: convert it to UTF-8 (in Excel, save it as \"CSV UTF-8\")";

/// Returns `bytes` as text, or an error with the first line that is not UTF-8.
pub(crate) fn require_utf8(bytes: &[u8]) -> Result<&str, ParseError> {
    str::from_utf8(bytes).map_err(|error| {
        let line = 1 + memchr::memchr_iter(b'\n', &bytes[..error.valid_up_to()]).count();
        ParseError { line, reason: NOT_UTF8.to_owned() }
    })
}

/// The maximum size of one event or record, which is enough for a read of several million elements.
/// Parsed values take up to 16 times the memory of their text.
pub(crate) const EVENT_BYTES_MAX: usize = 64 << 20;

/// The error for an event beyond [`EVENT_BYTES_MAX`].
pub(crate) const TOO_LARGE: &str = "an event is larger than the limit of 64 MiB: record smaller \
    values, or look for a bracket or quote that is never closed";
