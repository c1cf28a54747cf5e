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

/// Defines release 1, or a variant of it with other commands and the same `RELEASE`.
macro_rules! release_1 {
    ($name:ident { $($commands:tt)* }) => {
        pub(crate) mod $name {
            use super::{BTreeMap, Deserialize, Serialize};

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(crate) struct Bank {
                accounts: BTreeMap<String, u64>,
            }

            #[sixbells::state_machine]
            impl Bank {
                const RELEASE: u32 = 1;

                $($commands)*

                pub fn balance(&self, account: &str) -> Option<u64> {
                    self.accounts.get(account).copied()
                }

                fn credit(&mut self, to: &str, amount: u64) -> u64 {
                    let balance = self.accounts.entry(to.to_owned()).or_default();
                    *balance = balance.saturating_add(amount);
                    *balance
                }
            }
        }
    };
}

release_1!(release_1 {
    pub fn deposit(&mut self, to: &str, amount: u64) -> u64 { self.credit(to, amount) }
});
release_1!(renamed {
    pub fn deposit(&mut self, to: &str, #[serde(default)] cents: u64) -> u64 { self.credit(to, cents) }
});
release_1!(extended {
    pub fn deposit(&mut self, to: &str, amount: u64) -> u64 { self.credit(to, amount) }
    pub fn bonus(&mut self, to: &str) -> u64 { self.credit(to, 10) }
});

pub(crate) mod release_2 {
    use super::{BTreeMap, Deserialize, Serialize};
    use sixbells::At;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(crate) struct Bank {
        accounts: BTreeMap<String, u64>,
        #[serde(default)]
        notes: Vec<String>,
    }

    #[sixbells::state_machine]
    impl Bank {
        const RELEASE: u32 = 2;

        pub fn deposit(
            &mut self,
            to: &str,
            amount: u64,
            #[serde(default)] note: Option<String>,
            at: &At,
        ) -> u64 {
            // This needs no check, because no command has a note until every node is upgraded.
            self.notes.extend(note);
            // Anything that old nodes would do differently must wait for the new release.
            let fee = u64::from(at.release() >= 2);
            let balance = self.accounts.entry(to.to_owned()).or_default();
            *balance = balance.saturating_add(amount.saturating_sub(fee));
            *balance
        }

        pub fn balance(&self, account: &str) -> Option<u64> {
            self.accounts.get(account).copied()
        }
    }
}

const PEERS: [(u64, &str); 3] =
    [(1, "127.0.0.1:7301"), (2, "127.0.0.1:7302"), (3, "127.0.0.1:7303")];

async fn start<S: StateMachine>(dir: &Path, id: u64) -> anyhow::Result<Node<S>> {
    let node = Node::<S>::builder(id).peers(PEERS).data_dir(dir.join(id.to_string()));
    Ok(node.start().await?)
}

async fn deposit(node: &Node<release_2::Bank>, note: Option<&str>) -> Result<u64, sixbells::Error> {
    release_2::BankHandle::from(node.handle()).deposit("ada", 100, note.map(Into::into)).await
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut old = Vec::new();
    for (id, _) in PEERS {
        old.push(start::<release_1::Bank>(dir.path(), id).await?);
    }
    let balance = release_1::BankHandle::from(old[0].handle()).deposit("ada", 100).await?;
    println!("release 1: ada has {balance}");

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
    let error = extended::BankHandle::from(node.handle()).bonus("ada").await.err();
    println!(
        "a new command is rejected until every node knows it: {}",
        error.ok_or_else(|| anyhow::anyhow!("the new command was not detected"))?
    );

    node.shutdown().await;
    old.insert(0, start::<release_1::Bank>(dir.path(), 1).await?);
    let balance = release_1::BankHandle::from(old[0].handle()).balance("ada").await?;
    println!("rolled back to release 1: ada has {balance:?}");

    let mut new = Vec::new();
    for (id, _) in PEERS {
        old.remove(0).shutdown().await;
        let node = start::<release_2::Bank>(dir.path(), id).await?;
        println!("upgraded node {id} to release 2");
        if id == 1 {
            let balance = deposit(&node, None).await?;
            println!("  a deposit that both releases understand: ada has {balance}");
            if let Err(error) = deposit(&node, Some("for lunch")).await {
                println!("  a deposit that uses the new field: {error}");
            }
        }
        new.push(node);
    }

    while new[0].status().release < 2 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let balance = deposit(&new[0], Some("for lunch")).await?;
    println!("release 2 is active: after a deposit with a note and a fee of 1, ada has {balance}");

    for node in new {
        node.shutdown().await;
    }
    Ok(())
}
