//! The state machine: accounts, and a receipt for each payment that is to be sent.
//!
//! A receipt is written down with its payment, so neither is ever without the other. The leader sends it, and then takes it off
//! the list: see `receipts` in `main.rs`.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Bank {
    balances: OrdMap<String, u64>,
    /// By the number of the payment.
    unsent: OrdMap<u64, Receipt>,
    payments: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// The receiving system recognises a duplicate receipt by this number.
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
    /// The receipts up to this number were sent.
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
    /// Release 1 refuses a payment that an account has no room for.
    const RELEASE: u32 = 1;

    type Command = Command;
    /// The new balance of the account. `None` if it has no room for the amount: then nothing was paid.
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
                // With `+`, a panic would stop every node, again after each restart.
                *balance = match at.release() {
                    // Payments that release 0 has logged must have the same effect as they had then.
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
            // A clone shares its content, so this is quick however many accounts there are.
            Query::Balances => Answer::Balances(self.balances.clone()),
            Query::NextReceipt => {
                Answer::NextReceipt(self.unsent.get_min().map(|(_, receipt)| receipt.clone()))
            }
        }
    }
}
