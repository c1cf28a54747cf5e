//! Decides linearizability of a grow-only set with unique elements.
//!
//! The reads of a grow-only set must form a chain under inclusion, so their sizes group them into
//! *levels*. An add belongs to the first level that contains its element: it must precede the reads
//! of that level and follow the reads of the level below. This gives each call a rank. Completed
//! adds that no read observed come last, and crashed adds that no read observed are omitted.
//!
//! The history is linearizable if and only if every element read was added, no read has duplicates,
//! the reads form a chain, and the ranks respect real time. The ranks are forced, and in any order
//! by rank, each read follows exactly the adds that it observed. [`rank::order`] checks real time.
//!
//! The algorithm requires a history of only adds and full reads, unique elements, and a result for
//! every completed read. Each read is compared only with the next smaller one, so the cost is
//! `O(n log n)` plus the total length of the reads.

use super::{SetInput, SetOutput};
use crate::collection::sort_by_u64_key;
use crate::datum::Datum;
use crate::linearizable::{Contradiction, Decision, Object, Piece};
use crate::model::rank::{self, Inversion};

/// The calls of a grow-only set.
struct SetCalls<'a> {
    /// The element and call index of each add, sorted by element.
    adds: Vec<(Datum, u32)>,
    /// The call index and result of each read, sorted by size.
    reads: Vec<(u32, &'a [Datum])>,
}

/// Formats an element for explanations.
type FormatElement<'a> = &'a dyn Fn(Datum) -> String;

/// Checks a grow-only set. Returns `None` if the algorithm does not apply.
pub(super) fn decide(
    object: &Object<'_, SetInput, SetOutput>,
    format_element: FormatElement<'_>,
) -> Option<Decision> {
    let calls = SetCalls::new(object)?;
    let decision = calls.ranks(object, format_element).and_then(|ranked| {
        let order = rank::order(object, ranked);
        order.map_err(|inversion| calls.explain_inversion(object, inversion, format_element))
    });
    Some(match decision {
        Ok(order) => Decision::Order(order),
        Err(contradiction) => Decision::Contradiction(contradiction),
    })
}

impl<'a> SetCalls<'a> {
    fn new(object: &Object<'a, SetInput, SetOutput>) -> Option<Self> {
        let mut calls = Self { adds: Vec::new(), reads: Vec::new() };
        for (call, op) in (0..).zip(&object.calls) {
            match (op.input, op.output) {
                (SetInput::Add(element), _) => calls.adds.push((*element, call)),
                (SetInput::Read, Some(SetOutput::All(elements))) => {
                    calls.reads.push((call, elements));
                }
                (SetInput::Read, None) if !op.happened() => {}
                _ => return None,
            }
        }
        calls.adds.sort_unstable();
        sort_by_u64_key(&mut calls.reads, |(_, elements)| elements.len() as u64);
        let has_duplicates = calls.adds.windows(2).any(|pair| pair[0].0 == pair[1].0);
        (!has_duplicates).then_some(calls)
    }

    fn add_of(&self, element: Datum) -> Option<u32> {
        let index = self.adds.binary_search_by_key(&element, |(element, _)| *element).ok()?;
        Some(self.adds[index].1)
    }

    /// Returns `(rank, call)` pairs. The adds of level `l` have rank `2l`, and its reads `2l + 1`.
    fn ranks(
        &self,
        object: &Object<'_, SetInput, SetOutput>,
        format_element: FormatElement<'_>,
    ) -> Result<Vec<(u64, u32)>, Contradiction> {
        let mut ranked = Vec::with_capacity(object.calls.len());
        let mut placed = vec![false; object.calls.len()];
        let mut level = 0;
        let mut previous: (u32, &[Datum]) = (0, &[]);
        for (read, elements) in &self.reads {
            if let Some(duplicate) = elements.windows(2).find(|pair| pair[0] == pair[1]) {
                return Err(self.explain_duplicate(*read, duplicate[0], format_element));
            }

            level += u64::from(elements.len() > previous.1.len());
            let added = match difference(elements, previous.1) {
                Ok(added) => added,
                Err((one, other)) => {
                    return Err(explain_incomparable(
                        (*read, format_element(one)),
                        (previous.0, format_element(other)),
                    ));
                }
            };
            for element in added {
                let Some(add) = self.add_of(element) else {
                    return Err(explain_unknown_element(*read, &format_element(element)));
                };
                placed[add as usize] = true;
                ranked.push((2 * level, add));
            }
            ranked.push((2 * level + 1, *read));
            previous = (*read, elements);
        }

        let unread = self
            .adds
            .iter()
            .map(|(_, add)| *add)
            .filter(|add| !placed[*add as usize] && object.calls[*add as usize].happened());
        ranked.extend(unread.map(|add| (2 * level + 2, add)));
        Ok(ranked)
    }

