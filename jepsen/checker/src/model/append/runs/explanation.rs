//! Turns a violation in a string or list into a counterexample and a sentence.

use super::{Derivation, Prefix, RunBounds, Runs};
use crate::collection::Map;
use crate::linearizable::{Contradiction, Piece};
use crate::model::rank::{Inversion, call_index};
use crate::plural::counted;

impl Runs<'_> {
    fn has_puts(&self) -> bool {
        !self.writes.puts.is_empty() || !self.writes.initial_puts.is_empty()
    }

    /// The length of the string after `call`, if a read observed it.
    fn length_after(&self, call: u32) -> Option<u32> {
        Some(self.list.prefixes.depth(self.positions[call as usize]?.string?))
    }

    fn run_of(&self, call: u32) -> Option<u32> {
        self.positions[call as usize]?.run
    }

    fn observer_of(&self, call: u32) -> Option<u32> {
        self.positions[call as usize]?.read
    }

    /// Builds a counterexample from the calls that `argument` mentions, plus the puts and reads
    /// that fix their positions. It includes the initial puts, as it relies on their coming first.
    fn contradiction(&self, argument: Vec<Piece>) -> Contradiction {
        let named = argument.iter().filter_map(|fragment| match fragment {
            Piece::Subject(call) | Piece::Noun(call) => Some(*call),
            Piece::Text(_) | Piece::Gap(..) => None,
        });
        let calls = named.flat_map(|call| [Some(call), self.observer_of(call), self.run_of(call)]);
        let mut calls: Vec<u32> =
            calls.flatten().chain(self.writes.initial_puts.iter().copied()).collect();
        calls.sort_unstable();
        calls.dedup();
        Contradiction { calls, argument }
    }

    /// Explains a read of `seen`, which no sequence of writes produces.
    pub(super) fn explain_underivable(
        &self,
        read: u32,
        seen: Prefix,
        derivations: &Map<Prefix, Derivation>,
    ) -> Contradiction {
        let path = self.list.prefixes.path_to(seen);
        let valid =
            path.iter().rposition(|prefix| derivations[prefix] != Derivation::None).unwrap_or(0);
        let rest = self.list.prefixes.suffix(seen, path.len() - 1 - valid);
        let started_write = rest
            .iter()
            .try_fold(Prefix::EMPTY, |string, symbol| self.writes.strings.child(string, *symbol));

        let reason = if self.has_puts() {
            ", but no sequence of the recorded puts and appends produces that string".to_owned()
        } else if !self.list.is_text {
            format!(", but no process appended {}", self.list.format_element(rest[0]))
        } else if started_write.is_some() {
            ", which ends partway through a single append".to_owned()
        } else {
            let valid = counted(valid, "character");
            format!(", but no process appended the text after the first {valid}")
        };
        self.contradiction(vec![Piece::Subject(read), reason.into()])
    }

    /// Explains two reads that have different appends at one position.
    pub(super) fn explain_fork(&self, read: u32, other: u32) -> Contradiction {
        let reason = if self.list.is_text {
            ": they share a prefix but continue with different appends"
        } else {
            ": neither list is a prefix of the other"
        };
        self.contradiction(vec![
            Piece::Subject(read),
            ", and ".into(),
            Piece::Subject(other),
            reason.into(),
        ])
    }

    /// Explains a read of `seen`, if it contains an append twice.
    pub(super) fn explain_duplicate(
        &self,
        read: u32,
        mut seen: Prefix,
        derivations: &Map<Prefix, Derivation>,
    ) -> Option<Contradiction> {
        let mut appends = Map::default();
        while let Derivation::Append(append, before) = derivations[&seen] {
            if appends.insert(append, ()).is_some() {
                let reason = ", which contains two copies of ".into();
                let argument = vec![Piece::Subject(read), reason, Piece::Noun(append)];
                return Some(Contradiction { calls: vec![read, append], argument });
            }
            seen = before;
        }
        None
    }

    /// Explains an append that two reads have at different positions.
    pub(super) fn explain_moved(&self, append: u32, read: u32, other: u32) -> Contradiction {
        let mut argument = vec![Piece::Subject(read), ", and ".into(), Piece::Subject(other)];
        argument.extend([": they disagree on what precedes ".into(), Piece::Noun(append)]);
        self.contradiction(argument)
    }

    /// Explains why `early` must follow `late`, although it returned before `late` was invoked.
    pub(super) fn explain_inversion(
        &self,
        Inversion { early, late }: Inversion,
        bounds: &Map<Option<u32>, RunBounds>,
    ) -> Contradiction {
        if !self.has_puts() {
            return self.explain_list_inversion(Inversion { early, late });
        }

        let format_precedence = |early: u32, late: u32, subject: u32| {
            let that = if late == subject { "that read".into() } else { Piece::Noun(late) };
            let gap = Piece::Gap(early, late);
            [
                Piece::Noun(early),
                " had finished ".into(),
                gap,
                " before ".into(),
                that,
                " began".into(),
            ]
        };

        let one = self.run_of(late);
        let other = self.run_of(early);
        // In each pair, the first call returned before the second was invoked.
        let (subject, pairs) = if one == other {
            let subject =
                if self.is_read(late) { late } else { self.observer_of(early).unwrap_or(early) };
            (subject, vec![(early, late)])
        } else if one.is_none() {
            (self.observer_of(late).unwrap_or(late), vec![(early, late)])
        } else {
            // Each run must precede the other. Describe the conflict from the latest call that a
            // read observed.
            let one = bounds[&one];
            let other = bounds[&other];
            let is_later = |one: RunBounds, other: RunBounds| {
                (self.observer_of(one.last_invoked).is_some(), one.last_invoked)
                    > (self.observer_of(other.last_invoked).is_some(), other.last_invoked)
            };
            let (stale, newer) = if is_later(one, other) { (one, other) } else { (other, one) };

            // Cite the calls that start the runs if they prove the same, because they are easier to
            // follow.
            let [old, new] = [stale, newer]
                .map(|bounds| self.run_of(bounds.last_invoked).unwrap_or(bounds.last_invoked));
            let precedes = |(one, other): &(u32, u32)| {
                self.object.calls[*one as usize].precedes(&self.object.calls[*other as usize])
            };
            let replaced = Some((new, stale.last_invoked))
                .filter(precedes)
                .unwrap_or((newer.first_returned, stale.last_invoked));
            let began = [(old, new), (old, newer.last_invoked), (stale.first_returned, new)]
                .into_iter()
                .find(precedes);
            let pairs = vec![replaced, began.unwrap_or((stale.first_returned, newer.last_invoked))];
            (self.observer_of(stale.last_invoked).unwrap_or(stale.last_invoked), pairs)
        };

        let mut argument = vec![Piece::Subject(subject)];
        for (conjunction, (early, late)) in [", but ", ", and "].into_iter().zip(pairs) {
            argument.push(conjunction.into());
            let mut fragments = format_precedence(early, late, subject);
            if early == subject {
                fragments[0] = "that read".into();
            }
            argument.extend(fragments);
        }
        self.contradiction(argument)
    }

    /// Explains an inversion without puts. A long list is shown abbreviated, so the sentence also
    /// says what is wrong with its contents.
    fn explain_list_inversion(&self, Inversion { early, late }: Inversion) -> Contradiction {
        use Piece::{Noun, Subject};

        let mut calls = vec![early, late];
        let (mut argument, ending) = match (self.is_read(early), self.is_read(late)) {
            (false, true) => (
                vec![
                    Subject(late),
                    ", which is missing ".into(),
                    Noun(early),
                    ", but that append".into(),
                ],
                vec!["that read began".into()],
            ),
            (true, false) => (
                vec![Subject(early), ", and that read".into()],
                vec![Noun(late), ", whose element it contains, began".into()],
            ),
            (true, true) => (
                vec![Subject(late), ", but ".into(), Noun(early), ", which is longer,".into()],
                vec!["that read began".into()],
            ),
            (false, false) => {
                let (read, contents) = match self.shortest_read_with(early) {
                    Some(read) => (Some(read), ", which has the two in reverse order"),
                    None => (
                        self.shortest_read_with(late),
                        ", which contains the second but not the first",
                    ),
                };
                let read = read.expect("only a read can order two appends");
                calls.push(read);
                (
                    vec![Noun(early)],
                    vec![Noun(late), " began, but ".into(), Subject(read), contents.into()],
                )
            }
        };

        argument.extend([" had finished ".into(), Piece::Gap(early, late), " before ".into()]);
        argument.extend(ending);
        Contradiction { calls, argument }
    }

    /// Returns the shortest read that contains `append`, in a history without puts.
    fn shortest_read_with(&self, append: u32) -> Option<u32> {
        let length = self.length_after(append)?;
        (0..call_index(self.positions.len()))
            .filter(|call| self.is_read(*call) && self.length_after(*call) >= Some(length))
            .min_by_key(|read| self.length_after(*read))
    }
}
