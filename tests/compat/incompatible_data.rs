//! Tests reading data that was written by an older or newer application version, or by a different
//! application.

use serde::{Deserialize, Serialize};
use sixbells::{Builder, Config, Error, Node, StateMachine};
use tempfile::TempDir;

use crate::support::{Hosts, Ledger, Wait, eventually, real_time, with_retries};

/// Defines one version of the shop from its version number, color type and extra state fields.
macro_rules! release {
    ($name:ident $release:literal $color:ty { $($fields:tt)* } $(- $removed:literal)?) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Shop { pub(super) sold: u64, $($fields)* }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Command {
                Sell(u64),
                Paint { color: $color },
            }

            impl StateMachine for Shop {
                const RELEASE: u32 = $release;
                const MAY_LOSE: &[&str] = &[$($removed)?];
                type Command = Command;
                type Response = u64;
                type Query = ();
                type Answer = u64;

                fn apply(&mut self, command: Command) -> u64 {
                    self.sold += match command {
                        Command::Sell(count) => count,
                        Command::Paint { .. } => 100,
                    };
                    self.sold
                }

                fn query(&self, (): ()) -> u64 {
                    self.sold
                }
            }
        }
    };
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Color {
    Red,
    Blue,
}

release!(first 0 String { notes: Vec<String>, });
release!(grown 0 String { notes: Vec<String>, #[serde(default)] total: u64, });
release!(shrunk 0 String {} - "Shop.notes");
release!(other 0 String { notes: u64, });
release!(narrow 1 Color { notes: Vec<String>, });

/// Returns a builder for a single node with a real data directory.
fn builder<S: StateMachine>(dir: &TempDir, name: &str) -> Builder<S> {
    real_time::single_node(dir.path().join(name))
}

async fn sell<S: StateMachine>(node: &Node<S>, command: impl Fn(u64) -> S::Command, count: u64) {
    for _ in 0..count {
        with_retries(async || node.handle().write(command(1)).await).await;
    }
}

async fn wait_until_caught_up<S: StateMachine, T: StateMachine>(node: &Node<S>, other: &Node<T>) {
    eventually("the node has caught up", || {
        assert_eq!(node.status().fault, None);
        node.status().applied >= other.status().committed
    })
    .await;
}

/// An old client sends a value that the new version cannot decode. If that stopped the upgraded
/// members, the cluster would lose its quorum.
#[tokio::test(start_paused = true)]
async fn command_only_old_version_decodes_does_not_stop_upgraded_members() {
    let mut cluster = Hosts::new(3, Config::default());
    let node1 = cluster.start::<first::Shop>(1).await;
    let node2 = cluster.start::<first::Shop>(2).await;
    let node3 = cluster.start::<first::Shop>(3).await;
    let client = cluster.client::<first::Shop>();
    let green = || first::Command::Paint { color: "green".into() };
    // This command is already in the log that the upgraded member will replay.
    assert_eq!(with_retries(async || client.write(green()).await).await, 100);
    sell(&node1, first::Command::Sell, 1).await;

    node1.shutdown().await;
    let node1 = cluster.start::<narrow::Shop>(1).await;
    wait_until_caught_up(&node1, &node2).await;
    assert_eq!(with_retries(async || node1.handle().read(()).await).await, 101);

    // Once the leader knows of the new version, it checks that the new version can decode each
    // command before proposing it.
    let mut wait = Wait::new("the leader rejects the command");
    let rejected = loop {
        match client.write(green()).await {
            Err(Error::Refused(reason)) => break reason,
            Ok(_) | Err(_) => wait.tick().await,
        }
    };
    assert!(rejected.text.contains("green"), "{rejected}");
    let blue = first::Command::Paint { color: "blue".into() };
    let sold = with_retries(async || client.write(blue.clone()).await).await;

    node2.shutdown().await;
    let node2 = cluster.start::<narrow::Shop>(2).await;
    node3.shutdown().await;
    let node3 = cluster.start::<narrow::Shop>(3).await;
    for node in [&node1, &node2, &node3] {
        wait_until_caught_up(node, &node1).await;
        assert_eq!(with_retries(async || node.handle().read(()).await).await, sold);
    }
    let red = narrow::Command::Paint { color: Color::Red };
    assert_eq!(with_retries(async || node1.handle().write(red.clone()).await).await, sold + 100);
}

/// Adding a state field with a default is a supported change, even though it alters the state hash.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn added_state_field_is_not_reported_as_divergence() {
    let mut cluster = Hosts::new(3, Config { state_hash_entries: 3, ..Config::default() });
    let node1 = cluster.start::<first::Shop>(1).await;
    let node2 = cluster.start::<first::Shop>(2).await;
    let node3 = cluster.start::<first::Shop>(3).await;
    sell(&node2, first::Command::Sell, 20).await;

    node1.shutdown().await;
    let node1 = cluster.start::<grown::Shop>(1).await;
    sell(&node2, first::Command::Sell, 20).await;
    wait_until_caught_up(&node1, &node2).await;

    node2.shutdown().await;
    let node2 = cluster.start::<grown::Shop>(2).await;
    sell(&node1, grown::Command::Sell, 20).await;
    wait_until_caught_up(&node3, &node1).await;

    node3.shutdown().await;
    let node3 = cluster.start::<grown::Shop>(3).await;

    let before = node1.status().committed.unwrap().index;
    // Hashing is expensive and skips some states, so keep writing until a comparison happens.
    let mut wait = Wait::new("the members compare their hashes");
    while [&node1, &node2, &node3].iter().any(|node| node.status().agreed < Some(before)) {
        sell(&node1, grown::Command::Sell, 1).await;
        assert_eq!([&node1, &node2, &node3].map(|node| node.status().fault), [None, None, None]);
        wait.tick().await;
    }
}

/// The new version removes a state field. An old member that cannot decode the new snapshot must
/// warn and wait for its upgrade instead of stopping.
#[tokio::test(start_paused = true)]
async fn old_member_waits_for_upgrade_when_snapshot_is_undecodable() {
    let config = Config { snapshot_entries: 10, log_keep_entries: 1, ..Config::default() };
    let mut cluster = Hosts::new(3, config);
    let node1 = cluster.start::<first::Shop>(1).await;
    let node2 = cluster.start::<first::Shop>(2).await;
    let node3 = cluster.start::<first::Shop>(3).await;
    sell(&node1, first::Command::Sell, 1).await;
    wait_until_caught_up(&node3, &node1).await;
    node3.shutdown().await;
    node1.shutdown().await;
    let node1 = cluster.start::<shrunk::Shop>(1).await;
    sell(&node2, first::Command::Sell, 1).await;
    wait_until_caught_up(&node1, &node2).await;
    node2.shutdown().await;
    let node2 = cluster.start::<shrunk::Shop>(2).await;
    sell(&node1, shrunk::Command::Sell, 60).await;
    node1.snapshot().await.unwrap();
    node2.snapshot().await.unwrap();

    let node3 = cluster.start::<first::Shop>(3).await;
    eventually("node 3 reports why it cannot catch up", || {
        let status = node3.status();
        assert_eq!(status.fault, None);
        status
            .warnings
            .iter()
            .any(|warning| warning.contains("`Shop`") && warning.contains("notes"))
    })
    .await;
    sell(&node2, shrunk::Command::Sell, 1).await;
    node3.shutdown().await;
    let node3 = cluster.start::<shrunk::Shop>(3).await;
    wait_until_caught_up(&node3, &node1).await;
}

/// A bare serde error such as "invalid type: sequence, expected u64" does not say what to fix.
#[tokio::test(flavor = "multi_thread")]
async fn decode_error_names_type_and_field() {
    let dir = TempDir::new().unwrap();
    let node = builder::<first::Shop>(&dir, "data").start().await.unwrap();
    sell(&node, first::Command::Sell, 1).await;
    let backup = dir.path().join("shop.backup");
    node.backup(&backup).await.unwrap();
    node.shutdown().await;
    let restoring = |name| builder::<other::Shop>(&dir, name).restore(&backup);
    let errors = [
        builder::<other::Shop>(&dir, "data").start().await.unwrap_err(),
        restoring("strong").start().await.unwrap_err(),
        restoring("eventual").start_eventual().await.unwrap_err(),
    ];
    for rejected in errors {
        let rejected = format!("{rejected:#} {:?}", std::error::Error::source(&rejected));
        assert!(rejected.contains("`Shop`") && rejected.contains("at `notes"), "{rejected}");
    }
}

/// If all fields have defaults, another application's data decodes as an empty state, and the next
/// snapshot would overwrite the data.
#[tokio::test(flavor = "multi_thread")]
async fn data_of_another_application_is_rejected() {
    let dir = TempDir::new().unwrap();
    let node = builder::<first::Shop>(&dir, "data").start().await.unwrap();
    sell(&node, first::Command::Sell, 1).await;
    let backup = dir.path().join("shop.backup");
    node.backup(&backup).await.unwrap();
    node.shutdown().await;
    let rejected = builder::<Ledger>(&dir, "data").start().await.unwrap_err().to_string();
    assert!(rejected.contains("`Shop`") && rejected.contains("`Ledger`"), "{rejected}");

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Renamed {
        #[serde(default)]
        sold: u64,
    }
    impl StateMachine for Renamed {
        type Command = u64;
        type Response = ();
        type Query = ();
        type Answer = u64;
        fn apply(&mut self, _: u64) {}
        fn query(&self, (): ()) -> u64 {
            self.sold
        }
    }
    let restored = builder::<Renamed>(&dir, "restored").restore(&backup).start().await;
    let rejected = restored.unwrap_err();
    let rejected = format!("{rejected} {:?}", std::error::Error::source(&rejected));
    assert!(rejected.contains("`Shop`") && rejected.contains("`Renamed`"), "{rejected}");
    assert!(!dir.path().join("restored/identity").exists());
}
