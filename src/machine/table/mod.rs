//! Maps that live on disk, as fields of a state that is otherwise in memory.
//!
//! Owns [`Table`]. What the user's types need is here; everything else is compiled once:
//!
//! | module | what |
//! |---|---|
//! | `key` | keys as bytes that sort as the keys do |
//! | `layers` | what a table holds: changes in memory above rows on disk |
//! | `store` | the file: saves, and reads |
//! | `saves` | which file counts |
//! | `passing` | whether a table is written as a map, as a number or as a sum |
//!
//! Invariants
//! - A table is the same map as a `BTreeMap` with its entries: it answers alike, and has the same snapshots and hashes. Whether and when
//!   it was saved makes no difference.
//! - `apply` waits for a save only if far too much is in memory alone. It reads the disk for what it asks for, and for nothing else.
//!
//! Does not: read a value that the machine does not ask for, but for a sum of all rows after a start.

mod key;
mod layers;
mod passing;
mod saves;
mod store;
#[cfg(test)]
mod tests;

use std::{
    any::type_name,
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    mem,
    ops::{Bound, Deref, DerefMut, RangeBounds},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, DeserializeOwned, MapAccess, Visitor},
    ser::SerializeMap,
};

use self::{
    layers::{ALL, Change, Entries, Found, Layers, Value},
    passing::{Passing, plainly},
};
use crate::base::{
    payload::{
        self, Encoding, Unfit,
        walk::{self, Order, Summed},
    },
    runtime::give_way,
    schema,
};

pub(crate) use self::{
    layers::take_changed,
    passing::Sealed,
    saves::{Done, Saves},
    store::{Head, Opened, Store},
};

/// An ordered map whose entries are on disk. Use it where a `BTreeMap` would need too much memory.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # use sixbells::{StateMachine, Table};
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Shop {
///     orders: Table<u64, Order>, // on disk
///     shipped: u64,              // in memory
/// }
/// # #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
/// # struct Order { item: String, shipped: bool }
///
/// impl StateMachine for Shop {
///     # type Command = u64;
///     # type Response = bool;
///     # type Query = u64;
///     # type Answer = Vec<Order>;
///     fn apply(&mut self, id: u64) -> bool {
///         let Some(mut order) = self.orders.get_mut(&id) else { return false };
///         order.shipped = true; // written back at the end
///         self.shipped += 1;
///         true
///     }
///
///     fn query(&self, from: u64) -> Vec<Order> {
///         self.orders.range(from..).take(100).map(|(_, order)| order).collect()
///     }
/// }
/// # let mut shop = Shop::default();
/// # shop.orders.insert(7, Order { item: "bell".into(), shipped: false });
/// # assert!(shop.apply(7) && !shop.apply(8));
/// # assert!(shop.query(0)[0].shipped);
/// ```
///
/// # What differs from a `BTreeMap`
/// - **You get values, not references.** [`get`](Self::get) reads one from the disk, and the iterators do. So there is no `map[&key]`,
///   no `iter_mut` and no `values_mut`. [`get_mut`](Self::get_mut) and [`entry`](Self::entry) give a value that is written back when you
///   let go of it: at the end of the block, or with `drop(value)`. Until then, it borrows the table mutably.
/// - **A value is what it serializes to.** A field with `#[serde(skip)]` comes back as its default, on one member sooner than on another.
///   So `apply` must not look at such a field.
/// - **Keys sort as they are written.** That is their order if `Ord` is derived, and for the types of the standard library but `Reverse`.
///   A debug build panics at the first key that sorts otherwise.
/// - **A key is found if it is written as the table's keys are.** `&str` finds a `String`, but a slice does not find a `[u8; 32]`. A debug build
///   panics at such a look-up.
/// - `#[serde(flatten)]` does not work on a table.
/// - **The type of a key cannot change**, but for new variants at the end of an enum. Values may grow, as everything else in a state.
///
/// # What it costs
/// New values stay in memory until they are saved: every 16 MiB, or after some seconds. After a crash, the rest is applied again, from the
/// log. A read takes some microseconds, or as long as the disk takes if the system does not have it in memory. Each write reads the old
/// value. `clone` is quick.
///
/// # Where it works
/// In strong mode, with a data directory. In unit tests, in the checker and in eventual mode, it is a map in memory.
///
/// Put it into the state itself, or into a struct, a `Vec` or a `BTreeMap` there. A save finds the tables of a state while that is cloned: so
/// one in an `Arc` or in a persistent map, which are not cloned with it, is written whole each time. A table in the value of another one is a
/// part of that value.
///
/// # Panics
/// If the disk fails or a row is damaged, reads panic, and the node stops.
pub struct Table<K, V> {
    layers: Arc<RwLock<Layers>>,
    types: PhantomData<fn() -> (K, V)>,
}

fn read(layers: &RwLock<Layers>) -> RwLockReadGuard<'_, Layers> {
    layers.read().unwrap_or_else(PoisonError::into_inner)
}

