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
use sixbells::Node;

type Account = u64;
type Cents = u64;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank {
    balances: BTreeMap<Account, Cents>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Refusal {
    AccountExists,
    DepositTooLarge,
    NoSuchAccount(Account),
    InsufficientFunds { balance: Cents },
}

#[sixbells::state_machine]
impl Bank {
    pub fn open(&mut self, account: Account, deposit: Cents) -> Result<(), Refusal> {
        if self.balances.contains_key(&account) {
            return Err(Refusal::AccountExists);
        }
        // As long as the total fits, no transfer can overflow a balance.
        self.total().checked_add(deposit).ok_or(Refusal::DepositTooLarge)?;

        self.balances.insert(account, deposit);
        Ok(())
    }

    /// Validates first, because returning `Err` does not undo a change.
    pub fn transfer(&mut self, from: Account, to: Account, amount: Cents) -> Result<(), Refusal> {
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

    pub fn balance(&self, account: Account) -> Option<Cents> {
        self.balances.get(&account).copied()
    }

    pub fn total(&self) -> Cents {
        self.balances.values().sum()
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::<Bank>::in_memory().await?;
    let bank = BankHandle::from(node.handle());

    for (account, deposit) in [(1, 10_000), (2, 500)] {
        let opened = bank.open(account, deposit).await?;
        println!("open account {account} with {deposit}: {opened:?}");
    }

    println!("pay 600 from account 2: {:?}", bank.transfer(2, 1, 600).await?);

    // A double click or a queue redelivery can submit a payment more than once. The idempotency key
    // deduplicates it.
    for attempt in 1..=3 {
        let paid = bank.transfer(1, 2, 2_500).once("payment-4711").await?;
        let balance = bank.balance(1).await?;
        println!("payment 4711, attempt {attempt}: {paid:?}; account 1 has {balance:?}");
    }

    let total = bank.total().await?;
    println!("total: {total}");
    anyhow::ensure!(total == 10_500, "the total balance changed");
    anyhow::ensure!(bank.balance(1).await? == Some(7_500), "paid more than once");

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
    };

    use super::*;

    #[test]
    #[ignore = "slow: run by .ci/run"]
    fn survives_random_calls_and_faults() {
        Test::<Bank>::random().simulate(0..1);
    }

    #[test]
    fn total_balance_is_conserved_under_faults() {
        Test::<Bank>::new(|rng| {
            let (from, to) = (rng.random_range(1..4), rng.random_range(1..4));
            match rng.random_range(0..4) {
                0 => Op::Read(BankQuery::Balance { account: from }),
                1 => Op::Read(BankQuery::Total {}),
                _ => Op::Write(BankCommand::Transfer { from, to, amount: rng.random_range(1..80) }),
            }
        })
        .setup((1..4).map(|account| BankCommand::Open { account, deposit: 100 }))
        .invariant("the total balance is conserved", |bank| {
            bank.total() == 100 * bank.balances.len() as u64
        })
        .sometimes("an overdraft is rejected", |_, response| {
            matches!(response, BankResponse::Transfer(Err(Refusal::InsufficientFunds { .. })))
        })
        .lasting(Duration::from_secs(5))
        .simulate(0..4);
    }

    /// Fails if a rule has changed without a guard, or if the types cannot read earlier data.
    #[test]
    fn upgrades_safely() {
        Test::<Bank>::random().check_rules("../examples/rules");
    }
}
