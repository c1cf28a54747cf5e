//! The bank's state machine: account balances, and an outbox of receipts to send.
//!
//! One command records both a payment and its receipt, so neither can exist without the other. The
//! leader sends each receipt and then removes it from the outbox: see `send_receipts` in `main.rs`.
//!
//! In a new service, prefer `#[sixbells::state_machine]`, as in `docs/tutorial.md`. The bank
//! implements the trait itself, because its stored logs and its clients depend on types that the
//! attribute does not generate: the tuple variant `Sent`, and one response type for all commands.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Bank {
    balances: OrdMap<String, u64>,
    /// The outbox, keyed by payment number.
    unsent: OrdMap<u64, Receipt>,
    payments: u64,
}

impl Bank {
    pub(crate) fn balance(&self, account: &str) -> Option<u64> {
        self.balances.get(account).copied()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// The payment number, which the receiving system uses to discard duplicates.
    pub number: u64,
    pub account: String,
    pub amount: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Pay {
        account: String,
        amount: u64,
    },
    /// Marks all receipts up to and including this number as sent.
    Sent(u64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Balances,
    NextReceipt,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Balances(OrdMap<String, u64>),
    NextReceipt(Option<Receipt>),
}

impl StateMachine for Bank {
    /// Version 1 rejects a payment that would overflow the balance.
    const RELEASE: u32 = 1;

    type Command = Command;
    /// The account's new balance, or `None` if the payment was rejected because of overflow.
    type Response = Option<u64>;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, command: Command) -> Option<u64> {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, command: Command, at: &At) -> Option<u64> {
        match command {
            Command::Pay { account, amount } => {
                let balance = self.balances.entry(account.clone()).or_default();
                // Avoid `+`: an overflow panics in a debug build, but wraps in a release build.
                *balance = match at.release() {
                    // Payments logged under version 0 must replay with their original behavior.
                    0 => balance.saturating_add(amount),
                    _ => balance.checked_add(amount)?,
                };
                self.payments += 1;
                let number = self.payments;
                self.unsent.insert(number, Receipt { number, account, amount });
                Some(*balance)
            }
            Command::Sent(last) => {
                while self.unsent.get_min().is_some_and(|(number, _)| *number <= last) {
                    self.unsent = self.unsent.without_min().1;
                }
                Some(0)
            }
        }
    }

    fn query(&self, query: Query) -> Answer {
        match query {
            // `OrdMap` is a persistent map, so cloning it takes constant time.
            Query::Balances => Answer::Balances(self.balances.clone()),
            Query::NextReceipt => {
                Answer::NextReceipt(self.unsent.get_min().map(|(_, receipt)| receipt.clone()))
            }
        }
    }
}
