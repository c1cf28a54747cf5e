//! A minimal key-value state machine, so that the benchmarks measure the library's overhead.
//!
//! Clones share both the map's tree nodes and its values. Without shared values, each write to a
//! tree node that a snapshot still holds would copy dozens of neighbouring values.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::{Grouped, StateMachine};

use crate::value::{Blob, Value};

/// A persistent (copy-on-write) map from integer keys to values.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Values<V: Value = Blob>(OrdMap<u64, V::Stored>);

impl<V: Value> Default for Values<V> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<V: Value> StateMachine for Values<V> {
    type Command = (u64, V);
    type Response = ();
    type Query = u64;
    type Answer = Option<V::Stored>;

    fn apply(&mut self, (key, value): (u64, V)) {
        self.0.insert(key, value.into());
    }

    fn query(&self, key: u64) -> Option<V::Stored> {
        self.0.get(&key).cloned()
    }
}

impl<V: Value> Grouped for Values<V> {
    type Key = u64;

    fn key((key, _): &(u64, V)) -> Option<u64> {
        Some(*key)
    }

    fn asked(key: &u64) -> Option<u64> {
        Some(*key)
    }
}
