//! A rolling upgrade with schema evolution: `cargo run --example upgrade`.
//!
//! Upgrades three nodes, one at a time, from application version (`RELEASE`) 1 to 2, which adds a
//! command field and charges a fee. The example first shows how sixbells rejects a renamed field,
//! and a new command that only one node knows. All nodes share one process here.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

use std::{collections::BTreeMap, path::Path, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{Node, StateMachine};

mod release_1 {
    use super::{BTreeMap, Deserialize, Serialize, StateMachine};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Bank {
        accounts: BTreeMap<String, u64>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub(super) enum Command {
        Deposit { to: String, amount: u64 },
    }

    impl StateMachine for Bank {
        const RELEASE: u32 = 1;
        type Command = Command;
        type Response = u64;
        type Query = String;
        type Answer = Option<u64>;

        fn apply(&mut self, Command::Deposit { to, amount }: Command) -> u64 {
            let balance = self.accounts.entry(to).or_default();
            *balance += amount;
            *balance
        }

        fn query(&self, account: String) -> Option<u64> {
            self.accounts.get(&account).copied()
        }
    }
}

mod release_2 {
    use super::{BTreeMap, Deserialize, Serialize, StateMachine};
    use sixbells::At;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Bank {
        accounts: BTreeMap<String, u64>,
        #[serde(default)]
        notes: Vec<String>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub(super) enum Command {
        Deposit {
            to: String,
            amount: u64,
            #[serde(default)]
            note: Option<String>,
        },
    }

    impl StateMachine for Bank {
        const RELEASE: u32 = 2;
        type Command = Command;
        type Response = u64;
        type Query = String;
        type Answer = Option<u64>;

        fn apply(&mut self, command: Command) -> u64 {
            self.apply_at(command, &At::default())
        }

        fn apply_at(&mut self, Command::Deposit { to, amount, note }: Command, at: &At) -> u64 {
            // This needs no check, because no command has a note until every node is upgraded.
            self.notes.extend(note);
            // Anything that old nodes would do differently must wait for the new release.
            let fee = u64::from(at.release() >= 2);
            let balance = self.accounts.entry(to).or_default();
            *balance += amount.saturating_sub(fee);
            *balance
        }

        fn query(&self, account: String) -> Option<u64> {
            self.accounts.get(&account).copied()
        }
    }
}

/// Defines a variant of release 1 that changes `Command` without incrementing `RELEASE`.
macro_rules! variant {
    ($name:ident { $($fields:tt)* }) => {
        mod $name {
            use super::{BTreeMap, Deserialize, Serialize, StateMachine};

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Bank {
                accounts: BTreeMap<String, u64>,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Command { $($fields)* }

            impl StateMachine for Bank {
                const RELEASE: u32 = 1;
                type Command = Command;
                type Response = u64;
                type Query = String;
                type Answer = Option<u64>;

                fn apply(&mut self, command: Command) -> u64 {
                    let (to, amount) = command.credit();
                    let balance = self.accounts.entry(to).or_default();
                    *balance += amount;
                    *balance
                }

                fn query(&self, account: String) -> Option<u64> {
                    self.accounts.get(&account).copied()
                }
            }
        }
    };
}

variant!(renamed { Deposit { to: String, #[serde(default)] cents: u64 } });
variant!(extended { Deposit { to: String, amount: u64 }, Bonus { to: String } });

impl renamed::Command {
    fn credit(self) -> (String, u64) {
        let Self::Deposit { to, cents } = self;
        (to, cents)
    }
}

impl extended::Command {
    fn credit(self) -> (String, u64) {
        match self {
            Self::Deposit { to, amount } => (to, amount),
            Self::Bonus { to } => (to, 10),
        }
    }
}

const PEERS: [(u64, &str); 3] =
    [(1, "127.0.0.1:7301"), (2, "127.0.0.1:7302"), (3, "127.0.0.1:7303")];

async fn start<S: StateMachine>(dir: &Path, id: u64) -> anyhow::Result<Node<S>> {
    let node = Node::<S>::builder(id).peers(PEERS).data_dir(dir.join(id.to_string()));
    Ok(node.start().await?)
}

fn deposit(note: Option<&str>) -> release_2::Command {
    release_2::Command::Deposit { to: "ada".into(), amount: 100, note: note.map(Into::into) }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut old = Vec::new();
    for (id, _) in PEERS {
        old.push(start::<release_1::Bank>(dir.path(), id).await?);
    }
    let command = release_1::Command::Deposit { to: "ada".into(), amount: 100 };
    println!("release 1: ada has {}", old[0].handle().write(command).await?);

    old.remove(0).shutdown().await;
    let error = start::<renamed::Bank>(dir.path(), 1).await.err();
    println!(
        "renaming a field is rejected: {}",
        error.ok_or_else(|| anyhow::anyhow!("the renamed field was not detected"))?
    );

    let node = start::<extended::Bank>(dir.path(), 1).await?;
    while node.transfer_leadership(1).await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let error = node.handle().write(extended::Command::Bonus { to: "ada".into() }).await.err();
    println!(
        "a new command is rejected until every node knows it: {}",
        error.ok_or_else(|| anyhow::anyhow!("the new command was not detected"))?
    );

    node.shutdown().await;
    old.insert(0, start::<release_1::Bank>(dir.path(), 1).await?);
    println!("rolled back to release 1: ada has {:?}", old[0].handle().read("ada".into()).await?);

    let mut new = Vec::new();
    for (id, _) in PEERS {
        old.remove(0).shutdown().await;
        let node = start::<release_2::Bank>(dir.path(), id).await?;
        println!("upgraded node {id} to release 2");
        if id == 1 {
            let balance = node.handle().write(deposit(None)).await?;
            println!("  a deposit that both releases understand: ada has {balance}");
            if let Err(error) = node.handle().write(deposit(Some("for lunch"))).await {
                println!("  a deposit that uses the new field: {error}");
            }
        }
        new.push(node);
    }

    while new[0].status().release < 2 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let balance = new[0].handle().write(deposit(Some("for lunch"))).await?;
    println!("release 2 is active: after a deposit with a note and a fee of 1, ada has {balance}");

    for node in new {
        node.shutdown().await;
    }
    Ok(())
}