fn write(layers: &RwLock<Layers>) -> RwLockWriteGuard<'_, Layers> {
    layers.write().unwrap_or_else(PoisonError::into_inner)
}

impl<V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Value for V {
    fn write(&self, encoding: Encoding) -> Result<Vec<u8>, Unfit> {
        plainly(|| payload::write_row(self, encoding))
    }
}

/// The value of a row. The save checked that it can be read, but a later release may have changed the type.
fn value_of<V: Clone + DeserializeOwned + 'static>(found: &Found) -> V {
    match found {
        Found::Here(value) => {
            let value: &dyn std::any::Any = &**value;
            value.downcast_ref::<V>().expect("invariant: a table has one type").clone()
        }
        Found::Stored(row) => plainly(|| payload::read_row(row.value())).unwrap_or_else(|error| {
            panic!("a row of a table cannot be read, so its type has changed too much: {error}")
        }),
    }
}

/// Reads or compares a state without holding its tables. Each is a sum, unless it is written or read as a number.
pub(crate) fn summing<T>(work: impl FnOnce() -> T) -> T {
    match passing::with(|passing| matches!(passing, Passing::Root(_) | Passing::Opening(..))) {
        true => work(),
        false => skimming(work).0,
    }
}

/// Reads a state with a sum for each table. Also says whether there were tables in what was read.
pub(crate) fn skimming<T>(work: impl FnOnce() -> T) -> (T, bool) {
    let (done, skimmed) = passing::during(Passing::Summing(Order::Any, false), work);
    (done, matches!(skimmed, Passing::Summing(_, true)))
}

/// Does something with a type that may hold tables, whatever this thread is reading or writing.
pub(crate) fn apart<T>(work: impl FnOnce() -> T) -> T {
    plainly(work)
}

/// Whether a state is being read whose rows stay on the disk as they are.
pub(crate) fn rows_stay() -> bool {
    passing::with(|passing| matches!(passing, Passing::Opening(..)))
}

/// Hashes a state. What its tables add up to is mostly known.
pub(crate) fn hashing<T>(work: impl FnOnce() -> T) -> T {
    passing::during(Passing::Summing(Order::Counts, false), work).0
}

/// Looks at the types in a state, and at few of its rows.
pub(crate) fn sampling<T>(work: impl FnOnce() -> T) -> T {
    passing::during(Passing::Sampling, work).0
}

/// What a row adds to the sum of its table, and about what it takes in memory.
fn weigh<K: Serialize, V: Serialize>(key: &K, value: &V, order: Order) -> (u64, u64) {
    // What fails here fails in every save, too, and that names it.
    plainly(|| walk::entry(key, value, order)).unwrap_or_default()
}

fn key_bytes<K: Serialize + ?Sized>(key: &K) -> Vec<u8> {
    key::write(key).unwrap_or_else(|error| {
        panic!("`{}` cannot be the key of a table: {error}", type_name::<K>())
    })
}

impl<K, V> Table<K, V> {
    /// An empty table.
    pub fn new() -> Self {
        Self::of(Layers::new())
    }

    fn of(layers: Layers) -> Self {
        Self { layers: Arc::new(RwLock::new(layers)), types: PhantomData }
    }

