//! Lets the test kit compare values by the rules that nodes use for their states.

use std::{fmt::Debug, io};

use serde::{Serialize, de::DeserializeOwned};

use super::{StateMachine, value_check};
use crate::encoding::payload::{
    self, Encoding,
    field_hashes::{FieldHashes, in_field},
    hasher::{ListOrder, state_field_hashes},
};

/// A hash of a value's serialized content that ignores the order of maps and hash sets. Not part
/// of the public API.
#[derive(Debug)]
pub struct ContentHash(FieldHashes);

impl ContentHash {
    /// Hashes a value. All values that fail to serialize have the same hash.
    pub fn of<T: Serialize>(value: &T) -> Self {
        Self(
            state_field_hashes(value, ListOrder::IgnoredInSets, Some(u64::MAX)).unwrap_or_default(),
        )
    }

    /// Checks that a snapshot of `state` would deserialize to the same content.
    ///
    /// # Errors
    /// Fails if the state cannot be serialized or deserialized, or changes in the process.
    pub fn check_round_trip<S: StateMachine>(state: &S) -> io::Result<()> {
        Self::decoded_copy(state).map(drop)
    }

    /// Returns the state that a node would load from a snapshot of `state`.
    ///
    /// # Errors
    /// As [`check_round_trip`](Self::check_round_trip).
    pub fn decoded_copy<S: StateMachine>(state: &S) -> io::Result<S> {
        let hashes = payload::field_hashes(state, S::ENCODING)?;
        let mut bytes = Vec::new();
        payload::write_state(state, S::ENCODING, &mut bytes)?;
        let decoded: S = payload::read_state(S::ENCODING, &mut &bytes[..])?;
        payload::check_round_trip(&hashes, &decoded, S::ENCODING)?;
        Ok(decoded)
    }

    /// Checks that a request or its result can be sent. `role` names it in warnings.
    ///
    /// # Errors
    /// Fails if the value cannot be read back, or would become another variant.
    pub fn check_message<T: Debug + Serialize + DeserializeOwned + Send + Sync + 'static>(
        role: &'static str,
        message: &T,
        encoding: Encoding,
    ) -> io::Result<()> {
        value_check::write_request(role, message, encoding)?;
        Ok(())
    }

    /// Returns the hash of the whole value.
    pub fn value(&self) -> u64 {
        self.0.hash
    }

    /// Returns the approximate size of the hashed value.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }

    /// If the values differ, returns a phrase that names the field, to append to a sentence. The
    /// phrase is empty if the difference is outside any named field.
    pub fn difference(&self, other: &Self) -> Option<String> {
        self.0.difference(&other.0).map(|path| in_field(&path))
    }
}
