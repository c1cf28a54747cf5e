//! A replicated bank with application-level errors and idempotent payments.
//!
//! `cargo run --example bank` starts one node and shows that:
//! - A rejected transfer ("insufficient funds") is a normal state machine response, not a sixbells
//!   error.
//! - A payment sent three times with one idempotency key is applied exactly once.
//! - Transfers never change the total balance.
//!
//! `cargo test --example bank` tests the bank in a deterministic simulation with fault injection.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{Node, StateMachine};

type Account = u64;
type Cents = u64;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank {
    balances: BTreeMap<Account, Cents>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Open { account: Account, deposit: Cents },
    Transfer { from: Account, to: Account, amount: Cents },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Refusal {
    AccountExists,
    NoSuchAccount(Account),
    InsufficientFunds { balance: Cents },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Query {
    Balance(Account),
    Total,
}

impl StateMachine for Bank {
    type Command = Command;
    type Response = Result<(), Refusal>;
    type Query = Query;
    type Answer = Option<Cents>;

    fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        match command {
            Command::Open { account, .. } if self.balances.contains_key(&account) => {
                Err(Refusal::AccountExists)
            }
            Command::Open { account, deposit } => {
                self.balances.insert(account, deposit);
                Ok(())
            }
            Command::Transfer { from, to, amount } => self.transfer(from, to, amount),
        }
    }

    fn query(&self, query: Query) -> Option<Cents> {
        match query {
            Query::Balance(account) => self.balances.get(&account).copied(),
            Query::Total => Some(self.balances.values().sum()),
        }
    }
}

impl Bank {
    /// Validates before mutating, because `apply` has no rollback.
    fn transfer(&mut self, from: Account, to: Account, amount: Cents) -> Result<(), Refusal> {
        let balance = *self.balances.get(&from).ok_or(Refusal::NoSuchAccount(from))?;
        if !self.balances.contains_key(&to) {
            return Err(Refusal::NoSuchAccount(to));
        }
        let remaining =
            balance.checked_sub(amount).ok_or(Refusal::InsufficientFunds { balance })?;

        self.balances.insert(from, remaining);
        *self.balances.entry(to).or_default() += amount;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::<Bank>::in_memory().await?;
    let bank = node.handle();

    for (account, deposit) in [(1, 10_000), (2, 500)] {
        let opened = bank.write(Command::Open { account, deposit }).await?;
        println!("open account {account} with {deposit}: {opened:?}");
    }

    let too_much = Command::Transfer { from: 2, to: 1, amount: 600 };
    println!("pay 600 from account 2: {:?}", bank.write(too_much).await?);

    // A double click or a queue redelivery can submit a payment more than once. The idempotency key
    // deduplicates it.
    let payment = Command::Transfer { from: 1, to: 2, amount: 2_500 };
    for attempt in 1..=3 {
        let paid = bank.write_once("payment-4711", payment.clone()).await?;
        let balance = bank.read(Query::Balance(1)).await?;
        println!("payment 4711, attempt {attempt}: {paid:?}; account 1 has {balance:?}");
    }

    let total = bank.read(Query::Total).await?;
    println!("total: {total:?}");
    anyhow::ensure!(total == Some(10_500), "the total balance changed");
    anyhow::ensure!(bank.read(Query::Balance(1)).await? == Some(7_500), "paid more than once");

    node.shutdown().await;
    Ok(())
}

/// Each seed simulates a whole cluster under faults. If a seed fails, the test prints a command
/// that reproduces the failure and saves a minimized case.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sixbells_jepsen::{
        rand::RngExt,
        sim::{Op, Test},
        types,
    };

    use super::*;

    #[test]
    fn total_balance_is_conserved_under_faults() {
        Test::<Bank>::new(|rng| {
            let (from, to) = (rng.random_range(1..4), rng.random_range(1..4));
            match rng.random_range(0..4) {
                0 => Op::Read(Query::Balance(from)),
                1 => Op::Read(Query::Total),
                _ => Op::Write(Command::Transfer { from, to, amount: rng.random_range(1..80) }),
            }
        })
        .setup((1..4).map(|account| Command::Open { account, deposit: 100 }))
        .invariant("the total balance is conserved", |bank| {
            bank.balances.values().sum::<Cents>() == 100 * bank.balances.len() as u64
        })
        .sometimes("an overdraft is rejected", |_, response| {
            matches!(response, Err(Refusal::InsufficientFunds { .. }))
        })
        .lasting(Duration::from_secs(5))
        .simulate(0..4);
    }

    /// Checks that the current schema is compatible with the saved schema of release 0.
    #[test]
    fn release_0_can_be_upgraded() {
        types::check::<Bank>("../examples/types/bank-0.json");
    }
}
