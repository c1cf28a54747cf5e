//! Tests rolling upgrades between two application versions. All members decode each command in the
//! same way, and the behavior of `apply` changes at a single log index.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{At, Config, Error, Refusal, StateMachine};

use crate::support::{Hosts, addr, eventually, logging, with_retries};

mod old {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    pub(super) struct Shop {
        pub(super) paid: BTreeMap<u32, u64>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Command {
        Pay { to: u32, amount: u64 },
        Close(u32),
    }

    impl StateMachine for Shop {
        const RELEASE: u32 = 3;
        type Command = Command;
        type Response = u64;
        type Query = u32;
        type Answer = u64;

        fn apply(&mut self, command: Command) -> u64 {
            match command {
                Command::Pay { to, amount } => {
                    let paid = self.paid.entry(to).or_default();
                    *paid += amount;
                    *paid
                }
                Command::Close(account) => self.paid.remove(&account).unwrap_or(0),
            }
        }

        fn query(&self, account: u32) -> u64 {
            self.paid.get(&account).copied().unwrap_or(0)
        }
    }
}

mod new {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    pub(super) struct Shop {
        #[serde(default)]
        pub(super) notes: Vec<String>,
        pub(super) paid: BTreeMap<u32, u64>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Command {
        Refund(u32),
        Close(u32),
        Pay {
            to: u32,
            amount: u64,
            #[serde(default)]
            note: Option<String>,
        },
    }

    impl StateMachine for Shop {
        const RELEASE: u32 = 4;
        type Command = Command;
        type Response = u64;
        type Query = u32;
        type Answer = u64;

        fn apply(&mut self, command: Command) -> u64 {
            self.apply_at(command, &At::default())
        }

        /// From version 4 on, each payment costs a fee of 1.
        fn apply_at(&mut self, command: Command, at: &At) -> u64 {
            match command {
                Command::Pay { to, amount, note } => {
                    self.notes.extend(note);
                    let fee = u64::from(at.release() >= 4);
                    let paid = self.paid.entry(to).or_default();
                    *paid += amount - fee;
                    *paid
                }
                Command::Close(account) | Command::Refund(account) => {
                    self.paid.remove(&account).unwrap_or(0)
                }
            }
        }

        fn query(&self, account: u32) -> u64 {
            self.paid.get(&account).copied().unwrap_or(0)
        }
    }
}

fn pay(amount: u64, note: Option<&str>) -> new::Command {
    new::Command::Pay { to: 7, amount, note: note.map(Into::into) }
}

fn hosts(members: u64) -> Hosts {
    Hosts::new(members, Config { state_hash_entries: 5, ..Config::default() })
}

#[tokio::test(start_paused = true)]
async fn rolling_upgrade_switches_behavior_after_last_member() {
    let mut hosts = hosts(3);
    let node1 = hosts.start::<old::Shop>(1).await;
    let node2 = hosts.start::<old::Shop>(2).await;
    let node3 = hosts.start::<old::Shop>(3).await;
    let old_pay = |amount| old::Command::Pay { to: 7, amount };
    with_retries(async || node2.handle().write_once_checked("first", old_pay(5)).await).await;

    node3.shutdown().await;
    let node3 = hosts.start::<new::Shop>(3).await;
    let shop = node3.handle();
    // The old members do not know the `note` field, but this payment does not set it.
    assert_eq!(
        with_retries(async || shop.write_once_checked("second", pay(5, None)).await).await,
        10
    );
    let client = hosts.client::<new::Shop>();
    for rejected in [
        shop.write(pay(5, Some("thanks"))).await,
        client.write(pay(5, Some("thanks"))).await,
        shop.write(new::Command::Refund(7)).await,
    ] {
        // The caller is not at fault: the command will be accepted once the upgrade completes.
        assert_eq!(rejected.as_ref().unwrap_err().refusal(), Some(Refusal::NotUpgraded));
        let Err(Error::Refused(reason)) = rejected else { panic!("{rejected:?}") };
        assert!(reason.text.contains("release 4") || reason.text.contains("version 3"), "{reason}");
    }
    assert_eq!(client.write(new::Command::Close(8)).await.unwrap(), 0);
    assert_eq!(node1.handle().write(old_pay(1)).await.unwrap(), 11);

    node1.shutdown().await;
    let node1 = hosts.start::<new::Shop>(1).await;
    with_retries(async || node1.handle().write_once_checked("third", pay(1, None)).await).await;
    node2.shutdown().await;
    let node2 = hosts.start::<new::Shop>(2).await;
    eventually("the cluster switches to the new version", || node2.status().release == 4).await;
    // From here on, every node charges the fee.
    let paid =
        with_retries(async || shop.write_once_checked("fourth", pay(10, Some("thanks"))).await)
            .await;
    assert_eq!(paid, 12 + 9);
    for node in [&node1, &node2, &node3] {
        assert_eq!(node.handle().read(7).await.unwrap(), paid);
        assert_eq!(node.status().fault, None);
    }

    // A node can no longer roll back to the old version.
    node3.shutdown().await;
    let reason = match hosts.try_start::<old::Shop>(3).await {
        Ok(rolled_back) => rolled_back.stopped().await,
        Err(error) => error.to_string(),
    };
    assert!(reason.contains("upgraded to application version 4"), "{reason}");
}

/// A learner that is switched off must not keep the voters on the old version.
#[tokio::test(start_paused = true)]
async fn offline_learner_does_not_delay_upgrade() {
    let mut hosts = hosts(1);
    let voter = hosts.start::<old::Shop>(1).await;
    let learner = hosts.start::<old::Shop>(2).await;
    with_retries(async || voter.add_reader(2, addr(2)).await).await;
    learner.shutdown().await;
    voter.shutdown().await;
    let voter = hosts.start::<new::Shop>(1).await;
    eventually("the cluster switches to the new version", || voter.status().release == 4).await;
    with_retries(async || {
        voter.handle().write_once_checked("noted", pay(10, Some("thanks"))).await
    })
    .await;
    let reason = hosts.start::<old::Shop>(2).await.stopped().await;
    assert!(reason.contains("upgraded to application version 4"), "{reason}");
}

/// Version 3 with a new state field. `apply` fills it, which requires a higher `RELEASE`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    paid: BTreeMap<u32, u64>,
    #[serde(default)]
    commands: u64,
}

impl StateMachine for Shop {
    const RELEASE: u32 = old::Shop::RELEASE;
    type Command = old::Command;
    type Response = u64;
    type Query = u32;
    type Answer = u64;

    fn apply(&mut self, _command: old::Command) -> u64 {
        self.commands += 1;
        self.commands
    }

    fn query(&self, _account: u32) -> u64 {
        self.commands
    }
}

#[test]
fn new_state_field_without_a_new_release_is_logged_once() {
    // The schema check runs on a blocking thread, so capture the log of those.
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = logging::isolated(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&log)))
        .build()
        .unwrap();

    runtime.block_on(async {
        let mut hosts = hosts(1);
        let old = hosts.start::<old::Shop>(1).await;
        with_retries(async || old.read_with(|_| ()).await).await;
        old.shutdown().await;
        for _ in 0..2 {
            hosts.start::<Shop>(1).await.shutdown().await;
        }
    });

    let log = std::fs::read_to_string(file.path()).unwrap();
    assert_eq!(log.matches("the state has gained `Shop.commands`").count(), 1, "{log}");
}
