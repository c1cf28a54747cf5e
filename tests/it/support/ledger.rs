//! The state machine of most tests in strong mode.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

/// A map of counters. `Add` is not idempotent, so a command that is applied twice is visible.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ledger(BTreeMap<u64, i64>);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Add(u64, i64),
    Panic,
    /// Takes up space in the log, and has no effect.
    Padding(String),
}

impl StateMachine for Ledger {
    type Command = Command;
    type Response = i64;
    type Query = u64;
    type Answer = i64;

    fn apply(&mut self, command: Command) -> i64 {
        match command {
            Command::Add(key, n) => {
                let value = self.0.entry(key).or_default();
                *value += n;
                *value
            }
            Command::Panic => panic!("the state machine panics as the test requested"),
            Command::Padding(_) => 0,
        }
    }

    fn query(&self, key: u64) -> i64 {
        self.0.get(&key).copied().unwrap_or(0)
    }
}
