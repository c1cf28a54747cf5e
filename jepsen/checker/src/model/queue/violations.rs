//! Decides linearizability of a FIFO queue with unique elements by ruling out four violations.
//!
//! Write `e(x)` and `d(x)` for the enqueue and dequeue of `x`, and `->` for real-time precedence.
//!
//! 1. *Fresh element*: `x` is dequeued but never enqueued, or `d(x) -> e(x)`.
//! 2. *Repeated element*: `x` is dequeued twice.
//! 3. *Reordering*: `e(a) -> e(b)` and `b` is dequeued, but `a` never is, or `d(b) -> d(a)`.
//! 4. *Never empty*: a dequeue reported an empty queue, but at every point during that call some
//!    `x` was definitely present, meaning that `e(x)` had returned and `d(x)` had not been invoked.
//!
//! A history with none of these and no crashed calls is linearizable. The reduction to four
//! properties follows Henzinger, Sezgin and Vafeiadis, "Aspect-Oriented Linearizability Proofs"
//! (CONCUR 2013). [`super::witness`] proves it by constructing a linearization.
//!
//! The algorithm requires unique elements and a result for every completed dequeue, and costs
//! `O(n log n)`. A counterexample has one to four calls, unless it has to count crashed dequeues,
//! or several successive elements kept the queue from being empty.
//!
//! Overlapped drains also order dequeues that are concurrent in time. [`super::drain_order`] checks
//! that last, and then constructs the linearization.
//!
//! # Crashed calls
//!
//! A crashed enqueue is included only if a completed dequeue returned its element. Otherwise it can
//! be removed from any linearization, along with any crashed dequeue of that element.
//!
//! A crashed dequeue can only have removed an *unmatched* element, one that no completed dequeue
//! returned. We sort those elements by the return of their enqueue, sort the crashed dequeues by
//! invocation, and pair them up in order. This loses no linearization:
//!
//! - Each unmatched element `u` has a deadline for its removal. By rule 3, that is the earliest
//!   return of a `d(b)` with `e(u) -> e(b)`. An empty dequeue at time `p` also imposes the deadline
//!   `p` if `e(u)` returned before it. Both deadlines increase along the sorted elements.
//! - A crashed dequeue is available at any time after its invocation, so by an exchange argument,
//!   serving the earliest deadline first is optimal.
//! - The elements left over are those whose enqueues return last, so none of them is overtaken.
//!
//! The pairing does not depend on the choice of `p`, so it reduces the problem to a history without
//! crashed calls.

use super::drain::DrainStep;
use super::witness::{self, CRASHED_RETURN, NEVER_DEQUEUED, QueueElement};
use super::{QueueInput, QueueOutput, drain_order};
use crate::collection::sort_by_u64_key;
use crate::datum::Datum;
use crate::linearizable::{Contradiction, Decision, Object, Piece};

const OUT_OF_DRAIN_ORDER: &str = " as part of a drain, but the drain cannot have dequeued its \
    elements in the order that it lists them, and then found the queue empty: an element was lost \
    or overtaken";

/// The calls of a queue, grouped by kind.
struct QueueCalls<'a, 'b> {
    object: &'b Object<'a, QueueInput, QueueOutput>,
    /// Sorted by element.
    enqueues: Vec<(Datum, u32)>,
    /// Sorted by element, then by invocation.
    dequeues: Vec<(Datum, u32)>,
    /// The dequeues that reported an empty queue.
    empty_dequeues: Vec<u32>,
    /// The crashed dequeues, sorted by invocation.
    crashed_dequeues: Vec<u32>,
    /// The enqueues of unmatched elements, sorted by return time.
    unmatched: Vec<u32>,
}

/// Checks a queue. `steps` lists the dequeues of overlapped drains. Returns `None` if the algorithm
/// does not apply.
pub(super) fn decide(
    object: &Object<'_, QueueInput, QueueOutput>,
    steps: Vec<(DrainStep, u32)>,
) -> Option<Decision> {
    let mut calls = QueueCalls::new(object)?;
    let decision = calls.match_elements().and_then(|elements| {
        calls.check_fifo(&elements)?;
        let points = calls.empty_points(&elements)?;
        if steps.is_empty() {
            return Ok(witness::linearize(elements, points));
        }
        calls.linearize_drains(elements, steps)
    });
    Some(match decision {
        Ok(order) => Decision::Order(order),
        Err(contradiction) => Decision::Contradiction(contradiction),
    })
}

