//! Decides linearizability of a string with put, append and get. A list is a string without puts.
//!
//! A read reveals the order of the appends that it contains, as in Elle (Kingsbury and Alvaro,
//! "Elle: Inferring Isolation Anomalies from Experimental Observations", VLDB 2020). Puts are
//! ordered as in the zone algorithm for registers.
//!
//! A *run* is a put, or the initial empty string, together with the appends and reads that build on
//! it. If a read can be split into written strings in only one way, it fixes its own run and
//! position, and those of the writes that it contains. An unobserved append forms its own run, like
//! an unobserved put, because no read can follow it until the next put. A crashed write is included
//! only if a read observed it.
//!
//! Calls are ranked by run, and within a run by string length. The initial run comes first, and the
//! others are sorted by the sum of their earliest return and their latest invocation. This is
//! correct because runs cannot interleave: run A must precede run B if A's earliest return is
//! before B's latest invocation, and unless B must also precede A, A then has the lower sum.
//!
//! The history is linearizable if and only if every read can be split, no write has two positions,
//! no position has two writes, and the ranks respect real time, which the [rank module](rank)
//! checks.
//!
//! The algorithm requires that every completed read has a result with at most one split, that no
//! append is empty, and that any puts of the empty string precede all other calls. It costs
//! `O(n log n)` plus the length of those reads that are not a prefix of a longer one.

mod explanation;

use super::text::TextInput;
use super::trie::PrefixTrie;
use super::{AppendList, Prefix};
use crate::collection::Map;
use crate::linearizable::{Contradiction, Decision, Object};
use crate::model::rank::{self, call_index};

type TextCalls<'a> = Object<'a, TextInput, Prefix>;

/// The number of bits for a rank within a run, which is at most twice a 32-bit length plus one.
const RANK_BITS: u32 = 33;

/// How the recorded writes can produce a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Derivation {
    /// No sequence of writes produces it.
    None,
    /// It is the initial empty string.
    Empty,
    /// This put wrote it.
    Put(u32),
    /// This append produced it from the given prefix.
    Append(u32, Prefix),
    /// More than one sequence of writes produces it.
    Ambiguous,
}

/// The position of a call within a run.
#[derive(Clone, Copy, Debug)]
struct RunPosition {
    /// The call that starts the run, or `None` for the initial run.
    run: Option<u32>,
    /// The string after the call, or `None` if no read observed it.
    string: Option<Prefix>,
    /// A read that proves this position.
    read: Option<u32>,
}

/// The call of a run that returned first, and the one that was invoked last.
#[derive(Clone, Copy, Debug)]
struct RunBounds {
    first_returned: u32,
    last_invoked: u32,
}

/// Checks one string. Returns `None` if the algorithm does not apply.
pub(super) fn decide(object: &TextCalls<'_>, list: &AppendList) -> Option<Decision> {
    let mut reads = Vec::new();
    for (call, op) in (0..).zip(&object.calls) {
        if *op.input == TextInput::Get && op.happened() {
            reads.push((*op.output?, call));
        }
    }
    // Longest first, because splitting a read also splits all of its prefixes.
    reads.sort_unstable_by_key(|(seen, call)| (u32::MAX - list.prefixes.depth(*seen), *call));

    let writes = WrittenStrings::new(object, list)?;
    let mut derivations = Map::default();
    for (seen, _) in &reads {
        if !derivations.contains_key(seen) {
            writes.derive(&list.prefixes, *seen, &mut derivations);
        }
        (derivations[seen] != Derivation::Ambiguous).then_some(())?;
    }

    let mut runs =
        Runs { object, list, writes: &writes, positions: vec![None; object.calls.len()] };
    for &put in &writes.initial_puts {
        runs.positions[put as usize] =
            Some(RunPosition { run: None, string: Some(Prefix::EMPTY), read: None });
    }
    Some(match runs.assign_positions(&reads, &derivations).and_then(|()| runs.linearize()) {
        Ok(order) => Decision::Order(order),
        Err(contradiction) => Decision::Contradiction(contradiction),
    })
}

/// The written strings, indexed by a trie.
struct WrittenStrings {
    strings: PrefixTrie,
    /// The put of each string, or `None` if there are several.
    puts: Map<Prefix, Option<u32>>,
    /// The append of each string, or `None` if there are several.
    appends: Map<Prefix, Option<u32>>,
    /// The puts of the empty string that start the history, which have no effect.
    initial_puts: Vec<u32>,
}

impl WrittenStrings {
    fn new(object: &TextCalls<'_>, list: &AppendList) -> Option<Self> {
        let strings = PrefixTrie::default();
        let puts = Map::default();
        let appends = Map::default();
        let mut writes = Self { strings, puts, appends, initial_puts: Vec::new() };
        for (call, op) in (0..).zip(&object.calls) {
            let (string, calls) = match *op.input {
                TextInput::Get => continue,
                TextInput::Put(string) => (string, &mut writes.puts),
                TextInput::Append(string) => (string, &mut writes.appends),
            };
            match (writes.strings.insert(list.symbols(string).into_iter()), op.input) {
                (Prefix::EMPTY, TextInput::Put(_))
                    if call == call_index(writes.initial_puts.len()) =>
                {
                    writes.initial_puts.push(call);
                }
                (Prefix::EMPTY, _) => return None,
                (string, _) => {
                    calls.entry(string).and_modify(|call| *call = None).or_insert(Some(call));
                }
            }
        }
        let (initial_puts, others) = object.calls.split_at(writes.initial_puts.len());
        let puts_come_first =
            others.first().is_none_or(|next| initial_puts.iter().all(|put| put.precedes(next)));
        puts_come_first.then_some(writes)
    }

