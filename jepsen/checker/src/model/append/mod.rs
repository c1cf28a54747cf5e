//! The model of an append-only list or string.
//!
//! The operations are `append` (`push`, `conj`) with an element, and `read` (`r`, `get`), which
//! returns the whole list, or nil if it is empty. In a string, the elements are substrings and a
//! read returns their concatenation. If elements are unique, a [dedicated algorithm](runs)
//! checks both in near-linear time.
//!
//! Elle-style transactions (`:f :txn`) are accepted if they have a single micro-operation, such as
//! `[[:append key element]]` or `[[:r key [1 2]]]`. Each key is a separate list. Larger
//! transactions are rejected, because they need [`crate::transactions`].
//!
//! Read results are interned in a [`PrefixTrie`], so memory does not grow with their total length.
//! The state is a node of that trie. A list that is not a prefix of any read can never become one,
//! so all such lists share one state. This is valid only if the same model instance has parsed
//! every read before its first step.

mod runs;
mod text;
mod trie;

use super::{Action, HistoryModel, Model, Read, Words};
use crate::datum::{Datum, Dictionary};
use crate::history::{EventType, Outcome, Value};
use crate::linearizable::{Decision, Object, ObjectCall};

pub use text::{Text, TextInput};
pub use trie::Prefix;
use trie::PrefixTrie;

/// Longer lists are shown as their length and their last elements.
const SHOWN_MAX: usize = 8;

/// Longer strings are shown as their length and their last characters.
const SHOWN_TEXT_MAX: usize = 60;

/// An append-only list, or one such list per key.
#[derive(Clone, Debug, Default)]
pub struct AppendList {
    /// Whether reads return strings rather than lists.
    is_text: bool,
    dictionary: Dictionary,
    prefixes: PrefixTrie,
}

/// An operation on an [`AppendList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppendInput {
    /// The list's key, or nil if there is only one list.
    pub key: Datum,
    /// The operation.
    pub action: AppendAction,
}

/// An operation on a single list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppendAction {
    /// Appends an element.
    Append(Datum),
    /// Reads the whole list.
    Read,
}

impl AppendList {
    /// Creates a model of append-only lists.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a model of append-only strings.
    pub fn text() -> Self {
        Self { is_text: true, ..Self::default() }
    }

    /// Interns an element for use in [`AppendAction::Append`].
    pub fn element(&mut self, value: &Value) -> Datum {
        self.dictionary.datum(value.untagged())
    }

    /// Interns the result of a read for use as a call's output. Nil is treated as empty.
    ///
    /// # Errors
    /// Fails if the value is not a list (or, for [`text`](Self::text), a string).
    pub fn seen(&mut self, value: &Value) -> Result<Prefix, String> {
        let Self { is_text: text, dictionary, prefixes } = self;
        match (value.untagged(), *text) {
            (Value::Nil, _) => Ok(Prefix::EMPTY),
            (Value::Text(seen), true) => Ok(prefixes.insert(seen.chars().map(char_to_symbol))),
            (Value::List(items) | Value::Vector(items), false) => {
                Ok(prefixes.insert(items.iter().map(|item| dictionary.datum(item.untagged()))))
            }
            (other, true) => Err(format!("a string read must return a string, not {other}")),
            (Value::Text(_), false) => {
                Err("a list read must return a vector, not a string".to_owned())
            }
            (other, false) => Err(format!("a list read must return a vector, not {other}")),
        }
    }

    /// Returns the symbols that an append adds: one element for a list, or its characters for a
    /// string.
    fn symbols(&self, element: Datum) -> Vec<Datum> {
        if self.is_text {
            self.dictionary.value(element).to_name().chars().map(char_to_symbol).collect()
        } else {
            vec![element]
        }
    }

    fn format_element(&self, element: Datum) -> String {
        self.dictionary.value(element).to_string()
    }

    /// Formats a list, abbreviating it if it is long.
    fn format_list(&self, prefix: Prefix) -> String {
        let depth = self.prefixes.depth(prefix) as usize;
        if self.is_text {
            let symbols = self.prefixes.suffix(prefix, SHOWN_TEXT_MAX);
            let end: String =
                symbols.into_iter().map(|symbol| self.symbol_to_char(symbol)).collect();
            return if depth > SHOWN_TEXT_MAX {
                format!("{depth} characters ending in {}", Value::Text(end))
            } else {
                Value::Text(end).to_string()
            };
        }
        let elements = self.prefixes.suffix(prefix, SHOWN_MAX);
        let shown: Vec<String> =
            elements.iter().map(|element| self.format_element(*element)).collect();
        if depth > SHOWN_MAX {
            format!("{depth} elements ending in [{}]", shown.join(" "))
        } else {
            format!("[{}]", shown.join(" "))
        }
    }

    fn symbol_to_char(&self, symbol: Datum) -> char {
        let Value::Int(code) = self.dictionary.value(symbol) else { return '?' };
        u32::try_from(code).ok().and_then(char::from_u32).unwrap_or('?')
    }

