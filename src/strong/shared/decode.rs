//! Decodes the bodies of requests, with the error that their senders get.

use serde::de::DeserializeOwned;

use crate::{
    encoding::codec::{self, CodecError},
    error::Error,
    error_code::ErrorCode,
};

/// Decodes a request body.
pub(in crate::strong) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    codec::decode(body).map_err(|e| decode_error(&e))
}

/// The error for a request that cannot be decoded, probably because a newer build sent it.
pub(in crate::strong) fn decode_error(error: &CodecError) -> Error {
    Error::refused(ErrorCode::OlderBuild, error.to_string())
}
