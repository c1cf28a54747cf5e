//! Helpers for collections that are cheap to compile, or save memory.
//!
//! `BTreeMap` and the standard sorts generate a lot of code for each element type. We therefore use
//! [`Map`] for plain lookups, and [`sort_by_u64_key`] where speed does not matter. Both are
//! deterministic.

use rustc_hash::FxBuildHasher;

/// A hash map with a fixed hasher, so that runs are reproducible.
pub(crate) type Map<K, V> = hashbrown::HashMap<K, V, FxBuildHasher>;

/// A stable sort by an integer key. It sorts `(key, index)` pairs, so that all element types share
/// one instantiation of the sorting algorithm.
pub(crate) fn sort_by_u64_key<T: Clone>(items: &mut Vec<T>, key: impl Fn(&T) -> u64) {
    let mut keys: Vec<(u64, u32)> = Vec::with_capacity(items.len());
    for (index, item) in (0..).zip(items.iter()) {
        keys.push((key(item), index));
    }
    keys.sort_unstable();
    let mut sorted = Vec::with_capacity(items.len());
    for (_, index) in keys {
        sorted.push(items[index as usize].clone());
    }
    *items = sorted;
}

/// Iterates over `items`, and frees their buffer along the way. Converting a large vector then does
/// not need the memory for both the input and the output.
pub(crate) fn into_shrinking_iter<T>(mut items: Vec<T>) -> impl Iterator<Item = T> {
    items.reverse();
    std::iter::from_fn(move || {
        if items.len() < items.capacity() / 8 * 7 {
            items.shrink_to_fit();
        }
        items.pop()
    })
}
