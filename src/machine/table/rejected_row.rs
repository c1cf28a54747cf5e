//! Reports a row that cannot be saved, so that an operator can find and remove it.
//!
//! The row's key is application data. It goes only to the log, because the error becomes a warning
//! on the admin port, which has no authentication.

use std::{any::type_name, io};

use serde::{Serialize, de::DeserializeOwned};

use super::key;
use crate::{
    encoding::payload::{EncodeError, short_type_name},
    error::ErrorCode,
    types::text::printable,
};

/// The [`report`] function for one table's types.
pub(super) type ReportRow = fn(&[u8], &EncodeError) -> io::Error;

/// Formats an encoded key as JSON, because a key type need not implement `Debug`.
fn describe_key<K: Serialize + DeserializeOwned>(encoded: &[u8]) -> String {
    let json = key::decode::<K>(encoded).ok().and_then(|key| serde_json::to_value(&key).ok());
    json.map_or_else(|| format!("{encoded:02x?}"), |json| json.to_string())
}

/// Logs the row's key, and returns the error for the snapshot or backup.
pub(super) fn report<K: Serialize + DeserializeOwned, V>(
    encoded_key: &[u8],
    cause: &EncodeError,
) -> io::Error {
    let table = format!("`Table<{}, {}>`", describe_type::<K>(), describe_type::<V>());
    let key = describe_key::<K>(encoded_key);
    let line = format!("cannot save the table row with the key {key} in {table}: {cause}");
    tracing::warn!("{}", printable(&line));

    let message = format!(
        "a row of {table} cannot be saved, so it stays in memory. To find its key, search this \
         node's log for `cannot save the table row`. Then replace or remove the row with a \
         command. {cause}"
    );
    io::Error::new(io::ErrorKind::InvalidData, ErrorCode::Unserializable.with_message(message))
}

/// Returns a type's name without any module paths, as it appears in the state's definition.
fn describe_type<T>() -> String {
    type_name::<T>().split_inclusive(['<', '(', '[', ' ']).map(short_type_name).collect()
}