impl<'a, 'b> QueueCalls<'a, 'b> {
    fn new(object: &'b Object<'a, QueueInput, QueueOutput>) -> Option<Self> {
        let enqueues = Vec::new();
        let dequeues = Vec::new();
        let empty_dequeues = Vec::new();
        let crashed_dequeues = Vec::new();
        let unmatched = Vec::new();
        let mut calls =
            Self { object, enqueues, dequeues, empty_dequeues, crashed_dequeues, unmatched };
        for (call, op) in (0..).zip(&object.calls) {
            match (op.input, op.output) {
                (QueueInput::Enqueue(element), _) => calls.enqueues.push((*element, call)),
                (QueueInput::Dequeue, Some(QueueOutput::Element(element))) => {
                    calls.dequeues.push((*element, call));
                }
                (QueueInput::Dequeue, Some(QueueOutput::Empty)) => calls.empty_dequeues.push(call),
                (QueueInput::Dequeue, None) if !op.happened() => calls.crashed_dequeues.push(call),
                (QueueInput::Dequeue, None) => return None,
            }
        }
        calls.enqueues.sort_unstable();
        calls.dequeues.sort_unstable();
        let has_duplicates = calls.enqueues.windows(2).any(|pair| pair[0].0 == pair[1].0);
        (!has_duplicates).then_some(calls)
    }

    fn invoked(&self, call: u32) -> u64 {
        self.object.calls[call as usize].invoked
    }

    fn returned(&self, call: u32) -> u64 {
        self.object.calls[call as usize].returned
    }

    /// Pairs each enqueue with its dequeue. Fails on a fresh or repeated element (rules 1 and 2).
    fn match_elements(&mut self) -> Result<Vec<QueueElement>, Contradiction> {
        let mut elements = Vec::with_capacity(self.enqueues.len());
        let mut dequeues = self.dequeues.iter().copied().peekable();
        let mut unmatched = Vec::new();
        for (element, enqueue) in &self.enqueues {
            if let Some((_, dequeue)) = dequeues.next_if(|(lower, _)| lower < element) {
                return Err(explain_unknown_element(dequeue));
            }
            let Some((_, dequeue)) = dequeues.next_if(|(same, _)| same == element) else {
                let happened = self.object.calls[*enqueue as usize].happened();
                unmatched.extend(happened.then_some(*enqueue));
                continue;
            };
            if let Some((_, duplicate)) = dequeues.next_if(|(same, _)| same == element) {
                return Err(explain_duplicate(*enqueue, dequeue, duplicate));
            }
            if self.returned(dequeue) < self.invoked(*enqueue) {
                return Err(explain_early_dequeue(*enqueue, dequeue));
            }
            let interval = (self.invoked(dequeue), self.returned(dequeue));
            elements.push(self.element(*enqueue, Some(dequeue), interval, None));
        }
        if let Some((_, dequeue)) = dequeues.next() {
            return Err(explain_unknown_element(dequeue));
        }

        // The remaining elements can have left the queue only through a crashed dequeue.
        sort_by_u64_key(&mut unmatched, |enqueue| self.returned(*enqueue));
        for (index, enqueue) in unmatched.iter().enumerate() {
            let crashed = self.crashed_dequeues.get(index).copied();
            let interval = match crashed {
                Some(dequeue) => (self.invoked(dequeue), CRASHED_RETURN),
                None => (NEVER_DEQUEUED, NEVER_DEQUEUED),
            };
            elements.push(self.element(*enqueue, crashed, interval, Some(index)));
        }
        self.unmatched = unmatched;
        Ok(elements)
    }

    /// Builds an element, narrowing both intervals because the enqueue must take effect before the
    /// dequeue.
    fn element(
        &self,
        enqueue: u32,
        dequeue: Option<u32>,
        (dequeue_start, dequeue_end): (u64, u64),
        unmatched: Option<usize>,
    ) -> QueueElement {
        let invoked = self.invoked(enqueue);
        QueueElement {
            enqueue,
            dequeue,
            enqueued: (invoked, self.returned(enqueue).min(dequeue_end)),
            dequeued: (dequeue_start.max(invoked), dequeue_end),
            unmatched,
        }
    }