    /// Computes how the writes can produce `seen` and each of its prefixes, by dynamic programming.
    fn derive(
        &self,
        read_trie: &PrefixTrie,
        seen: Prefix,
        derivations: &mut Map<Prefix, Derivation>,
    ) {
        let prefixes = read_trie.path_to(seen);
        let symbols = read_trie.suffix(seen, prefixes.len());
        let mut by_length = vec![Derivation::None; prefixes.len()];
        by_length[0] = Derivation::Empty;

        for from in 0..symbols.len() {
            let before = by_length[from];
            if before == Derivation::None {
                continue;
            }
            let mut string = Prefix::EMPTY;
            for (symbol, derivation) in symbols[from..].iter().zip(&mut by_length[from + 1..]) {
                let Some(longer) = self.strings.child(string, *symbol) else { break };
                string = longer;
                let put = self.puts.get(&string).filter(|_| from == 0);
                let put = put.map(|call| call.map(Derivation::Put));
                let append = self.appends.get(&string).map(|call| {
                    let call = call.filter(|_| before != Derivation::Ambiguous);
                    call.map(|call| Derivation::Append(call, prefixes[from]))
                });
                for candidate in put.into_iter().chain(append) {
                    *derivation = candidate
                        .filter(|_| *derivation == Derivation::None)
                        .unwrap_or(Derivation::Ambiguous);
                }
            }
        }

        derivations.extend(prefixes.into_iter().zip(by_length));
    }
}

/// The calls of one string, with their positions in runs.
struct Runs<'a> {
    object: &'a TextCalls<'a>,
    list: &'a AppendList,
    writes: &'a WrittenStrings,
    positions: Vec<Option<RunPosition>>,
}

impl Runs<'_> {
    /// Assigns a position to each read and to the writes that it contains. Each remaining completed
    /// write gets its own run.
    fn assign_positions(
        &mut self,
        reads: &[(Prefix, u32)],
        derivations: &Map<Prefix, Derivation>,
    ) -> Result<(), Contradiction> {
        // For each string, the read that shows which append followed it.
        let mut continued: Map<Prefix, u32> = Map::default();
        for &(seen, read) in reads {
            // Walk back through the read's writes until the run is known, collecting those that had
            // no position yet.
            let mut newly_placed = Vec::new();
            let mut string = seen;
            let run = loop {
                let (write, before) = match derivations[&string] {
                    Derivation::Empty => break None,
                    Derivation::Put(put) => (put, None),
                    Derivation::Append(append, before) => (append, Some(before)),
                    Derivation::None | Derivation::Ambiguous => {
                        return Err(self.explain_underivable(read, seen, derivations));
                    }
                };
                match self.positions[write as usize] {
                    Some(position) if position.string == Some(string) => break position.run,
                    Some(position) => {
                        let other = position.read.unwrap_or(read);
                        return Err(self
                            .explain_duplicate(read, seen, derivations)
                            .unwrap_or_else(|| self.explain_moved(write, read, other)));
                    }
                    None => {}
                }

                let position = RunPosition { run: None, string: Some(string), read: Some(read) };
                self.positions[write as usize] = Some(position);
                newly_placed.push(write);
                let Some(before) = before else { break Some(write) };
                if let Some(other) = continued.insert(before, read) {
                    return Err(self.explain_fork(read, other));
                }
                string = before;
            };

            for write in newly_placed {
                self.positions[write as usize].iter_mut().for_each(|position| position.run = run);
            }
            self.positions[read as usize] =
                Some(RunPosition { run, string: Some(seen), read: Some(read) });
        }

        // A write that no read observed forms a run of its own.
        for ((call, op), position) in (0..).zip(&self.object.calls).zip(&mut self.positions) {
            if position.is_none() && op.happened() {
                *position = Some(RunPosition { run: Some(call), string: None, read: None });
            }
        }
        Ok(())
    }

    /// Ranks the calls by run and length, and checks the ranks against real time.
    fn linearize(&self) -> Result<Vec<u32>, Contradiction> {
        let call_at = |call: u32| &self.object.calls[call as usize];
        let placed =
            || (0..).zip(&self.positions).filter_map(|(call, position)| Some((call, (*position)?)));
        let mut bounds: Map<Option<u32>, RunBounds> = Map::default();
        for (call, position) in placed() {
            let bounds = bounds
                .entry(position.run)
                .or_insert(RunBounds { first_returned: call, last_invoked: call });
            // Calls are sorted by invocation, so this one is the latest so far.
            bounds.last_invoked = call;
            if call_at(call).returned < call_at(bounds.first_returned).returned {
                bounds.first_returned = call;
            }
        }

        let sum = |bounds: &RunBounds| {
            u128::from(call_at(bounds.first_returned).returned)
                + u128::from(call_at(bounds.last_invoked).invoked)
        };
        let mut runs: Vec<_> =
            bounds.iter().map(|(run, bounds)| run.map(|run| (sum(bounds), run))).collect();
        runs.sort_unstable();
        let ranks: Map<Option<u32>, u64> =
            runs.into_iter().map(|run| run.map(|(_, run)| run)).zip(0..).collect();

        let ranked = placed().map(|(call, RunPosition { run, string, .. })| {
            let length = string.map_or(0, |string| self.list.prefixes.depth(string));
            let within = 2 * u64::from(length) + u64::from(self.is_read(call));
            (ranks[&run] << RANK_BITS | within, call)
        });
        rank::order(self.object, ranked.collect())
            .map_err(|inversion| self.explain_inversion(inversion, &bounds))
    }

    fn is_read(&self, call: u32) -> bool {
        *self.object.calls[call as usize].input == TextInput::Get
    }
}
