//! Decides linearizability of an append-only list or string with unique elements.
//!
//! The longest read reveals the order of all the appends that it contains, and every other read
//! must be a prefix of it. Elle infers version orders in the same way (Kingsbury and Alvaro, "Elle:
//! Inferring Isolation Anomalies from Experimental Observations", VLDB 2020). This gives each call
//! a rank: the first append, the reads of length one, the second append, and so on, with unobserved
//! appends last. A crashed append is included only if a read observed it.
//!
//! The history is linearizable if and only if every read is a prefix of the longest, each element
//! of the longest read was appended and appears once, and the ranks respect real time. The ranks
//! are forced, because a read is valid only between its last append and the next one. Conversely,
//! any order by rank gives every read its result. [`rank::order`] checks real time.
//!
//! A string read must first be split into its appends. If no appended string is a prefix of
//! another, at most one matches at each position: the lexicographically greatest that does not
//! exceed the remaining text. The split is thus unique, and a read that ends inside an append is a
//! violation.
//!
//! The algorithm requires that every completed read has a result, and that no element is empty,
//! equal to another, or a prefix of another. It costs `O(n log n)` plus the length of the longest
//! read. Reads were interned in a trie during parsing, so each prefix test takes constant time.

use super::{AppendAction, AppendInput, AppendList, Prefix};
use crate::datum::Datum;
use crate::linearizable::{Contradiction, Decision, Object, Piece};
use crate::model::rank::{self, Inversion};
use crate::plural::counted;

/// The calls of one list.
struct ListCalls<'a> {
    list: &'a AppendList,
    /// The symbols and call index of each append, in lexicographic order.
    appends: Vec<(Vec<Datum>, u32)>,
    /// The length, result and call index of each read, sorted by length.
    reads: Vec<(u32, Prefix, u32)>,
}

/// Checks one list. Returns `None` if the algorithm does not apply.
pub(super) fn decide(
    object: &Object<'_, AppendInput, Prefix>,
    list: &AppendList,
) -> Option<Decision> {
    let calls = ListCalls::new(object, list)?;
    let decision = calls.ranks(object).and_then(|ranked| {
        rank::order(object, ranked).map_err(|inversion| {
            let ranked = calls.ranks(object).unwrap_or_default();
            calls.explain_inversion(object, inversion, &ranked)
        })
    });
    Some(match decision {
        Ok(order) => Decision::Order(order),
        Err(contradiction) => Decision::Contradiction(contradiction),
    })
}

impl<'a> ListCalls<'a> {
    fn new(object: &Object<'_, AppendInput, Prefix>, list: &'a AppendList) -> Option<Self> {
        let mut calls = Self { list, appends: Vec::new(), reads: Vec::new() };
        for (call, op) in (0..).zip(&object.calls) {
            match (op.input.action, op.output) {
                (AppendAction::Append(element), _) => {
                    calls.appends.push((list.symbols(element), call));
                }
                (AppendAction::Read, Some(seen)) => {
                    calls.reads.push((list.prefixes.depth(*seen), *seen, call));
                }
                (AppendAction::Read, None) if !op.happened() => {}
                (AppendAction::Read, None) => return None,
            }
        }
        calls.appends.sort_unstable();
        calls.reads.sort_unstable();
        let empty = calls.appends.first().is_some_and(|(symbols, _)| symbols.is_empty());
        // In lexicographic order, an element that is a prefix of any other is a prefix of its
        // successor.
        let mut pairs = calls.appends.windows(2);
        let ambiguous = pairs.any(|pair| pair[1].0.starts_with(&pair[0].0));
        (!empty && !ambiguous).then_some(calls)
    }

    /// Returns the append that matches the start of `text`.
    fn matching_append(&self, text: &[Datum]) -> Option<&(Vec<Datum>, u32)> {
        let after = self.appends.partition_point(|(symbols, _)| symbols.as_slice() <= text);
        self.appends[..after].last().filter(|(symbols, _)| text.starts_with(symbols))
    }

