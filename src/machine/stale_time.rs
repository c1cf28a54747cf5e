//! Tells a leader's trial which commands have read a stale cluster time.
//!
//! While timers are paused, entries have no timestamp, so cluster time stands still. A lease that a
//! command granted from that time would expire early once time resumes. The read is recorded rather
//! than made to panic, because the application might catch the panic and carry on.

use std::cell::RefCell;

use crate::runtime::test_hooks::dry_run::is_dry_run;

thread_local! {
    static READERS: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

/// Records that the command at `position` has read a stale time.
#[cold]
pub(super) fn record_read(position: u64) {
    // The trial cannot see the record of a thread that the command has spawned.
    assert!(is_dry_run(), "cluster time cannot be read while timers are paused");
    READERS.with_borrow_mut(|readers| {
        if readers.last() != Some(&position) {
            readers.push(position);
        }
    });
}

/// Returns the positions that this thread has recorded since the last call.
pub(crate) fn take_readers() -> Vec<u64> {
    READERS.take()
}
