//! The model of a set.
//!
//! The operations are:
//!
//! - `add` (`insert`) and `remove` (`delete`, `del`), which succeed even if they change nothing.
//! - `contains` (`contains?`, `member`, `has`), which returns a boolean or `[element boolean]`.
//! - `read` (`r`, `read-all`, `final-read`), which returns a vector, list or set of all elements.
//!
//! Without full reads, the elements are independent, and each is checked as a boolean register.
//! With full reads, the set is one object. If it only grows and its elements are unique,
//! [`grow_only`] checks it in near-linear time, regardless of concurrency.
//!
//! Read results are sorted but not deduplicated, because returning an element twice is a violation.

mod grow_only;
mod persistent;

use std::sync::Arc;

use super::{Action, Effect, HistoryModel, Model, Read, Words};
use crate::datum::{Datum, Dictionary};
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};

pub use persistent::Elements;

/// Larger reads are shown only as their size.
const SHOWN_MAX: usize = 8;

/// The register values of an element that is checked independently.
const ABSENT: i32 = 0;
const PRESENT: i32 = 1;

/// A set, initially empty.
#[derive(Clone, Debug)]
pub struct Set {
    has_full_reads: bool,
    dictionary: Dictionary,
}

/// An operation on a [`Set`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SetInput {
    /// Adds an element.
    Add(Datum),
    /// Removes an element.
    Remove(Datum),
    /// Tests whether an element is present.
    Contains(Datum),
    /// Reads all elements.
    Read,
}

impl SetInput {
    fn element(&self) -> Option<Datum> {
        match self {
            SetInput::Add(element) | SetInput::Remove(element) | SetInput::Contains(element) => {
                Some(*element)
            }
            SetInput::Read => None,
        }
    }
}

/// The result of a query on a [`Set`]. Adds and removes have no output.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SetOutput {
    /// Whether the element was present.
    Held(bool),
    /// All elements, ascending.
    All(Arc<[Datum]>),
}

impl SetOutput {
    /// Creates the result of a full read. The elements may be in any order.
    pub fn all(elements: impl IntoIterator<Item = Datum>) -> Self {
        let mut sorted: Vec<Datum> = elements.into_iter().collect();
        sorted.sort_unstable();
        SetOutput::All(sorted.into())
    }
}

impl Set {
    /// Creates a set that supports full reads, and is therefore checked as one object.
    pub fn whole() -> Self {
        Self { has_full_reads: true, dictionary: Dictionary::default() }
    }

    /// Creates a set whose elements are checked independently. Falls back to [`whole`](Self::whole)
    /// if a parsed history contains a full read.
    pub fn by_element() -> Self {
        Self { has_full_reads: false, ..Self::whole() }
    }

    fn format_element(&self, element: Datum) -> String {
        self.dictionary.value(element).to_string()
    }

    fn format_set(&self, elements: &[Datum]) -> String {
        if elements.len() > SHOWN_MAX {
            return format!("{} elements", elements.len());
        }
        let shown: Vec<String> =
            elements.iter().map(|element| self.format_element(*element)).collect();
        format!("#{{{}}}", shown.join(" "))
    }

    fn parse_element(&mut self, action: &Action<'_>) -> Result<Datum, String> {
        Ok(self.dictionary.datum(action.argument()?.untagged()))
    }

    /// Parses a membership test. Its argument is the element, optionally with a placeholder for the
    /// result: `7` or `[7 nil]`.
    fn parse_contains(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let element = match action.input.as_pair() {
            Some((element, Value::Nil | Value::Bool(_))) => element.untagged(),
            _ => action.input.untagged(),
        };
        let result = match (action.outcome, action.value.as_pair()) {
            (Outcome::Ok, None) => Some(action.value.untagged()),
            (Outcome::Ok, Some((same, result))) if same.untagged() == element => Some(result),
            (Outcome::Ok, Some((other, _))) => {
                return Err(format!(
                    "the invocation has element {element}, but its completion has {other}"
                ));
            }
            (Outcome::Fail | Outcome::Info, _) => None,
        };
        let output = match result {
            None => None,
            Some(Value::Bool(present)) => Some(SetOutput::Held(*present)),
            Some(other) => {
                return Err(format!("{} must return true or false, not {other}", action.f));
            }
        };
        Ok((SetInput::Contains(self.dictionary.datum(element)), output))
    }
}

/// Whether `query` may return `output` in `state`.
fn allows(state: &Elements, query: &SetInput, output: Option<&SetOutput>) -> bool {
    match (query, output) {
        (_, None) => true,
        (SetInput::Contains(element), Some(SetOutput::Held(held))) => {
            state.contains(*element) == *held
        }
        (SetInput::Read, Some(SetOutput::All(elements))) => state.equals_sorted(elements),
        // The output belongs to a different kind of query.
        (_, Some(_)) => false,
    }
}

impl Model for Set {
    type Input = SetInput;
    type Output = SetOutput;
    type State = Elements;
    /// The element, if elements are checked independently.
    type Key = Option<Datum>;

