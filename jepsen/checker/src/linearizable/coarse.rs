//! Procedures of models, on a clock that was too coarse for them.
//!
//! A procedure knows calls by their times alone. Where several processes ended a call and began their next one within an
//! instant, times cannot say that each did so in this order. But any working object saw these *passages* one after the
//! other. So there is an order exactly if there is one for some sequence of the passages of each instant, and a sequence
//! can be said by times.
//!
//! It begins without any sequence. An order that puts a process' calls the wrong way round shows an instant whose
//! passages need one; a contradiction shows two passages that stood in the wrong sequence, or is true as it is. After
//! some rounds it gives up, and leaves the object to the searches.
//!
//! Invariants:
//! - an order agrees with the order of each process;
//! - a contradiction was found among real precedences alone: without any sequence, or with those of one process an
//!   instant, which times can say.

use std::collections::{BTreeMap, BTreeSet};

use super::machine::{map_of, number};
use super::object::{Contradiction, Decision, NEVER, Piece};
use super::record::{Placed, Record};
use crate::budget::Budget;
use crate::collection::{Map, sort_by_number};

/// How often sequences are changed, at least, and for how many instants once more.
const ROUNDS: usize = 64;
const INSTANTS_PER_ROUND: usize = 16;

/// When a call begins and ends.
type Span = (u64, u64);

/// A call that ended, and the next one of its process.
type Passage = (u32, u32);

/// Decides by the model's procedure. `before` holds, for calls of which time does not say so, the one of the same process
/// before them. Nothing, if the procedure does not apply, or no sequence was found.
pub(super) fn decide(
    record: &dyn Record,
    calls: &[Placed],
    before: &BTreeMap<u32, u32>,
    budget: &Budget,
) -> Option<Decision> {
    let run = |spans: &[Span]| {
        let places = by_invocation(spans);
        let placed = places.iter().map(|at| {
            let (invoked, returned) = spans[*at as usize];
            Placed { invoked, returned, ..calls[*at as usize] }
        });
        Some(renamed(record.decide(&placed.collect::<Vec<_>>())?, &places))
    };
    let spans = calls.iter().map(|call| (call.invoked, call.returned)).collect();
    let mut instants = Instants::new(spans, before);
    for _ in 0..ROUNDS + instants.passages.len() / INSTANTS_PER_ROUND {
        budget.look().ok()?;
        let spans = instants.spans(&instants.sequences);
        match run(&spans)? {
            Decision::Order(order) if instants.put_in_order(&order) => {}
            Decision::Contradiction(_) if instants.sequences.is_empty() => return run(&spans),
            Decision::Contradiction(Contradiction { calls, .. }) => {
                if instants.exchange(&calls, &spans) {
                    continue;
                }
                // It may rest on a call that is not among them, and that a sequence has put too late.
                let real = run(&instants.spans(&instants.own(&calls)))?;
                if matches!(real, Decision::Contradiction(_)) {
                    return Some(real);
                }
                instants.widen(&calls);
            }
            order @ Decision::Order(_) => return Some(order),
        }
    }
    None
}

/// The calls by the start of their spans.
fn by_invocation(spans: &[Span]) -> Vec<u32> {
    let mut places: Vec<(u64, u32)> = spans.iter().map(|span| span.0).zip(0..).collect();
    places.sort_unstable();
    places.into_iter().map(|(_, at)| at).collect()
}

/// A decision about calls by the places that they had before.
fn renamed(decision: Decision, places: &[u32]) -> Decision {
    let name = |call: &mut u32| *call = places[*call as usize];
    match decision {
        Decision::Order(mut order) => {
            order.iter_mut().for_each(name);
            Decision::Order(order)
        }
        Decision::Contradiction(Contradiction { mut calls, mut argument }) => {
            calls.iter_mut().for_each(name);
            for piece in &mut argument {
                match piece {
                    Piece::Text(_) => {}
                    Piece::Subject(call) | Piece::Noun(call) => name(call),
                    Piece::Gap(from, to) => [from, to].into_iter().for_each(name),
                }
            }
            Decision::Contradiction(Contradiction { calls, argument })
        }
    }
}

/// The passages of each instant, and those that have a sequence so far.
struct Instants<'a> {
    spans: Vec<Span>,
    before: &'a BTreeMap<u32, u32>,
    /// The inverse of `before`: by call, the next call of its process, where time does not order the two.
    after: BTreeMap<u32, u32>,
    /// By the rank at which calls begin there.
    passages: Map<u64, Vec<Passage>>,
    sequences: Map<u64, Vec<Passage>>,
    /// Room for the passages of an instant between two ranks.
    room: u64,
}

impl<'a> Instants<'a> {
    fn new(spans: Vec<Span>, before: &'a BTreeMap<u32, u32>) -> Self {
        let mut passages: Map<u64, Vec<Passage>> = Map::default();
        for (second, first) in before {
            passages.entry(spans[*second as usize].0).or_default().push((*first, *second));
        }
        let most = passages.values().map(Vec::len).max().unwrap_or(0);
        let room = 2 * most as u64 + 2;
        let after = map_of(before.iter().map(|(second, first)| (*first, *second)));
        Self { spans, before, after, passages, sequences: Map::default(), room }
    }

    /// Spans that say these sequences.
    fn spans(&self, sequences: &Map<u64, Vec<Passage>>) -> Vec<Span> {
        let wide = |rank: u64| if rank == NEVER { NEVER } else { rank.saturating_mul(self.room) };
        let mut spans: Vec<Span> =
            self.spans.iter().map(|(from, to)| (wide(*from), wide(*to))).collect();
        for (instant, sequence) in sequences {
            let moments = (wide(*instant) + 1..).step_by(2);
            for ((first, second), moment) in sequence.iter().zip(moments) {
                (spans[*first as usize].1, spans[*second as usize].0) = (moment, moment + 1);
            }
        }
        spans
    }