    /// How many entries there are. Quick.
    pub fn len(&self) -> usize {
        usize::try_from(read(&self.layers).len).unwrap_or(usize::MAX)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries. Quick.
    pub fn clear(&mut self) {
        let old = mem::replace(&mut *write(&self.layers), Layers::new());
        drop(old);
    }
}

impl<K, V> Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn find(&self, key: &[u8]) -> Option<V> {
        let layers = read(&self.layers);
        if let Some(change) = layers.changed(key) {
            return change.clone().map(|value| value_of(&Found::Here(value)));
        }
        // The lock is released first, so that only this caller waits for the disk.
        let rows = layers.rows.clone();
        drop(layers);
        rows?.get(key).map(|row| value_of(&Found::Stored(row)))
    }

    /// Puts a value in the place of another one, which added this to the sum, or of none.
    fn put(&mut self, key: Vec<u8>, old: Option<u64>, new: Option<V>) {
        let more = i64::from(new.is_some()) - i64::from(old.is_some());
        let (sum, bytes) = new.as_ref().map_or((0, 0), |value| Self::weigh(&key, value));
        let moved = sum.wrapping_sub(old.unwrap_or_default());
        let change: Change = new.map(|value| Arc::new(value) as Arc<dyn Value>);
        write(&self.layers).put(key.into(), change, (more, moved), bytes);
    }

    /// The key counts as it is read back, whatever form the caller gave it in.
    fn weigh(key: &[u8], value: &V) -> (u64, u64) {
        weigh(&key_of::<K>(key), value, Order::Counts)
    }

    fn sum_of(key: &[u8], value: &V) -> u64 {
        Self::weigh(key, value).0
    }

    /// The bytes of a key that is looked for.
    fn sought<Q: Ord + Serialize + ?Sized>(key: &Q) -> Vec<u8>
    where
        K: Borrow<Q>,
    {
        let bytes = key_bytes(key);
        if cfg!(debug_assertions) {
            let is_found = key::read::<K>(&bytes).is_ok_and(|read| read.borrow() == key);
            let (sought, name) = (type_name::<Q>(), type_name::<K>());
            assert!(
                is_found,
                "a `{sought}` is written otherwise than a `{name}`, so a table does not find it: give it a `&{name}`"
            );
        }
        bytes
    }

