//! The typed table iterator, [`Iter`], and conversions from other collections.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Table, decode_key, decode_value,
    memtable::EncodedKey,
    merge::{MergeIter, RowValue},
};

/// A double-ended iterator over a [`Table`]'s entries, as of the time it was created.
pub struct Iter<'a, K, V> {
    entries: MergeIter,
    /// The number of remaining entries, if known.
    remaining: Option<usize>,
    table: PhantomData<&'a ()>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Iter<'_, K, V> {
    pub(super) fn new(entries: MergeIter, remaining: Option<usize>) -> Self {
        Self { entries, remaining, table: PhantomData, types: PhantomData }
    }
}

impl<K, V> fmt::Debug for Iter<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Iter").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> Iter<'_, K, V> {
    fn decode_next(&mut self, row: Option<(EncodedKey, RowValue)>) -> Option<(K, V)> {
        let (key, row) = row?;
        self.remaining = self.remaining.map(|left| left.saturating_sub(1));
        Some((decode_key(&key), decode_value(&row)))
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> Iterator for Iter<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        let next = self.entries.next();
        self.decode_next(next)
    }

    fn last(mut self) -> Option<(K, V)> {
        self.next_back()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining.unwrap_or(0), self.remaining)
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> DoubleEndedIterator
    for Iter<'_, K, V>
{
    fn next_back(&mut self) -> Option<(K, V)> {
        let next = self.entries.next_back();
        self.decode_next(next)
    }
}

impl<'a, K, V> IntoIterator for &'a Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Item = (K, V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<K, V> IntoIterator for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Item = (K, V);
    type IntoIter = Iter<'static, K, V>;

    fn into_iter(self) -> Iter<'static, K, V> {
        let Iter { entries, remaining, .. } = self.iter();
        Iter::new(entries, remaining)
    }
}

impl<K, V> Extend<(K, V)> for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K, V> FromIterator<(K, V)> for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut table = Self::new();
        table.extend(entries);
        table
    }
}

impl<K, V, const N: usize> From<[(K, V); N]> for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> From<BTreeMap<K, V>> for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn from(map: BTreeMap<K, V>) -> Self {
        map.into_iter().collect()
    }
}
