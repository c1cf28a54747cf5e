//! What a table holds: rows on disk, and above them what is not there yet.
//!
//! Owns [`Layers`], and [`Entries`], the rows of all layers in their order. Here are no types of the user's, so this is compiled once.
//!
//! ```text
//! fresh      what changed since the last save began
//! saving     what that save writes
//! rows       what the save before it wrote
//! ```
//!
//! Invariants
//! - A change hides what is below it; a removal does, too.
//! - A clone is quick, and stays as it is. It sees what was on disk then, whatever is saved later.
//!
//! Does not: save. [`store`](super::store) does.

use std::{
    any::Any,
    cell::Cell,
    cmp::Ordering,
    collections::VecDeque,
    mem,
    ops::Bound,
    sync::{Arc, OnceLock, RwLock, Weak},
};

use imbl::OrdMap;

use super::store::{Rows, StoredRow, StoredRows};
use crate::base::payload::{Encoding, Unfit, walk::Summed};

/// A value that is in memory.
pub(super) trait Value: Any + Send + Sync {
    fn write(&self, encoding: Encoding) -> Result<Vec<u8>, Unfit>;
}

/// A new value, or a removal.
pub(super) type Change = Option<Arc<dyn Value>>;

type Changes = OrdMap<Arc<[u8]>, Change>;

/// Memory for a change beside its key and value.
const CHANGE_BYTES: u64 = 160;

/// A save, and which table of it. A copy of a table has another one from the next save on.
pub(super) type Seal = (u64, usize);

/// How many changes are looked up at once.
const CHUNK: usize = 32;

thread_local! {
    /// About how much memory the changes of this thread take.
    static CHANGED: Cell<u64> = const { Cell::new(0) };
}

/// About how much memory the changes take that this thread has made since it was last asked.
pub(crate) fn take_changed() -> u64 {
    CHANGED.take()
}

/// See the module.
#[derive(Clone, Default)]
pub(super) struct Layers {
    pub(super) rows: Option<Arc<Rows>>,
    saving: Changes,
    fresh: Changes,
    /// What has `saving`, and what was sealed before it.
    seal: Seal,
    before: Seal,
    /// In a copy that is to be saved: whom to tell when it was.
    live: Option<Weak<RwLock<Layers>>>,
    /// About what the values in `saving` and in `fresh` take.
    bytes: [u64; 2],
    pub(super) len: u64,
    pub(super) sum: Sum,
    /// Of a table of which nothing else was read.
    pub(super) number: Option<u64>,
}

/// All rows of a table, added up. It is not known when a table is opened, for its type may have grown. How much it has changed since is.
#[derive(Clone, Default)]
pub(super) struct Sum {
    pub(super) opened: Arc<OnceLock<u64>>,
    pub(super) moved: u64,
}

/// A value, wherever it is.
pub(super) enum Found {
    Here(Arc<dyn Value>),
    Stored(StoredRow),
}

impl Layers {
    /// An empty table in memory.
    pub(super) fn new() -> Self {
        Self { sum: Sum::known(0), ..Self::default() }
    }

    /// A table that is on disk, and what its rows add up to if that is known.
    pub(super) fn stored(rows: Rows, sum: Option<u64>) -> Self {
        let sum = sum.map(Sum::known).unwrap_or_default();
        Self { len: rows.len(), rows: Some(Arc::new(rows)), sum, ..Self::default() }
    }

    /// A table of which nothing but its number was read.
    pub(super) fn numbered(number: u64) -> Self {
        Self { number: Some(number), ..Self::default() }
    }

    /// A table of which only the number of rows and their sum were kept.
    pub(super) fn summed(all: Summed) -> Self {
        Self { len: all.count, sum: Sum::known(all.sum), ..Self::numbered(0) }
    }

    /// What became of a key, unless that is on disk.
    pub(super) fn changed(&self, key: &[u8]) -> Option<&Change> {
        self.fresh.get(key).or_else(|| self.saving.get(key))
    }

    /// Changes a row, to one that takes about so many bytes. There are so many more rows then, and their sum has moved by so much.
    pub(super) fn put(
        &mut self,
        key: Arc<[u8]>,
        change: Change,
        (more, moved): (i64, u64),
        bytes: u64,
    ) {
        CHANGED.set(CHANGED.get() + CHANGE_BYTES + key.len() as u64 + bytes);
        self.bytes[1] += bytes;
        self.len = self.len.wrapping_add_signed(more);
        self.sum.moved = self.sum.moved.wrapping_add(moved);
        if change.is_none() && self.rows.is_none() && self.saving.is_empty() {
            self.fresh.remove(&key);
        } else {
            self.fresh.insert(key, change);
        }
    }