    /// Sequences that say no more than is so: in each instant one process alone, of those that made two of these calls.
    fn own(&self, calls: &[u32]) -> Map<u64, Vec<Passage>> {
        let mut sequences = Map::default();
        for second in calls {
            let Some(first) = self.before.get(second).filter(|first| calls.contains(first)) else {
                continue;
            };
            let instant = self.spans[*second as usize].0;
            sequences.entry(instant).or_insert_with(|| {
                let own = |passage: &&Passage| self.start(passage.0) == self.start(*first);
                self.passages[&instant].iter().filter(own).copied().collect()
            });
        }
        sequences
    }

    /// Lets these calls end as late, and begin as early, as they can within their instants.
    fn widen(&mut self, calls: &[u32]) {
        let begin = |call: &u32| self.before.contains_key(call).then_some(*call);
        let touched = calls.iter().flat_map(|call| [begin(call), self.after.get(call).copied()]);
        let touched: BTreeSet<u64> =
            touched.flatten().map(|second| self.spans[second as usize].0).collect();
        for instant in touched {
            let Some(sequence) = self.sequences.remove(&instant) else { continue };
            let (mut early, mut late, mut others) = (Vec::new(), Vec::new(), Vec::new());
            for (first, second) in sequence {
                let place = match (calls.contains(&second), calls.contains(&first)) {
                    (true, false) => &mut early,
                    (false, true) => &mut late,
                    _ => &mut others,
                };
                place.push((first, second));
            }
            // Those of one process stay in their order.
            let mut sequence = [early, others, late].concat();
            let mut keyed: Vec<(usize, Passage)> = Vec::with_capacity(sequence.len());
            let mut latest: Map<u32, usize> = Map::default();
            for passage in &self.passages[&instant] {
                let at = sequence.iter().position(|other| other == passage).unwrap_or(0);
                let at = at.max(latest.get(&self.start(passage.0)).copied().unwrap_or(0));
                latest.insert(self.start(passage.0), at);
                keyed.push((at, *passage));
            }
            sort_by_number(&mut keyed, |(at, _)| *at as u64);
            sequence = keyed.into_iter().map(|(_, passage)| passage).collect();
            self.sequences.insert(instant, sequence);
        }
    }

    /// The first call that its process made or ended in the instant.
    fn start(&self, call: u32) -> u32 {
        let mut at = call;
        while let Some(first) = self.before.get(&at) {
            at = *first;
        }
        at
    }

    /// Gives a sequence to each instant at which the order turns a process' calls round; whether there was one.
    fn put_in_order(&mut self, order: &[u32]) -> bool {
        let mut places = vec![u32::MAX; self.spans.len()];
        for (place, call) in order.iter().enumerate() {
            places[*call as usize] = number(place);
        }
        let place = |call: u32| places[call as usize];
        let mut wrong = false;
        for (instant, passages) in &self.passages {
            if passages.iter().all(|(first, second)| place(*first) < place(*second)) {
                continue;
            }
            wrong = true;
            // As the order has the calls that end there; those of one process stay as they are.
            let mut latest: BTreeMap<u32, u32> = BTreeMap::new();
            let mut keyed = Vec::with_capacity(passages.len());
            for (at, (first, second)) in (0_u32..).zip(passages) {
                let key = place(*first).min(place(*second));
                let key = key.max(latest.get(first).copied().unwrap_or(0));
                latest.insert(*second, key);
                keyed.push((u64::from(key), at));
            }
            keyed.sort_unstable();
            let sequence = keyed.into_iter().map(|(_, at)| passages[at as usize]).collect();
            self.sequences.insert(*instant, sequence);
        }
        wrong
    }

    /// Exchanges passages whose sequence alone puts one of these calls behind another; whether there were any.
    fn exchange(&mut self, calls: &[u32], said: &[Span]) -> bool {
        let mut wrong = Vec::new();
        for later in calls.iter().filter(|call| self.before.contains_key(call)) {
            let from = self.spans[*later as usize].0;
            let alone = |earlier: &&u32| {
                let (one, other) = (**earlier as usize, *later as usize);
                said[one].1 < said[other].0
                    && self.spans[one].1 >= self.spans[other].0
                    && !self.follows(*later, **earlier)
            };
            wrong.extend(calls.iter().filter(alone).map(|earlier| (from, *earlier, *later)));
        }
        for (instant, earlier, later) in &wrong {
            if let Some(sequence) = self.sequences.get_mut(instant) {
                move_before(sequence, *earlier, *later);
            }
        }
        !wrong.is_empty()
    }

    /// Whether its process made the one call after the other within the instant.
    fn follows(&self, later: u32, earlier: u32) -> bool {
        let mut at = later;
        while let Some(first) = self.before.get(&at) {
            if *first == earlier {
                return true;
            }
            at = *first;
        }
        false
    }
}

/// Puts the passage to `later`, and those of its process before it, in front of the one from `earlier`.
fn move_before(sequence: &mut Vec<Passage>, earlier: u32, later: u32) {
    let Some(place) = sequence.iter().position(|(first, _)| *first == earlier) else { return };
    let (mut moved, mut wanted) = (Vec::new(), later);
    for at in (place..sequence.len()).rev() {
        if sequence[at].1 == wanted {
            wanted = sequence[at].0;
            moved.push(sequence.remove(at));
        }
    }
    moved.into_iter().for_each(|passage| sequence.insert(place, passage));
}
