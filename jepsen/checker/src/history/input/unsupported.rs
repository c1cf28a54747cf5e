//! Recognizes unsupported history formats, and tells the user what to provide instead.
//!
//! Archives are recognized by their magic numbers, and text formats only after parsing has failed.
//! Input that starts with a supported event or record never matches, so a hint cannot hide a real
//! parse error.

use serde_json::{Deserializer, Value as Json};

use super::loaded::InputError;
use crate::history::events::records;
use crate::history::formats::jsonl;

const JEPSEN_STORE: &str = "Jepsen's binary test.jepsen format is not supported: use the history.edn in \
                     the same directory";
const PORCUPINE: &str = "Porcupine's operations are not supported, because Input and \
                         Output are application-defined types: write one record per operation, \
                         with client, f, key, value, call and return";
const ETCD: &str = "the operations.json of etcd's robustness tests is not supported, because it \
                    requires etcd's own model: write one record per get or put, with client, f, \
                    key, value, call and return";
const S2: &str = "S2's stream histories are not supported: write events with process, type, \
                  f and value, and check appends and reads with `--model append`";
const DBCOP: &str = "the dbcop format (sessions without timestamps) is not supported: write each \
                     transaction as \
                     {\"process\":0,\"type\":\"ok\",\"value\":[[\"w\",1,7],[\"r\",2,5]]}, and \
                     pass `--model rw-register`";
const ISOVISTA: &str = "the IsoVista format (sessions without timestamps) is not supported: \
                        write each transaction as \
                        {\"process\":0,\"type\":\"ok\",\"value\":[[\"w\",1,7],[\"r\",2,5]]}, and \
                        pass `--model rw-register`";

/// Replaces the reason of `error` with a hint, if `start` has a known but unsupported format.
pub(super) fn with_format_hint(error: InputError, start: &[u8]) -> InputError {
    match format_hint(start) {
        Some(hint) => InputError { line: 1, reason: hint.to_owned(), ..error },
        None => error,
    }
}

/// Returns a hint if the input is an archive, or uses an unsupported compression or encoding.
pub(super) fn binary_hint(start: &[u8]) -> Option<&'static str> {
    const TAR: &str = "the input is a tar archive: extract the history with `tar -xf`";
    const ZIP: &str = "the input is a zip archive: extract the history with `unzip`, or save it \
                       as CSV if it is a spreadsheet";
    // The offset of each magic number, its bytes, and the hint.
    const FORMATS: [(usize, &[u8], &str); 6] = [
        (0, b"PK\x03\x04", ZIP),
        (0, b"\xfd7zXZ\0", "the input is compressed with xz: decompress it with `xz -d`"),
        (4, b"1AY&SY", "the input is compressed with bzip2: decompress it with `bzip2 -d`"),
        (0, b"\x28\xb5\x2f\xfd", "the input is compressed with zstd: decompress it with `zstd -d`"),
        (257, b"ustar\0", TAR),
        (257, b"ustar  \0", TAR),
    ];
    if let [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..] = start {
        return Some("the input looks like UTF-16 without a byte order mark: convert it to UTF-8");
    }
    FORMATS
        .into_iter()
        .find_map(|(offset, magic, hint)| start.get(offset..)?.starts_with(magic).then_some(hint))
}

fn format_hint(start: &[u8]) -> Option<&'static str> {
    if let Some(hint) = binary_hint(start) {
        return Some(hint);
    }
    let start = start.trim_ascii_start();
    if start.starts_with(b"JEPSEN") {
        return Some(JEPSEN_STORE);
    }
    if let [b'r' | b'w', b'(', b'0'..=b'9', ..] = start {
        return Some(ISOVISTA);
    }
    let first = start.iter().position(|byte| *byte != b'[' && !byte.is_ascii_whitespace())?;
    if jsonl::is_too_large(&start[first..]) {
        return None;
    }
    let object: Json = Deserializer::from_slice(&start[first..]).into_iter().next()?.ok()?;
    let fields = object.as_object()?;
    if fields.keys().any(|name| records::is_function_field(name)) || fields.contains_key("type") {
        return None;
    }
    let has = |names: &[&str]| names.iter().all(|name| fields.contains_key(*name));
    if has(&["Input", "Call", "Return"]) {
        let input = &object["Input"];
        let is_etcd = input.get("Txn").or(input.get("Range")).and(input.get("Type")).is_some();
        return Some(if is_etcd { ETCD } else { PORCUPINE });
    }
    if has(&["event", "client_id", "op_id"]) {
        return Some(S2);
    }
    (has(&["events", "committed"]) || has(&["params", "data"])).then_some(DBCOP)
}
