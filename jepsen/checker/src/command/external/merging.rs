//! Merges states that differ only in the order of their keys.
//!
//! Without merging, `n` concurrent inserts into a Python dict lead to `n!` states instead of one.
//! But a model may depend on that order, so a verdict that relied on a merge must be confirmed.

use super::reply::{CompactJson, sort_keys};
use super::set_bytes;
use crate::collection::Map;

/// Chooses one representative for all key orders of a state. The choice never changes, because a
/// step must be a pure function.
pub(super) struct StateMerger {
    /// The first spelling of each state, by its spelling with sorted keys.
    first_seen: Map<CompactJson, CompactJson>,
    /// Once this is used up, new states are represented with sorted keys, which needs no memory.
    bytes_left: usize,
    pub(super) is_enabled: bool,
    /// Whether any state was replaced with another spelling.
    pub(super) has_merged: bool,
}

impl StateMerger {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            first_seen: Map::default(),
            bytes_left: bytes_max,
            is_enabled: true,
            has_merged: false,
        }
    }

    /// Replaces `state` with its representative.
    pub(super) fn merge(&mut self, state: &mut CompactJson) {
        if !self.is_enabled || !state.contains('{') {
            return;
        }
        let sorted = sort_keys(state);
        let representative = match self.first_seen.get(&sorted) {
            Some(first) => first.clone(),
            None if self.bytes_left == 0 => sorted,
            None => {
                let bytes = set_bytes(&[sorted.clone(), state.clone()]);
                self.bytes_left = self.bytes_left.saturating_sub(bytes);
                self.first_seen.insert(sorted, state.clone());
                return;
            }
        };
        self.has_merged |= representative != *state;
        *state = representative;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn representatives_stay_the_same_when_memory_is_used_up() {
        let mut merger = StateMerger::new(1);
        for (state, expected, has_merged) in [
            (r#"{"b":1,"a":1}"#, r#"{"b":1,"a":1}"#, false),
            (r#"{"d":1,"c":1}"#, r#"{"c":1,"d":1}"#, true),
            (r#"{"a":1,"b":1}"#, r#"{"b":1,"a":1}"#, true),
        ] {
            let mut state = state.into();
            merger.merge(&mut state);
            assert_eq!((&*state, merger.has_merged), (expected, has_merged));
        }
    }
}
