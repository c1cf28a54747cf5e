//! Adapts the user's state machine to a [`Model`] for the [`linearizable`](super::linearizable)
//! search.
//!
//! Operations with equal requests and results map to equal calls, so the search tries only one of
//! them. [`Model::effect`] is not implemented, because commands and queries are opaque.

use std::collections::BTreeMap;

use sixbells::StateMachine;

use super::call::Call;
use super::encoded_state::EncodedState;
use super::replay::{Act, Typed, is_same_result};
use crate::history::{Outcome, Value};
use crate::model::{Action, HistoryModel, Model, Read, Words};

/// The state machine `S` as a model. Its types need not be hashable, so inputs and outputs are
/// indexes into `acts`.
#[derive(Clone)]
pub(super) struct MachineModel<S: StateMachine> {
    name: &'static str,
    acts: Vec<Act<S>>,
    /// The index of each parsed act, by whether it is a write, its request and its result.
    indexes: BTreeMap<(bool, Value, Option<Value>), usize>,
}

impl<S: StateMachine> MachineModel<S> {
    /// Creates a model that collects its acts while it parses a history file.
    pub(super) fn for_files() -> Self {
        Self { name: S::data_name(), acts: Vec::new(), indexes: BTreeMap::new() }
    }

    /// Creates a model for the calls that [`to_calls`] makes of `operations`.
    pub(super) fn from_operations(operations: &[Typed<S>]) -> Self {
        let acts = operations.iter().map(|operation| operation.act.clone()).collect();
        Self { name: std::any::type_name::<S>(), acts, indexes: BTreeMap::new() }
    }

    fn intern(
        &mut self,
        is_write: bool,
        request: &Value,
        result: Option<&Value>,
    ) -> Result<usize, String> {
        let key = (is_write, request.clone(), result.cloned());
        if let Some(index) = self.indexes.get(&key) {
            return Ok(*index);
        }

        let act = if is_write {
            Act::Write {
                command: decode(request, "command")?,
                response: result.map(|result| decode(result, "response")).transpose()?,
            }
        } else {
            Act::Read {
                query: decode(request, "query")?,
                answer: result.map(|result| decode(result, "answer")).transpose()?,
            }
        };
        self.indexes.insert(key, self.acts.len());
        self.acts.push(act);
        Ok(self.acts.len() - 1)
    }
}

/// Returns the calls to linearize, and the index of each in `operations`.
pub(super) fn to_calls<S: StateMachine>(
    operations: &[Typed<S>],
) -> (Vec<Call<usize, usize>>, Vec<usize>) {
    let mut first = BTreeMap::new();
    let mut calls = Vec::new();
    let mut sources = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        if !operation.is_write() && !operation.is_completed_read() {
            continue;
        }

        let (request, result) = match &operation.act {
            Act::Write { command, response } => {
                ((true, sixbells::encode(command)), sixbells::encode(response))
            }
            Act::Read { query, answer } => {
                ((false, sixbells::encode(query)), sixbells::encode(answer))
            }
        };
        let input = *first.entry((request.clone(), None)).or_insert(index);
        let output = Some(*first.entry((request, Some(result))).or_insert(index));

        let Typed { process, invoked, returned, .. } = *operation;
        calls.push(Call { process, input, output, invoked, returned, log_index: None });
        sources.push(index);
    }
    (calls, sources)
}

fn decode<T: serde::de::DeserializeOwned>(value: &Value, role: &str) -> Result<T, String> {
    value.decode().map_err(|why| format!("cannot read the {role}: {why}"))
}

impl<S: StateMachine> Model for MachineModel<S> {
    /// An act that has the request. Its result is ignored, because it may belong to another call.
    type Input = usize;
    /// The act that has both the request and the result.
    type Output = usize;
    type State = EncodedState<S>;
    type Key = ();

    fn name(&self) -> &'static str {
        self.name
    }

    fn initial(&self) -> EncodedState<S> {
        EncodedState::new(S::default())
    }

    fn step(
        &self,
        state: &EncodedState<S>,
        input: &usize,
        output: Option<&usize>,
    ) -> Option<EncodedState<S>> {
        match &self.acts[*output.unwrap_or(input)] {
            Act::Write { command, response } => {
                let mut machine = S::clone(&state.machine);
                let actual = machine.apply(command.clone());
                let fits =
                    response.as_ref().is_none_or(|response| is_same_result(response, &actual));
                (output.is_none() || fits).then(|| EncodedState::new(machine))
            }
            Act::Read { query, answer } => {
                let actual = state.machine.query(query.clone());
                let fits = answer.as_ref().is_none_or(|answer| is_same_result(answer, &actual));
                (output.is_none() || fits).then(|| state.clone())
            }
        }
    }

    fn key(&self, _input: &usize) {}

    fn read_only(&self, input: &usize) -> bool {
        matches!(self.acts[*input], Act::Read { .. })
    }

    fn state_bytes(&self, state: &EncodedState<S>) -> usize {
        state.bytes()
    }

    fn state_words(&self, state: &EncodedState<S>) -> String {
        // JSON cannot represent every state, such as a map whose keys are tuples.
        serde_json::to_string(&*state.machine).unwrap_or_else(|_| format!("{state:?}"))
    }

    fn words(&self, input: &usize, output: Option<&usize>) -> Words {
        let (noun, result) = match &self.acts[*output.unwrap_or(input)] {
            Act::Write { command, response } => (
                format!("command {command:?}"),
                response.as_ref().map(|response| format!("{response:?}")),
            ),
            Act::Read { query, answer } => {
                (format!("query {query:?}"), answer.as_ref().map(|answer| format!("{answer:?}")))
            }
        };
        let verb = match result {
            Some(result) if output.is_some() => format!("sent the {noun} and got {result}"),
            _ => format!("sent the {noun}"),
        };
        Words { verb, noun }
    }
}

impl<S: StateMachine> HistoryModel for MachineModel<S> {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let is_write = match action.f {
            "write" => true,
            "read" => false,
            other => {
                return Err(format!(
                    "unknown operation `{other}`: record a command as `write`, and a query as `read`"
                ));
            }
        };
        let input = self.intern(is_write, action.input, None)?;
        if action.outcome != Outcome::Ok {
            return Ok((input, None));
        }
        Ok((input, Some(self.intern(is_write, action.input, Some(action.value))?)))
    }
}
