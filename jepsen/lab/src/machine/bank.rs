//! A bank state machine, in which reordering payments changes their outcomes.
//!
//! [`Bank`] maintains two invariants:
//!
//! - An account is never overdrawn. A payment with insufficient funds is rejected and has no
//!   effect.
//! - A payment does not change the total balance.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

/// Balances by account.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Bank(OrdMap<u64, u64>);

/// A command for a [`Bank`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens an account.
    Open {
        /// The account number.
        account: u64,
        /// The initial balance.
        deposit: u64,
    },
    /// Transfers money between two accounts.
    Pay {
        /// The account to debit.
        from: u64,
        /// The account to credit.
        to: u64,
        /// The amount to transfer.
        amount: u64,
    },
}

/// The response to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The command succeeded.
    Done,
    /// The account to open already exists, or an account in a payment does not.
    WrongAccount,
    /// The payer has insufficient funds. Contains the current balance.
    Insufficient(u64),
}

/// A query for a [`Bank`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The balance of an account, or 0 if it does not exist.
    Balance(u64),
    /// The sum of all balances.
    Total,
}

impl Bank {
    /// Returns the sum of all balances.
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns the number of accounts.
    pub fn accounts(&self) -> u64 {
        self.0.len() as u64
    }

    fn pay(&mut self, from: u64, to: u64, amount: u64) -> Response {
        let (Some(balance), true) = (self.0.get(&from).copied(), self.0.contains_key(&to)) else {
            return Response::WrongAccount;
        };
        let Some(rest) = balance.checked_sub(amount) else {
            return Response::Insufficient(balance);
        };
        self.0.insert(from, rest);
        *self.0.entry(to).or_insert(0) += amount;
        Response::Done
    }
}

impl StateMachine for Bank {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = u64;

    fn apply(&mut self, command: Command) -> Response {
        match command {
            Command::Open { account, .. } if self.0.contains_key(&account) => {
                Response::WrongAccount
            }
            Command::Open { account, deposit } => {
                self.0.insert(account, deposit);
                Response::Done
            }
            Command::Pay { from, to, amount } => self.pay(from, to, amount),
        }
    }

    fn query(&self, query: Query) -> u64 {
        match query {
            Query::Balance(account) => self.0.get(&account).copied().unwrap_or(0),
            Query::Total => self.total(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payments_conserve_total_and_never_overdraw() {
        let mut bank = Bank::default();
        assert_eq!(bank.apply(Command::Open { account: 1, deposit: 10 }), Response::Done);
        assert_eq!(bank.apply(Command::Open { account: 1, deposit: 5 }), Response::WrongAccount);
        assert_eq!(bank.apply(Command::Open { account: 2, deposit: 0 }), Response::Done);
        let pay = |amount| Command::Pay { from: 1, to: 2, amount };
        assert_eq!(bank.apply(pay(11)), Response::Insufficient(10));
        assert_eq!(bank.apply(pay(7)), Response::Done);
        assert_eq!(bank.apply(Command::Pay { from: 1, to: 1, amount: 3 }), Response::Done);
        assert_eq!(bank.apply(Command::Pay { from: 1, to: 9, amount: 1 }), Response::WrongAccount);
        assert_eq!((bank.query(Query::Balance(2)), bank.query(Query::Total)), (7, 10));
    }
}
