//! State machines and helpers for testing the replay checker.
//!
//! - [`differential`] compares the checker with a brute-force search on random histories.
//! - [`examples`] checks the verdicts and explanations for small, fixed histories.

mod differential;
mod examples;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

use super::{Act, Judgement, Typed, check};
use crate::checker::budget::Budget;
use crate::history::Clock;

thread_local! {
    /// The number of [`Register`] queries run on this thread.
    static QUERIES: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Register(Option<u8>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Change {
    Set(u8),
    Swap(u8),
    Cas(Option<u8>, u8),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Changed {
    Done,
    Was(Option<u8>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Get;

impl StateMachine for Register {
    type Command = Change;
    type Response = Changed;
    type Query = Get;
    type Answer = Option<u8>;

    fn apply(&mut self, command: Change) -> Changed {
        match command {
            Change::Set(value) => {
                self.0 = Some(value);
                Changed::Done
            }
            Change::Swap(value) => Changed::Was(self.0.replace(value)),
            Change::Cas(from, to) if self.0 == from => {
                self.0 = Some(to);
                Changed::Done
            }
            Change::Cas(..) => Changed::Was(self.0),
        }
    }

    fn query(&self, _query: Get) -> Option<u8> {
        QUERIES.set(QUERIES.get() + 1);
        self.0
    }
}

/// Accounts that cannot be overdrawn. Covers non-string map keys, and state that no single query
/// reveals.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Bank(BTreeMap<u8, u32>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum BankCommand {
    Deposit { to: u8, amount: u32 },
    Move { from: u8, to: u8, amount: u32 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum BankResponse {
    Balance(u32),
    Insufficient,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum BankQuery {
    Balance(u8),
    Total,
}

impl StateMachine for Bank {
    type Command = BankCommand;
    type Response = BankResponse;
    type Query = BankQuery;
    type Answer = u32;

    fn apply(&mut self, command: BankCommand) -> BankResponse {
        let (to, amount) = match command {
            BankCommand::Deposit { to, amount } => (to, amount),
            BankCommand::Move { from, to, amount } => {
                let source_balance = self.0.entry(from).or_default();
                let Some(left) = source_balance.checked_sub(amount) else {
                    return BankResponse::Insufficient;
                };
                *source_balance = left;
                (to, amount)
            }
        };
        let balance = self.0.entry(to).or_default();
        *balance += amount;
        BankResponse::Balance(*balance)
    }

    fn query(&self, query: BankQuery) -> u32 {
        match query {
            BankQuery::Balance(account) => self.0.get(&account).copied().unwrap_or(0),
            BankQuery::Total => self.0.values().sum(),
        }
    }
}

fn check_history<S: StateMachine>(operations: &[Typed<S>], order: &[u64]) -> Judgement {
    let mut budget = Budget::new(Duration::from_mins(1), 1 << 30);
    check(operations, order, Clock::Nanoseconds, &mut budget)
}

/// Builds a write whose process ID equals its operation number. Times are in milliseconds.
fn write<S: StateMachine>(
    id: u64,
    (invoked, returned): (u64, u64),
    command: S::Command,
    response: S::Response,
) -> Typed<S> {
    operation(id, (invoked, returned), Act::Write { command, response: Some(response) })
}

/// Builds a read whose process ID equals its operation number. Times are in milliseconds.
fn read<S: StateMachine>(
    id: u64,
    (invoked, returned): (u64, u64),
    query: S::Query,
    answer: S::Answer,
) -> Typed<S> {
    operation(id, (invoked, returned), Act::Read { query, answer: Some(answer) })
}

fn operation<S: StateMachine>(id: u64, (invoked, returned): (u64, u64), act: Act<S>) -> Typed<S> {
    let (invoked, returned) = (invoked * 1_000_000, Some(returned * 1_000_000));
    Typed { process: id, number: id, node: None, invoked, returned, act }
}

/// Makes the operation's outcome unknown.
fn unknown<S: StateMachine>(mut operation: Typed<S>) -> Typed<S> {
    operation.returned = None;
    operation
}
