//! Linearizes a queue in which drains order dequeues that are concurrent in time.
//!
//! An empty dequeue counts as an element that enters and leaves the queue in one instant. A
//! linearization is then an order of the elements, which we build from the front. An element may
//! come next if:
//!
//! - The previous step of its drain, if any, is placed.
//! - No remaining enqueue returned before the element can enter the queue. An empty dequeue cannot
//!   enter before all placed elements have left.
//! - No remaining dequeue returned before the element can leave.
//!
//! Of those elements, we take the one that can leave first. Every dequeue thus takes effect as early
//! as in any linearization, and an earlier dequeue never blocks an element. So if no element may
//! come next, there is no linearization. The cost is `O(n log n)`.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::drain::DrainStep;
use super::witness::{self, QueueElement};
use crate::collection::{Map, sort_by_u64_key};

/// The time at which an element leaves the queue if it is not placed. It sorts after all others.
const UNPLACED: u64 = u64::MAX;

/// Elements by the time at which they can leave, and then by the end of their enqueue.
type ByLeavingTime = BinaryHeap<Reverse<(u64, u64, usize)>>;

/// The elements that may come next, unless a remaining call is overdue.
#[derive(Default)]
struct Candidates {
    elements: ByLeavingTime,
    empty_dequeues: ByLeavingTime,
}

impl Candidates {
    fn push(&mut self, index: usize, element: &QueueElement) {
        let heap =
            if is_empty_dequeue(element) { &mut self.empty_dequeues } else { &mut self.elements };
        heap.push(Reverse((element.dequeued.0, element.enqueued.1, index)));
    }

    /// Removes the candidate that can leave first after `now`. The deadlines are the earliest
    /// returns of the remaining calls.
    fn pop(&mut self, now: u64, enqueue_deadline: u64, dequeue_deadline: u64) -> Option<usize> {
        let leaves_at =
            |heap: &ByLeavingTime| heap.peek().map(|Reverse((start, ..))| now.max(*start));
        let empty = leaves_at(&self.empty_dequeues).filter(|time| *time <= enqueue_deadline);
        let other = leaves_at(&self.elements).filter(|time| *time <= dequeue_deadline);
        let heap = match (empty, other) {
            (Some(empty), Some(other)) if other < empty => &mut self.elements,
            (Some(_), _) => &mut self.empty_dequeues,
            (None, Some(_)) => &mut self.elements,
            (None, None) => return None,
        };
        heap.pop().map(|Reverse((.., index))| index)
    }
}

/// An order of the elements, under construction.
struct Schedule<'a> {
    elements: &'a [QueueElement],
    /// For each element, the one that its drain took just before.
    previous: Vec<Option<usize>>,
    /// The time at which each element leaves the queue, once it is placed.
    left_at: Vec<Option<u64>>,
    /// The elements, sorted by the end of their enqueue.
    by_enqueue_end: Vec<usize>,
    /// The remaining elements, sorted by the end of their dequeue, earliest last.
    by_dequeue_end: Vec<usize>,
}

/// Returns a linearization, or the elements that rule one out. An empty dequeue is an element whose
/// enqueue and dequeue are the same call.
pub(super) fn linearize(
    elements: &[QueueElement],
    steps: Vec<(DrainStep, u32)>,
) -> Result<Vec<u32>, Vec<QueueElement>> {
    let mut schedule = Schedule::new(elements, steps);
    let sorted = schedule.place_elements();
    if sorted.len() < elements.len() {
        return Err(schedule.culprits().into_iter().map(|index| elements[index]).collect());
    }

    let mut order = Vec::new();
    for segment in sorted.split_inclusive(is_empty_dequeue) {
        let empty = segment.last().filter(|last| is_empty_dequeue(last));
        witness::interleave(&segment[..segment.len() - usize::from(empty.is_some())], &mut order);
        order.extend(empty.map(|empty| empty.enqueue));
    }
    Ok(order)
}

fn is_empty_dequeue(element: &QueueElement) -> bool {
    element.dequeue == Some(element.enqueue)
}

fn sorted_by(elements: &[QueueElement], key: impl Fn(&QueueElement) -> u64) -> Vec<usize> {
    let mut indexes = (0..elements.len()).collect();
    sort_by_u64_key(&mut indexes, |index| key(&elements[*index]));
    indexes
}

