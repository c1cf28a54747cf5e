//! The forms in which a memtable holds a row's value, and how a read copies one.
//!
//! Memtables are shared between the state, its checkpoints and the leader's trial copy. A clone of a
//! row with an `Arc<Mutex<..>>` could change the row in all of them. So a strong-mode node keeps a
//! row encoded, unless the row's type shows that its clones share nothing.
//!
//! # Invariants
//!
//! - In a strong-mode node, a row that can be saved reads the same before and after its flush.

use std::{
    any::{Any, type_name},
    marker::PhantomData,
    mem,
    sync::Arc,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    memtable::ErasedValue,
    merge::RowValue,
    serde_mode::{normalizing_encoding, with_plain_mode},
};
use crate::{
    encoding::payload::{self, EncodeError, Encoding},
    machine::value_check::rows::{self, RoundTrip},
};

/// A value that each read decodes.
struct EncodedValue<V> {
    bytes: Box<[u8]>,
    /// The encoding of `bytes`, if they are known to pass the check of a flush.
    checked_encoding: Option<Encoding>,
    value_type: PhantomData<fn() -> V>,
}

impl<V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> ErasedValue for V {
    fn encode_value(&self, encoding: Encoding) -> Result<Vec<u8>, EncodeError> {
        with_plain_mode(|| rows::encode(self, encoding))
    }
}

impl<V> ErasedValue for EncodedValue<V>
where
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn encode_value(&self, encoding: Encoding) -> Result<Vec<u8>, EncodeError> {
        if self.checked_encoding == Some(encoding) {
            return Ok(self.bytes.to_vec());
        }
        decode::<V>(&self.bytes).encode_value(encoding)
    }
}

/// A value that is about to be written.
pub(super) struct NewValue<V> {
    /// The value that a read will return.
    pub(super) value: V,
    encoded: Option<EncodedValue<V>>,
}

impl<V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> NewValue<V> {
    /// In a strong-mode node, replaces `value` by the value that the row will have after its flush.
    /// A row that cannot be saved stays as it is, and its flush reports the reason.
    pub(super) fn new(value: V) -> Self {
        let Some(encoding) = normalizing_encoding() else { return Self { value, encoded: None } };
        let Ok(round_trip) = with_plain_mode(|| rows::round_trip(&value, encoding)) else {
            return Self { value, encoded: None };
        };

        let RoundTrip { bytes, copy, has_changed } = round_trip;
        let encoded = clones_may_share_data::<V>().then(|| EncodedValue {
            bytes: bytes.into(),
            checked_encoding: (!has_changed).then_some(encoding),
            value_type: PhantomData,
        });
        Self { value: copy, encoded }
    }

    pub(super) fn erase(self) -> Arc<dyn ErasedValue> {
        match self.encoded {
            Some(encoded) => Arc::new(encoded),
            None => Arc::new(self.value),
        }
    }
}

/// Whether a clone of a `V` may share mutable data with the original. That takes a reference count,
/// and thus a destructor. The schema cannot tell, because an `Arc` serializes like its contents.
fn clones_may_share_data<V>() -> bool {
    let plain = [type_name::<String>(), type_name::<Vec<u8>>(), type_name::<Bytes>()];
    mem::needs_drop::<V>() && !plain.contains(&type_name::<V>())
}

/// Clones or decodes a row's value. Panics if a stored row cannot be decoded.
pub(super) fn decode_value<V: Clone + DeserializeOwned + 'static>(row_value: &RowValue) -> V {
    let erased: &dyn Any = match row_value {
        RowValue::InMemory(value) => &**value,
        RowValue::OnDisk(row) => return decode(row.value()),
    };
    if let Some(value) = erased.downcast_ref::<V>() {
        return value.clone();
    }
    let encoded = erased.downcast_ref::<EncodedValue<V>>();
    decode(&encoded.expect("invariant: a table has one type").bytes)
}

fn decode<V: DeserializeOwned>(bytes: &[u8]) -> V {
    with_plain_mode(|| payload::read_row(bytes)).unwrap_or_else(|error| {
        panic!(
            "a stored table row is intact, but its type's `Deserialize` rejects it: {error}. Deploy a \
             version whose row type accepts the row; see docs/tables.md#rows-that-cannot-be-read-back"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rows_that_may_share_data_are_decoded_for_each_read() {
        assert!(!clones_may_share_data::<(u64, Option<[u8; 32]>)>());
        assert!(!clones_may_share_data::<String>() && !clones_may_share_data::<Bytes>());
        assert!(clones_may_share_data::<Vec<Arc<std::sync::atomic::AtomicU64>>>());
    }
}
