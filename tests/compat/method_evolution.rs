//! Tests what happens to stored data and to a running cluster when methods change, or replace a
//! hand-written `StateMachine`.

use serde::{Deserialize, Serialize};
use sixbells::{Config, ErrorCode, Node, Refusal, StateMachine};

use crate::support::{Hosts, addr, assert_refused_with, eventually, with_retries};

/// Defines each version of `Bank` in its own module.
macro_rules! versions {
    ($($version:ident { $($items:tt)* })*) => {$(
        mod $version {
            #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
            pub(super) struct Bank(u64);

            #[sixbells::state_machine]
            impl Bank {
                $($items)*

                pub fn total(&self) -> u64 {
                    self.0
                }

                fn add(&mut self, amount: u64) -> u64 {
                    self.0 += amount;
                    self.0
                }
            }
        }
    )*};
}

versions! {
    first { pub fn pay(&mut self, amount: u64) -> u64 { self.add(amount) } }
    added {
        pub fn gift(&mut self, amount: u64) -> u64 { self.add(2 * amount) }
        pub fn pay(&mut self, amount: u64, #[serde(default)] _note: Option<u8>) -> u64 {
            self.add(amount)
        }
    }
    renamed { pub fn send(&mut self, amount: u64) -> u64 { self.add(amount) } }
    pinned {
        #[serde(rename = "Pay")]
        pub fn send(&mut self, #[serde(rename = "amount")] sum: u64) -> u64 { self.add(sum) }
    }
    aliased {
        #[serde(alias = "Pay")]
        pub fn send(&mut self, amount: u64) -> u64 { self.add(amount) }
    }
    dropped {
        const MAY_LOSE: &[&str] = &["Command::Pay"];
        pub fn send(&mut self, amount: u64) -> u64 { self.add(amount) }
    }
    unrelated { pub fn round_up(&mut self, to: u64) -> u64 { self.add(to - self.0 % to) } }
}

/// The hand-written equivalent of `first::Bank`, with its own response and query types.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank(u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Operation {
    Pay { amount: u64 },
}

impl StateMachine for Bank {
    type Command = Operation;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, Operation::Pay { amount }: Operation) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

fn hosts(members: u64) -> Hosts {
    Hosts::new(members, Config { state_hash_entries: 4, ..Config::default() })
}

/// Starts three nodes on the first version, and has each apply a payment of 10 with the key `k`.
async fn start_first(hosts: &mut Hosts) -> [Node<first::Bank>; 3] {
    let nodes = [hosts.start(1).await, hosts.start(2).await, hosts.start(3).await];
    for node in &nodes {
        let bank = first::BankHandle::from(node.handle());
        with_retries(async || bank.pay(10).once("k").await).await;
        assert_eq!(with_retries(async || bank.total().await).await, 10);
    }
    nodes
}

#[tokio::test(start_paused = true)]
async fn added_method_works_once_every_member_has_it() {
    let mut hosts = hosts(3);
    let old_client = first::BankHandle::from(hosts.client());
    let mut upgraded = Vec::new();

    for (id, old) in (1..).zip(start_first(&mut hosts).await) {
        old.shutdown().await;
        upgraded.push(hosts.start::<added::Bank>(id).await);
        eventually("the node is ready", || upgraded.iter().all(|node| node.ready().is_ok())).await;

        assert_eq!(old_client.pay(1).await, Ok(10 + id));
        if id < 3 {
            let refused = added::BankHandle::from(upgraded[0].handle()).gift(1).await.unwrap_err();
            assert_eq!(refused.refusal(), Some(Refusal::NotUpgraded), "{refused}");
        }
    }

    let bank = added::BankHandle::from(hosts.client());
    assert_eq!(bank.gift(1).await, Ok(15));
    assert_eq!(bank.pay(10, None).once("k").await, Ok(10));
}

/// Otherwise the node would report ready, and the command would be refused under both names.
#[tokio::test(start_paused = true)]
async fn renamed_method_prevents_startup_and_joining() {
    let mut hosts = hosts(3);
    let [node1, _node2, node3] = start_first(&mut hosts).await;
    node3.shutdown().await;

    let error = hosts.try_start::<renamed::Bank>(3).await.unwrap_err().to_string();
    for advice in ["renamed to `Send`", "#[serde(rename = \"Pay\")]", "list \"Command::Pay\""] {
        assert!(error.contains(advice), "{error}");
    }

    let node3 = hosts.start::<pinned::Bank>(3).await;
    let bank = pinned::BankHandle::from(node3.handle());
    assert_eq!(with_retries(async || bank.send(10).once("k").await).await, 10);
    assert_eq!(bank.send(1).await, Ok(11));

    let _node4 = hosts.start::<renamed::Bank>(4).await;
    let error = node1.add(4, addr(4)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Misconfigured, "`Command::Pay`");
}

