//! Keeps a table row the same before and after its flush.
//!
//! A row is decoded once it is on disk, and each node flushes at its own time. If decoding changed
//! the row, nodes would disagree. So a write stores the row's copy from a [`round_trip`], and a
//! flush refuses to [`encode`] one that would still change.
//!
//! # Invariants
//!
//! - Every row is checked. The tracer cannot prove that a type has no custom `Deserialize`, for
//!   example inside a newtype.
//! - Rows are compared by hash, so the order of a hash map and a skipped field are no change.

use std::any::type_name;

use serde::{Serialize, de::DeserializeOwned};

use super::{Subject, catch_failure, schedule::Schedule, serialized_changes};
use crate::encoding::payload::{self, EncodeError, Encoding, NestingLimit, field_hashes::in_field};

const UNSTABLE_REMEDY: &str = "A `Deserialize` that normalizes a value must not change a \
    normalized one. See docs/tables.md#rows-that-change-when-they-are-read";

/// A row that was encoded and decoded again.
pub(crate) struct RoundTrip<T> {
    pub(crate) bytes: Vec<u8>,
    pub(crate) copy: T,
    /// Whether `copy` serializes differently from the row.
    pub(crate) has_changed: bool,
}

/// Encodes a row, and fails unless it decodes to the same value.
pub(crate) fn encode<T: Serialize + DeserializeOwned + 'static>(
    row: &T,
    encoding: Encoding,
) -> Result<Vec<u8>, EncodeError> {
    let RoundTrip { bytes, copy, has_changed } = round_trip(row, encoding)?;
    if !has_changed {
        return Ok(bytes);
    }

    // Ignore the order of lists, as a snapshot does. A hash set that the hasher does not recognize
    // has another order in each copy, and could otherwise never be saved.
    let hashes = payload::field_hashes(row, encoding)?;
    let Some(field) = hashes.difference(&payload::field_hashes(&copy, encoding)?) else {
        return Ok(bytes);
    };
    let reason = format!("it would be read back with another value{}", in_field(&field));
    Err(EncodeError::new(type_name::<T>(), encoding, reason).with_remedy(UNSTABLE_REMEDY))
}

/// Encodes and decodes `row`. Fails if the copy differs in a way that cannot be intended.
pub(crate) fn round_trip<T: Serialize + DeserializeOwned + 'static>(
    row: &T,
    encoding: Encoding,
) -> Result<RoundTrip<T>, EncodeError> {
    let bytes = payload::write_row(row, encoding, NestingLimit::State)?;
    let subject = Subject { role: "table row", name: type_name::<T>() };
    let copy = catch_failure(&|| payload::read_row(&bytes))
        .map_err(|cause| subject.unreadable(&cause, encoding))?;

    let changes = serialized_changes(row, &copy);
    let has_changed = !changes.is_empty();
    if has_changed {
        subject.judge(Ok(changes), Schedule::next(row).record, encoding)?;
    }
    Ok(RoundTrip { bytes, copy, has_changed })
}
