//! Turns a counterexample into a one-sentence explanation and a list of the operations involved.
//!
//! For example: "stale read: process 4 read 17 (node 2, 12.204 s to 12.206 s), but process 1's
//! write of 17 was followed 80 ms later by process 2's write of 18, which had finished 12 ms before
//! that read began".
//!
//! If the algorithm supplied no explanation of its own, we try the common register anomalies: a
//! value that was never written, read before it was written, read after it was overwritten,
//! replaced by two compare-and-sets, or read again after it had disappeared. Otherwise the sentence
//! names the first call that cannot be linearized and the states reachable at that point, which
//! works for any model. If computing those states is too expensive, the call is only named.
//!
//! Each sentence must be a proof in itself: the operations that it names cannot be linearized,
//! whatever the other operations did. Writers and reachable states are therefore computed from the
//! object's whole history, not just from the counterexample. Otherwise a claim such as "no process
//! wrote 17" could be false.

mod dead_end;
mod key_value;

use std::collections::BTreeSet;
use std::fmt;

use super::dead_end::DeadEnd;
use super::erased::{CallMeta, ErasedHistory};
use super::failure_point::FailurePoint;
use super::machine::to_u32;
use super::object::Piece;
use super::{Anomaly, LocatedVerdict, Method, Verdict};
use crate::Explanation;
use crate::abbreviate::{PHRASE_CHARS_MAX, abbreviate};
use crate::datum::Datum;
use crate::faults::FaultInterval;
use crate::history::Clock;
use crate::model::{AccessKind, Effect, Words};
use crate::time_format::{format_time, gap};

/// The maximum number of calls listed in an explanation.
const LISTED_MAX: usize = 8;

/// The maximum number of characters shown for a state.
const STATE_CHARS_MAX: usize = 60;

/// The maximum number of calls searched for a common anomaly.
const SEARCHED_CALLS_MAX: usize = 100;

/// Information about a test run that is used in explanations.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The unit of the calls' timestamps.
    pub clock: Clock,
    /// Returns the node that handled a call, given the call's index in the history.
    pub node: &'a dyn Fn(usize) -> Option<String>,
    /// The intervals during which faults were active.
    pub faults: &'a [FaultInterval],
}

impl Context<'_> {
    /// Formats a call of `history` as a clause.
    pub(super) fn format_clause(&self, history: &dyn ErasedHistory, call: u32) -> String {
        let CallMeta { process, invoked, returned, log_index } = history.meta(call);
        let node = (self.node)(call as usize);
        let node = node.map_or(String::new(), |node| format!("node {node}, "));
        let index = log_index.map_or(String::new(), |index| format!(", log index {index}"));
        let from = format_time(self.clock, invoked);
        let interval = match returned {
            Some(returned) => format!("{from} to {}", format_time(self.clock, returned)),
            None => format!("called at {from}, outcome unknown"),
        };
        let verb = history.describe(call).verb;
        format!("process {process} {verb} ({node}{interval}{index})")
    }
}

impl Default for Context<'_> {
    fn default() -> Self {
        Self { clock: Clock::Nanoseconds, node: &|_| None, faults: &[] }
    }
}

impl fmt::Debug for Context<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Context").field("clock", &self.clock).finish_non_exhaustive()
    }
}

/// Builds the explanation for one object.
pub(super) struct Explainer<'a> {
    pub(super) history: &'a dyn ErasedHistory,
    pub(super) context: &'a Context<'a>,
    /// The history indexes of the object's calls.
    pub(super) object_calls: &'a [u32],
    /// The counterexample, as indexes into the object's calls.
    pub(super) counterexample: &'a [u32],
    /// The explanation supplied by the algorithm, or empty if there is none.
    pub(super) argument: &'a [Piece],
    /// Finds the first call that cannot be linearized. This is expensive, so it runs on demand.
    pub(super) failure_point: &'a dyn Fn() -> Option<FailurePoint>,
    /// Where a search of a general model ended.
    pub(super) dead_end: Option<DeadEnd>,
}

