//! The Rust types that a command can use for its value.
//!
//! The type decides how serde encodes the value, and how often the value is copied.

use std::{fmt, str::FromStr, sync::Arc};

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error, Visitor},
};

use crate::state_machine::{BytesValues, Store, StringValues, Values, VecValues};

/// The name of a type that implements [`Value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// [`Blob`], which the benchmarks use by default.
    Blob,
    /// `String`.
    String,
    /// `Vec<u8>`, which serde encodes one element at a time.
    Vec,
    /// `bytes::Bytes`.
    Bytes,
}

impl ValueType {
    /// Every value type.
    pub const ALL: [Self; 4] = [Self::Blob, Self::String, Self::Vec, Self::Bytes];
}

impl fmt::Display for ValueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Blob => "blob",
            Self::String => "string",
            Self::Vec => "vec",
            Self::Bytes => "bytes",
        })
    }
}

impl FromStr for ValueType {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        let found = Self::ALL.into_iter().find(|value_type| value_type.to_string() == name);
        found.ok_or_else(|| anyhow::anyhow!("unknown value type; use blob, string, vec or bytes"))
    }
}

/// A type that a command can use for its value.
pub trait Value: Clone + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The type's name.
    const TYPE: ValueType;

    /// The state machine that stores values of this type.
    type Store: Store<Value = Self>;

    /// Converts the bytes that the load generator produced.
    ///
    /// # Errors
    /// Fails if the type cannot hold `bytes`.
    fn from_bytes(bytes: Vec<u8>) -> anyhow::Result<Self>;
}

impl Value for Blob {
    const TYPE: ValueType = ValueType::Blob;
    type Store = Values;

    fn from_bytes(bytes: Vec<u8>) -> anyhow::Result<Self> {
        Ok(bytes.into())
    }
}

impl Value for String {
    const TYPE: ValueType = ValueType::String;
    type Store = StringValues;

    fn from_bytes(bytes: Vec<u8>) -> anyhow::Result<Self> {
        Ok(Self::from_utf8(bytes)?)
    }
}

impl Value for Vec<u8> {
    const TYPE: ValueType = ValueType::Vec;
    type Store = VecValues;

    fn from_bytes(bytes: Vec<u8>) -> anyhow::Result<Self> {
        Ok(bytes)
    }
}

impl Value for Bytes {
    const TYPE: ValueType = ValueType::Bytes;
    type Store = BytesValues;

    fn from_bytes(bytes: Vec<u8>) -> anyhow::Result<Self> {
        Ok(bytes.into())
    }
}

/// A reference-counted byte string.
#[derive(Clone, Debug, PartialEq)]
pub struct Blob(Arc<[u8]>);

impl From<Vec<u8>> for Blob {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BlobVisitor;
        impl Visitor<'_> for BlobVisitor {
            type Value = Blob;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Blob, E> {
                Ok(Blob(bytes.into()))
            }
        }
        deserializer.deserialize_bytes(BlobVisitor)
    }
}

/// A reference-counted value, which serde encodes like the value itself.
#[derive(Clone, Debug, PartialEq)]
pub struct Shared<V>(Arc<V>);

impl<V> From<V> for Shared<V> {
    fn from(value: V) -> Self {
        Self(Arc::new(value))
    }
}

impl<V: Serialize> Serialize for Shared<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        V::serialize(&self.0, serializer)
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for Shared<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        V::deserialize(deserializer).map(Self::from)
    }
}
