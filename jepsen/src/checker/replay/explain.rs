//! Formats a [`LogOrderError`] as an [`Explanation`] with the operations and times that demonstrate
//! it.
//!
//! For example: "process 4 read Balance(7) -> 10 (node 2, 42 ms to 44 ms), but process 2's Deposit
//! { .. }, which changed the result to 15, had finished 12 ms before that read began".
//!
//! Requests and results are printed with `Debug` and truncated to [`VALUE_CHARS_MAX`] characters.

use std::fmt::Debug;

use sixbells::StateMachine;
use sixbells_checker::time_format::{format_time, gap};

use super::{
    Act, Typed,
    log_order::{LogOrderError, UnplacedRead},
};
use crate::{checker::Explanation, history::Clock};

/// The size above which a counterexample is not listed in full.
const LISTED_MAX: usize = 20;

/// The maximum number of characters printed for a request or a result.
const VALUE_CHARS_MAX: usize = 160;

/// The number of characters of context printed before the first difference between two results.
const CONTEXT_CHARS: usize = 24;

/// Builds explanations for one history.
pub(super) struct Explainer<'a, S: StateMachine> {
    pub(super) operations: &'a [Typed<S>],
    pub(super) clock: Clock,
}

impl<S: StateMachine> Explainer<'_, S> {
    /// Explains why the log order is not a linearization.
    pub(super) fn explain_log_order(&self, error: &LogOrderError) -> Explanation {
        let operations = self.describe_operations(&error.involved_operations());
        Explanation { sentence: self.summary(error), operations, ..Explanation::default() }
    }

    /// Explains why no linearization exists. `core` is the counterexample from the search, and the
    /// error in the log order provides the summary.
    pub(super) fn explain_violation(&self, error: &LogOrderError, core: &[usize]) -> Explanation {
        let sentence = format!(
            "{}; no other order of the operations explains the history either",
            self.summary(error)
        );
        let involved = error.involved_operations();
        let mut listed = core.to_vec();
        if core.len() > LISTED_MAX {
            listed.retain(|index| involved.contains(index));
        }
        let omitted = core.len() - listed.len();
        listed.extend(involved.iter().filter(|index| !core.contains(index)));
        let mut operations = self.describe_operations(&listed);
        if omitted > 0 {
            operations.push(format!("and {omitted} more"));
        }
        Explanation { sentence, operations, ..Explanation::default() }
    }

    fn summary(&self, error: &LogOrderError) -> String {
        let (index, expected) = match error {
            LogOrderError::WrongResponse { write, expected } => (*write, expected),
            LogOrderError::Unplaced(UnplacedRead { read, expected, .. }) => (*read, expected),
            _ => return self.describe_error(error),
        };
        let actual = match &self.operations[index].act {
            Act::Write { response, .. } => response.as_ref().map(|it| format!("{it:?}")),
            Act::Read { answer, .. } => answer.as_ref().map(|it| format!("{it:?}")),
        };
        let apart = actual.and_then(|actual| first_difference(&actual, expected));
        self.describe_error(error) + &apart.unwrap_or_default()
    }

    fn describe_error(&self, error: &LogOrderError) -> String {
        match error {
            LogOrderError::UnknownWrite { number } => {
                format!(
                    "the log contains operation {number}, which no client submitted as a write, \
                     or which definitely failed"
                )
            }
            LogOrderError::DuplicateWrite { write } => {
                format!("{}, but the command was applied twice", self.describe_operation(*write))
            }
            LogOrderError::MissingWrite { write } => {
                format!("{}, but the command was never applied", self.describe_operation(*write))
            }
            LogOrderError::Reversed { write, finished } => {
                let finished = self.finished_before(*finished, *write, "");
                format!(
                    "{}, which comes first in the log, although {finished}",
                    self.describe_operation(*write)
                )
            }
            LogOrderError::WrongResponse { write, expected } => {
                let expected = truncate(expected);
                format!(
                    "{}, but replaying the log gives {expected}",
                    self.describe_operation(*write)
                )
            }
            LogOrderError::Unplaced(unplaced) => self.describe_unplaced(unplaced),
            LogOrderError::Exhausted(why) => why.to_string(),
        }
    }

    fn describe_unplaced(&self, unplaced: &UnplacedRead) -> String {
        let UnplacedRead { read, expected, stale, early } = unplaced;
        let description = self.describe_operation(*read);
        let expected = truncate(expected);
        match (*stale, *early) {
            (Some((replaced, evidence)), _) if replaced == evidence => {
                let by = format!(", which changed the result to {expected},");
                format!("{description}, but {}", self.finished_before(evidence, *read, &by))
            }
            (Some((replaced, evidence)), _) => {
                let overwriter = self.short_description(replaced);
                let finished = self.finished_before(evidence, *read, "");
                let how = if self.operations[evidence].is_write() {
                    "and comes after that change in the log"
                } else {
                    "and had already observed a newer state"
                };
                format!(
                    "{description}, but that result is stale: {overwriter} changed it, and {finished} {how}; \
                     expected {expected}"
                )
            }
            (None, Some((first, bound))) => {
                let first = self.short_description(first);
                let began = self.started_after(bound, *read);
                let how = if early.is_some_and(|(first, bound)| first == bound) {
                    format!("{first}, the first write to produce that result, {began}")
                } else {
                    format!(
                        "{first}, the first write to produce that result, comes later in the \
                         log than {}, which {began}",
                        self.short_description(bound)
                    )
                };
                format!("{description}, but {how}; expected {expected}")
            }
            (None, None) => {
                format!(
                    "{description}, but no prefix of the log produces that result; expected {expected}"
                )
            }
        }
    }

    /// Formats, for example, "process 2's Deposit(10) had finished 12 ms before that read began".
    fn finished_before(&self, earlier: usize, later: usize, aside: &str) -> String {
        let returned = self.operations[earlier].returned.unwrap_or(0);
        let gap = gap(self.clock, returned, self.operations[later].invoked);
        let noun = self.short_description(earlier);
        let kind = self.kind(later);
        format!("{noun}{aside} had finished {gap} before that {kind} began")
    }

    /// Formats, for example, "began 12 ms after that read had finished".
    fn started_after(&self, later: usize, earlier: usize) -> String {
        let returned = self.operations[earlier].returned.unwrap_or(0);
        let gap = gap(self.clock, returned, self.operations[later].invoked);
        format!("began {gap} after that {} had finished", self.kind(earlier))
    }

    fn describe_operations(&self, indexes: &[usize]) -> Vec<String> {
        let mut indexes = indexes.to_vec();
        indexes.sort_by_key(|&index| (self.operations[index].invoked, index));
        indexes.into_iter().map(|index| self.describe_operation(index)).collect()
    }

    /// Formats, for example, "process 4 read Balance(7) -> 10 (node 2, 12.204 s to 12.206 s)".
    fn describe_operation(&self, index: usize) -> String {
        let Typed { process, node, invoked, returned, act, .. } = &self.operations[index];
        let node = node.as_ref().map_or(String::new(), |node| format!("node {node}, "));
        let from = format_time(self.clock, *invoked);
        let (completed, interval) = match returned {
            Some(returned) => (true, format!("{from} to {}", format_time(self.clock, *returned))),
            None => (false, format!("invoked at {from}, outcome unknown")),
        };
        let action = match act {
            Act::Write { command, response } => {
                format!(
                    "executed {}{}",
                    debug_truncated(command),
                    format_result(response.as_ref(), completed)
                )
            }
            Act::Read { query, answer } => {
                format!(
                    "read {}{}",
                    debug_truncated(query),
                    format_result(answer.as_ref(), completed)
                )
            }
        };
        format!("process {process} {action} ({node}{interval})")
    }

    /// Formats, for example, "process 2's Deposit(10)".
    fn short_description(&self, index: usize) -> String {
        let Typed { process, act, .. } = &self.operations[index];
        match act {
            Act::Write { command, .. } => {
                format!("process {process}'s {}", debug_truncated(command))
            }
            Act::Read { query, answer } => {
                format!(
                    "process {process}'s read of {}{}",
                    debug_truncated(query),
                    format_result(answer.as_ref(), true)
                )
            }
        }
    }

    fn kind(&self, index: usize) -> &'static str {
        if self.operations[index].is_write() { "write" } else { "read" }
    }
}