    /// The value under a key.
    pub fn get<Q: Ord + Serialize + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.find(&Self::sought(key))
    }

    /// Whether there is a value under a key.
    pub fn contains_key<Q: Ord + Serialize + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        let key = Self::sought(key);
        let layers = read(&self.layers);
        match (layers.changed(&key), &layers.rows) {
            (Some(change), _) => change.is_some(),
            (None, rows) => rows.as_ref().is_some_and(|rows| rows.get(&key).is_some()),
        }
    }

    /// Puts a value under a key, and returns the one that was there.
    #[expect(clippy::needless_pass_by_value, reason = "as in a `BTreeMap`")]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let bytes = key_bytes(&key);
        if cfg!(debug_assertions) {
            self.check(&key, &bytes);
        }
        let old = self.find(&bytes);
        let sum = old.as_ref().map(|old| Self::sum_of(&bytes, old));
        self.put(bytes, sum, Some(value));
        old
    }

    /// Keys come back as they were, and sort as they are written.
    fn check(&self, key: &K, bytes: &[u8]) {
        let name = type_name::<K>();
        let read_key = |bytes: &[u8]| {
            key::read::<K>(bytes).unwrap_or_else(|error| {
                panic!("`{name}` cannot be the key of a table, for it cannot be read back: {error}")
            })
        };
        let neighbour = read(&self.layers).neighbour(bytes).cloned();
        let is_right =
            read_key(bytes) == *key && neighbour.is_none_or(|other| read_key(&other) < *key);
        assert!(
            is_right,
            "`{name}` cannot be the key of a table, for it does not sort as it is written"
        );
    }

    /// Removes the value under a key, and returns it.
    pub fn remove<Q: Ord + Serialize + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let bytes = Self::sought(key);
        let old = self.find(&bytes)?;
        let sum = Self::sum_of(&bytes, &old);
        self.put(bytes, Some(sum), None);
        Some(old)
    }

    /// Removes the value under a key, and returns the key and the value.
    pub fn remove_entry<Q: Ord + Serialize + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let value = self.remove(key)?;
        Some((key_of(&key_bytes(key)), value))
    }

    /// The value under a key, to be changed. If you change it, it is written back when you let go of it.
    pub fn get_mut<Q: Ord + Serialize + ?Sized>(&mut self, key: &Q) -> Option<ValueMut<'_, K, V>>
    where
        K: Borrow<Q>,
    {
        let bytes = Self::sought(key);
        let value = self.find(&bytes)?;
        let old = Some(Self::sum_of(&bytes, &value));
        Some(ValueMut { table: self, key: bytes, value: Some(value), old, is_changed: false })
    }

    /// The place of a key, whether or not there is a value: `*table.entry(key).or_default() += 1`.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let bytes = key_bytes(&key);
        if cfg!(debug_assertions) {
            self.check(&key, &bytes);
        }
        let value = self.find(&bytes);
        let old = value.as_ref().map(|value| Self::sum_of(&bytes, value));
        Entry { key, place: ValueMut { table: self, key: bytes, value, old, is_changed: false } }
    }

    /// All entries, in the order of their keys.
    pub fn iter(&self) -> Iter<'_, K, V> {
        let layers = read(&self.layers);
        let entries = layers.entries(&ALL);
        let left = usize::try_from(layers.len).ok();
        Iter { entries, left, table: PhantomData, types: PhantomData }
    }

    /// The entries whose keys are in a range, in the order of their keys. If it ends before it begins, there are none.
    pub fn range<Q: Ord + Serialize + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let [from, to] = [range.start_bound(), range.end_bound()].map(|key| key.map(Self::sought));
        Iter {
            entries: read(&self.layers).entries(&(from, to)),
            left: None,
            table: PhantomData,
            types: PhantomData,
        }
    }

    /// All keys, in their order. It reads the values, too.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = K> + '_ {
        self.iter().map(|(key, _)| key)
    }

    /// All values, in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = V> + '_ {
        self.iter().map(|(_, value)| value)
    }

    /// The entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(K, V)> {
        self.iter().next()
    }

    /// The entry with the highest key.
    pub fn last_key_value(&self) -> Option<(K, V)> {
        self.iter().next_back()
    }

    /// Removes the entry with the lowest key, and returns it.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.first_key_value().inspect(|(key, _)| drop(self.remove(key)))
    }

    /// Removes the entry with the highest key, and returns it.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        self.last_key_value().inspect(|(key, _)| drop(self.remove(key)))
    }

    /// Keeps the entries for which `keep` says `true`. It may change the values. All of them are read, and commands wait meanwhile.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        // What changes meanwhile is not seen by this.
        let entries = read(&self.layers).entries(&ALL);
        for (bytes, found) in entries {
            let (key, mut value): (K, V) = (key_of(&bytes), value_of(&found));
            let old = Self::sum_of(&bytes, &value);
            let new = keep(&key, &mut value).then_some(value);
            if new.as_ref().is_none_or(|value| Self::sum_of(&bytes, value) != old) {
                self.put(bytes.to_vec(), Some(old), new);
            }
        }
    }

    /// All keys, in their order.
    pub fn into_keys(self) -> impl DoubleEndedIterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    /// All values, in the order of their keys.
    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    /// Takes all entries from this key on out, one by one, and returns them.
    pub fn split_off<Q: Ord + Serialize + ?Sized>(&mut self, from: &Q) -> Self
    where
        K: Borrow<Q>,
    {
        let taken: Self = self.range((Bound::Included(from), Bound::Unbounded)).collect();
        for key in taken.keys() {
            self.remove(key.borrow());
        }
        taken
    }

    /// Moves all entries of another table into this one.
    pub fn append(&mut self, other: &mut Self) {
        self.extend(mem::take(other));
    }

    /// What all entries add up to.
    fn sum(&self, order: Order) -> Summed {
        let layers = read(&self.layers);
        let (sum, count, known) = (layers.sum.clone(), layers.len, layers.number.is_some());
        drop(layers);
        let all = || {
            let entries = self.iter().enumerate().map(|(nth, (key, value))| {
                if nth % TURN_ROWS == TURN_ROWS - 1 {
                    give_way();
                }
                weigh(&key, &value, order).0
            });
            entries.fold(0, u64::wrapping_add)
        };
        let sum = match order {
            Order::Any if !known => all(),
            _ => {
                let opened = sum.opened.get_or_init(|| all().wrapping_sub(sum.moved));
                opened.wrapping_add(sum.moved)
            }
        };
        Summed { sum, count }
    }
}

