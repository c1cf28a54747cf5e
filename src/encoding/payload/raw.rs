//! Lets the test kit store application values as a node does. Not part of the public API.

use serde::{Serialize, de::DeserializeOwned};

pub use super::token::{Token, next_token};
use super::{Encoding, NestingLimit, msgpack, read_row, token, write_row};

/// Encodes a value like a table row, which says what its encoding is. Returns `None` if the value
/// would not survive a round trip.
pub fn to_stored<T: Serialize + DeserializeOwned>(
    value: &T,
    encoding: Encoding,
) -> Option<Vec<u8>> {
    write_row(value, encoding, NestingLimit::State).ok()
}

/// Decodes the result of [`to_stored`].
///
/// # Errors
/// Fails if the bytes are not a value of type `T`.
pub fn from_stored<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    read_row(bytes).map_err(|error| error.to_string())
}

/// Encodes a value as plain MessagePack, for [`next_token`].
pub fn to_msgpack<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    msgpack::write(value, &mut bytes).ok()?;
    Some(bytes)
}

/// Returns the input after its first value, or `None` if that is malformed or nested more deeply
/// than a state may be.
pub fn skip_value(bytes: &[u8]) -> Option<&[u8]> {
    token::skip_value(bytes, msgpack::STATE_DEPTH_MAX)
}

/// Decodes plain MessagePack.
pub fn from_msgpack<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    msgpack::read_with_limit(bytes, NestingLimit::Message).ok()
}
