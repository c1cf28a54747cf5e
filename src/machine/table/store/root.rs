//! A state as it is saved: what is new in its tables, and everything else with a number for each table.
//!
//! Owns [`Root`], which gathers the tables while the state is written, and writes them with it.
//!
//! Invariants
//! - A table that follows the one in the file is written as its changes. Any other is written whole, under a new number: a copy that the user
//!   keeps beside it, or one that was put in its place.
//! - A table that the state does not have any more is deleted.
//!
//! Does not: clone the state, which was done before.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, atomic::Ordering},
};

use redb::{Durability, TableDefinition, WriteTransaction};

use super::{Bytes, STATE, Store, row};
use crate::{
    base::{
        payload::{Encoding, Unfit},
        plant::{Bug, planted},
        runtime::give_way,
    },
    machine::table::layers::{ALL, Found, Layers, Seal},
};

/// Room that a save needs at least, and for a row that is in a page of its own.
const ROOM_BYTES: u64 = 16 << 20;
const PAGE_BYTES: u64 = 6 << 10;

/// Rows that are written before others have the processor.
const TURN_ROWS: usize = 256;

/// See the module.
pub(in crate::machine::table) struct Root {
    store: Arc<Store>,
    parts: Vec<Part>,
    /// The tables in the file, and what changed each last.
    known: BTreeMap<u64, Seal>,
    /// Which table has which number, and the next one.
    numbers: BTreeMap<usize, u64>,
    taken: BTreeSet<u64>,
    next: u64,
}

struct Part {
    layers: Layers,
    encoding: Encoding,
    number: u64,
    /// Whether the file has no table that this one follows.
    whole: bool,
}

impl Root {
    pub(super) fn new(store: &Arc<Store>, known: BTreeMap<u64, Seal>) -> Self {
        let next = known.last_key_value().map_or(0, |(last, _)| last + 1);
        let (numbers, taken) = (BTreeMap::new(), BTreeSet::new());
        Self { store: store.clone(), parts: Vec::new(), known, numbers, taken, next }
    }

    /// The number of a table. If it has none, it gets one.
    pub(in crate::machine::table) fn number(
        &mut self,
        identity: usize,
        layers: &Layers,
        encoding: Encoding,
    ) -> u64 {
        if let Some(number) = layers.number.or(self.numbers.get(&identity).copied()) {
            return number;
        }
        let own = layers.rows.as_ref().filter(|rows| {
            let changed = self.known.get(&rows.number);
            Arc::ptr_eq(&rows.store, &self.store)
                && changed.is_some_and(|changed| layers.follows(*changed))
                && !self.taken.contains(&rows.number)
        });
        let (number, whole) = own.map_or((self.next, true), |rows| (rows.number, false));
        self.next += u64::from(whole);
        self.taken.insert(number);
        self.numbers.insert(identity, number);
        self.parts.push(Part { layers: layers.clone(), encoding, number, whole });
        number
    }

    /// Writes all of it in one transaction, and tells the tables.
    pub(super) fn write(self, save: u64, state: &[u8]) -> Result<(), Failed> {
        self.has_room(state.len()).map_err(Failed::State)?;
        let Self { store, parts, mut known, taken, .. } = self;
        write_all(&store, &parts, (&mut known, &taken), save, state).map_err(
            |error| match error {
                Unwritten::Ended => Failed::State(io::Error::other("the node was shut down")),
                Unwritten::Unfit(unfit) => Failed::State(unfit.into()),
                Unwritten::Disk(error) => Failed::Disk(store.failed(error)),
            },
        )?;
        *store.known() = known;
        for part in &parts {
            let rows = store.rows(part.number, save).map_err(Failed::Disk)?;
            part.layers.saved(save, &Arc::new(rows));
        }
        Ok(())
    }

