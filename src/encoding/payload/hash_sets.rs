//! Recognizes hash sets and hash maps by their type name, because serde presents them like ordered
//! collections.
//!
//! Only the collections of known crates are recognized. Any other counts as ordered, so an
//! unknown type can never hide a real difference in order.

/// The modules whose collections and iterators have an arbitrary order.
const UNORDERED_MODULES: [&str; 5] =
    ["std::collections::hash::", "hashbrown::", "imbl::hash::", "im::hash::", "dashmap::"];

/// The pointers that serialize as their target.
const POINTERS: [&str; 3] = ["&", "alloc::sync::Arc<", "alloc::boxed::Box<"];

/// Whether a collection serializes in an arbitrary order.
pub(super) fn is_hash_collection(mut type_name: &str) -> bool {
    while let Some(target) = POINTERS.iter().find_map(|pointer| type_name.strip_prefix(pointer)) {
        type_name = target;
    }
    UNORDERED_MODULES.iter().any(|module| type_name.starts_with(module))
}