/// Rows that show the types of all.
const SAMPLE_ROWS: usize = 1_000;

/// Rows that are added up before others have the processor.
const TURN_ROWS: usize = 4_096;

fn key_of<K: DeserializeOwned>(bytes: &[u8]) -> K {
    key::read(bytes).unwrap_or_else(|error| {
        panic!(
            "a key of a table cannot be read as `{}`, so its type has changed: {error}",
            type_name::<K>()
        )
    })
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        let sealed = passing::with(|passing| {
            let Passing::Sealing(sealed) = passing else { return None };
            let mut layers = write(&self.layers);
            sealed.tables += 1;
            if sealed.store.is_none() {
                sealed.store = layers.rows.as_ref().map(|rows| rows.store.clone());
            }
            Some(layers.seal((sealed.save, sealed.tables), Arc::downgrade(&self.layers)))
        });
        Self::of(sealed.unwrap_or_else(|| read(&self.layers).clone()))
    }
}

/// A value that was read, and is written back if it was changed.
pub struct ValueMut<'a, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    table: &'a mut Table<K, V>,
    key: Vec<u8>,
    /// `None` only in an [`Entry`], and at the end.
    value: Option<V>,
    /// What it added to the sum before, if there was one.
    old: Option<u64>,
    is_changed: bool,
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
    key: K,
    place: ValueMut<'a, K, V>,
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

/// Entries of a [`Table`], from either end. They are those of the moment in which this was made.
pub struct Iter<'a, K, V> {
    entries: Entries,
    /// How many there are still, if that is known.
    left: Option<usize>,
    table: PhantomData<&'a ()>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> fmt::Debug for Iter<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Iter").field("left", &self.left).finish_non_exhaustive()
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> Iter<'_, K, V> {
    fn found(&mut self, found: Option<(Arc<[u8]>, Found)>) -> Option<(K, V)> {
        let (key, found) = found?;
        self.left = self.left.map(|left| left.saturating_sub(1));
        Some((key_of(&key), value_of(&found)))
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> Iterator for Iter<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        let next = self.entries.next();
        self.found(next)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left.unwrap_or(0), self.left)
    }
}

impl<K: DeserializeOwned, V: Clone + DeserializeOwned + 'static> DoubleEndedIterator
    for Iter<'_, K, V>
{
    fn next_back(&mut self) -> Option<(K, V)> {
        let next = self.entries.next_back();
        self.found(next)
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
        let Iter { entries, left, .. } = self.iter();
        Iter { entries, left, table: PhantomData, types: PhantomData }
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

impl<K, V> PartialEq for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other)
    }
}

impl<K, V> Eq for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Eq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
}

impl<K, V> fmt::Debug for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned + fmt::Debug,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + fmt::Debug + 'static,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

/// As what a table is to be written or read.
enum As {
    /// With so many rows at most.
    Map(usize),
    Number(u64),
    Sum(Order),
}

fn encoding_of(is_human_readable: bool) -> Encoding {
    if is_human_readable { Encoding::MessagePack } else { Encoding::Bincode }
}

impl<K, V> Serialize for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoding = encoding_of(serializer.is_human_readable());
        let wanted = passing::with(|passing| match passing {
            Passing::Root(root) => {
                let layers = read(&self.layers);
                let identity = layers.identity(Arc::as_ptr(&self.layers).addr());
                As::Number(root.number(identity, &layers, encoding))
            }
            Passing::Summing(order, _) => As::Sum(*order),
            Passing::Sampling => As::Map(SAMPLE_ROWS),
            _ => As::Map(usize::MAX),
        });
        match wanted {
            As::Number(number) => serializer.serialize_u64(number),
            As::Sum(order) => self.sum(order).serialize(serializer),
            As::Map(most) => {
                // Its length comes first, and is known.
                let mut map = serializer.serialize_map(Some(self.len().min(most)))?;
                for (key, value) in self.iter().take(most) {
                    map.serialize_entry(&key, &value)?;
                }
                map.end()
            }
        }
    }
}

