//! Detects key types that do not round-trip, or whose `Ord` differs from their encoded order.
//!
//! A [`Table`](super::Table) sorts its rows by encoded key, so with such a type it would silently
//! behave differently from a `BTreeMap`. [`check`] compares each new key with a nearby key on each
//! side. A debug build panics on a mismatch. A release build only warns, once per type, because
//! existing tables may already have such keys.

use std::{any::type_name, collections::BTreeSet};

use serde::de::DeserializeOwned;

use super::{key, layers::TableLayers, memtable::EncodedKey};
use crate::runtime::sync::Mutex;

/// Checks a key that is about to be inserted.
pub(super) fn check<K: Ord + DeserializeOwned>(key: &K, bytes: &[u8], layers: &TableLayers) {
    // Skip `String`, primitives, and tuples and arrays of primitives. Only the names of other types
    // contain a module path, and thus a colon.
    let is_known_safe =
        !type_name::<K>().contains(':') || type_name::<K>() == type_name::<String>();
    if is_known_safe {
        return;
    }
    let Some(problem) = find_problem(key, bytes, &layers.nearby_keys(bytes)) else { return };
    let name = type_name::<K>();
    debug_assert!(false, "`{name}` cannot be the key of a table, because {problem}");
    static WARNED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    if WARNED.lock().insert(name) {
        tracing::warn!(
            "`{name}` is the key of a table, but {problem}. See the `Table` documentation for \
             supported key types"
        );
    }
}

/// Describes the problem with a key, if any, given a lower and a higher key in encoded order.
fn find_problem<K: Ord + DeserializeOwned>(
    key: &K,
    bytes: &[u8],
    [below, above]: &[Option<EncodedKey>; 2],
) -> Option<String> {
    let decoded = match key::decode::<K>(bytes) {
        Ok(decoded) => decoded,
        Err(error) => return Some(format!("it cannot be read back ({error}), so iterators panic")),
    };
    if decoded != *key {
        return Some("a key changes when it is read back; normalize it before you use it".into());
    }

    let decode = |bytes: &Option<EncodedKey>| key::decode::<K>(bytes.as_ref()?).ok();
    let is_ordered = decode(below).is_none_or(|below| below < *key)
        && decode(above).is_none_or(|above| above > *key);
    (!is_ordered).then(|| {
        "its `Ord` order differs from its serialized order, so ranges and iterators will not \
         match those of a `BTreeMap`"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use serde::{Deserialize, Serialize};

    use super::*;

    /// Whether inserting the second key next to the first reports a problem.
    fn detects_problem<K: Ord + Serialize + DeserializeOwned>(existing: &K, new: &K) -> bool {
        let [existing, bytes] =
            [existing, new].map(|key| EncodedKey::from(key::encode(key).unwrap()));
        let neighbours =
            if existing < bytes { [Some(existing), None] } else { [None, Some(existing)] };
        find_problem(new, &bytes, &neighbours).is_some()
    }

    #[test]
    fn detects_order_mismatch_for_discriminants_and_paths() {
        #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        enum Priority {
            Low = 10,
            High = 1,
        }
        assert!(
            detects_problem(&Priority::Low, &Priority::High)
                && detects_problem(&Priority::High, &Priority::Low)
        );
        let [folder, file] = ["a/b", "a.b"].map(PathBuf::from);
        assert!(detects_problem(&folder, &file) && detects_problem(&file, &folder));
        assert!(!detects_problem(&-1, &1) && !detects_problem(&1, &-1));
    }
}
