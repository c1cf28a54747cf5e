//! What a table holds: rows on disk, and above them what is not there yet.
//!
//! Owns [`Layers`]. Here are no types of the user's, so this is compiled once.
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
    cell::Cell,
    mem,
    sync::{Arc, OnceLock, RwLock, Weak},
};

use super::{
    entries::{Entries, Stack},
    layer::{Held, Key, Layer, Span, Value, Way, after},
    store::Rows,
};
use crate::base::payload::walk::Summed;

/// Memory for a change beside its key and value.
const CHANGE_BYTES: u64 = 160;

/// A split counts as so many removals at most. That is enough for a save, and holds up no command.
const SPLIT_ROWS_MAX: u64 = 50_000;

/// A save, and which table of it. A copy of a table has another one from the next save on.
pub(super) type Seal = (u64, usize);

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
    saving: Layer,
    fresh: Layer,
    /// What has `saving`, and what was sealed before it.
    seal: Seal,
    before: Seal,
    /// In a copy that is to be saved: whom to tell when it was.
    live: Option<Weak<RwLock<Layers>>>,
    /// The rows with `saving` in them, once that is saved. A clone that took the place of the sealed table learns it here.
    landed: Arc<OnceLock<Arc<Rows>>>,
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
    pub(super) fn changed(&self, key: &[u8]) -> Option<Option<&Arc<dyn Value>>> {
        [&self.fresh, &self.saving].into_iter().find_map(|layer| match layer.values.get(key) {
            Some(held) => Some(Some(&held.value)),
            None => layer.hiding(key).map(|_| None),
        })
    }

    /// Puts a value under a key, or removes the one that is there. There are so many more rows then, and their sum has moved by so much.
    pub(super) fn put(&mut self, key: Key, new: Option<Held>, (more, moved): (i64, u64)) {
        let bytes = new.as_ref().map_or(0, |held| held.bytes);
        CHANGED.set(CHANGED.get() + CHANGE_BYTES + key.len() as u64 + bytes);
        self.len = self.len.wrapping_add_signed(more);
        self.sum.moved = self.sum.moved.wrapping_add(moved);
        match new {
            Some(held) => drop(self.fresh.values.insert(key, held)),
            None => self.remove(&key),
        }
    }

    /// Removes a key. Its span joins the next removed ones, if the lower layers have no row between them.
    fn remove(&mut self, key: &Key) {
        self.fresh.values.remove(key);
        let has_below = self.rows.is_some() || !self.saving.values.is_empty();
        if !has_below || self.fresh.hiding(key).is_some() {
            return;
        }
        let stored = self.rows.as_ref().map(|rows| rows.around(key)).unwrap_or_default();
        if !stored.is_there && !self.saving.values.contains_key(key) {
            return;
        }
        let Span { mut from, mut to } = Span::of(key);
        let [before, behind] = neighbours(&self.saving, key);
        let before = before.into_iter().chain(self.first_shown(stored.before, Way::Down)).max();
        let behind = behind.into_iter().chain(self.first_shown(stored.behind, Way::Up)).min();
        if let Some(span) = self.fresh.removed_before(key)
            && before.is_none_or(|before| span.to.as_ref().is_some_and(|to| before < *to))
        {
            from = span.from;
        }
        if let Some(span) = self.fresh.removed_after(key)
            && behind.is_none_or(|behind| behind >= span.from)
        {
            to = span.to;
        }
        self.fresh.hide(Span { from, to });
    }

    /// The first key on disk that `saving` does not hide, from this one on.
    fn first_shown(&self, mut key: Option<Key>, way: Way) -> Option<Key> {
        while let Some(hidden) = self.saving.hiding(key.as_ref()?) {
            let rows = self.rows.as_ref()?;
            key = match way {
                Way::Down => rows.around(&hidden.from).before,
                Way::Up => {
                    let to = hidden.to?;
                    let around = rows.around(&to);
                    if around.is_there { Some(to) } else { around.behind }
                }
            };
        }
        key
    }

    /// Moves the rows from this key on to a table of their own. `part` is the sum of the smaller part: the upper one, or the lower one.
    pub(super) fn split_off(&mut self, key: &Key, (way, part): (Way, Summed)) -> Self {
        let lower = Span { from: Key::default(), to: Some(key.clone()) };
        let higher = Span { from: key.clone(), to: None };
        let mut upper = self.clone();
        let ((known, small), (rest, large)) = match way {
            Way::Up => ((&mut upper, higher), (&mut *self, lower)),
            Way::Down => ((&mut *self, lower), (&mut upper, higher)),
        };
        known.fresh.values = known.fresh.read(small.clone(), Way::Up).collect();
        known.fresh.hide(large);
        rest.fresh.remove(small);
        (known.len, known.sum) = (part.count, Sum::known(part.sum));
        (rest.len, rest.sum.moved) = (rest.len - part.count, rest.sum.moved.wrapping_sub(part.sum));
        // No memory is held, but the next save is to come as after so many removals.
        CHANGED.set(CHANGED.get() + CHANGE_BYTES * part.count.min(SPLIT_ROWS_MAX));
        upper
    }

    /// A key below this one and a key above it, as near as they are cheap to find.
    pub(super) fn neighbours(&self, key: &[u8]) -> [Option<Key>; 2] {
        let [below, above] = neighbours(&self.fresh, key);
        // New keys mostly come last, so the disk is not asked only to find none above.
        if below.is_some() {
            return [below, above];
        }
        let [saving_below, saving_above] = neighbours(&self.saving, key);
        let stored = self.rows.as_ref().map(|rows| rows.around(key)).unwrap_or_default();
        [saving_below.or(stored.before), above.or(saving_above).or(stored.behind)]
    }

    /// A copy that is to be saved. From now on, `fresh` is what comes after it.
    pub(super) fn seal(&mut self, seal: Seal, live: Weak<RwLock<Layers>>) -> Self {
        if let Some(rows) = mem::take(&mut self.landed).get() {
            (self.rows, self.saving) = (Some(rows.clone()), Layer::default());
        }
        let fresh = mem::take(&mut self.fresh);
        // What was not saved last time is still to be.
        self.saving = mem::take(&mut self.saving).below(fresh);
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
        if self.seal.0 == save {
            self.landed.get_or_init(|| rows.clone());
        }
        let Some(live) = self.live.as_ref().and_then(Weak::upgrade) else { return };
        let mut live = super::write(&live);
        // Unless it was cleared, or is another one by now.
        if live.seal.0 == save {
            live.rows = Some(rows.clone());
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

    /// What is not on disk.
    pub(super) fn changes(&self) -> Layer {
        self.saving.clone().below(self.fresh.clone())
    }

    /// The rows in a span.
    pub(super) fn entries(&self, span: Span) -> Entries {
        let layers = [self.fresh.clone(), self.saving.clone()];
        Entries::of(Stack { layers, rows: self.rows.clone() }, span)
    }
}

/// The keys of a layer's values next to this one, below and above.
fn neighbours(layer: &Layer, key: &[u8]) -> [Option<Key>; 2] {
    let below = Span { from: Key::default(), to: Some(key.into()) };
    let above = Span { from: after(key), to: None };
    [(below, Way::Down), (above, Way::Up)].map(|(span, way)| Some(layer.read(span, way).next()?.0))
}

impl Sum {
    fn known(sum: u64) -> Self {
        Self { opened: Arc::new(OnceLock::from(0)), moved: sum }
    }
}