    /// The last change up to this key.
    pub(super) fn neighbour(&self, key: &[u8]) -> Option<&Arc<[u8]>> {
        let before = (Bound::Unbounded, Bound::Excluded(key));
        self.fresh.range::<_, [u8]>(before).next_back().map(|(key, _)| key)
    }

    /// A copy that is to be saved. From now on, `fresh` is what comes after it.
    pub(super) fn seal(&mut self, seal: Seal, live: Weak<RwLock<Layers>>) -> Self {
        let fresh = mem::take(&mut self.fresh);
        // What was not saved last time is still to be.
        let unsaved = mem::take(&mut self.saving);
        self.saving = if unsaved.is_empty() { fresh } else { fresh.union(unsaved) };
        self.bytes = [self.bytes[0] + self.bytes[1], 0];
        (self.before, self.seal) = (self.seal, seal);
        Self { live: Some(live), ..self.clone() }
    }

    /// Whether this table is the one on disk that was last changed so, but for its own changes.
    pub(super) fn follows(&self, changed: Seal) -> bool {
        self.rows.as_ref().is_some_and(|rows| changed.0 <= rows.save) || changed == self.before
    }

    /// How it was sealed for this save. One that was not cloned with the state was not, so nothing follows it.
    pub(super) fn sealed_for(&self, save: u64) -> Seal {
        if self.seal.0 == save { self.seal } else { (save, 0) }
    }

    /// It is on disk now.
    pub(super) fn saved(&self, save: u64, rows: &Arc<Rows>) {
        let Some(live) = self.live.as_ref().and_then(Weak::upgrade) else { return };
        let mut live = super::write(&live);
        // Unless it was cleared, or is another one by now.
        if live.seal.0 == save {
            live.rows = Some(rows.clone());
            live.bytes[0] = 0;
            let saved = mem::take(&mut live.saving);
            drop(live);
            // It takes a while to free, and commands need not wait for that.
            drop(saved);
        }
    }

    /// A number that all clones of a copy that is to be saved have in common.
    pub(super) fn identity(&self, own: usize) -> usize {
        self.live.as_ref().map_or(own, |live| live.as_ptr().addr())
    }

    /// How many rows changed since the last save, and about how many bytes they have.
    pub(super) fn unsaved(&self) -> (u64, u64) {
        ((self.fresh.len() + self.saving.len()) as u64, self.bytes.iter().sum())
    }

    /// What is not on disk.
    pub(super) fn changes(&self) -> Changes {
        if self.fresh.is_empty() {
            return self.saving.clone();
        }
        self.fresh.clone().union(self.saving.clone())
    }

    /// The rows between these keys.
    pub(super) fn entries(&self, range: &Between) -> Entries {
        let (from, to) = range;
        let bounds = |key: &Bound<Vec<u8>>| key.as_ref().map(|key| Arc::from(&key[..]));
        let is_empty = match (from, to) {
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (
                Bound::Included(from) | Bound::Excluded(from),
                Bound::Included(to) | Bound::Excluded(to),
            ) => from >= to,
            _ => false,
        };
        let changes = |map: &Changes| {
            Source::Memory(InMemory {
                map: map.clone(),
                left: (!is_empty).then(|| (bounds(from), bounds(to))),
                first: VecDeque::new(),
                last: VecDeque::new(),
            })
        };
        let sources = [changes(&self.fresh), changes(&self.saving)].map(Ends::of);
        let [fresh, saving] = sources;
        let stored = self.rows.as_ref().filter(|_| !is_empty);
        let stored = stored.map(|rows| Source::Disk(rows.range(from, to)));
        Entries([fresh, saving, Ends::of(stored.unwrap_or(Source::None))])
    }
}

impl Sum {
    fn known(sum: u64) -> Self {
        Self { opened: Arc::new(OnceLock::from(0)), moved: sum }
    }
}

/// Where entries begin and end.
pub(super) type Between = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// All of them.
pub(super) const ALL: Between = (Bound::Unbounded, Bound::Unbounded);

/// A row of one layer.
type Entry = (Arc<[u8]>, Option<Found>);

/// The rows of all layers, from either end.
pub(super) struct Entries([Ends; 3]);

/// The next row of one layer at each end.
struct Ends {
    source: Source,
    first: Option<Entry>,
    last: Option<Entry>,
}

enum Source {
    None,
    Memory(InMemory),
    Disk(StoredRows),
}

