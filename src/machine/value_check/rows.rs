//! Keeps a table row the same before and after its flush.
//!
//! A row is decoded once it is on disk, and each node flushes at its own time. If decoding changed
//! the row, nodes would disagree. So a write stores the [`normalized`] row, and a flush refuses to
//! [`encode`] one that would still change.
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

/// Returns the decoded copy of `row` if it differs in a way that may be intended. A row that cannot
/// be saved stays as it is, and its flush reports the reason.
pub(crate) fn normalized<T: Serialize + DeserializeOwned + 'static>(
    row: &T,
    encoding: Encoding,
) -> Option<T> {
    let bytes = payload::write_row(row, encoding, NestingLimit::State).ok()?;
    changed_copy(row, &bytes, encoding).ok()?
}

/// Encodes a row, and fails unless it decodes to the same value.
pub(crate) fn encode<T: Serialize + DeserializeOwned + 'static>(
    row: &T,
    encoding: Encoding,
) -> Result<Vec<u8>, EncodeError> {
    let bytes = payload::write_row(row, encoding, NestingLimit::State)?;
    let Some(copy) = changed_copy(row, &bytes, encoding)? else { return Ok(bytes) };

    // Ignore the order of lists, as a snapshot does. A hash set that the hasher does not recognize
    // has another order in each copy, and could otherwise never be saved.
    let hashes = payload::field_hashes(row, encoding)?;
    let Some(field) = hashes.difference(&payload::field_hashes(&copy, encoding)?) else {
        return Ok(bytes);
    };
    let reason = format!("it would be read back with another value{}", in_field(&field));
    Err(EncodeError::new(type_name::<T>(), encoding, reason).with_remedy(UNSTABLE_REMEDY))
}

/// Decodes `bytes`, and returns the copy if it differs from `row`. Fails if that cannot be intended.
fn changed_copy<T: Serialize + DeserializeOwned + 'static>(
    row: &T,
    bytes: &[u8],
    encoding: Encoding,
) -> Result<Option<T>, EncodeError> {
    let subject = Subject { role: "table row", name: type_name::<T>() };
    let copy = catch_failure(&|| payload::read_row(bytes))
        .map_err(|cause| subject.unreadable(&cause, encoding))?;

    let changes = serialized_changes(row, &copy);
    if changes.is_empty() {
        return Ok(None);
    }
    subject.judge(Ok(changes), Schedule::next(row).record, encoding)?;
    Ok(Some(copy))
}
