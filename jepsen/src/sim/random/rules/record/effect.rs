//! Classifies what a call did, so that the recorder can tell a new case from a repetition.

use std::collections::BTreeSet;

use sixbells::{StateMachine, schema::Schema};

use crate::sim::random::{
    outcome::is_refusal,
    rules::tree::{Difference, Tree},
    values::Name,
};

/// How many words of a response, and how many levels of the state, tell outcomes apart.
const DETAIL_MAX: usize = 4;

pub(super) struct Effect {
    /// The method, the variants in its response, and which fields were added, removed, raised or
    /// lowered. Calls with the same outcome have probably taken the same branches.
    pub(super) outcome: String,
    /// The rough sizes of the counters and collections that have changed.
    pub(super) sizes: Vec<String>,
    /// The fields that have changed, as far as their paths contain no keys or indexes.
    pub(super) fields: BTreeSet<String>,
    pub(super) has_changed: bool,
}

/// The names of a state's fields and variants. Any other string in it is data.
pub(super) struct Vocabulary(BTreeSet<String>);

impl Vocabulary {
    pub(super) fn of<S: StateMachine>() -> Self {
        let mut names = Schema::of::<S>().member_names();
        // A single letter is more likely an invented string.
        names.retain(|name| name.len() > 1);
        Self(names)
    }

    pub(super) fn classify(
        &self,
        method: Name,
        response: Option<&impl std::fmt::Debug>,
        differences: &[Difference<'_>],
        state: &Tree,
    ) -> Effect {
        let mut changes = BTreeSet::new();
        let mut sizes = Vec::new();
        let mut fields = BTreeSet::new();
        for difference in differences.iter().filter(|difference| !difference.is_reordering()) {
            let keys = difference.path.iter().take(DETAIL_MAX).map(|key| self.label(key));
            let place = keys.collect::<Vec<_>>().join(".");
            changes.insert(format!("{place} {}", self.direction(difference)));
            fields.extend(place.split(".*").next().map(str::to_owned));
            if let Some(size) = size_after(difference, state) {
                sizes.push(format!("{method} {place} {}", magnitude(size)));
            }
        }

        let words = response.map(response_words).unwrap_or_default();
        let outcome = format!("{method} {words} {changes:?}");
        Effect { outcome, sizes, fields, has_changed: !differences.is_empty() }
    }

    fn direction(&self, difference: &Difference<'_>) -> String {
        match (difference.old, difference.new) {
            (_, None) => "removed".into(),
            (None, Some(new)) => format!("added {}", self.labels(new)),
            (Some(Tree::Int(old)), Some(Tree::Int(new))) if new > old => "raised".into(),
            (Some(Tree::Int(_)), Some(Tree::Int(_))) => "lowered".into(),
            (Some(Tree::List(old)), Some(Tree::List(new))) if new.len() > old.len() => {
                "added".into()
            }
            (Some(Tree::List(_)), Some(Tree::List(_))) => "removed".into(),
            (Some(old), Some(new)) => format!("{} to {}", self.label(old), self.label(new)),
        }
    }

    /// Returns the label of a new row, or those of its fields, such as its initial status.
    fn labels(&self, row: &Tree) -> String {
        let Tree::Map(fields) = row else { return self.label(row).to_owned() };
        let labels = fields.values().map(|value| self.label(value));
        labels.filter(|label| *label != "*").take(DETAIL_MAX).collect()
    }

    /// Keeps what code is likely to branch on, and reduces other data to `*`.
    fn label<'a>(&self, tree: &'a Tree) -> &'a str {
        match tree {
            Tree::Text(name) if self.0.contains(name) => name,
            Tree::Nil => "None",
            Tree::Bool(true) => "true",
            Tree::Bool(false) => "false",
            _ => "*",
        }
    }
}

/// Returns the variants in a response, and the start of the message if it is a refusal.
fn response_words(response: &impl std::fmt::Debug) -> String {
    let text = format!("{response:?}");
    let unquoted: String = text.split('"').step_by(2).collect();
    let mut words: Vec<_> = unquoted
        .split(|letter: char| !letter.is_alphabetic())
        .filter(|word| word.starts_with(char::is_uppercase) || matches!(*word, "true" | "false"))
        .take(DETAIL_MAX)
        .collect();

    // Only the start, because a message often ends with an argument.
    let message = text.split('"').nth(1).unwrap_or_default();
    if is_refusal(response) && message.contains(' ') {
        words.extend(
            message.split(' ').take(2).filter(|word| word.chars().all(char::is_alphabetic)),
        );
    }
    words.join(" ")
}

/// Returns the new value of a counter, or the new length of a collection.
fn size_after(difference: &Difference<'_>, state: &Tree) -> Option<i128> {
    let part = match (difference.old, difference.new) {
        (Some(_), Some(new)) => new,
        _ => state.get(difference.path.split_last()?.1)?,
    };
    match part {
        Tree::Int(number) => Some(*number),
        Tree::List(items) => items.len().try_into().ok(),
        Tree::Map(entries) => entries.len().try_into().ok(),
        _ => None,
    }
}

/// Keeps small numbers exact, because most limits on a count are small.
fn magnitude(number: i128) -> i128 {
    match number {
        -1..=12 => number,
        _ => number.signum() * (12 + i128::from(number.unsigned_abs().ilog2().min(20))),
    }
}
