//! Client operations ([`Op`]) and their results ([`OpResult`]).

use std::fmt;

use sixbells::StateMachine;

use crate::checker::replay::Act;

/// A client operation.
#[derive(Clone)]
pub enum Op<S: StateMachine> {
    /// Submits a command.
    Write(S::Command),
    /// Runs a query.
    Read(S::Query),
}

/// The result of a successful [`Op`].
#[derive(Clone)]
pub enum OpResult<S: StateMachine> {
    /// The response to a command.
    Response(S::Response),
    /// The result of a query.
    Answer(S::Answer),
}

impl<S: StateMachine> fmt::Debug for Op<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Write(command) => write!(f, "{command:?}"),
            Op::Read(query) => write!(f, "{query:?}"),
        }
    }
}

impl<S: StateMachine> fmt::Debug for OpResult<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpResult::Response(response) => write!(f, "{response:?}"),
            OpResult::Answer(answer) => write!(f, "{answer:?}"),
        }
    }
}

#[doc(hidden)]
impl<S: StateMachine> From<Op<S>> for Act<S> {
    fn from(op: Op<S>) -> Self {
        match op {
            Op::Write(command) => Act::Write { command, response: None },
            Op::Read(query) => Act::Read { query, answer: None },
        }
    }
}

impl<S: StateMachine> OpResult<S> {
    /// Stores this result in `act`.
    ///
    /// Returns `false` and leaves `act` unchanged if the kinds do not match, such as a query result
    /// for a write.
    #[doc(hidden)]
    pub fn answers(self, act: &mut Act<S>) -> bool {
        match (act, self) {
            (Act::Write { response, .. }, OpResult::Response(result)) => *response = Some(result),
            (Act::Read { answer, .. }, OpResult::Answer(result)) => *answer = Some(result),
            _ => return false,
        }
        true
    }
}
