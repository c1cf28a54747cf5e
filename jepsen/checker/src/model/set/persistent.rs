//! A persistent sorted set, used as the state of the set model.
//!
//! Every step of a search creates a new state, so it must not copy all the elements. They are
//! stored in shared chunks, and an update of a copy duplicates only the chunk list and one chunk. A
//! replay updates one set in place, which duplicates nothing.
//!
//! Elements are strictly ascending within and across chunks, and no chunk is empty. Equality and
//! hashing depend only on the elements, not on chunk boundaries.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::datum::Datum;

/// Longer chunks are split in half. With 100,000 elements, an update copies about 200 chunk
/// pointers and 4 KiB of elements.
const CHUNK_MAX: usize = 1024;

/// The state of a [`Set`](super::Set): a sorted set that is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Elements {
    chunks: Vec<Arc<Vec<Datum>>>,
    len: usize,
    /// The wrapping sum of the elements' hashes, which tells most unequal sets apart in constant
    /// time.
    sum: u64,
}

/// Hashes an element with the splitmix64 finalizer.
fn hash_element(element: Datum) -> u64 {
    let mut word = element.bits().wrapping_add(0x9e37_79b9_7f4a_7c15);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

impl Elements {
    /// Returns the number of elements.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether the set contains `element`.
    pub(super) fn contains(&self, element: Datum) -> bool {
        let chunk = self.chunks.get(self.chunk_of(element));
        chunk.is_some_and(|chunk| chunk.binary_search(&element).is_ok())
    }

    pub(super) fn insert(&mut self, element: Datum) {
        if self.chunks.is_empty() {
            self.chunks.push(Arc::new(vec![element]));
        } else {
            let index = self.chunk_of(element).min(self.chunks.len() - 1);
            let Err(position) = self.chunks[index].binary_search(&element) else { return };
            let chunk = Arc::make_mut(&mut self.chunks[index]);
            chunk.insert(position, element);
            if chunk.len() > CHUNK_MAX {
                let upper = chunk.split_off(CHUNK_MAX / 2);
                chunk.shrink_to_fit();
                self.chunks.insert(index + 1, Arc::new(upper));
            }
        }
        self.len += 1;
        self.sum = self.sum.wrapping_add(hash_element(element));
    }

    pub(super) fn remove(&mut self, element: Datum) {
        let index = self.chunk_of(element);
        let Some(chunk) = self.chunks.get_mut(index) else { return };
        let Ok(position) = chunk.binary_search(&element) else { return };
        Arc::make_mut(chunk).remove(position);
        if chunk.is_empty() {
            self.chunks.remove(index);
        }
        self.len -= 1;
        self.sum = self.sum.wrapping_sub(hash_element(element));
    }

    /// Whether the set equals `sorted`. Compares a whole chunk at a time.
    pub(super) fn equals_sorted(&self, sorted: &[Datum]) -> bool {
        let mut rest = sorted;
        self.len == sorted.len()
            && self.chunks.iter().all(|chunk| {
                let (same, after) = rest.split_at(chunk.len());
                rest = after;
                same == chunk.as_slice()
            })
    }

    /// Returns the index of the first chunk whose last element is at least `element`.
    fn chunk_of(&self, element: Datum) -> usize {
        self.chunks.partition_point(|chunk| chunk.last().is_some_and(|last| *last < element))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Datum> + '_ {
        self.chunks.iter().flat_map(|chunk| chunk.iter().copied())
    }
}

impl PartialEq for Elements {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.sum == other.sum && self.iter().eq(other.iter())
    }
}

impl Eq for Elements {}

impl Hash for Elements {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.sum);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn behaves_like_btree_set() {
        let mut elements = Elements::default();
        let mut reference: BTreeSet<Datum> = BTreeSet::new();
        for step in 0..20_000_i32 {
            let element = Datum::from(step.wrapping_mul(7919).rem_euclid(4001));
            if step % 3 == 2 {
                elements.remove(element);
                reference.remove(&element);
            } else {
                elements.insert(element);
                reference.insert(element);
            }
            assert_eq!(elements.contains(element), reference.contains(&element));
            assert_eq!(elements.len(), reference.len());
        }
        let sorted: Vec<Datum> = reference.into_iter().collect();
        assert!(elements.equals_sorted(&sorted) && !elements.equals_sorted(&sorted[1..]));
        let mut rebuilt = Elements::default();
        sorted.iter().rev().for_each(|item| rebuilt.insert(*item));
        let copy = rebuilt.clone();
        rebuilt.remove(sorted[0]);
        rebuilt.insert(Datum::NIL);
        assert_eq!(copy, elements);
        assert_ne!(rebuilt, elements);
        sorted.iter().for_each(|item| elements.remove(*item));
        assert_eq!(elements, Elements::default());
    }
}