/// Reads the number of a table that is on disk; or the whole map, if the last release had a `BTreeMap` there.
struct Stored<'a, K, V> {
    store: &'a Arc<Store>,
    /// The numbers that came already.
    opened: &'a mut BTreeSet<u64>,
    types: PhantomData<(K, V)>,
}

impl<'de, K, V> Visitor<'de> for Stored<'_, K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Value = Table<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table or a map")
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Self::Value, E> {
        if !self.opened.insert(number) {
            // In bincode, a map begins with its length, which looks like the number of another table.
            return Err(E::custom(
                "this was a `BTreeMap`, and bincode does not tell it from a table: restore a backup with this release",
            ));
        }
        let rows = self.store.rows(number, 0).map_err(E::custom)?;
        Ok(Table::of(Layers::stored(rows, None)))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        Table::in_memory(de::value::MapAccessDeserializer::new(map))
    }
}

/// Reads a map, and hands each entry on.
struct Reading<'a, K, V>(&'a mut dyn FnMut(K, V) -> Result<(), String>);

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for Reading<'_, K, V> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(schema::TABLE)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((key, value)) = map.next_entry()? {
            (self.0)(key, value).map_err(de::Error::custom)?;
        }
        Ok(())
    }
}

impl<'de, K, V> Deserialize<'de> for Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match passing::with(mem::take) {
            Passing::Opening(store, mut opened) => {
                let of = Stored { store: &store, opened: &mut opened, types: PhantomData };
                let table = match deserializer.is_human_readable() {
                    true => deserializer.deserialize_any(of),
                    false => u64::deserialize(deserializer).and_then(|number| of.visit_u64(number)),
                };
                passing::with(|passing| *passing = Passing::Opening(store, opened));
                table
            }
            Passing::Root(root) => {
                passing::with(|passing| *passing = Passing::Root(root));
                u64::deserialize(deserializer).map(|number| Self::of(Layers::numbered(number)))
            }
            Passing::Summing(order, _) => {
                let (mut sum, mut len) = (0_u64, 0);
                let read = deserializer.deserialize_map(Reading(&mut |key: K, value: V| {
                    sum = sum.wrapping_add(weigh(&key, &value, order).0);
                    len += 1;
                    Ok(())
                }));
                passing::with(|passing| *passing = Passing::Summing(order, true));
                read?;
                Ok(Self::of(Layers::summed(Summed { sum, count: len })))
            }
            Passing::Filling(mut filling) => {
                let store = filling.store().map_err(de::Error::custom)?;
                let table = match store {
                    Some(store) => Self::fill(&store, deserializer),
                    None => Self::in_memory(deserializer),
                };
                passing::with(|passing| *passing = Passing::Filling(filling));
                table
            }
            other => {
                passing::with(|passing| *passing = other);
                Self::in_memory(deserializer)
            }
        }
    }
}

impl<K, V> Table<K, V>
where
    K: Ord + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    fn in_memory<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut table = Self::new();
        deserializer.deserialize_map(Reading(&mut |key, value| {
            table.insert(key, value);
            Ok(())
        }))?;
        Ok(table)
    }

    /// Reads rows to the disk, one by one.
    fn fill<'de, D: Deserializer<'de>>(
        store: &Arc<Store>,
        deserializer: D,
    ) -> Result<Self, D::Error> {
        let encoding = encoding_of(deserializer.is_human_readable());
        let mut sum = 0_u64;
        let filled = store.create(|insert| {
            deserializer.deserialize_map(Reading(&mut |key: K, value: V| {
                let bytes = key::write(&key).map_err(|e| e.to_string())?;
                let row = value.write(encoding).map_err(|e| e.to_string())?;
                sum = sum.wrapping_add(Self::sum_of(&bytes, &value));
                let row = store::row(&bytes, &row);
                insert(bytes, row).map_err(|e| e.to_string())
            }))
        });
        let (read, rows) = filled.map_err(de::Error::custom)?;
        read?;
        Ok(Self::of(Layers::stored(rows, Some(sum))))
    }
}
