//! Lends on-disk rows to the leader's trial copy of the state, so that the node can take them back.
//!
//! The thread of a trial that never ends cannot be stopped. If it owned a reader, the file would
//! [keep growing](super::readers), and the data directory would stay locked after a shutdown.
//!
//! # Invariants
//!
//! - Only the lease holds the readers. The borrower gets copies of rows, even within a scan.
//! - A lease expires only if its trial was abandoned, or the node has shut down. No other reader
//!   ever expires.

use std::{
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use super::{DiskTable, TableStore, rows::Reader};
use crate::runtime::sync::Mutex;

/// The readers of one copy of the state.
#[derive(Default)]
pub(crate) struct TableLease {
    readers: Mutex<Vec<LeasedReader>>,
    is_abandoned: AtomicBool,
    has_expired: AtomicBool,
}

/// A reader, or `None` once its lease has expired.
#[derive(Clone)]
pub(crate) struct LeasedReader(Arc<Mutex<Option<Arc<Reader>>>>);

impl TableLease {
    /// Returns a view of the same rows that lasts until this lease expires.
    pub(in crate::machine::table) fn lend(&self, rows: &DiskTable) -> Arc<DiskTable> {
        let reader = match rows {
            DiskTable::Owned(reader) => Some(reader.clone()),
            DiskTable::Leased(leased) => leased.0.lock().clone(),
        };
        let leased = LeasedReader(Arc::new(Mutex::new(reader)));
        self.readers.lock().push(leased.clone());
        Arc::new(DiskTable::Leased(leased))
    }

    /// Lets the lease expire, because nobody waits for the result of its trial any more. The trial
    /// may be only slow, so it keeps its readers until they cost too much space.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Relaxed);
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.has_expired.load(Relaxed)
    }

    /// Expires an abandoned lease that makes `current` grow, or keeps a replaced file on disk.
    pub(crate) fn expire_if_overdue(&self, current: &Arc<TableStore>) {
        let is_overdue = |leased: &LeasedReader| {
            leased.0.lock().as_ref().is_some_and(|reader| {
                !Arc::ptr_eq(&reader.view.store, current) || current.is_overdue(&reader.view.epoch)
            })
        };
        if self.is_abandoned.load(Relaxed) && self.readers.lock().iter().any(is_overdue) {
            self.expire();
        }
    }

    /// Closes the readers. This waits for a read from disk that is in progress.
    pub(crate) fn expire(&self) {
        self.has_expired.store(true, Relaxed);
        for leased in self.readers.lock().drain(..) {
            leased.0.lock().take();
        }
    }
}

impl LeasedReader {
    /// Runs `read`, which must not run user code. Unwinds the thread if the lease has expired.
    pub(super) fn read<T: Default>(&self, read: impl FnOnce(&Reader) -> T) -> T {
        if let Some(reader) = &*self.0.lock() {
            return read(reader);
        }
        // A second panic, from a destructor that reads a table, would abort the process.
        if thread::panicking() {
            return T::default();
        }
        // Unlike `panic!`, this does not run the application's panic hook.
        resume_unwind(Box::new("the tables of an abandoned trial have expired"))
    }
}
