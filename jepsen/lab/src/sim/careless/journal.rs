//! A state machine whose every response shows its whole history.

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

/// The values that were appended, oldest first. Each value is unique within a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal(Vec<u64>);

impl StateMachine for Journal {
    type Command = u64;
    type Response = Vec<u64>;
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, value: u64) -> Vec<u64> {
        self.0.push(value);
        self.0.clone()
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.0.clone()
    }
}
