//! A place in a table, and the value in it while it is changed.
//!
//! Owns [`Entry`] and [`ValueMut`].
//!
//! Invariant: a value is written back when the caller lets go of it, and only if it was changed.

use std::{
    fmt, mem,
    ops::{Deref, DerefMut},
};

use serde::{Serialize, de::DeserializeOwned};

use super::Table;

/// A value that was read, and is written back if it was changed.
pub struct ValueMut<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    pub(super) table: &'a mut Table<K, V>,
    pub(super) key: Vec<u8>,
    /// `None` only in an [`Entry`], and at the end.
    pub(super) value: Option<V>,
    /// What it added to the sum before, if there was one.
    pub(super) old: Option<u64>,
    pub(super) is_changed: bool,
}

const IS_THERE: &str = "invariant: there is a value until the end";

impl<K, V> Deref for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Target = V;

    fn deref(&self) -> &V {
        self.value.as_ref().expect(IS_THERE)
    }
}

impl<K, V> DerefMut for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn deref_mut(&mut self) -> &mut V {
        self.is_changed = true;
        self.value.as_mut().expect(IS_THERE)
    }
}

impl<K, V> Drop for ValueMut<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn drop(&mut self) {
        if self.is_changed
            && let Some(value) = self.value.take()
        {
            self.table.put(mem::take(&mut self.key), self.old, Some(value));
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

/// The place of a key. See [`Table::entry`].
pub struct Entry<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    pub(super) key: K,
    pub(super) place: ValueMut<'a, K, V>,
}

impl<'a, K, V> Entry<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    /// The key.
    pub fn key(&self) -> &K {
        &self.key
    }

    /// Puts this value there if there is none.
    pub fn or_insert(self, value: V) -> ValueMut<'a, K, V> {
        self.or_insert_with(|| value)
    }

    /// Puts the value of `make` there if there is none.
    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> ValueMut<'a, K, V> {
        self.or_insert_with_key(|_| make())
    }

    /// Puts the value that `make` computes from the key there if there is none.
    pub fn or_insert_with_key(self, make: impl FnOnce(&K) -> V) -> ValueMut<'a, K, V> {
        let Self { key, mut place } = self;
        if place.value.is_none() {
            (place.value, place.is_changed) = (Some(make(&key)), true);
        }
        place
    }

    /// Puts the default there if there is no value.
    pub fn or_default(self) -> ValueMut<'a, K, V>
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    /// Changes the value if there is one.
    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Some(value) = &mut self.place.value {
            change(value);
            self.place.is_changed = true;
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
        f.debug_tuple("Entry").field(&self.key).field(&self.place.value).finish()
    }
}
