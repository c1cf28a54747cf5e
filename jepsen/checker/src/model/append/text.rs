//! The model of a string with get, put and append.
//!
//! This is one key of the store in MIT's course 6.5840 and in Porcupine's examples. The operations
//! are `put` (`write`) and `append` with a string, and `get` (`read`). A key that was never written
//! reads as `""` or nil, and `delete` is a put of `""`. If each read can be split into writes in
//! only one way, [`runs`] checks the history in near-linear time.
//!
//! The state is that of an [`AppendList`], so the model must parse every read before its first
//! step.

use super::{AppendAction, AppendInput, AppendList, Prefix, runs};
use crate::datum::Datum;
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};
use crate::model::{Action, HistoryModel, Model, Read, Words};

/// A string with get, put and append, initially empty.
#[derive(Clone, Debug)]
pub struct Text {
    pub(super) list: AppendList,
}

/// An operation on a [`Text`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextInput {
    /// Reads the string.
    Get,
    /// Replaces the string.
    Put(Datum),
    /// Appends to the string.
    Append(Datum),
}

impl Text {
    /// Creates the model.
    pub fn new() -> Self {
        Self { list: AppendList::text() }
    }

    fn parse_string(&mut self, action: &Action<'_>) -> Result<Datum, String> {
        match action.argument()?.untagged() {
            string @ Value::Text(_) => Ok(self.list.element(string)),
            other => Err(format!(
                "in a history with `append`, `kv` values must be strings, not {other}; for \
                 lists, use `--model append --keyed`"
            )),
        }
    }
}

impl Default for Text {
    fn default() -> Self {
        Self::new()
    }
}

/// Converts an input into a list operation. A put becomes an append, which the caller applies to
/// the empty string.
fn to_list_input(input: TextInput) -> AppendInput {
    let action = match input {
        TextInput::Get => AppendAction::Read,
        TextInput::Put(string) | TextInput::Append(string) => AppendAction::Append(string),
    };
    AppendInput { key: Datum::NIL, action }
}

impl Model for Text {
    type Input = TextInput;
    /// The result of a read.
    type Output = Prefix;
    /// The string, or `None` if it is not a prefix of any read's result.
    type State = Option<Prefix>;
    type Key = ();

    fn name(&self) -> &'static str {
        "text"
    }

    fn initial(&self) -> Option<Prefix> {
        self.list.initial()
    }

    fn step(
        &self,
        state: &Option<Prefix>,
        input: &TextInput,
        output: Option<&Prefix>,
    ) -> Option<Option<Prefix>> {
        let state = if matches!(input, TextInput::Put(_)) { self.initial() } else { *state };
        self.list.step(&state, &to_list_input(*input), output)
    }

    fn key(&self, _input: &TextInput) {}

    fn read_only(&self, input: &TextInput) -> bool {
        *input == TextInput::Get
    }

    fn decide(&self, object: &Object<'_, TextInput, Prefix>) -> Option<Decision> {
        runs::decide(object, &self.list)
    }

    fn state_words(&self, state: &Option<Prefix>) -> String {
        self.list.state_words(state)
    }

    fn words(&self, input: &TextInput, output: Option<&Prefix>) -> Words {
        let TextInput::Put(string) = input else {
            return self.list.words(&to_list_input(*input), output);
        };
        let string = self.list.format_element(*string);
        Words { verb: format!("put {string}"), noun: format!("put of {string}") }
    }
}

impl HistoryModel for Text {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match action.f {
            "put" | "write" | "w" => Ok((TextInput::Put(self.parse_string(action)?), None)),
            "append" => Ok((TextInput::Append(self.parse_string(action)?), None)),
            "get" | "read" | "r" => {
                let seen = (action.outcome == Outcome::Ok).then(|| self.list.seen(action.value));
                Ok((TextInput::Get, seen.transpose()?))
            }
            _ if action.is_delete() => {
                action.check_delete()?;
                Ok((TextInput::Put(self.list.element(&Value::from(""))), None))
            }
            other => Err(format!(
                "in a history with `append`, `kv` supports only get, put, append and delete, not \
                 `{other}`"
            )),
        }
    }
}
