//! The on-disk tables of the [`Workbench`](super::Workbench).
//!
//! A node finds a table in a `BTreeMap` by cloning the state, and one in a persistent map only by
//! saving it. The even keys test the first way, and the odd keys the second.

use std::collections::BTreeMap;

use imbl::OrdMap;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};
use sixbells::Table;

type Shelf = Table<i64, Row>;

/// Two tables, by whether their keys are even. A table is dropped when it becomes empty. Both are
/// serialized in one map.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<bool, Shelf>")]
pub(super) struct Shelves {
    odd: OrdMap<bool, Shelf>,
    even: BTreeMap<bool, Shelf>,
}

/// A table row, padded so that a few rows fill a page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Row {
    value: i64,
    padding: String,
}

impl Shelves {
    pub(super) fn get(&self, key: i64) -> Option<i64> {
        let table = if key % 2 == 0 { self.even.get(&true) } else { self.odd.get(&false) };
        Some(table?.get(&key)?.value)
    }

    /// Returns the keys and values of each table, starting at the key `from`.
    pub(super) fn range(&self, from: i64) -> impl Iterator<Item = [i64; 2]> {
        let rows = self.tables().flat_map(move |(_, table)| table.range(from..));
        rows.map(|(key, row)| [key, row.value])
    }

    /// Inserts a row, or deletes it if `value` is `None`. Returns the previous value.
    pub(super) fn set(&mut self, key: i64, value: Option<i64>) -> Option<i64> {
        let is_even = key % 2 == 0;
        let table = if is_even {
            self.even.entry(is_even).or_default()
        } else {
            self.odd.entry(is_even).or_default()
        };
        let previous = match value {
            Some(value) => {
                let padding = "-".repeat(usize::try_from(value & 255).unwrap_or(0));
                table.insert(key, Row { value, padding })
            }
            None => table.remove(&key),
        };

        if table.is_empty() {
            if is_even { self.even.clear() } else { self.odd.clear() }
        }
        previous.map(|row| row.value)
    }

    fn tables(&self) -> impl Iterator<Item = (&bool, &Shelf)> {
        self.odd.iter().chain(&self.even)
    }
}

impl Serialize for Shelves {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.odd.len() + self.even.len()))?;
        for (is_even, table) in self.tables() {
            map.serialize_entry(is_even, table)?;
        }
        map.end()
    }
}

impl From<BTreeMap<bool, Shelf>> for Shelves {
    fn from(mut odd: BTreeMap<bool, Shelf>) -> Self {
        let even = odd.split_off(&true);
        Self { odd: odd.into_iter().collect(), even }
    }
}
