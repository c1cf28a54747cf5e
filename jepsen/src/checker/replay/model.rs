//! Adapts the user's state machine to a [`Model`] for the
//! [`linearizable`](crate::checker::linearizable) search.
//!
//! Operations with equal requests and results map to equal calls, so the search tries only one of
//! them. [`Model::effect`] is not implemented, because commands and queries are opaque.

use std::collections::BTreeMap;

use sixbells::StateMachine;

use super::{Act, Typed, is_same_result};
use crate::checker::encoded_state::EncodedState;
use crate::{checker::call::Call, model::Model};

/// The state machine `S` as a sequential specification.
pub(super) struct MachineModel<'a, S: StateMachine> {
    operations: &'a [Typed<S>],
    /// For each operation, the index of the first operation with an equal request, and of the first
    /// with both an equal request and an equal result.
    representatives: Vec<(usize, usize)>,
}

impl<'a, S: StateMachine> MachineModel<'a, S> {
    pub(super) fn new(operations: &'a [Typed<S>]) -> Self {
        let mut first = BTreeMap::new();
        let representatives = operations.iter().enumerate().map(|(index, operation)| {
            let (request, result) = match &operation.act {
                Act::Write { command, response } => {
                    ((true, sixbells::encode(command)), sixbells::encode(response))
                }
                Act::Read { query, answer } => {
                    ((false, sixbells::encode(query)), sixbells::encode(answer))
                }
            };
            let same_request = *first.entry((request.clone(), None)).or_insert(index);
            (same_request, *first.entry((request, Some(result))).or_insert(index))
        });
        Self { operations, representatives: representatives.collect() }
    }

    /// Returns the calls to linearize, and the history index of each.
    pub(super) fn calls(&self) -> (Vec<Call<usize, usize>>, Vec<usize>) {
        let relevant = self
            .operations
            .iter()
            .enumerate()
            .filter(|(_, operation)| operation.is_write() || operation.is_completed_read());
        let calls = relevant.map(|(index, operation)| {
            let Typed { process, invoked, returned, .. } = *operation;
            let (input, output) = self.representatives[index];
            let output = Some(output);
            (Call { process, input, output, invoked, returned, log_index: None }, index)
        });
        calls.unzip()
    }
}

impl<S: StateMachine> Model for MachineModel<'_, S> {
    /// The index of the first operation with this request.
    type Input = usize;
    /// The index of the first operation with this request and result.
    type Output = usize;
    type State = EncodedState<S>;
    type Key = ();

    fn name(&self) -> &'static str {
        std::any::type_name::<S>()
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
        match &self.operations[*output.unwrap_or(input)].act {
            Act::Write { command, response } => {
                let mut machine = S::clone(&state.machine);
                let actual = machine.apply(command.clone());
                let result_matches =
                    response.as_ref().is_none_or(|response| is_same_result(response, &actual));
                (output.is_none() || result_matches).then(|| EncodedState::new(machine))
            }
            Act::Read { query, answer } => {
                let result_matches = |answer: &S::Answer| {
                    is_same_result(answer, &state.machine.query(query.clone()))
                };
                (output.is_none() || answer.as_ref().is_none_or(result_matches))
                    .then(|| state.clone())
            }
        }
    }

    fn key(&self, _input: &usize) {}

    fn read_only(&self, input: &usize) -> bool {
        !self.operations[*input].is_write()
    }

    fn state_bytes(&self, state: &EncodedState<S>) -> usize {
        state.bytes()
    }
}