    fn linearize_drains(
        &self,
        mut elements: Vec<QueueElement>,
        steps: Vec<(DrainStep, u32)>,
    ) -> Result<Vec<u32>, Contradiction> {
        let mut is_step = vec![false; self.object.calls.len()];
        steps.iter().for_each(|(_, call)| is_step[*call as usize] = true);
        for call in &self.empty_dequeues {
            let interval = (self.invoked(*call), self.returned(*call));
            elements.push(self.element(*call, Some(*call), interval, None));
        }

        drain_order::linearize(&elements, steps).map_err(|culprits| {
            let mut calls = Vec::new();
            for element in culprits {
                calls.push(element.enqueue);
                calls.extend(element.dequeue);
                if element.unmatched.is_some() {
                    self.explain_unmatched(&element, &mut calls);
                }
            }
            calls.sort_unstable();
            calls.dedup();

            let mut argument = Vec::new();
            if let Some(step) = calls.iter().rfind(|call| is_step[**call as usize]) {
                argument.extend([Piece::Subject(*step), OUT_OF_DRAIN_ORDER.into()]);
            }
            Contradiction { calls, argument }
        })
    }

    /// Checks rule 3. Compares each element's dequeue with the earliest dequeue return among the
    /// elements that were definitely enqueued after it.
    fn check_fifo(&self, elements: &[QueueElement]) -> Result<(), Contradiction> {
        let mut by_enqueue: Vec<&QueueElement> = elements.iter().collect();
        sort_by_u64_key(&mut by_enqueue, |element| element.enqueued.0);
        let mut earliest = by_enqueue.clone();
        for index in (1..by_enqueue.len()).rev() {
            if earliest[index].dequeued.1 < earliest[index - 1].dequeued.1 {
                earliest[index - 1] = earliest[index];
            }
        }
        for a in elements {
            let after = by_enqueue.partition_point(|b| b.enqueued.0 <= a.enqueued.1);
            if let Some(b) = earliest.get(after)
                && b.dequeued.1 < a.dequeued.0
            {
                return Err(self.explain_reordering(a, b));
            }
        }
        Ok(())
    }

    /// Explains that `b` was dequeued ahead of `a`, which was enqueued first.
    fn explain_reordering(&self, a: &QueueElement, b: &QueueElement) -> Contradiction {
        let mut calls = vec![a.enqueue, b.enqueue];
        let mut argument = Vec::new();
        if let Some(dequeue) = b.dequeue {
            calls.push(dequeue);
            argument.extend([Piece::Subject(dequeue), ", but ".into()]);
        }
        argument.extend([
            Piece::Noun(a.enqueue),
            " had finished ".into(),
            Piece::Gap(a.enqueue, b.enqueue),
            " before ".into(),
            Piece::Noun(b.enqueue),
            " began, and ".into(),
        ]);
        match (b.dequeue, a.dequeue, a.unmatched) {
            (Some(first), Some(second), None) => {
                calls.push(second);
                argument.extend([
                    Piece::Noun(second),
                    " began ".into(),
                    Piece::Gap(first, second),
                    " after that dequeue had finished".into(),
                ]);
            }
            _ => argument.push(self.explain_unmatched(a, &mut calls).into()),
        }
        Contradiction { calls, argument }
    }

    /// Explains why an unmatched element was still present: such elements outnumber the crashed
    /// dequeues invoked by then. Adds the calls that show this to `calls`.
    fn explain_unmatched(&self, element: &QueueElement, calls: &mut Vec<u32>) -> String {
        let earlier_count = element.unmatched.unwrap_or(0);
        let crashed = &self.crashed_dequeues[..earlier_count.min(self.crashed_dequeues.len())];
        calls.extend(self.unmatched[..earlier_count].iter().chain(crashed));
        calls.sort_unstable();
        calls.dedup();
        match crashed.len() {
            0 => "no process had dequeued the earlier element".to_owned(),
            1 => "two elements were unaccounted for, but only one dequeue with an unknown outcome \
                  had begun by then"
                .to_owned(),
            count => format!(
                "{} elements were unaccounted for, but only {count} dequeues with an unknown \
                 outcome had begun by then",
                earlier_count + 1
            ),
        }
    }