    /// Parses a transaction's only micro-operation into its function, key and argument.
    /// A read may omit its value in the invocation.
    fn parse_micro_op(
        value: &Value,
        event_type: EventType,
    ) -> Result<(String, &Value, &Value), String> {
        let micros =
            value.items().ok_or_else(|| format!("a transaction must be a list, not {value}"))?;
        let [micro] = micros.as_slice() else {
            return Err(format!(
                "this model allows one micro-operation per transaction, but found {}: use \
                 --model list-append",
                micros.len()
            ));
        };
        match micro.ordered_items("a micro-operation")?.as_deref() {
            Some([f, key, argument]) => Ok((f.to_name(), key, argument)),
            Some([f, key]) if event_type == EventType::Invoke && f.to_name() == "r" => {
                Ok((f.to_name(), key, &Value::Nil))
            }
            _ => Err(format!("a micro-operation must be [f key value], not {micro}")),
        }
    }

    fn parse_transaction(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let (f, key, argument) = Self::parse_micro_op(action.input, EventType::Invoke)?;
        let value = match (action.outcome, action.value) {
            (Outcome::Ok, Value::Nil) => &Value::Nil,
            (Outcome::Ok, value) => {
                let (completed_f, completed_key, value) =
                    Self::parse_micro_op(value, EventType::Ok)?;
                if (&completed_f, completed_key) != (&f, key) {
                    return Err(format!(
                        "the invocation is {}, but its completion is {}, which has a different \
                         function or key",
                        action.input, action.value
                    ));
                }
                value
            }
            (Outcome::Fail | Outcome::Info, _) => argument,
        };
        if f == "r" && action.outcome == Outcome::Ok && *action.value == Value::Nil {
            return Err("a read completed without a value".to_owned());
        }
        let inner = Action { f: &f, input: argument, value, ..*action };
        let key = self.dictionary.datum(key);
        self.parse_operation(&inner, key)
    }

    fn parse_operation(&mut self, action: &Action<'_>, key: Datum) -> Result<Read<Self>, String> {
        match action.f {
            "append" | "push" | "conj" => {
                let element = self.element(action.argument()?);
                Ok((AppendInput { key, action: AppendAction::Append(element) }, None))
            }
            "read" | "r" | "get" => {
                let seen = match action.outcome {
                    Outcome::Ok => Some(self.seen(action.value)?),
                    Outcome::Fail | Outcome::Info => None,
                };
                Ok((AppendInput { key, action: AppendAction::Read }, seen))
            }
            other => Err(format!("the model `{}` has no operation `{other}`", self.name())),
        }
    }
}

/// Encodes a character as a trie symbol.
fn char_to_symbol(character: char) -> Datum {
    Datum::from(i32::try_from(u32::from(character)).expect("a character has 21 bits"))
}

impl Model for AppendList {
    type Input = AppendInput;
    /// The result of a read.
    type Output = Prefix;
    /// The list, or `None` if it is not a prefix of any read's result.
    type State = Option<Prefix>;
    type Key = Datum;

    fn name(&self) -> &'static str {
        if self.is_text { "append to text" } else { "append" }
    }

    fn initial(&self) -> Option<Prefix> {
        Some(Prefix::EMPTY)
    }

    fn step(
        &self,
        state: &Option<Prefix>,
        input: &AppendInput,
        output: Option<&Prefix>,
    ) -> Option<Option<Prefix>> {
        match (input.action, output) {
            (AppendAction::Append(element), _) => {
                let mut symbols = self.symbols(element).into_iter();
                Some(state.and_then(|state| {
                    symbols.try_fold(state, |prefix, symbol| self.prefixes.child(prefix, symbol))
                }))
            }
            (AppendAction::Read, Some(seen)) => (*state == Some(*seen)).then_some(*state),
            (AppendAction::Read, None) => Some(*state),
        }
    }

    fn key(&self, input: &AppendInput) -> Datum {
        input.key
    }

    fn key_words(&self, key: &Datum) -> Option<String> {
        (*key != Datum::NIL).then(|| self.format_element(*key))
    }

    fn read_only(&self, input: &AppendInput) -> bool {
        input.action == AppendAction::Read
    }

    fn decide(&self, object: &Object<'_, AppendInput, Prefix>) -> Option<Decision> {
        // A list is a string without puts, whose symbols are its elements.
        let inputs = object.calls.iter().map(|call| match call.input.action {
            AppendAction::Append(element) => TextInput::Append(element),
            AppendAction::Read => TextInput::Get,
        });
        let inputs: Vec<TextInput> = inputs.collect();
        let calls = object.calls.iter().zip(&inputs).map(|(call, input)| {
            let ObjectCall { output, invoked, returned, .. } = *call;
            ObjectCall { input, output, invoked, returned }
        });
        runs::decide(&Object { calls: calls.collect() }, self)
    }

    fn state_words(&self, state: &Option<Prefix>) -> String {
        match state {
            Some(list) => self.format_list(*list),
            None if self.is_text => "a string that no read saw".to_owned(),
            None => "a list that no read saw".to_owned(),
        }
    }

    fn words(&self, input: &AppendInput, output: Option<&Prefix>) -> Words {
        let (verb, noun) = match (input.action, output) {
            (AppendAction::Append(element), _) => {
                let element = self.format_element(element);
                (format!("appended {element}"), format!("append of {element}"))
            }
            (AppendAction::Read, Some(seen)) => {
                let seen = self.format_list(*seen);
                (format!("read {seen}"), format!("read of {seen}"))
            }
            (AppendAction::Read, None) => ("read something".to_owned(), "read".to_owned()),
        };
        Words { verb, noun }
    }
}

impl HistoryModel for AppendList {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match action.f {
            "txn" => self.parse_transaction(action),
            _ => self.parse_operation(action, Datum::NIL),
        }
    }
}