    /// Returns `(rank, call)` pairs. The append that produces length `l` has rank `2l`, and a read
    /// of that length has rank `2l + 1`.
    fn ranks(
        &self,
        object: &Object<'_, AppendInput, Prefix>,
    ) -> Result<Vec<(u64, u32)>, Contradiction> {
        let Some((length, longest, longest_read)) = self.reads.last().copied() else {
            return Ok(self.rank_unobserved(object, 0, &vec![false; object.calls.len()]));
        };
        let prefixes = self.list.prefixes.path_to(longest);
        let text = self.list.prefixes.suffix(longest, length as usize);

        // The longest read gives the order of the appends that it contains.
        let mut seen = vec![false; object.calls.len()];
        let mut ranked = Vec::with_capacity(object.calls.len());
        let mut is_boundary = vec![false; text.len() + 1];
        is_boundary[0] = true;
        let mut end = 0;
        while end < text.len() {
            let Some((symbols, append)) = self.matching_append(&text[end..]) else {
                return Err(self.explain_unknown_element(longest_read, end, text[end]));
            };
            end += symbols.len();
            is_boundary[end] = true;
            if std::mem::replace(&mut seen[*append as usize], true) {
                let doubled = ", which contains two copies of ".into();
                let argument = vec![Piece::Subject(longest_read), doubled, Piece::Noun(*append)];
                return Err(Contradiction { calls: vec![longest_read, *append], argument });
            }
            ranked.push((2 * end as u64, *append));
        }

        // Every read must be a prefix of the longest, and end where an append ends.
        for (depth, prefix, read) in &self.reads {
            if prefixes[*depth as usize] != *prefix {
                let argument = vec![
                    Piece::Subject(*read),
                    ", and ".into(),
                    Piece::Subject(longest_read),
                    ": neither list is a prefix of the other".into(),
                ];
                return Err(Contradiction { calls: vec![*read, longest_read], argument });
            }
            if !is_boundary[*depth as usize] {
                let argument = vec![
                    Piece::Subject(*read),
                    ", which ends partway through a single append".into(),
                ];
                return Err(Contradiction { calls: vec![*read], argument });
            }
            ranked.push((2 * u64::from(*depth) + 1, *read));
        }

        ranked.extend(self.rank_unobserved(object, 2 * u64::from(length) + 2, &seen));
        Ok(ranked)
    }

    /// Assigns `rank` to the completed appends that no read observed.
    fn rank_unobserved(
        &self,
        object: &Object<'_, AppendInput, Prefix>,
        rank: u64,
        seen: &[bool],
    ) -> Vec<(u64, u32)> {
        let appends = self.appends.iter().map(|(_, append)| *append);
        let unread = appends
            .filter(|append| !seen[*append as usize] && object.calls[*append as usize].happened());
        unread.map(|append| (rank, append)).collect()
    }

    /// Explains a read of an element that was never appended.
    fn explain_unknown_element(&self, read: u32, offset: usize, symbol: Datum) -> Contradiction {
        let description = if self.list.is_text {
            format!("the text after the first {}", counted(offset, "character"))
        } else {
            self.list.format_element(symbol)
        };
        let argument =
            vec![Piece::Subject(read), format!(", but no process appended {description}").into()];
        Contradiction { calls: vec![read], argument }
    }

    /// Explains why `early` must follow `late`, although it returned before `late` was invoked.
    fn explain_inversion(
        &self,
        object: &Object<'_, AppendInput, Prefix>,
        Inversion { early, late }: Inversion,
        ranked: &[(u64, u32)],
    ) -> Contradiction {
        let rank = |call: u32| {
            let found = ranked.iter().find(|(_, ranked)| *ranked == call);
            found.map_or(0, |(rank, _)| *rank)
        };
        let reads = |call: u32| object.calls[call as usize].input.action == AppendAction::Read;
        let mut calls = vec![early, late];
        let finished = [" had finished ".into(), Piece::Gap(early, late)];

        let argument = match (reads(early), reads(late)) {
            (false, true) => {
                let message =
                    [Piece::Subject(late), ", which is missing ".into(), Piece::Noun(early)];
                let before = [", but that append".into(), finished[0].clone(), finished[1].clone()];
                [&message[..], &before, &[" before that read began".into()]].concat()
            }
            (true, false) => {
                let message = [Piece::Subject(early), ", and that read".into()];
                let before = [
                    " before ".into(),
                    Piece::Noun(late),
                    ", whose element it contains, began".into(),
                ];
                [&message[..], &finished, &before].concat()
            }
            (true, true) => {
                let message = [Piece::Subject(late), ", but ".into(), Piece::Noun(early)];
                let longer =
                    [", which is longer,".into(), finished[0].clone(), finished[1].clone()];
                [&message[..], &longer, &[" before that read began".into()]].concat()
            }
            (false, false) => {
                // Cite the shortest read that contains both appends or, failing that, only `late`.
                let read_containing = |call: u32| {
                    let mut reads = self.reads.iter();
                    reads.find(|(depth, ..)| 2 * u64::from(*depth) >= rank(call))
                };
                let read = read_containing(early)
                    .or_else(|| read_containing(late))
                    .map(|(_, _, read)| *read);
                calls.extend(read);
                let message = [Piece::Noun(early)].into_iter().chain(finished);
                let before = [" before ".into(), Piece::Noun(late), " began, but ".into()];
                let order = match read_containing(early) {
                    Some(_) => ", which has the two in reverse order",
                    None => ", which contains the second but not the first",
                };
                let read = read.map(Piece::Subject).into_iter().chain([order.into()]);
                message.chain(before).chain(read).collect()
            }
        };
        Contradiction { calls, argument }
    }
}
