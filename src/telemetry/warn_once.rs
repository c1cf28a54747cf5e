//! Logs a warning once per process, for a mistake that would otherwise be logged on every request.

use std::{collections::BTreeSet, fmt};

use crate::runtime::sync::Mutex;

/// The most distinct warnings to log. A key may contain a name that came from a caller.
const KEYS_MAX: usize = 1_024;

/// Logs `message` unless a warning with the same `key` has been logged.
pub(crate) fn warn_once(key: String, message: fmt::Arguments<'_>) {
    static KEYS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    let mut keys = KEYS.lock();
    let is_new = keys.len() < KEYS_MAX && keys.insert(key);
    drop(keys);

    if is_new {
        tracing::warn!("{message}");
    }
}
