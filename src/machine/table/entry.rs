//! The entry API of a table: [`Entry`] and [`ValueMut`].
//!
//! A guard owns a copy of the value, and writes it back on drop only if it was borrowed mutably or
//! newly inserted.

use std::{
    fmt, mem,
    ops::{Deref, DerefMut},
};

use serde::{Serialize, de::DeserializeOwned};

use super::Table;

/// A guard for a table value. If the value was modified, it is written back on drop.
pub struct ValueMut<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    pub(super) table: &'a mut Table<K, V>,
    pub(super) key: Vec<u8>,
    /// `None` only in a vacant [`Entry`] and during drop.
    pub(super) value: Option<V>,
    /// The hash of the previous row, if there was one. Writing back subtracts it from the table's
    /// running hash.
    pub(super) old_hash: Option<u64>,
    pub(super) is_dirty: bool,
}

const VALUE_PRESENT: &str = "invariant: the guard holds a value until it is dropped";

impl<K, V> Deref for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Target = V;

    fn deref(&self) -> &V {
        self.value.as_ref().expect(VALUE_PRESENT)
    }
}

impl<K, V> DerefMut for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn deref_mut(&mut self) -> &mut V {
        self.is_dirty = true;
        self.value.as_mut().expect(VALUE_PRESENT)
    }
}

impl<K, V> Drop for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn drop(&mut self) {
        if self.is_dirty
            && let Some(value) = self.value.take()
        {
            self.table.put(mem::take(&mut self.key), self.old_hash, Some(value));
        }
    }
}

impl<K, V> fmt::Debug for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + fmt::Debug + 'static,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

/// An occupied or vacant table entry, returned by [`Table::entry`].
pub struct Entry<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    pub(super) key: K,
    pub(super) guard: ValueMut<'a, K, V>,
}

impl<'a, K, V> Entry<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    /// Returns the entry's key.
    pub fn key(&self) -> &K {
        &self.key
    }

    /// Inserts `value` if the entry is vacant, and returns a guard for the entry's value.
    pub fn or_insert(self, value: V) -> ValueMut<'a, K, V> {
        self.or_insert_with(|| value)
    }

    /// Inserts the result of `make` if the entry is vacant.
    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> ValueMut<'a, K, V> {
        self.or_insert_with_key(|_| make())
    }

    /// Inserts the result of calling `make` with the key if the entry is vacant.
    pub fn or_insert_with_key(self, make: impl FnOnce(&K) -> V) -> ValueMut<'a, K, V> {
        let Self { key, mut guard } = self;
        if guard.value.is_none() {
            guard.value = Some(make(&key));
            guard.is_dirty = true;
        }
        guard
    }

    /// Inserts the default value if the entry is vacant.
    pub fn or_default(self) -> ValueMut<'a, K, V>
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    /// Calls `change` on the value if the entry is occupied.
    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Some(value) = &mut self.guard.value {
            change(value);
            self.guard.is_dirty = true;
        }
        self
    }
}

impl<K, V> fmt::Debug for Entry<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned + fmt::Debug,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + fmt::Debug + 'static,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Entry").field(&self.key).field(&self.guard.value).finish()
    }
}