impl<'a> Schedule<'a> {
    fn new(elements: &'a [QueueElement], mut steps: Vec<(DrainStep, u32)>) -> Self {
        let by_dequeue: Map<Option<u32>, usize> =
            elements.iter().enumerate().map(|(index, element)| (element.dequeue, index)).collect();
        let mut previous = vec![None; elements.len()];
        steps.sort_unstable();
        for ((first, first_call), (second, second_call)) in steps.iter().zip(&steps[1..]) {
            if first.process == second.process {
                previous[by_dequeue[&Some(*second_call)]] = Some(by_dequeue[&Some(*first_call)]);
            }
        }

        Self {
            elements,
            previous,
            left_at: vec![None; elements.len()],
            by_enqueue_end: sorted_by(elements, |element| element.enqueued.1),
            by_dequeue_end: sorted_by(elements, |element| u64::MAX - element.dequeued.1),
        }
    }

    /// Returns the elements in order, until none may come next.
    fn place_elements(&mut self) -> Vec<QueueElement> {
        let elements = self.elements;
        let mut next_step = vec![None; elements.len()];
        for (index, previous) in self.previous.iter().enumerate() {
            previous.iter().for_each(|previous| next_step[*previous] = Some(index));
        }
        // Each element waits for its enqueue to be possible, and for its previous step.
        let mut waits: Vec<u8> =
            self.previous.iter().map(|step| 1 + u8::from(step.is_some())).collect();
        let mut arriving = sorted_by(elements, |element| element.enqueued.0).into_iter().peekable();
        let mut enqueue_ends = self.by_enqueue_end.iter().peekable();
        let mut released = Vec::new();
        let mut candidates = Candidates::default();
        let mut sorted = Vec::with_capacity(elements.len());
        let mut now = 0;

        loop {
            while enqueue_ends.next_if(|index| self.left_at[**index].is_some()).is_some() {}
            while self.by_dequeue_end.pop_if(|index| self.left_at[*index].is_some()).is_some() {}
            let (Some(to_enqueue), Some(to_dequeue)) =
                (enqueue_ends.peek(), self.by_dequeue_end.last())
            else {
                return sorted;
            };
            let enqueue_deadline = elements[**to_enqueue].enqueued.1;
            let dequeue_deadline = elements[*to_dequeue].dequeued.1;

            while let Some(index) =
                arriving.next_if(|index| elements[*index].enqueued.0 <= enqueue_deadline)
            {
                released.push(index);
            }
            for index in released.drain(..) {
                waits[index] -= 1;
                if waits[index] == 0 {
                    candidates.push(index, &elements[index]);
                }
            }

            let Some(index) = candidates.pop(now, enqueue_deadline, dequeue_deadline) else {
                return sorted;
            };
            now = now.max(elements[index].dequeued.0);
            self.left_at[index] = Some(now);
            sorted.push(elements[index]);
            released.extend(next_step[index]);
        }
    }

    fn time(&self, index: usize) -> u64 {
        self.left_at[index].unwrap_or(UNPLACED)
    }

    /// Starts at the most urgent remaining element, and collects what delayed or blocked each one.
    fn culprits(&self) -> BTreeSet<usize> {
        // For each prefix of the enqueues, the element that leaves last.
        let mut last_to_leave = self.by_enqueue_end.clone();
        for index in 1..last_to_leave.len() {
            if self.time(last_to_leave[index - 1]) >= self.time(last_to_leave[index]) {
                last_to_leave[index] = last_to_leave[index - 1];
            }
        }
        let last_enqueued_before = |time: u64| {
            let count = self
                .by_enqueue_end
                .partition_point(|index| self.elements[*index].enqueued.1 < time);
            last_to_leave[..count].last().copied()
        };

        let mut culprits = BTreeSet::new();
        let mut pending: Vec<usize> = self.by_dequeue_end.last().copied().into_iter().collect();
        while let Some(index) = pending.pop() {
            if !culprits.insert(index) {
                continue;
            }
            let element = &self.elements[index];
            let mut earliest = element.dequeued.0;
            if let Some(step) = self.delaying_step(index).filter(|step| self.time(*step) > earliest)
            {
                pending.push(step);
                earliest = self.time(step);
            }

            // An empty dequeue also waits for the elements that arrive while it is waiting.
            while earliest < self.time(index) {
                let enters_at =
                    if is_empty_dequeue(element) { earliest } else { element.enqueued.0 };
                let Some(ahead) =
                    last_enqueued_before(enters_at).filter(|ahead| self.time(*ahead) > earliest)
                else {
                    break;
                };
                pending.push(ahead);
                earliest = self.time(ahead);
            }
        }
        culprits
    }

    /// Returns the first step of the drain that left as late as the step before `index`.
    fn delaying_step(&self, index: usize) -> Option<usize> {
        let previous = self.previous[index]?;
        let steps = std::iter::successors(Some(previous), |step| self.previous[*step]);
        steps.take_while(|step| self.time(*step) == self.time(previous)).last()
    }
}
