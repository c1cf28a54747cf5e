//! The model of a read/write register, with optional compare-and-set.
//!
//! The operations are `read` (`r`, `get`), `write` (`w`, `put`), and `cas` with `[from to]`. Values
//! can be anything except lists and vectors, which usually indicate a keyed history.

use super::{Action, Effect, HistoryModel, Model, Read, Words};
use crate::abbreviate::{VALUE_CHARS_MAX, abbreviate};
use crate::datum::{Datum, Dictionary};
use crate::history::{Outcome, Value};

/// A read/write register with optional compare-and-set, initially nil.
#[derive(Clone, Debug)]
pub struct Register {
    cas: bool,
    initial: Datum,
    nil_unknown: bool,
    dictionary: Dictionary,
}

/// An operation on a [`Register`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RegisterInput {
    /// Reads the value.
    Read,
    /// Writes a value.
    Write(Datum),
    /// A successful compare-and-set from the first value to the second. Omit unsuccessful ones from
    /// the history.
    Cas(Datum, Datum),
}

impl Register {
    /// Creates a register that supports read and write.
    pub fn plain() -> Self {
        let dictionary = Dictionary::default();
        Self { cas: false, initial: Datum::NIL, nil_unknown: false, dictionary }
    }

    /// Creates a register that supports read, write and compare-and-set.
    pub fn with_cas() -> Self {
        Self { cas: true, ..Self::plain() }
    }

    /// Sets the initial value.
    pub fn with_initial(mut self, initial: &Value) -> Self {
        self.initial = self.dictionary.datum(initial.untagged());
        self
    }

    /// Treats a read of nil as an unknown value, as Knossos does. By default, nil means the initial
    /// value.
    pub fn with_nil_unknown(self) -> Self {
        Self { nil_unknown: true, ..self }
    }

    pub(super) fn starts_with_empty_string(&self) -> bool {
        self.resolve(self.initial) == Value::from("")
    }

    fn resolve(&self, datum: Datum) -> Value {
        self.dictionary.value(datum)
    }
}

impl Model for Register {
    type Input = RegisterInput;
    /// The result of a read. Other operations have no output.
    type Output = Datum;
    type State = Datum;
    type Key = ();

    fn name(&self) -> &'static str {
        if self.cas { "cas-register" } else { "register" }
    }

    fn initial(&self) -> Datum {
        self.initial
    }

    fn step(&self, state: &Datum, input: &RegisterInput, output: Option<&Datum>) -> Option<Datum> {
        match input {
            RegisterInput::Read => output.is_none_or(|output| output == state).then_some(*state),
            RegisterInput::Write(value) => Some(*value),
            RegisterInput::Cas(from, to) => (state == from).then_some(*to),
        }
    }

    fn key(&self, _input: &RegisterInput) {}

    fn read_only(&self, input: &RegisterInput) -> bool {
        matches!(input, RegisterInput::Read)
    }

    fn effect(&self, input: &RegisterInput, output: Option<&Datum>) -> Option<Effect> {
        let (observes, writes) = match input {
            RegisterInput::Read => (output.copied(), None),
            RegisterInput::Write(value) => (None, Some(*value)),
            RegisterInput::Cas(from, to) => (Some(*from), Some(*to)),
        };
        Some(Effect { observes, writes })
    }

    fn initial_value(&self) -> Datum {
        self.initial
    }

    fn value_words(&self, value: Datum) -> String {
        abbreviate(self.resolve(value).to_string(), VALUE_CHARS_MAX)
    }

    fn state_words(&self, state: &Datum) -> String {
        self.value_words(*state)
    }

    fn words(&self, input: &RegisterInput, output: Option<&Datum>) -> Words {
        let (verb, noun) = match input {
            RegisterInput::Read => {
                let value = output.map_or_else(|| "something".into(), |v| self.value_words(*v));
                (format!("read {value}"), format!("read of {value}"))
            }
            RegisterInput::Write(value) => {
                let value = self.value_words(*value);
                (format!("wrote {value}"), format!("write of {value}"))
            }
            RegisterInput::Cas(from, to) => {
                let change =
                    format!("from {} to {}", self.value_words(*from), self.value_words(*to));
                (format!("did a cas {change}"), format!("cas {change}"))
            }
        };
        Words { verb, noun }
    }
}

impl HistoryModel for Register {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let input = match action.f {
            "read" | "r" | "get" => {
                // A crashed read has no result, whatever value its invocation carried.
                let observed = match *action.value.untagged() == Value::Nil {
                    _ if action.outcome != Outcome::Ok => None,
                    true if self.nil_unknown => None,
                    // Nil means that nothing has been written yet.
                    true => Some(self.initial),
                    false => Some(self.intern(action.value)?),
                };
                return Ok((RegisterInput::Read, observed));
            }
            "write" | "w" | "put" => RegisterInput::Write(self.intern(action.argument()?)?),
            // A refusal had no effect. Only `KeyValue` checks its comparison.
            "cas" if action.condition_held() == Some(false) => RegisterInput::Read,
            "cas" if self.cas => match action.argument()?.as_pair() {
                Some((from, to)) => RegisterInput::Cas(self.intern(from)?, self.intern(to)?),
                None => {
                    return Err(format!(
                        "the value of a cas must be [expected new], not {}",
                        action.input
                    ));
                }
            },
            "cas" => {
                return Err(
                    "the model `register` does not support cas: use `cas-register`".to_owned()
                );
            }
            "append" => {
                let others =
                    "use the model `append` for lists or `kv` for strings, without --follow";
                return Err(format!("a register has no operation `append`: {others}"));
            }
            "delete" => {
                return Err("a register has no operation `delete`: use the model `kv`".to_owned());
            }
            // Several models are built on registers, so the message names none of them.
            other => {
                let cas = if self.cas { ", cas" } else { "" };
                let known = format!("read or get, write or put{cas}");
                return Err(format!("the model has no operation `{other}`: it supports {known}"));
            }
        };
        Ok((input, None))
    }
}

impl Register {
    fn intern(&mut self, value: &Value) -> Result<Datum, String> {
        match value.untagged() {
            Value::Vector(_) | Value::List(_) => Err(format!(
                "a register holds a single value, not {value}; record a list as a string, or if \
                 this is [key value], use `--keyed` or the model `kv`"
            )),
            // A write of nil must match a read of nil.
            Value::Nil if !self.nil_unknown || self.starts_with_empty_string() => Ok(self.initial),
            value => Ok(self.dictionary.datum(value)),
        }
    }
}
