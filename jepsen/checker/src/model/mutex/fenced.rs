//! The model of a lock that issues strictly increasing fencing tokens.
//!
//! The operations are `acquire` (`lock`), which returns a token, and `release` (`unlock`), which
//! takes one. A token is an integer, the second item of a pair (`[client 17]`), or a map such as
//! `{:fence 17}` or `{:token 17}`. A release may be `ok` only if its token holds the lock.
//! [`super::token_order`] checks a history in `O(n log n)`.
//!
//! After a crashed acquire, the current token is unknown. The model uses one state for that, rather
//! than one per possible token, and accepts a release of any token higher than all earlier ones.

use super::token_order;
use crate::history::{Outcome, Value};
use crate::linearizable::{Decision, Object};
use crate::model::{Action, HistoryModel, Model, Read, Words};

/// A lock that issues increasing fencing tokens, initially free.
#[derive(Clone, Copy, Debug, Default)]
pub struct FencedMutex;

/// An operation on a [`FencedMutex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FencedInput {
    /// Acquires the lock, which must be free, and returns a token.
    Acquire,
    /// Releases the lock, which must be held with this token.
    Release(i64),
}

/// The state of a [`FencedMutex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FencedState {
    /// The holder of the lock.
    pub holder: Holder,
    /// The highest token known to have been issued.
    pub last: Option<i64>,
}

/// The holder of a [`FencedMutex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// The lock is free.
    Nobody,
    /// The lock is held with this token.
    Token(i64),
    /// The lock is held with an unrecorded token, greater than all known tokens.
    Unknown,
}

impl FencedMutex {
    /// Creates the model.
    pub fn new() -> Self {
        Self
    }
}

impl Model for FencedMutex {
    type Input = FencedInput;
    /// The token returned by an acquire.
    type Output = i64;
    type State = FencedState;
    type Key = ();

    fn name(&self) -> &'static str {
        "fenced-mutex"
    }

    fn initial(&self) -> FencedState {
        FencedState { holder: Holder::Nobody, last: None }
    }

    fn step(
        &self,
        state: &FencedState,
        input: &FencedInput,
        output: Option<&i64>,
    ) -> Option<FencedState> {
        let FencedState { holder, last } = *state;
        let greater = |token: i64| last.is_none_or(|last| token > last);
        let next = |holder, last| Some(FencedState { holder, last });
        match (input, output, holder) {
            (FencedInput::Acquire, None, Holder::Nobody) => next(Holder::Unknown, last),
            (FencedInput::Acquire, Some(token), Holder::Nobody) if greater(*token) => {
                next(Holder::Token(*token), Some(*token))
            }
            (FencedInput::Release(token), _, Holder::Token(held)) if *token == held => {
                next(Holder::Nobody, last)
            }
            (FencedInput::Release(token), _, Holder::Unknown) if greater(*token) => {
                next(Holder::Nobody, Some(*token))
            }
            _ => None,
        }
    }

    fn key(&self, _input: &FencedInput) {}

    fn decide(&self, object: &Object<'_, FencedInput, i64>) -> Option<Decision> {
        token_order::decide(object)
    }

    fn words(&self, input: &FencedInput, output: Option<&i64>) -> Words {
        let (verb, noun) = match (input, output) {
            (FencedInput::Acquire, Some(token)) => (
                format!("acquired the lock with token {token}"),
                format!("acquire of token {token}"),
            ),
            (FencedInput::Acquire, None) => {
                ("may have acquired the lock".to_owned(), "acquire".to_owned())
            }
            (FencedInput::Release(token), _) => (
                format!("released the lock with token {token}"),
                format!("release of token {token}"),
            ),
        };
        Words { verb, noun }
    }
}

impl HistoryModel for FencedMutex {
    fn reports_failure(&self, action: &Action<'_>) -> bool {
        super::returned_false(action)
    }

    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        match (action.f, action.outcome) {
            ("acquire" | "lock", Outcome::Ok) => {
                Ok((FencedInput::Acquire, Some(parse_token(action.f, action.value)?)))
            }
            ("acquire" | "lock", Outcome::Fail | Outcome::Info) => Ok((FencedInput::Acquire, None)),
            ("release" | "unlock", _) => {
                let released = parse_token(action.f, action.argument()?)?;
                Ok((FencedInput::Release(released), None))
            }
            (other, _) => Err(format!("the model `fenced-mutex` has no operation `{other}`")),
        }
    }
}

fn parse_token(f: &str, value: &Value) -> Result<i64, String> {
    let keyword = |name: &str| Value::Keyword(name.to_owned());
    let found = match value.untagged() {
        Value::Map(fields) => fields.get(&keyword("fence")).or(fields.get(&keyword("token"))),
        other => other.as_pair().map(|(_, token)| token).or(Some(other)),
    };
    match found {
        Some(Value::Int(token)) => Ok(*token),
        _ => Err(format!("{f} of a fenced lock needs an integer token, not {value}")),
    }
}