    /// Checks rule 4. For each empty dequeue, finds a time during the call at which no element was
    /// definitely present.
    fn empty_points(&self, elements: &[QueueElement]) -> Result<Vec<(u64, u32)>, Contradiction> {
        let mut present: Vec<&QueueElement> =
            elements.iter().filter(|element| element.enqueued.1 < element.dequeued.0).collect();
        sort_by_u64_key(&mut present, |element| element.enqueued.1);

        // For each prefix of those elements, the one that stays in the queue until the latest time.
        let mut longest = present.clone();
        for index in 1..present.len() {
            if longest[index - 1].dequeued.0 > longest[index].dequeued.0 {
                longest[index] = longest[index - 1];
            }
        }
        let present_at = |time: u64| {
            let enqueued_count = present.partition_point(|element| element.enqueued.1 < time);
            let longest = longest[..enqueued_count].last()?;
            (time < longest.dequeued.0).then_some(*longest)
        };

        // Merge overlapping intervals, to find the next time at which the queue may be empty.
        let mut ends = vec![0; present.len()];
        for index in (0..present.len()).rev() {
            let end = longest[index].dequeued.0;
            let joined = present.get(index + 1).is_some_and(|next| next.enqueued.1 < end);
            ends[index] = if joined { ends[index + 1] } else { end };
        }

        let mut points = Vec::with_capacity(self.empty_dequeues.len());
        for call in &self.empty_dequeues {
            let mut time = self.invoked(*call);
            if present_at(time).is_some() {
                let enqueued_count = present.partition_point(|element| element.enqueued.1 < time);
                time = ends[enqueued_count - 1];
            }
            if time > self.returned(*call) {
                return Err(self.explain_never_empty(*call, present_at));
            }
            points.push((time, *call));
        }
        Ok(points)
    }

    /// Explains a violation of rule 4, citing the fewest elements whose presence covers the whole
    /// dequeue.
    fn explain_never_empty<'e>(
        &self,
        call: u32,
        present_at: impl Fn(u64) -> Option<&'e QueueElement>,
    ) -> Contradiction {
        let mut calls = vec![call];
        let mut argument =
            vec![Piece::Subject(call), ", but the queue was never empty during that time: ".into()];
        let mut time = self.invoked(call);
        let mut separator = "";
        while let Some(element) = present_at(time).filter(|_| time <= self.returned(call)) {
            argument.extend([separator.into(), Piece::Noun(element.enqueue)]);
            calls.push(element.enqueue);
            match (element.dequeue, element.unmatched) {
                (Some(dequeue), None) => {
                    calls.push(dequeue);
                    argument.extend([" had finished, and ".into(), Piece::Noun(dequeue)]);
                    argument.push(" had not begun".into());
                }
                _ => {
                    argument.push(" had finished, and ".into());
                    argument.push(self.explain_unmatched(element, &mut calls).into());
                }
            }
            time = element.dequeued.0;
            separator = "; then ";
        }
        Contradiction { calls, argument }
    }
}

fn explain_unknown_element(dequeue: u32) -> Contradiction {
    let argument = vec![Piece::Subject(dequeue), ", which no process enqueued".into()];
    Contradiction { calls: vec![dequeue], argument }
}

fn explain_duplicate(enqueue: u32, first: u32, second: u32) -> Contradiction {
    let argument = vec![
        Piece::Subject(second),
        ", but ".into(),
        Piece::Noun(first),
        " returned the same element, which was added only once, by ".into(),
        Piece::Noun(enqueue),
    ];
    Contradiction { calls: vec![enqueue, first, second], argument }
}

fn explain_early_dequeue(enqueue: u32, dequeue: u32) -> Contradiction {
    let argument = vec![
        Piece::Subject(dequeue),
        ", but ".into(),
        Piece::Noun(enqueue),
        " began ".into(),
        Piece::Gap(dequeue, enqueue),
        " after that dequeue had finished".into(),
    ];
    Contradiction { calls: vec![enqueue, dequeue], argument }
}