    /// Looks for room first: after a write that found none, nothing can be read any more.
    fn has_room(&self, state_bytes: usize) -> io::Result<()> {
        let Some(free) = self.store.file.free() else { return Ok(()) };
        let unsaved = self.parts.iter().map(|part| part.layers.unsaved());
        let (rows, bytes) = unsaved.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
        let copied = self.parts.iter().any(|part| part.whole && part.layers.rows.is_some());
        let needed = needed((rows, bytes), copied, self.store.file.length(), state_bytes as u64);
        if needed <= free {
            return Ok(());
        }
        let text = format!("{free} bytes are free, and a save may need {needed}");
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

/// Room for a save of so many rows, which have so many bytes. A table that is copied may need as much as the whole file has.
fn needed((rows, bytes): (u64, u64), copied: bool, file: u64, state: u64) -> u64 {
    // Pages are half full at least. And no row needs more than a page of its own, and its bytes.
    let new =
        if copied { file + 2 * bytes } else { (file + 2 * bytes).min(rows * PAGE_BYTES + bytes) };
    ROOM_BYTES + 2 * state + new
}

/// Why a state was not saved.
#[derive(Debug)]
pub(in crate::machine::table) enum Failed {
    /// It cannot be, or there is no room. The file is as it was.
    State(io::Error),
    /// The disk failed. Nothing can be read any more.
    Disk(io::Error),
}

impl Failed {
    pub(in crate::machine::table) fn into_io(self) -> io::Error {
        let (Failed::State(error) | Failed::Disk(error)) = self;
        error
    }
}

enum Unwritten {
    /// The node ends.
    Ended,
    Unfit(Unfit),
    Disk(redb::Error),
}

impl<E: Into<redb::Error>> From<E> for Unwritten {
    fn from(error: E) -> Self {
        Unwritten::Disk(error.into())
    }
}

fn write_all(
    store: &Store,
    parts: &[Part],
    (known, taken): (&mut BTreeMap<u64, Seal>, &BTreeSet<u64>),
    save: u64,
    state: &[u8],
) -> Result<(), Unwritten> {
    let mut transaction = store.database.begin_write()?;
    if planted(Bug::SaveUnsynced) {
        transaction.set_durability(Durability::None)?;
    } else {
        // Without it, a start after a crash reads the whole file.
        transaction.set_quick_repair(true);
    }
    for gone in known.keys().filter(|number| !taken.contains(number)) {
        transaction.delete_table(TableDefinition::<Bytes, Bytes>::new(&gone.to_string()))?;
    }
    known.retain(|number, _| taken.contains(number));
    for part in parts {
        if write_part(store, &transaction, part)? {
            known.insert(part.number, part.layers.sealed_for(save));
        }
    }
    transaction.open_table(STATE)?.insert((), state)?;
    transaction.commit()?;
    Ok(())
}

/// Writes what is new in a table. Says whether there was anything.
fn write_part(
    store: &Store,
    transaction: &WriteTransaction,
    part: &Part,
) -> Result<bool, Unwritten> {
    let (encoding, changes) = (part.encoding, part.layers.changes());
    if !part.whole && changes.is_empty() {
        return Ok(false);
    }
    let name = part.number.to_string();
    let mut table = transaction.open_table(TableDefinition::<Bytes, Bytes>::new(&name))?;
    if part.whole {
        let all = part.layers.entries(&ALL);
        for (nth, (key, found)) in all.enumerate() {
            match found {
                Found::Here(value) => {
                    let row = row(&key, &value.write(encoding).map_err(Unwritten::Unfit)?);
                    table.insert(&key[..], &row[..])?;
                }
                Found::Stored(row) => drop(table.insert(&key[..], row.bytes())?),
            }
            take_turns(store, nth)?;
        }
        return Ok(true);
    }
    for (nth, (key, change)) in changes.iter().enumerate() {
        match change {
            Some(value) => {
                let row = row(key, &value.write(encoding).map_err(Unwritten::Unfit)?);
                table.insert(&key[..], &row[..])?;
            }
            None => drop(table.remove(&key[..])?),
        }
        take_turns(store, nth)?;
    }
    Ok(true)
}

fn take_turns(store: &Store, nth: usize) -> Result<(), Unwritten> {
    if nth % TURN_ROWS == TURN_ROWS - 1 {
        give_way();
        if store.ends.load(Ordering::Relaxed) {
            return Err(Unwritten::Ended);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn a_save_needs_room_for_what_is_new_and_no_more_than_twice_the_file() {
        let of = |rows, row, copied, file| {
            (needed((rows, rows * row), copied, file, 0) - ROOM_BYTES) / MB
        };
        assert_eq!(of(10_000, 100, false, 5_000 * MB), 62, "a few changes of a large table");
        assert_eq!(of(5 * MB, 100, false, 1_000 * MB), 2_000, "each row was changed");
        assert_eq!(of(5 * MB, 2_000, false, 0), 20_000, "a large map moves to the disk");
        assert_eq!(of(10, 100, true, 1_000 * MB), 1_000, "a copy of a table");
    }
}