#[tokio::test(start_paused = true)]
async fn renamed_method_prevents_startup_in_eventual_mode() {
    let mut hosts = hosts(1);
    let old = hosts.start_eventual::<first::Bank>(1).await;
    with_retries(async || first::BankHandle::from(old.handle()).pay(10).await).await;
    old.shutdown().await;

    let error = hosts.try_start_eventual::<renamed::Bank>(1).await.unwrap_err().to_string();

    assert!(error.contains("renamed to `Send`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn deliberate_rename_or_removal_starts() {
    /// Runs version `S` on node 1, checks the balance, and leaves it in a snapshot.
    async fn run<S: StateMachine>(hosts: &mut Hosts) {
        let node = hosts.start::<S>(1).await.spoken_to_as::<first::Bank>();
        let bank = first::BankHandle::from(node.handle());
        assert_eq!(with_retries(async || bank.total().await).await, 10);
        node.shutdown().await;
    }

    async fn with_payment_in_snapshot() -> Hosts {
        let mut hosts = hosts(1);
        let node = hosts.start::<first::Bank>(1).await;
        first::BankHandle::from(node.handle()).pay(10).await.unwrap();
        node.snapshot().await.unwrap();
        node.shutdown().await;
        hosts
    }

    let mut hosts = with_payment_in_snapshot().await;
    run::<aliased::Bank>(&mut hosts).await;
    run::<renamed::Bank>(&mut hosts).await;

    let mut hosts = with_payment_in_snapshot().await;
    run::<dropped::Bank>(&mut hosts).await;
    run::<first::Bank>(&mut hosts).await;

    run::<unrelated::Bank>(&mut with_payment_in_snapshot().await).await;
}

/// Without another member to fetch the state from, a node must replay its own log.
#[tokio::test(start_paused = true)]
async fn advice_for_a_removed_method_that_is_still_in_the_log_works() {
    let mut hosts = hosts(1);
    let node = hosts.start::<first::Bank>(1).await;
    let bank = first::BankHandle::from(node.handle());
    bank.pay(10).once("k").await.unwrap();
    bank.pay(1).await.unwrap();
    node.shutdown().await;

    let error = hosts.try_start::<renamed::Bank>(1).await.unwrap_err().to_string();
    assert!(error.contains("take a snapshot with the previous version"), "{error}");

    // The node may learn that the entries are committed only after it has started.
    let error = match hosts.try_start::<dropped::Bank>(1).await {
        Ok(node) => node.stopped().await,
        Err(error) => error.to_string(),
    };
    for advice in ["the one that this node ran before", "take a snapshot on every node"] {
        assert!(error.contains(advice), "{error}");
    }

    let node = hosts.start::<first::Bank>(1).await;
    node.read_with(|_| ()).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;

    let node = hosts.start::<dropped::Bank>(1).await;
    assert_eq!(dropped::BankHandle::from(node.handle()).send(1).await, Ok(12));
}

#[tokio::test(start_paused = true)]
async fn hand_written_service_switches_and_keeps_its_data() {
    let mut hosts = hosts(3);
    let old: [Node<Bank>; 3] = [hosts.start(1).await, hosts.start(2).await, hosts.start(3).await];
    let pay = async |key| {
        with_retries(async || {
            old[0].handle().write_once_checked(key, Operation::Pay { amount: 5 }).await
        })
        .await
    };
    pay("in the snapshot").await;
    for node in &old {
        node.read_with(|_| ()).await.unwrap();
        node.snapshot().await.unwrap();
    }
    pay("in the log").await;

    // The response type changes, so a payment's response may be lost, but never its effect.
    let mut switched = Vec::new();
    for (id, old) in (1..).zip(old) {
        old.shutdown().await;
        switched.push(hosts.start::<first::Bank>(id).await);
        eventually("the node is ready", || switched.iter().all(|node| node.ready().is_ok())).await;
        for _ in 0..10 {
            if let Err(error) = first::BankHandle::from(switched[0].handle()).pay(1).await {
                assert_eq!(error.code(), ErrorCode::CarriedOut, "{error}");
            }
        }
    }

    let bank = first::BankHandle::from(hosts.client());
    let retried = bank.pay(5).once("in the snapshot").await.unwrap_err();
    assert_eq!(retried.code(), ErrorCode::CarriedOut, "{retried}");
    for node in &switched {
        assert_eq!(first::BankHandle::from(node.handle()).total().await, Ok(40));
        assert_eq!(node.status().fault, None);
    }
}