    fn name(&self) -> &'static str {
        "set"
    }

    fn initial(&self) -> Elements {
        Elements::default()
    }

    fn step(
        &self,
        state: &Elements,
        input: &SetInput,
        output: Option<&SetOutput>,
    ) -> Option<Elements> {
        if self.read_only(input) {
            return allows(state, input, output).then(|| state.clone());
        }
        self.step_owned(state.clone(), input, output)
    }

    fn step_owned(
        &self,
        mut state: Elements,
        input: &SetInput,
        output: Option<&SetOutput>,
    ) -> Option<Elements> {
        match input {
            SetInput::Add(element) => state.insert(*element),
            SetInput::Remove(element) => state.remove(*element),
            SetInput::Contains(_) | SetInput::Read => {
                return allows(&state, input, output).then_some(state);
            }
        }
        Some(state)
    }

    fn key(&self, input: &SetInput) -> Option<Datum> {
        input.element().filter(|_| !self.has_full_reads)
    }

    fn key_words(&self, key: &Option<Datum>) -> Option<String> {
        key.map(|element| self.format_element(element))
    }

    fn read_only(&self, input: &SetInput) -> bool {
        matches!(input, SetInput::Contains(_) | SetInput::Read)
    }

    fn effect(&self, input: &SetInput, output: Option<&SetOutput>) -> Option<Effect> {
        if self.has_full_reads {
            return None;
        }
        let encode = |present: bool| Datum::from(if present { PRESENT } else { ABSENT });
        let effect = match (input, output) {
            (SetInput::Add(_), _) => Effect { observes: None, writes: Some(encode(true)) },
            (SetInput::Remove(_), _) => Effect { observes: None, writes: Some(encode(false)) },
            (_, Some(SetOutput::Held(held))) => {
                Effect { observes: Some(encode(*held)), writes: None }
            }
            _ => Effect { observes: None, writes: None },
        };
        Some(effect)
    }

    fn initial_value(&self) -> Datum {
        Datum::from(ABSENT)
    }

    fn value_words(&self, value: Datum) -> String {
        if value == Datum::from(PRESENT) { "it" } else { "its absence" }.to_owned()
    }

    fn unwritten_words(&self, value: Datum) -> String {
        let verb = if value == Datum::from(PRESENT) { "added" } else { "removed" };
        format!("no process had {verb} it")
    }

    fn decide(&self, object: &Object<'_, SetInput, SetOutput>) -> Option<Decision> {
        grow_only::decide(object, &|element| self.format_element(element))
    }

    fn state_bytes(&self, state: &Elements) -> usize {
        size_of::<Elements>() + state.len() * size_of::<Datum>()
    }

    fn state_words(&self, state: &Elements) -> String {
        if state.len() > SHOWN_MAX {
            return format!("a set of {} elements", state.len());
        }
        self.format_set(&state.iter().collect::<Vec<_>>())
    }

    fn words(&self, input: &SetInput, output: Option<&SetOutput>) -> Words {
        let describe = |verb: &str, noun: &str, element: &Datum| {
            let element = self.format_element(*element);
            (format!("{verb} {element}"), format!("{noun} {element}"))
        };
        let (verb, noun) = match (input, output) {
            (SetInput::Add(element), _) => describe("added", "add of", element),
            (SetInput::Remove(element), _) => describe("removed", "remove of", element),
            (SetInput::Contains(element), Some(SetOutput::Held(true))) => {
                describe("found", "find of", element)
            }
            (SetInput::Contains(element), Some(SetOutput::Held(false))) => {
                describe("did not find", "search for", element)
            }
            (SetInput::Contains(element), _) => describe("looked for", "search for", element),
            (SetInput::Read, Some(SetOutput::All(elements))) => {
                let all = self.format_set(elements);
                (format!("read {all}"), format!("read of {all}"))
            }
            (SetInput::Read, _) => ("read something".to_owned(), "read".to_owned()),
        };
        Words { verb, noun }
    }
}

impl HistoryModel for Set {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match action.f {
            "add" | "insert" => Ok((SetInput::Add(self.parse_element(action)?), None)),
            "remove" | "delete" | "del" => {
                Ok((SetInput::Remove(self.parse_element(action)?), None))
            }
            "contains" | "contains?" | "member" | "has" => self.parse_contains(action),
            "read" | "r" | "read-all" | "final-read" => {
                self.has_full_reads = true;
                if action.outcome != Outcome::Ok {
                    return Ok((SetInput::Read, None));
                }
                let Some(items) = action.value.items() else {
                    let value = action.value;
                    return Err(format!("a set read must return a collection, not {value}"));
                };
                let elements = items.into_iter().map(|item| self.dictionary.datum(item.untagged()));
                Ok((SetInput::Read, Some(SetOutput::all(elements))))
            }
            other => Err(format!("the model `set` has no operation `{other}`")),
        }
    }
}
