//! Reports a row that cannot be saved, so that an operator can find and remove it.
//!
//! The row's key is application data. It goes only to the log, because the error becomes a warning
//! on the admin port, which has no authentication.

use std::io;

use serde::{Serialize, de::DeserializeOwned};

use super::key;
use crate::{encoding::payload::EncodeError, types::text::printable};

/// Formats an encoded key of one table.
pub(super) type DescribeKey = fn(&[u8]) -> String;

/// Formats an encoded key as JSON, because a key type need not implement `Debug`.
pub(super) fn describe_key<K: Serialize + DeserializeOwned>(encoded: &[u8]) -> String {
    let json = key::decode::<K>(encoded).ok().and_then(|key| serde_json::to_value(&key).ok());
    json.map_or_else(|| format!("{encoded:02x?}"), |json| json.to_string())
}

/// Logs the row's key, and returns the error for the snapshot or backup.
pub(super) fn report(key: &str, cause: &EncodeError) -> io::Error {
    let line = printable(&format!("cannot save the table row with the key {key}: {cause}"));
    tracing::warn!("{line}");

    let message = format!(
        "a table row cannot be saved, so it stays in memory. To find its key, search this node's \
         log for `cannot save the table row`. Then replace or remove the row with a command. \
         {cause}"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}