fn format_result(value: Option<&impl Debug>, completed: bool) -> String {
    value
        .filter(|_| completed)
        .map_or(String::new(), |value| format!(" -> {}", debug_truncated(value)))
}

/// Formats `value` with `Debug`, truncated to `VALUE_CHARS_MAX` characters.
pub fn debug_truncated(value: &impl Debug) -> String {
    truncate(&format!("{value:?}"))
}

/// Describes the first difference between two results if truncation would hide it.
fn first_difference(actual: &str, expected: &str) -> Option<String> {
    let common_len =
        actual.chars().zip(expected.chars()).take_while(|(one, other)| one == other).count();
    let start = common_len
        .checked_sub(CONTEXT_CHARS)
        .filter(|_| common_len >= VALUE_CHARS_MAX && actual != expected)?;
    let excerpt = |text: &str| truncate(&text.chars().skip(start).collect::<String>());
    Some(format!("; first difference: `..{}` versus `..{}`", excerpt(actual), excerpt(expected)))
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}..", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two results that differ only after the truncation point must not look identical.
    #[test]
    fn shows_difference_hidden_by_truncation() {
        let state = |last: u8| format!("{:?}, last: {last}", vec![7; 100]);
        let apart = |one, other| first_difference(&state(one), &state(other));
        let shown = apart(1, 2).unwrap();
        assert!(shown.contains("last: 1`") && shown.contains("last: 2`"), "{shown}");
        assert_eq!(apart(1, 1), None);
        assert_eq!(
            super::first_difference("short", "shore"),
            None,
            "the difference is already visible"
        );
    }
}
