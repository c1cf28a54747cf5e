//! The state machine: accounts, and a receipt for each payment that is to be sent.
//!
//! A receipt is written down with its payment, so neither is ever without the other. The leader sends it, and then takes it off
//! the list: see `receipts` in `main.rs`.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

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
    type Command = Command;
    /// The new balance of the account.
    type Response = u64;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, command: Command) -> u64 {
        match command {
            Command::Pay { account, amount } => {
                let balance = self.balances.entry(account.clone()).or_default();
                // A panic here would stop every node, again after each restart.
                *balance = balance.saturating_add(amount);
                self.payments += 1;
                let number = self.payments;
                self.unsent.insert(number, Receipt { number, account, amount });
                *balance
            }
            Command::Sent(last) => {
                while self.unsent.get_min().is_some_and(|(number, _)| *number <= last) {
                    self.unsent = self.unsent.without_min().1;
                }
                0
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
