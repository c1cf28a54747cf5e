//! Constructs a linearization of a queue history that passed the checks in [`super::violations`].
//!
//! The input gives the intervals in which each element can be enqueued and dequeued. For each empty
//! dequeue, it gives an *empty point*, a time at which no element was definitely present. The
//! construction takes `O(n log n)` and always succeeds, which proves that those checks suffice:
//!
//! 1. If both of an element's intervals contain an empty point, both calls are linearized there,
//!    just after the empty dequeues, where they affect no other call. Every other element fits
//!    entirely before or after the point, because it was not definitely present. The empty points
//!    thus split the history into segments that can be linearized one after another.
//! 2. Within a segment, `a` must precede `b` if `e(a) -> e(b)` or `d(a) -> d(b)`. Both relations
//!    are interval orders: `e(a) -> e(b)` and `e(c) -> e(d)` imply `e(a) -> e(d)` or
//!    `e(c) -> e(b)`. A shortest cycle in their union would therefore have two elements, which is
//!    the reordering that rule 3 excludes. So the elements can be sorted topologically.
//! 3. In that order, each enqueue and dequeue takes effect as early as possible. A dequeue waits
//!    for its enqueue and for the preceding dequeues, all of which are invoked before it returns.
//!
//! The caller narrows the intervals of each [`QueueElement`] so that the enqueue neither starts nor
//! ends later than the dequeue. `d(a) -> e(b)` then implies `e(a) -> e(b)`, so the sort can ignore
//! it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The return time of a crashed dequeue.
pub(super) const CRASHED_RETURN: u64 = u64::MAX - 1;

/// The dequeue time of an element that is never removed. It sorts after all other times.
pub(super) const NEVER_DEQUEUED: u64 = u64::MAX;

/// An element of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueElement {
    /// The call that enqueued it.
    pub(super) enqueue: u32,
    /// The call that dequeued it, if any did.
    pub(super) dequeue: Option<u32>,
    /// The earliest and latest time at which the enqueue can take effect.
    pub(super) enqueued: (u64, u64),
    /// The earliest and latest time at which the dequeue can take effect.
    pub(super) dequeued: (u64, u64),
    /// Its index among the elements that no completed dequeue returned, if it is one of them.
    pub(super) unmatched: Option<usize>,
}

/// Builds the linearization. `empty` holds the empty point and call index of each empty dequeue.
pub(super) fn linearize(elements: Vec<QueueElement>, mut empty: Vec<(u64, u32)>) -> Vec<u32> {
    empty.sort_unstable();
    let mut points: Vec<u64> = empty.iter().map(|(point, _)| *point).collect();
    points.dedup();
    let mut segments: Vec<Vec<QueueElement>> = vec![Vec::new(); points.len() + 1];
    let mut at_point: Vec<Vec<QueueElement>> = vec![Vec::new(); points.len()];
    for element in elements {
        let index = points.partition_point(|point| *point < element.dequeued.0);
        let spans_point = points.get(index).is_some_and(|point| *point <= element.enqueued.1);
        if spans_point {
            at_point[index].push(element);
            continue;
        }
        segments[index].push(element);
    }
    let mut order = Vec::new();
    let mut empty = empty.into_iter().peekable();
    for (index, segment) in segments.iter().enumerate() {
        interleave(&topological_sort(segment), &mut order);
        let Some(point) = points.get(index) else { continue };
        while let Some((_, call)) = empty.next_if(|(same, _)| same == point) {
            order.push(call);
        }
        for element in &at_point[index] {
            order.extend([Some(element.enqueue), element.dequeue].into_iter().flatten());
        }
    }
    order
}

/// Yields the elements of an interval order as their predecessors are placed.
struct IntervalCursor {
    /// The elements, sorted by the start of their interval.
    starts: Vec<(u64, usize)>,
    /// The number of elements yielded so far.
    start_cursor: usize,
    /// The elements, sorted by the end of their interval.
    ends: Vec<(u64, usize)>,
    /// A cursor into that list. All elements before it are placed.
    end_cursor: usize,
}

impl IntervalCursor {
    fn new(intervals: impl Iterator<Item = (u64, u64)>) -> Self {
        let mut starts = Vec::new();
        let mut ends = Vec::new();
        for (element, (start, end)) in intervals.enumerate() {
            starts.push((start, element));
            ends.push((end, element));
        }
        starts.sort_unstable();
        ends.sort_unstable();
        Self { starts, start_cursor: 0, ends, end_cursor: 0 }
    }

    /// Returns another element whose predecessors are all placed, if there is one.
    fn next_ready(&mut self, placed: &[bool]) -> Option<usize> {
        while self.ends.get(self.end_cursor).is_some_and(|(_, element)| placed[*element]) {
            self.end_cursor += 1;
        }
        let (end, _) = self.ends.get(self.end_cursor)?;
        let (_, element) = self.starts.get(self.start_cursor).filter(|(start, _)| start <= end)?;
        self.start_cursor += 1;
        Some(*element)
    }
}

/// Sorts the elements topologically by the real-time order of both their enqueues and their
/// dequeues.
fn topological_sort(elements: &[QueueElement]) -> Vec<QueueElement> {
    let mut enqueues = IntervalCursor::new(elements.iter().map(|element| element.enqueued));
    let mut dequeues = IntervalCursor::new(elements.iter().map(|element| element.dequeued));
    let mut placed = vec![false; elements.len()];
    // For each element, how many of its two calls have no unplaced predecessor.
    let mut ready_calls = vec![0; elements.len()];
    // Among the ready elements, prefer the earliest, which most likely matches the real execution.
    let mut ready = BinaryHeap::new();
    let mut sorted = Vec::with_capacity(elements.len());
    while sorted.len() < elements.len() {
        for cursor in [&mut enqueues, &mut dequeues] {
            while let Some(element) = cursor.next_ready(&placed) {
                ready_calls[element] += 1;
                if ready_calls[element] == 2 {
                    ready.push(Reverse((time_sum(&elements[element]), element)));
                }
            }
        }
        let Reverse((_, element)) = ready.pop().expect("the FIFO check rules out cycles");
        placed[element] = true;
        sorted.push(elements[element]);
    }
    sorted
}

/// Returns the sum of an element's four timestamps, as a heuristic sort key.
fn time_sum(element: &QueueElement) -> u64 {
    let (from, to) = element.enqueued;
    let (begun, ended) = element.dequeued;
    [from, to, begun, ended].into_iter().fold(0, u64::saturating_add)
}

/// Interleaves the enqueues and dequeues of the sorted elements, each as early as possible.
pub(super) fn interleave(sorted: &[QueueElement], order: &mut Vec<u32>) {
    let mut enqueued = 0;
    let enqueues = sorted.iter().map(|element| {
        enqueued = element.enqueued.0.max(enqueued);
        (enqueued, element.enqueue)
    });
    let enqueues: Vec<(u64, u32)> = enqueues.collect();
    let mut waiting = enqueues.iter().peekable();
    let mut dequeued = 0;
    for (element, (enqueued, _)) in sorted.iter().zip(&enqueues) {
        // Elements that are never removed sort last, so there are no more dequeues.
        let Some(dequeue) = element.dequeue else { break };
        dequeued = element.dequeued.0.max(*enqueued).max(dequeued);
        while let Some((_, enqueue)) = waiting.next_if(|(time, _)| *time <= dequeued) {
            order.push(*enqueue);
        }
        order.push(dequeue);
    }
    order.extend(waiting.map(|(_, enqueue)| *enqueue));
}