    /// Explains a read that returned an element twice.
    fn explain_duplicate(
        &self,
        read: u32,
        element: Datum,
        format_element: FormatElement<'_>,
    ) -> Contradiction {
        let calls = [read].into_iter().chain(self.add_of(element)).collect();
        let element = format_element(element);
        let argument =
            vec![Piece::Subject(read), format!(", which contains {element} twice").into()];
        Contradiction { calls, argument }
    }

    /// Explains why `early` must follow `late`, although it returned before `late` was invoked.
    fn explain_inversion(
        &self,
        object: &Object<'_, SetInput, SetOutput>,
        Inversion { early, late }: Inversion,
        format_element: FormatElement<'_>,
    ) -> Contradiction {
        let input = |call: u32| object.calls[call as usize].input.element();
        let finished = [" had finished ".into(), Piece::Gap(early, late)];
        let mut calls = vec![early, late];

        let argument = match (input(early), input(late)) {
            (Some(element), None) => {
                let missing = format!(" without {}, but ", format_element(element));
                let message = [Piece::Subject(late), missing.into(), Piece::Noun(early)];
                [&message[..], &finished, &[" before that read began".into()]].concat()
            }
            (None, Some(element)) => {
                let containing = format!(" with {}, and ", format_element(element));
                let message = [Piece::Subject(early), containing.into(), "that read".into()];
                let before = [" before ".into(), Piece::Noun(late), " began".into()];
                [&message[..], &finished, &before].concat()
            }
            (None, None) => {
                let missing = self.reads.iter().find(|(read, _)| *read == late);
                let missing = missing.map_or(&[][..], |(_, elements)| elements);
                let containing = self.reads.iter().find(|(read, _)| *read == early);
                let extra =
                    containing.and_then(|(_, all)| difference(all, missing).ok()?.first().copied());
                let missing =
                    format!(" without {}, but ", extra.map(format_element).unwrap_or_default());
                let message = [Piece::Subject(late), missing.into(), Piece::Noun(early)];
                let before =
                    [", which contains it,".into(), finished[0].clone(), finished[1].clone()];
                [&message[..], &before, &[" before that read began".into()]].concat()
            }
            (Some(first), Some(second)) => {
                // The smallest read with the later element is below the earlier element's level, so
                // it is missing that element.
                let mut reads = self.reads.iter();
                let containing = reads.find(|(_, all)| all.binary_search(&second).is_ok());
                calls.extend(containing.map(|(read, _)| *read));
                let message = [Piece::Noun(early)].into_iter().chain(finished);
                let before = [" before ".into(), Piece::Noun(late), " began, but ".into()];
                let reads = containing.map(|(read, _)| Piece::Subject(*read));
                let missing = format!(
                    ", with {} and without {}",
                    format_element(second),
                    format_element(first)
                )
                .into();
                message.chain(before).chain(reads).chain([missing]).collect()
            }
        };
        Contradiction { calls, argument }
    }
}

/// Returns the elements of `greater` that are not in `smaller`. If `smaller` is not a subset, fails
/// with one element unique to each, in argument order.
fn difference(greater: &[Datum], smaller: &[Datum]) -> Result<Vec<Datum>, (Datum, Datum)> {
    if greater == smaller {
        return Ok(Vec::new());
    }
    let mut only_greater = Vec::new();
    let mut only_smaller = None;
    let mut rest = smaller.iter().copied().peekable();
    for element in greater {
        while let Some(lower) = rest.next_if(|lower| lower < element) {
            only_smaller = only_smaller.or(Some(lower));
        }
        if rest.next_if_eq(element).is_none() {
            only_greater.push(*element);
        }
    }
    match (only_smaller.or(rest.next()), only_greater.first()) {
        (None, _) => Ok(only_greater),
        // `greater` is at least as large, so if it is missing an element, it has an extra one.
        (Some(missing), extra) => Err((*extra.unwrap_or(&missing), missing)),
    }
}

/// Explains a read of an element that was never added.
fn explain_unknown_element(read: u32, element: &str) -> Contradiction {
    let argument = vec![Piece::Subject(read), format!(", but no process added {element}").into()];
    Contradiction { calls: vec![read], argument }
}

/// Explains two reads that each contain an element missing from the other.
fn explain_incomparable(
    (one, only_one): (u32, String),
    (other, only_other): (u32, String),
) -> Contradiction {
    let argument = vec![
        Piece::Subject(one),
        format!(" with {only_one} and without {only_other}, and ").into(),
        Piece::Subject(other),
        format!(
            " with {only_other} and without {only_one}, but one of the two must have been added \
             first"
        )
        .into(),
    ];
    Contradiction { calls: vec![one, other], argument }
}
