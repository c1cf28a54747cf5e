//! Checks that a value is the same after it has been serialized and deserialized.
//!
//! [`payload::write`] rejects what the encoding cannot represent. This module covers what a type's
//! own `Deserialize` does. It decodes every table row again, and other values as often as
//! [`schedule`] requires. It then compares the copy with the original:
//!
//! | The copy | Command or query | Response or query result | Table row |
//! |---|---|---|---|
//! | Cannot be decoded | Rejected | The caller fails to decode it | Rejected |
//! | Is an `untagged` variant with other fields | Rejected | Warning | Rejected |
//! | Differs in another way, which may be intended | Warning | Warning | [Replaced](rows) |
//!
//! # Invariants
//!
//! - Checking a message never changes the encoded bytes, and never affects the outcome of `apply`.
//! - Only the sender checks a command, so whatever is in a log can be replayed.
//! - Warnings name fields and variants, but contain no map keys or values.

mod debug_diff;
mod outline;
pub(super) mod rows;
mod schedule;
#[cfg(test)]
mod tests;

use std::{any::type_name, fmt::Debug};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use self::{
    outline::{Change, Outline},
    schedule::{Schedule, TypeRecord},
};
use crate::{
    encoding::{
        codec::CodecError,
        payload::{
            self, EncodeError, Encoding, Payload, VersionedCommand,
            field_hashes::in_field,
            hasher::{ListOrder, digest},
            short_type_name,
        },
    },
    error::panic::catch_panic,
    schema::Transparency,
    telemetry::warn_once::warn_once,
};

/// The size above which a value skips the checks that could only lead to a warning.
const SMALL_BYTES_MAX: usize = 16 << 10;

const UNREADABLE_REMEDY: &str = "A key of a `flatten` map must not be the name of a field, and a \
    value must pass its type's own validation. See docs/service.md#serde-attributes";

const OTHER_VARIANT_REMEDY: &str = "serde picks the first variant of an `untagged` enum that \
    fits. Reorder the variants, or add `#[serde(deny_unknown_fields)]`. See \
    docs/service.md#serde-attributes";

/// A command, a query, a response or a query result.
pub(crate) trait Message:
    Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<T: Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Message for T {}

impl<T: Message> Payload for T {
    fn encode(&self, encoding: Encoding) -> Result<Bytes, EncodeError> {
        write_request("query", self, encoding)
    }
}

impl<T: Message> Payload for VersionedCommand<'_, T> {
    fn encode(&self, encoding: Encoding) -> Result<Bytes, EncodeError> {
        write_request("command", self.command, encoding)
    }

    fn app_version(&self) -> u32 {
        self.app_version
    }

    fn matches_encoded(&self, bytes: &[u8]) -> bool {
        let hash = |command: &T| digest(command, ListOrder::Ignored, usize::MAX).ok();
        payload::read(bytes).is_ok_and(|read| hash(&read) == hash(self.command))
    }
}

/// Encodes a command or a query. `role` names it in warnings.
pub(super) fn write_request<T: Message>(
    role: &'static str,
    request: &T,
    encoding: Encoding,
) -> Result<Bytes, EncodeError> {
    let bytes = payload::write(request, encoding)?;

    let schedule = Schedule::next(request);
    if schedule.is_due(bytes.len()) {
        let changes = message_changes(request, &bytes);
        Subject { role, name: type_name::<T>() }.judge(changes, schedule.record, encoding)?;
    }
    Ok(bytes)
}

/// Encodes a response or a query result, with the same outcome as [`payload::write`].
pub(super) fn write_result<T: Message>(
    role: &'static str,
    result: &T,
    encoding: Encoding,
) -> Result<Bytes, EncodeError> {
    let bytes = payload::write(result, encoding)?;

    // This runs under the state's lock, so large results get only spot checks.
    let schedule = Schedule::next(result);
    if schedule.is_due(bytes.len()) && (bytes.len() <= SMALL_BYTES_MAX || schedule.is_spot_check) {
        let changes = message_changes(result, &bytes).unwrap_or_default();
        Subject { role, name: type_name::<T>() }.warn(&changes);
    }
    Ok(bytes)
}

/// Returns how `message` differs from what `bytes` decode to, or why decoding fails.
#[inline(never)]
fn message_changes<T: Message>(message: &T, bytes: &[u8]) -> Result<Vec<Change>, String> {
    catch_failure(&|| {
        let copy: T = payload::read(bytes)?;
        let mut changes = serialized_changes(message, &copy);
        if changes.is_empty() && bytes.len() <= SMALL_BYTES_MAX {
            changes.extend(debug_diff::first_difference(message, &copy).map(Change::Value));
        }
        Ok(changes)
    })
}

fn serialized_changes<T: Serialize>(original: &T, copy: &T) -> Vec<Change> {
    if outline::hash(original) == outline::hash(copy) {
        return Vec::new();
    }
    Outline::of(original).changes(&Outline::of(copy))
}

/// Runs a comparison. A `Deserialize` that panics must not stop the node that checks a response.
fn catch_failure<T>(compare: &dyn Fn() -> Result<T, CodecError>) -> Result<T, String> {
    match catch_panic(compare) {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_message) => Err("its `Deserialize` panicked".into()),
    }
}

/// What a checked value is used for, and the name of its Rust type.
#[derive(Clone, Copy)]
struct Subject {
    role: &'static str,
    name: &'static str,
}

impl Subject {
    /// Rejects a value whose change cannot be intended, and warns about any other change.
    fn judge(
        self,
        changes: Result<Vec<Change>, String>,
        record: &TypeRecord,
        encoding: Encoding,
    ) -> Result<(), EncodeError> {
        let changes = changes.map_err(|cause| {
            record.distrust();
            self.unreadable(&cause, encoding)
        })?;

        for change in &changes {
            // Only an opaque type deserializes an `untagged` enum.
            if let Change::Variant(path) = change
                && record.transparency == Transparency::Opaque
            {
                let reason = format!("it would be read back as another variant{}", in_field(path));
                let error = EncodeError::new(self.name, encoding, reason);
                return Err(error.with_remedy(OTHER_VARIANT_REMEDY));
            }
        }

        self.warn(&changes);
        Ok(())
    }

    fn unreadable(self, cause: &str, encoding: Encoding) -> EncodeError {
        let reason = format!("the serialized value cannot be read back: {cause}");
        let error = EncodeError::new(self.name, encoding, reason);
        match encoding {
            Encoding::MessagePack => error.with_remedy(UNREADABLE_REMEDY),
            Encoding::Bincode => error,
        }
    }

    fn warn(self, changes: &[Change]) {
        let Self { role, name } = self;
        for Change::Variant(path) | Change::Value(path) in changes {
            warn_changed(role, name, path);
        }
    }
}

/// Warns that a value of the type called `name` changes in the field at `path`.
fn warn_changed(role: &str, name: &'static str, path: &str) {
    warn_once(
        format!("{role} {name} {path}"),
        format_args!(
            "a {role} of type `{}` changes{} when it is serialized and deserialized. If that is \
             not intended, look for a skipped field, a custom `Deserialize`, or `untagged` \
             variants that overlap; see docs/service.md#serde-attributes",
            short_type_name(name),
            in_field(path)
        ),
    );
}
