//! A persistent queue, used as the state of the queue model.
//!
//! Every step of the model creates a new state, so it must not copy all the elements. They are
//! stored in shared chunks, and an update copies only the chunk list and at most one chunk.
//!
//! Every chunk has at least one element that is still queued. Equality and hashing do not depend on
//! chunk boundaries.

use std::hash::{Hash, Hasher};
use std::mem::take;
use std::sync::Arc;

use super::drain::DrainProgress;
use crate::datum::Datum;
use crate::linearizable::ALLOCATION_BYTES;

/// The maximum chunk length. With 100,000 elements, an update copies about 200 chunk pointers.
const CHUNK_MAX: usize = 512;

/// The number of elements hashed at each end. This distinguishes most states in constant time.
const HASHED_PER_END: usize = 8;

/// The state of a [`Queue`](super::Queue): a FIFO sequence that is cheap to clone.
#[derive(Clone, Debug, Default)]
#[doc(alias = "PersistentQueue")]
pub struct Line {
    chunks: Vec<Arc<Vec<Datum>>>,
    /// The number of elements already removed from the first chunk.
    gone: usize,
    len: usize,
    pub(super) drains: DrainProgress,
}

impl Line {
    /// Returns the number of elements.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Estimates the memory not shared with other states: the struct, the chunk list and one chunk.
    pub(super) fn bytes(&self) -> usize {
        let chunk = self.chunks.last().map_or(0, |last| {
            size_of::<Vec<Datum>>() + last.capacity() * size_of::<Datum>() + 3 * ALLOCATION_BYTES
        });
        let list = self.chunks.capacity() * size_of::<Arc<Vec<Datum>>>() + ALLOCATION_BYTES;
        size_of::<Self>() + list + chunk + self.drains.bytes()
    }

    /// Returns the element at the front.
    pub(super) fn first(&self) -> Option<Datum> {
        self.chunks.first().map(|chunk| chunk[self.gone])
    }

    /// Returns a copy with `element` added at the back.
    pub(super) fn with(&self, element: Datum) -> Self {
        let mut next = self.clone();
        match next.chunks.last_mut().filter(|last| last.len() < CHUNK_MAX) {
            Some(last) => {
                // Do not copy elements that have already been removed.
                let removed = if self.chunks.len() == 1 { take(&mut next.gone) } else { 0 };
                let mut chunk = Vec::with_capacity(last.len() - removed + 1);
                chunk.extend_from_slice(&last[removed..]);
                chunk.push(element);
                *last = Arc::new(chunk);
            }
            None => next.chunks.push(Arc::new(vec![element])),
        }
        next.len += 1;
        next
    }

    /// Returns a copy without the front element. An empty queue stays empty.
    pub(super) fn without_first(&self) -> Self {
        let mut next = self.clone();
        let Some(first) = self.chunks.first() else { return next };
        next.gone += 1;
        if next.gone == first.len() {
            next.chunks.remove(0);
            next.gone = 0;
        }
        next.len -= 1;
        next
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = Datum> + '_ {
        let chunks = self.chunks.iter().enumerate().map(|(index, chunk)| {
            let removed = if index == 0 { self.gone } else { 0 };
            (removed, Arc::clone(chunk))
        });
        chunks.flat_map(|(removed, chunk)| (removed..chunk.len()).map(move |index| chunk[index]))
    }
}

impl PartialEq for Line {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.drains == other.drains && self.iter().eq(other.iter())
    }
}

impl Eq for Line {}

impl Hash for Line {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.len.hash(hasher);
        self.drains.hash(hasher);
        let ends = self.iter().take(HASHED_PER_END).chain(self.iter().rev().take(HASHED_PER_END));
        ends.for_each(|element| element.hash(hasher));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn behaves_like_vec_deque() {
        let mut queue = Line::default();
        let mut reference = VecDeque::new();
        for step in 0..20_000_i32 {
            // The queue grows in the first half, then drains, and is also popped while empty.
            if step.rem_euclid(3) == i32::from(step < 10_000) {
                queue = queue.without_first();
                reference.pop_front();
            } else if step < 10_000 || step.rem_euclid(5) == 0 {
                queue = queue.with(Datum::from(step));
                reference.push_back(Datum::from(step));
            } else {
                queue = queue.without_first();
                reference.pop_front();
            }
            assert_eq!((queue.len(), queue.first()), (reference.len(), reference.front().copied()));
            if step % 1000 == 0 {
                assert!(queue.iter().eq(reference.iter().copied()));
                let rebuilt =
                    reference.iter().fold(Line::default(), |queue, element| queue.with(*element));
                assert_eq!(queue, rebuilt);
                assert_ne!(queue, rebuilt.with(Datum::NIL));
            }
        }
        assert_eq!(queue, Line::default());
    }
}
