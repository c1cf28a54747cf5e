//! A minimal key-value state machine, so that the benchmarks measure the library's overhead.
//!
//! Like most applications, it uses `#[state_machine]`, and its write returns a value. The attribute
//! does not support generics, so each value type has its own state machine.
//!
//! Clones share both the map's tree nodes and its values. Without shared values, each write to a
//! tree node that a snapshot still holds would copy dozens of neighbouring values.

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::Grouped;

use crate::value::{Blob, Shared, Value};

/// Builds the requests of a key-value state machine, for code that is generic over the value type.
pub trait Store: Grouped {
    /// The type of a command's value.
    type Value: Value;

    /// Returns the command that sets `key` to `value`.
    fn put_command(key: u64, value: Self::Value) -> Self::Command;

    /// Returns the query that reads `key`.
    fn get_query(key: u64) -> Self::Query;
}

/// Defines a state machine that receives a `$value` and keeps it as a `$stored`.
macro_rules! store {
    ($name:ident, $value:ty, $stored:ty) => {
        /// A persistent (copy-on-write) map from integer keys to values.
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        pub struct $name(OrdMap<u64, $stored>);

        #[sixbells::state_machine]
        impl $name {
            /// Sets `key` to `value`, and returns whether the key existed.
            pub fn put(&mut self, key: u64, value: $value) -> bool {
                self.0.insert(key, value.into()).is_some()
            }

            /// Returns the value of `key`.
            pub fn get(&self, key: u64) -> Option<$stored> {
                self.0.get(&key).cloned()
            }
        }

        impl Store for $name {
            type Value = $value;

            fn put_command(key: u64, value: $value) -> Self::Command {
                Self::Command::Put { key, value }
            }

            fn get_query(key: u64) -> Self::Query {
                Self::Query::Get { key }
            }
        }

        impl Grouped for $name {
            type Key = u64;

            fn key(Self::Command::Put { key, .. }: &Self::Command) -> Option<u64> {
                Some(*key)
            }

            fn asked(Self::Query::Get { key }: &Self::Query) -> Option<u64> {
                Some(*key)
            }
        }
    };
}

store!(Values, Blob, Blob);
store!(StringValues, String, Shared<String>);
store!(VecValues, Vec<u8>, Shared<Vec<u8>>);
store!(BytesValues, Bytes, Bytes);