/// A call's metadata and its index in the history.
#[derive(Clone, Copy)]
struct IndexedCall {
    history_index: u32,
    call: CallMeta,
}

impl IndexedCall {
    /// Whether this call returned before `other` was invoked. Process order breaks timestamp ties.
    fn precedes(&self, other: &Self) -> bool {
        self.call.returned.is_some_and(|returned| {
            let earlier =
                self.call.process == other.call.process && self.history_index < other.history_index;
            returned < other.call.invoked || (earlier && returned == other.call.invoked)
        })
    }
}

/// A sentence that explains a violation, and the calls that it mentions.
struct Reasoning {
    anomaly: Option<Anomaly>,
    sentence: String,
    /// The call whose result the sentence disputes.
    subject: Option<IndexedCall>,
    mentioned: Vec<IndexedCall>,
}

/// The last write of a value.
enum LastWritten {
    /// The value is the initial one, and no call wrote it.
    Initially,
    /// The writer that returned last, and its return time.
    By(IndexedCall, u64),
}

impl Explainer<'_> {
    /// Explains the counterexample. `key` names the object if the history has several.
    pub(super) fn explain(&self, key: Option<String>, method: Method) -> LocatedVerdict {
        let mut sorted = Vec::with_capacity(self.counterexample.len());
        for index in self.counterexample {
            let IndexedCall { history_index: source, call } = self.call_at(*index);
            sorted.push((call.invoked, call.returned, source, *index));
        }
        sorted.sort_unstable();
        let mut counterexample: Vec<_> =
            sorted.iter().map(|(.., index)| self.call_at(*index)).collect();

        let direct = self.explain_directly(&counterexample);
        let mut needs_related = direct.is_none();
        let mut reasoning = direct
            .or_else(|| self.explain_failure_point(&counterexample))
            .or_else(|| self.explain_dead_end())
            .unwrap_or_else(|| self.explain_generically(&counterexample));
        if needs_related
            && let Some(read) = reasoning.subject
            && let Some(stale) = self.explain_old_version(read, &counterexample)
        {
            counterexample.clone_from(&stale.mentioned);
            reasoning = stale;
            needs_related = false;
        }
        let Reasoning { subject, anomaly, sentence, mentioned } = reasoning;
        if anomaly == Some(Anomaly::FutureRead) && counterexample.len() == 1 {
            // The write is not part of the shortest invalid prefix, but the user needs to see it.
            counterexample.clone_from(&mentioned);
        }
        let sentence = match anomaly {
            Some(anomaly) => anomaly.describe(key.as_deref(), &sentence),
            None => sentence,
        };

        // For a large counterexample, list only the calls that the sentence mentions.
        let listed = if counterexample.len() <= LISTED_MAX {
            self.add_writers(&mut counterexample);
            &counterexample
        } else {
            &mentioned
        };
        let mut operations: Vec<String> =
            listed.iter().map(|e| self.format_with_faults(*e)).collect();
        if needs_related {
            // Keep the latest calls, which are closest to the violation.
            let mut related = self.related_calls(&counterexample);
            let related = related.drain(related.len().saturating_sub(LISTED_MAX)..);
            operations.extend(
                related.map(|other| format!("related: {}", self.format_with_faults(other))),
            );
        }
        // A read of the missing key proves the violation, but the user also needs the delete.
        if anomaly == Some(Anomaly::DeletedValue)
            && !listed.iter().any(|call| self.is_delete(*call))
            && let Some(read) = mentioned.iter().find(|call| self.finds_missing(**call))
            && let Some(delete) = self.last_delete_before(*read)
        {
            operations.push(format!("related: {}", self.format_with_faults(delete)));
        }
        if counterexample.len() > listed.len() {
            operations.push(format!("and {} more", counterexample.len() - listed.len()));
        }

        let culprits = counterexample.iter().map(|entry| entry.history_index as usize).collect();
        let explanation = Explanation { key, sentence, operations, culprits };
        let subject = subject.or(counterexample.last().copied());
        let mut located = LocatedVerdict::from(Verdict::Violation { explanation, method });
        located.subject = subject.map(|call| call.history_index as usize);
        self.show_dead_end(&mut located);
        located
    }

    /// Looks for an explanation that depends only on the calls that it mentions.
    fn explain_directly(&self, counterexample: &[IndexedCall]) -> Option<Reasoning> {
        if let [first, rest @ ..] = self.argument {
            let anomaly = Anomaly::from_heading(first);
            let facts = if anomaly.is_some() { rest } else { self.argument };
            let sentence = facts.iter().map(|fragment| self.format_fragment(fragment)).collect();
            let subject = facts.iter().find_map(|fragment| match fragment {
                Piece::Subject(index) => Some(self.call_at(*index)),
                _ => None,
            });
            return Some(Reasoning {
                subject,
                anomaly,
                sentence,
                mentioned: self.select_for_argument(counterexample),
            });
        }
        // The counterexample is large if shrinking timed out, which leaves no time to compare all
        // pairs of calls. The violation is near the end, so look only there.
        let tail = &counterexample[counterexample.len().saturating_sub(SEARCHED_CALLS_MAX)..];
        let observers = || tail.iter().copied().filter(|entry| entry.call.returned.is_some());
        observers()
            .find_map(|entry| self.explain_unwritten(entry))
            .or_else(|| observers().rev().find_map(|entry| self.explain_stale_read(entry, tail)))
            .or_else(|| observers().find_map(|entry| self.explain_double_cas(entry, tail)))
            .or_else(|| {
                observers().rev().find_map(|entry| self.explain_read_after_cas(entry, tail))
            })
            .or_else(|| observers().rev().find_map(|entry| self.explain_reappearance(entry, tail)))
            .or_else(|| self.explain_conflicting_reads(tail))
    }

    /// Selects the calls to list with an algorithm's own explanation: those that it names, and the
    /// latest of the others.
    fn select_for_argument(&self, counterexample: &[IndexedCall]) -> Vec<IndexedCall> {
        let named: BTreeSet<u32> = (self.argument.iter())
            .filter_map(|fragment| match fragment {
                Piece::Subject(index) | Piece::Noun(index) => {
                    Some(self.call_at(*index).history_index)
                }
                Piece::Text(_) | Piece::Gap(..) => None,
            })
            .collect();
        let latest_from = counterexample.len().saturating_sub(LISTED_MAX);
        let selected = (counterexample.iter().enumerate()).filter(|(position, entry)| {
            *position >= latest_from || named.contains(&entry.history_index)
        });
        selected.map(|(_, entry)| *entry).collect()
    }

    fn call_at(&self, index: u32) -> IndexedCall {
        let history_index = self.object_calls[index as usize];
        IndexedCall { history_index, call: self.history.meta(history_index) }
    }

    fn format_fragment(&self, fragment: &Piece) -> String {
        match fragment {
            Piece::Text(text) => abbreviate(text.clone(), PHRASE_CHARS_MAX),
            Piece::Subject(index) => self.format_clause(self.call_at(*index)),
            Piece::Noun(index) => self.format_noun(self.call_at(*index)),
            Piece::Gap(first, second) => {
                let first = self.call_at(*first).call;
                let second = self.call_at(*second).call;
                self.format_gap(first.returned.unwrap_or(first.invoked), second.invoked)
            }
        }
    }

    /// Explains an observed value that was never written, or was written only afterwards.
    fn explain_unwritten(&self, observer: IndexedCall) -> Option<Reasoning> {
        let value = self.effect(observer).observes?;
        if value == self.history.initial_value() {
            return None;
        }

        let claim = self.format_clause(observer);
        let writers = self.writers(observer, value);
        let Some(writer) = writers.iter().copied().min_by_key(|w| w.call.invoked) else {
            let sentence = format!("{claim}, but {}", self.history.format_unwritten(value));
            let anomaly = Some(Anomaly::UnwrittenValue);
            return Some(Reasoning {
                subject: Some(observer),
                anomaly,
                sentence,
                mentioned: vec![observer],
            });
        };

        let returned = observer.call.returned?;
        if !writers.iter().all(|writer| observer.precedes(writer)) {
            return None;
        }

        let gap = self.format_gap(returned, writer.call.invoked);
        let qualifier = match writers.len() {
            1 => "",
            _ => ", the first write of that value,",
        };
        let first = self.format_noun(writer);
        let verb = self.operation_name(observer);
        let sentence =
            format!("{claim}, but {first}{qualifier} began {gap} after that {verb} had finished");
        let anomaly = Some(Anomaly::FutureRead);
        Some(Reasoning {
            subject: Some(observer),
            anomaly,
            sentence,
            mentioned: vec![observer, writer],
        })
    }

    /// Explains a stale read: an earlier call shows that the observed value had been overwritten.
    fn explain_stale_read(
        &self,
        observer: IndexedCall,
        counterexample: &[IndexedCall],
    ) -> Option<Reasoning> {
        let value = self.effect(observer).observes?;
        // A write that began after the observer had returned cannot be the source of its value.
        let (later_writers, writers): (Vec<_>, Vec<_>) =
            self.writers(observer, value).into_iter().partition(|writer| observer.precedes(writer));
        let last_written = self.last_written(&writers, value)?;

        let last = writers.iter().filter_map(|writer| writer.call.returned).max().unwrap_or(0);
        // The other call must follow every write of the value. Unless timestamps tie, comparing it
        // with the last return is enough.
        let follows_all_writers = |other: &IndexedCall| {
            last < other.call.invoked
                || self
                    .earliest_observed_write(*other)
                    .is_some_and(|source| last < source.call.invoked)
                || last == other.call.invoked && writers.iter().all(|writer| writer.precedes(other))
        };
        let witness = counterexample
            .iter()
            .copied()
            .filter(|other| {
                other.history_index != observer.history_index
                    && self.leaves_other_value(*other, value)
            })
            .filter(|other| other.precedes(&observer))
            .filter(follows_all_writers)
            // Prefer a write, which is easier to understand than a read, and then the latest call.
            .max_by_key(|other| (self.effect(*other).writes.is_some(), other.call.returned))?;

        let claim = self.format_clause(observer);
        let noun = self.format_noun(witness);
        let gap = self.format_gap(witness.call.returned?, observer.call.invoked);
        let verb = self.operation_name(observer);
        let finished = if self.operation_name(witness) == verb {
            format!("had finished {gap} before the {} began", self.describe(observer).noun)
        } else {
            format!("had finished {gap} before that {verb} began")
        };

        let (reason, mentioned) = match last_written {
            LastWritten::Initially => {
                let why = self.history.format_unwritten(value);
                let until = if later_writers.is_empty() { "" } else { " until later" };
                (format!("{noun} {finished}, and {why}{until}"), vec![witness, observer])
            }
            LastWritten::By(writer, written_at) => {
                let followed_by = |next: IndexedCall| {
                    let gap = self.format_gap(written_at, next.call.invoked);
                    let next = self.format_noun(next);
                    format!("{} was followed {gap} later by {next}", self.format_noun(writer))
                };
                // A witness that overlaps the write proves the order through the value that it saw.
                if written_at > witness.call.invoked
                    && let Some(source) = self.earliest_observed_write(witness)
                {
                    let reason = format!("{}, and {noun} {finished}", followed_by(source));
                    (reason, vec![writer, source, witness, observer])
                } else {
                    let reason = format!("{}, which {finished}", followed_by(witness));
                    (reason, vec![writer, witness, observer])
                }
            }
        };

        Some(Reasoning {
            subject: Some(observer),
            anomaly: Some(self.classify_stale(observer, witness)),
            sentence: format!("{claim}, but {reason}"),
            mentioned,
        })
    }

    /// Explains two compare-and-sets that both replaced a value that was written only once.
    fn explain_double_cas(
        &self,
        one: IndexedCall,
        counterexample: &[IndexedCall],
    ) -> Option<Reasoning> {
        let value = self.effect(one).observes?;
        let replaces = |entry: IndexedCall| {
            let Effect { observes, writes } = self.effect(entry);
            observes == Some(value) && writes.is_some_and(|written| written != value)
        };
        let other = counterexample.iter().copied().find(|other| {
            other.history_index != one.history_index
                && other.call.returned.is_some()
                && replaces(*other)
        })?;
        if !replaces(one) || self.write_count(value) != 1 {
            return None;
        }
        let subject = Some(one);
        let mentioned = vec![one, other];
        let one = self.format_clause(one);
        let other = self.format_clause(other);
        let value = self.format_value(value);
        let sentence = format!(
            "{one}, and {other}, but {value} was stored only once, so only one of them could \
             have replaced it"
        );
        Some(Reasoning { subject, anomaly: Some(Anomaly::LostUpdate), sentence, mentioned })
    }

    /// Explains a value that was written only once, and observed after a compare-and-set had
    /// replaced it.
    fn explain_read_after_cas(
        &self,
        observer: IndexedCall,
        counterexample: &[IndexedCall],
    ) -> Option<Reasoning> {
        let value = self.effect(observer).observes?;
        let replaces = |entry: &IndexedCall| {
            let Effect { observes, writes } = self.effect(*entry);
            observes == Some(value) && writes.is_some_and(|written| written != value)
        };
        let cas = counterexample
            .iter()
            .copied()
            .find(|entry| entry.precedes(&observer) && replaces(entry))?;
        if self.write_count(value) != 1 {
            return None;
        }

        let gap = self.format_gap(cas.call.returned?, observer.call.invoked);
        let anomaly = Some(self.classify_stale(observer, cas));
        let mentioned = vec![cas, observer];
        let claim = self.format_clause(observer);
        let verb = self.operation_name(observer);
        let cas = self.format_noun(cas);
        let value = self.format_value(value);
        let sentence = format!(
            "{claim}, but {cas} had finished {gap} before that {verb} began, and {value} was \
             never written again"
        );
        Some(Reasoning { subject: Some(observer), anomaly, sentence, mentioned })
    }

    /// Explains a value that was written only once, but observed both before and after another
    /// value.
    fn explain_reappearance(
        &self,
        last: IndexedCall,
        counterexample: &[IndexedCall],
    ) -> Option<Reasoning> {
        let value = self.effect(last).observes?;
        if self.write_count(value) != 1 {
            return None;
        }

        let observed = |entry: &IndexedCall| self.effect(*entry).observes == Some(value);
        let saw_before = |between: &IndexedCall| {
            counterexample.iter().copied().find(|first| first.precedes(between) && observed(first))
        };
        let (between, first) = counterexample
            .iter()
            .copied()
            .filter(|between| between.precedes(&last) && self.leaves_other_value(*between, value))
            .find_map(|between| Some((between, saw_before(&between)?)))?;

        let anomaly = Some(self.classify_stale(last, between));
        let subject = Some(last);
        let mentioned = vec![first, between, last];
        let last = self.format_clause(last);
        let between = self.format_noun(between);
        let first = self.format_noun(first);
        let value = self.format_value(value);
        let sentence = format!(
            "{last}, but {between} had already followed {first}: {value} reappeared after being \
             overwritten, although it was written only once"
        );
        Some(Reasoning { subject, anomaly, sentence, mentioned })
    }

    /// Explains two reads of different values, neither of which can have been written between them.
    fn explain_conflicting_reads(&self, counterexample: &[IndexedCall]) -> Option<Reasoning> {
        let mut reads = counterexample.iter().rev().filter_map(|entry| match self.effect(*entry) {
            Effect { observes: Some(value), writes: None } => Some((*entry, value)),
            _ => None,
        });
        let (second, second_value) = reads.next()?;
        let (first, first_value) = reads.find(|(_, value)| *value != second_value)?;

        let last_writer = |read, value| {
            let mut writers = self.writers(read, value);
            writers.retain(|writer| !(first.precedes(writer) && second.precedes(writer)));
            if !writers.iter().all(|writer| writer.precedes(&first) && writer.precedes(&second)) {
                return None;
            }
            writers.pop()
        };
        let one = last_writer(first, first_value)?;
        let other = last_writer(second, second_value)?;

        let sentence = format!(
            "{} and {}, but {} and {} had both finished before either read began",
            self.format_clause(first),
            self.format_clause(second),
            self.format_noun(one),
            self.format_noun(other)
        );
        let mentioned = vec![one, other, first, second];
        Some(Reasoning {
            subject: Some(first),
            anomaly: Some(Anomaly::ConflictingReads),
            sentence,
            mentioned,
        })
    }

    /// Names the anomaly in which `observer` saw an older value than `witness` did.
    ///
    /// One read cannot tell a lost write from a lagging replica. We call a write lost only if every
    /// later call sees the old value, and either that is the initial value or several processes
    /// see it.
    fn classify_stale(&self, observer: IndexedCall, witness: IndexedCall) -> Anomaly {
        let effect = self.effect(observer);
        if effect.writes.is_some() {
            return Anomaly::LostUpdate;
        }
        if self.shows_delete(witness) {
            return Anomaly::DeletedValue;
        }
        let later = || self.calls().filter(|other| !other.precedes(&observer));
        let is_lost = self.effect(witness).writes.is_some()
            && later().all(|other| self.effect(other) == effect)
            && (effect.observes == Some(self.history.initial_value())
                || later().any(|other| other.call.process != observer.call.process));
        if is_lost { Anomaly::LostWrite } else { Anomaly::StaleRead }
    }

    /// Whether the call is a delete, or a read that found the key missing after a delete began.
    fn shows_delete(&self, entry: IndexedCall) -> bool {
        self.is_delete(entry)
            || self.finds_missing(entry) && self.last_delete_before(entry).is_some()
    }

    fn is_delete(&self, entry: IndexedCall) -> bool {
        let access = self.history.value_access(entry.history_index);
        access.is_some_and(|access| access.kind == AccessKind::Delete)
    }

    /// Returns the last delete that began before `entry` returned.
    fn last_delete_before(&self, entry: IndexedCall) -> Option<IndexedCall> {
        self.calls().filter(|other| self.is_delete(*other) && !entry.precedes(other)).last()
    }

    /// Names the anomaly of a key-value store in which `stuck` cannot be linearized. If an earlier
    /// refusal is to blame, it is added to `sentence`.
    fn classify_key_value(
        &self,
        stuck: IndexedCall,
        counterexample: &[IndexedCall],
        sentence: &mut String,
    ) -> Option<Anomaly> {
        let access = self.history.value_access(stuck.history_index)?;
        if matches!(access.kind, AccessKind::Refusal { .. }) {
            return Some(Anomaly::FalseRefusal);
        }

        let others: Vec<_> = counterexample
            .iter()
            .filter(|other| other.history_index != stuck.history_index)
            .filter_map(|other| Some((*other, self.history.value_access(other.history_index)?)))
            .collect();
        // A concurrent update could have explained the refusal, until `stuck` ruled that out.
        if let Some((refusal, _)) =
            others.iter().rfind(|(_, other)| matches!(other.kind, AccessKind::Refusal { .. }))
        {
            *sentence += &format!(", given that {}", self.format_clause(*refusal));
            return Some(Anomaly::FalseRefusal);
        }

        if access.expected_version.is_some() {
            let has_rival = others
                .last()
                .is_some_and(|(_, other)| other.expected_version == access.expected_version);
            Some(if has_rival { Anomaly::LostUpdate } else { Anomaly::VersionMismatch })
        } else if self.finds_missing(stuck) && access.returned_version.unwrap_or(0) == 0 {
            Some(Anomaly::StaleRead)
        } else {
            access.returned_version.and(Some(Anomaly::VersionMismatch))
        }
    }

    fn finds_missing(&self, entry: IndexedCall) -> bool {
        self.effect(entry) == Effect { observes: Some(self.history.initial_value()), writes: None }
    }

    /// Explains a call whose result is impossible in every reachable state.
    fn explain_failure_point(&self, counterexample: &[IndexedCall]) -> Option<Reasoning> {
        // The model's own reason says more than a list of states.
        if self.dead_end.as_ref().is_some_and(|dead_end| dead_end.rejection.is_some()) {
            return None;
        }
        let FailurePoint { call, state_count: count, states, fitted_earlier } =
            (self.failure_point)()?;
        let call = self.call_at(call);
        // The call must be in the counterexample, or the sentence and the list would describe
        // different violations.
        let index =
            counterexample.iter().position(|entry| entry.history_index == call.history_index)?;

        let formatted: Vec<String> = states
            .iter()
            .map(|state| match state.char_indices().nth(STATE_CHARS_MAX) {
                Some((end, _)) => format!("{} ..", &state[..end]),
                None => state.clone(),
            })
            .collect();
        // A model may describe a state, as in "a string that no read saw".
        let noun = if formatted.first()?.starts_with("a ") { "" } else { "the state " };
        let states = match formatted.split_last()? {
            (only, []) => format!("{noun}{only}"),
            (last, others) if count == formatted.len() => {
                format!("{noun}{} or {last}", others.join(", "))
            }
            _ => format!(
                "one of {count} states that are incompatible with that result, such as {}",
                formatted.join(", ")
            ),
        };

        let earlier =
            if fitted_earlier { "; ordering it earlier contradicts another result" } else { "" };
        let claim = self.format_clause(call);
        let mut sentence = format!(
            "{claim}, but by the time it returned, the other operations can only have led to \
             {states}{earlier}"
        );

        let mentioned = counterexample[(index + 1).saturating_sub(LISTED_MAX)..=index].to_vec();
        Some(Reasoning {
            subject: Some(call),
            anomaly: self.classify_key_value(call, counterexample, &mut sentence),
            sentence,
            mentioned,
        })
    }

    /// The fallback explanation, which only states that the calls cannot be linearized.
    fn explain_generically(&self, counterexample: &[IndexedCall]) -> Reasoning {
        let count = counterexample.len();
        let object = self.history.name();
        let others = match self.related_calls(counterexample).len() {
            0 => String::new(),
            1 => ", regardless of the outcome of the related operation".to_owned(),
            more => format!(", regardless of the outcomes of the {more} related operations"),
        };
        let subject = match count {
            1 => "this operation is not".to_owned(),
            _ => format!("no order of these {count} operations is"),
        };
        let claim = format!("{subject} valid for the {object} model{others}");

        let completed =
            counterexample.iter().copied().filter(|entry| entry.call.returned.is_some());
        let last = completed.max_by_key(|entry| entry.call.returned);
        let mut sentence = match last {
            // These calls conflict only together with the earlier calls on their key.
            Some(last)
                if self.history.effect(last.history_index).is_none()
                    && self.history.value_access(last.history_index).is_some() =>
            {
                format!(
                    "{}, but no order of the operations up to then explains all their results",
                    self.format_clause(last)
                )
            }
            Some(last) => format!("{claim}; last operation: {}", self.format_clause(last)),
            None => claim,
        };

        Reasoning {
            subject: last,
            anomaly: last
                .and_then(|last| self.classify_key_value(last, counterexample, &mut sentence)),
            sentence,
            mentioned: counterexample[counterexample.len().saturating_sub(LISTED_MAX)..].to_vec(),
        }
    }

    /// Returns the mutating calls outside the counterexample that were invoked before it ends. The
    /// violation holds regardless of when, or whether, they took effect.
    fn related_calls(&self, counterexample: &[IndexedCall]) -> Vec<IndexedCall> {
        let end =
            counterexample.iter().filter_map(|entry| entry.call.returned).max().unwrap_or(u64::MAX);
        let needed: BTreeSet<u32> =
            counterexample.iter().map(|entry| entry.history_index).collect();
        self.calls()
            .filter(|entry| {
                let in_core = needed.contains(&entry.history_index);
                !in_core && !self.history.is_read(entry.history_index) && entry.call.invoked <= end
            })
            .collect()
    }

    fn effect(&self, entry: IndexedCall) -> Effect {
        let nothing = Effect { observes: None, writes: None };
        let call = entry.history_index;
        self.history
            .effect(call)
            .or_else(|| Some(self.history.value_access(call)?.effect))
            .unwrap_or(nothing)
    }

    fn format_value(&self, value: Datum) -> String {
        self.history.format_value(value)
    }

    /// Whether the call leaves the register with a value other than `value`.
    fn leaves_other_value(&self, entry: IndexedCall, value: Datum) -> bool {
        let Effect { observes, writes } = self.effect(entry);
        writes.or(observes).is_some_and(|current| current != value)
    }

    fn calls(&self) -> impl Iterator<Item = IndexedCall> {
        (0..to_u32(self.object_calls.len())).map(|index| self.call_at(index))
    }

    /// Returns the object's calls that write `value`, excluding `reader`.
    fn writers(&self, reader: IndexedCall, value: Datum) -> Vec<IndexedCall> {
        self.calls()
            .filter(|entry| {
                entry.history_index != reader.history_index
                    && self.effect(*entry).writes == Some(value)
            })
            .collect()
    }

    /// If `witness` is a read, returns the earliest write of the value that it saw. The read must
    /// have taken effect after that write was invoked.
    fn earliest_observed_write(&self, witness: IndexedCall) -> Option<IndexedCall> {
        let Effect { observes, writes } = self.effect(witness);
        let seen = observes.filter(|seen| *seen != self.history.initial_value());
        let writers = self.writers(witness, seen.filter(|_| writes.is_none())?);
        writers.into_iter().min_by_key(|writer| writer.call.invoked)
    }

    /// Returns the last write of `value`. Returns `None` if the register never held the value, or
    /// if a writer crashed and so could take effect at any time.
    fn last_written(&self, writers: &[IndexedCall], value: Datum) -> Option<LastWritten> {
        let writers: Option<Vec<_>> =
            writers.iter().map(|writer| Some((*writer, writer.call.returned?))).collect();
        match writers?.into_iter().max_by_key(|(_, returned)| *returned) {
            Some((writer, returned)) => Some(LastWritten::By(writer, returned)),
            None if value == self.history.initial_value() => Some(LastWritten::Initially),
            None => None,
        }
    }

    /// Counts the writes of `value`. Being the initial value counts as one write.
    fn write_count(&self, value: Datum) -> usize {
        let initially = usize::from(value == self.history.initial_value());
        initially + self.calls().filter(|e| self.effect(*e).writes == Some(value)).count()
    }

    /// Formats a call as a clause: "process 4 read 17 (node 2, 12.204 s to 12.206 s)".
    fn format_clause(&self, entry: IndexedCall) -> String {
        self.context.format_clause(self.history, entry.history_index)
    }

    /// Like [`format_clause`](Self::format_clause), but appends the faults that were active during
    /// the call.
    fn format_with_faults(&self, entry: IndexedCall) -> String {
        let CallMeta { invoked, returned, .. } = entry.call;
        let end = returned.unwrap_or(u64::MAX);
        let active = self
            .context
            .faults
            .iter()
            .filter(|fault| fault.from <= end && fault.to.is_none_or(|to| invoked <= to));
        let mut names: Vec<&str> = active.map(|fault| fault.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        let subject = self.format_clause(entry);
        if names.is_empty() { subject } else { format!("{subject}, during {}", names.join(", ")) }
    }

    /// Formats a call as a noun phrase: "process 2's write of 18".
    fn format_noun(&self, entry: IndexedCall) -> String {
        format!("process {}'s {}", entry.call.process, self.describe(entry).noun)
    }

    fn describe(&self, entry: IndexedCall) -> Words {
        self.history.describe(entry.history_index)
    }

    /// Returns the name of the operation, such as "read", "write" or "cas".
    fn operation_name(&self, entry: IndexedCall) -> String {
        let noun = self.describe(entry).noun;
        noun.split(' ').next().unwrap_or("operation").to_owned()
    }

    fn format_gap(&self, from: u64, to: u64) -> String {
        gap(self.context.clock, from, to)
    }
}