type Range = (Bound<Arc<[u8]>>, Bound<Arc<[u8]>>);
type Borrowed<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Some of the changes in a layer. They are looked up in chunks, for the layer's own iterators borrow it.
struct InMemory {
    map: Changes,
    /// Between the chunks.
    left: Option<Range>,
    first: VecDeque<(Arc<[u8]>, Change)>,
    last: VecDeque<(Arc<[u8]>, Change)>,
}

impl InMemory {
    fn range(&self) -> Option<Borrowed<'_>> {
        let (from, to) = self.left.as_ref()?;
        Some((from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..])))
    }

    fn next(&mut self) -> Option<(Arc<[u8]>, Change)> {
        if self.first.is_empty()
            && let Some(range) = self.range()
        {
            let some = self.map.range::<_, [u8]>(range).take(CHUNK);
            self.first = some.map(|(key, change)| (key.clone(), change.clone())).collect();
            let from = self.first.back().map(|(key, _)| Bound::Excluded(key.clone()));
            self.narrow(from.map(|from| |(_, to): Range| (from, to)));
        }
        self.first.pop_front().or_else(|| self.last.pop_front())
    }

    fn next_back(&mut self) -> Option<(Arc<[u8]>, Change)> {
        if self.last.is_empty()
            && let Some(range) = self.range()
        {
            let some = self.map.range::<_, [u8]>(range).rev().take(CHUNK);
            self.last = some.map(|(key, change)| (key.clone(), change.clone())).collect();
            self.last.make_contiguous().reverse();
            let to = self.last.front().map(|(key, _)| Bound::Excluded(key.clone()));
            self.narrow(to.map(|to| |(from, _): Range| (from, to)));
        }
        self.last.pop_back().or_else(|| self.first.pop_back())
    }

    /// What is left is smaller, or nothing.
    fn narrow(&mut self, to: Option<impl FnOnce(Range) -> Range>) {
        self.left = self.left.take().zip(to).map(|(range, to)| to(range)).filter(
            |range| !matches!(range, (Bound::Excluded(from), Bound::Excluded(to)) if from >= to),
        );
    }
}

impl Ends {
    fn of(source: Source) -> Self {
        Self { source, first: None, last: None }
    }

    fn fill_first(&mut self) {
        if self.first.is_none() {
            let next = match &mut self.source {
                Source::None => None,
                Source::Memory(changes) => changes.next().map(here),
                Source::Disk(rows) => rows.next().map(stored),
            };
            self.first = next.or_else(|| self.last.take());
        }
    }

    fn fill_last(&mut self) {
        if self.last.is_none() {
            let next = match &mut self.source {
                Source::None => None,
                Source::Memory(changes) => changes.next_back().map(here),
                Source::Disk(rows) => rows.next_back().map(stored),
            };
            self.last = next.or_else(|| self.first.take());
        }
    }
}

fn here((key, change): (Arc<[u8]>, Change)) -> Entry {
    (key, change.map(Found::Here))
}

fn stored(row: StoredRow) -> Entry {
    (row.key(), Some(Found::Stored(row)))
}

impl Entries {
    /// Takes the entry that comes first in this order from each layer that has it. The uppermost is it.
    fn take(
        &mut self,
        fill: fn(&mut Ends),
        end: fn(&mut Ends) -> &mut Option<Entry>,
        first: Ordering,
    ) -> Option<(Arc<[u8]>, Found)> {
        loop {
            self.0.iter_mut().for_each(fill);
            let mut found: Option<Arc<[u8]>> = None;
            for (key, _) in self.0.iter_mut().filter_map(|layer| end(layer).as_ref()) {
                if found.as_ref().is_none_or(|found| key.cmp(found) == first) {
                    found = Some(key.clone());
                }
            }
            let key = found?;
            let is_it = |entry: &mut Entry| entry.0 == key;
            let mut taken = self.0.iter_mut().filter_map(|layer| end(layer).take_if(is_it));
            let uppermost = taken.next();
            taken.for_each(drop);
            if let Some((key, Some(found))) = uppermost {
                return Some((key, found));
            }
        }
    }
}

impl Iterator for Entries {
    type Item = (Arc<[u8]>, Found);

    fn next(&mut self) -> Option<Self::Item> {
        self.take(Ends::fill_first, |layer| &mut layer.first, Ordering::Less)
    }
}

impl DoubleEndedIterator for Entries {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.take(Ends::fill_last, |layer| &mut layer.last, Ordering::Greater)
    }
}
