//! A bank split into four shards (groups) on three machines. See `docs/groups.md`.
//!
//! ```text
//! cargo run --example groups
//! ```
//!
//! Cross-shard payments use the transactional outbox pattern. One command debits the sender and
//! adds a message to the shard's outbox, which the leader then delivers. Messages carry a sequence
//! number per destination shard, so the receiver can discard duplicates. A payment to an unknown
//! account is refunded with another message.
//!
//! All nodes share one process here. In production, run each node in its own process.

#![expect(clippy::disallowed_methods, reason = "an application uses the real clock and runtime")]

use std::{collections::BTreeMap, net::TcpListener, path::Path, sync::Arc, time::Duration};

use anyhow::ensure;
use futures_util::future::{join, join_all, try_join_all};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use sixbells::{Client, ClientConfig, Grouped, Groups, Node};
use tokio::{task::JoinHandle, time::sleep};

const GROUPS: u32 = 4;
const ACCOUNTS: u64 = 40;

/// The state of one shard.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Bank {
    accounts: OrdMap<u64, u64>,
    /// Undelivered messages, keyed by destination shard and sequence number.
    outbox: OrdMap<(u32, u64), Message>,
    /// The last sequence number sent to, and received from, each shard.
    sent: BTreeMap<u32, u64>,
    received: BTreeMap<u32, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Message {
    number: u64,
    from: u64,
    to: u64,
    /// Narrower than a balance, so that a huge amount cannot overflow one.
    cents: u32,
    is_refund: bool,
}

fn shard_of(account: u64) -> u32 {
    Bank::group_of(&account, GROUPS).expect("a number can be serialized")
}

#[sixbells::state_machine]
impl Bank {
    pub fn open(&mut self, account: u64, cents: u32) -> bool {
        let is_new = !self.accounts.contains_key(&account);
        self.accounts.entry(account).or_insert(cents.into());
        is_new
    }

    pub fn pay(&mut self, from: u64, to: u64, cents: u32) -> bool {
        let Some(balance) = self.accounts.get_mut(&from) else { return false };
        let Some(remaining) = balance.checked_sub(cents.into()) else { return false };
        *balance = remaining;
        self.send(from, to, cents, false);
        true
    }

    /// Credits a payment on the destination shard.
    pub fn receive(&mut self, message: Message) -> bool {
        let Message { number, from, to, cents, is_refund } = message;
        let last = self.received.entry(shard_of(from)).or_default();
        if number != *last + 1 {
            // Acknowledge a duplicate, but reject a message that arrives out of order.
            return number <= *last;
        }
        *last = number;

        // Never refund a refund, or it could bounce between shards forever.
        if is_refund || self.accounts.contains_key(&to) {
            *self.accounts.entry(to).or_default() += u64::from(cents);
        } else {
            self.send(to, from, cents, true);
        }
        true
    }

    /// Removes a delivered message from the source shard's outbox.
    pub fn delivered(&mut self, message: Message) {
        self.outbox.remove(&(shard_of(message.to), message.number));
    }

    /// Returns the oldest undelivered messages for shard `to`.
    pub fn outbox(&self, to: u32) -> Vec<Message> {
        self.outbox.range((to, 0)..=(to, u64::MAX)).take(500).map(|(_, message)| *message).collect()
    }

    /// Returns the total balance, and the number of payments under way.
    pub fn books(&self) -> (u64, usize) {
        (self.accounts.values().sum(), self.outbox.len())
    }

    fn send(&mut self, from: u64, to: u64, cents: u32, is_refund: bool) {
        let number = self.sent.entry(shard_of(to)).or_default();
        *number += 1;
        self.outbox.insert(
            (shard_of(to), *number),
            Message { number: *number, from, to, cents, is_refund },
        );
    }
}

impl Grouped for Bank {
    type Key = u64;

    fn key(command: &BankCommand) -> Option<u64> {
        Some(match command {
            BankCommand::Open { account, .. } => *account,
            BankCommand::Pay { from, .. } => *from,
            BankCommand::Delivered { message } => message.from,
            BankCommand::Receive { message } => message.to,
        })
    }

    fn asked(_: &BankQuery) -> Option<u64> {
        None
    }
}

/// Delivers this shard's outbox to shard `to`. Delivery is idempotent, because the task can be
/// cancelled at any point, and an old and a new leader may briefly both run it.
async fn delivery_loop(node: &Node<Bank>, bank: &Groups<Bank>, to: u32) {
    let shard = BankHandle::from(node.handle());
    while let Ok(messages) = shard.outbox(to).local().await {
        let received =
            bank.write_many(messages.iter().map(|&message| BankCommand::Receive { message })).await;
        let accepted = Ok(BankResponse::Receive(true));
        let delivered =
            messages.into_iter().zip(received).filter(|(_, result)| *result == accepted);

        // If this write fails, the messages stay in the outbox and are redelivered.
        node.handle()
            .write_many(delivered.map(|(message, _)| BankCommand::Delivered { message }))
            .await;
        sleep(Duration::from_millis(20)).await;
    }
}

// The rest is the demo driver: it starts nodes, kills some, and checks the total balance.

/// A node and its leader-only delivery task.
type RunningNode = (Arc<Node<Bank>>, JoinHandle<()>);

/// Starts one node per shard on `machine`. `addrs` holds the three addresses of each shard.
async fn start_machine(
    machine: u64,
    addrs: &[Vec<String>],
    dir: &Path,
    bank: &Groups<Bank>,
) -> anyhow::Result<Vec<RunningNode>> {
    let nodes = (0..GROUPS).zip(addrs).map(async |(index, addrs)| {
        let builder = Node::<Bank>::builder(machine)
            .cluster("bank")
            .group(index, GROUPS)
            .peers((1..).zip(addrs));
        let builder = builder
            .prefer_leader(u64::from(index) % 3 + 1)
            .data_dir(dir.join(format!("{machine}-{index}")));
        let node = Arc::new(builder.start().await?);

        let bank = bank.clone();
        let task_node = node.clone();
        let leader_task = async move {
            task_node
                .while_leading(|_| async {
                    join_all((0..GROUPS).map(|to| delivery_loop(&task_node, &bank, to))).await;
                })
                .await;
        };
        Ok((node, tokio::spawn(leader_task)))
    });
    try_join_all(nodes).await
}

/// Reads the totals of all shards, retrying until each shard has a leader.
async fn read_totals(bank: &Groups<Bank>) -> Vec<BankAnswer> {
    loop {
        sleep(Duration::from_millis(100)).await;
        if let Ok(books) = bank.read_all(BankQuery::Books {}).await {
            return books;
        }
    }
}

/// Returns three free addresses for each shard.
fn free_addrs() -> std::io::Result<Vec<Vec<String>>> {
    // The listeners stay open until the end, so that no port is picked twice.
    let mut listeners = Vec::new();
    let mut addrs = Vec::new();
    for _ in 0..3 * GROUPS {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addrs.push(listener.local_addr()?.to_string());
        listeners.push(listener);
    }
    Ok(addrs.chunks(3).map(<[_]>::to_vec).collect())
}

async fn connect(addrs: &[Vec<String>]) -> anyhow::Result<Groups<Bank>> {
    let config = ClientConfig {
        cluster: "bank".into(),
        deadline: Duration::from_secs(30),
        ..ClientConfig::default()
    };
    let clients = (0..)
        .zip(addrs)
        .map(|(index, addrs)| Client::connect(addrs, config.clone().group(index, GROUPS)));
    Ok(Groups::of(try_join_all(clients).await?)?)
}

/// Kills the machine that leads the most shards, and returns its index.
async fn kill_busiest(machines: &mut [Vec<RunningNode>]) -> usize {
    let leader_count = |index: &usize| {
        let nodes = machines[*index].iter();
        nodes.filter(|(node, _)| node.status().role == sixbells::Role::Leader).count()
    };
    let victim = (0..machines.len()).max_by_key(leader_count).unwrap_or_default();
    println!("killing machine {}, which leads {} shards", victim + 1, leader_count(&victim));

    // Dropping a node stops it without a leadership transfer, like a crash.
    join_all(machines[victim].drain(..).map(|(_, leader_task)| {
        leader_task.abort();
        leader_task
    }))
    .await;
    victim
}

/// Returns the total balance once no payment is under way.
async fn settled_total(bank: &Groups<Bank>) -> u64 {
    // A read across shards is not atomic, so wait for two identical reads with empty outboxes.
    let mut previous = Vec::new();
    loop {
        let books = read_totals(bank).await;
        let settled = books.iter().map(|books| match books {
            BankAnswer::Books((cents, 0)) => Some(*cents),
            _ => None,
        });
        if let Some(cents) = settled.sum::<Option<u64>>()
            && books == previous
        {
            return cents;
        }
        previous = books;
    }
}

/// Makes payments while killing machines. Returns the initial and final totals in cents.
async fn run(kills: usize) -> anyhow::Result<(u64, u64)> {
    let dir = tempfile::tempdir()?;
    let addrs = free_addrs()?;
    let bank = connect(&addrs).await?;
    let mut machines =
        try_join_all((1..=3).map(|machine| start_machine(machine, &addrs, dir.path(), &bank)))
            .await?;

    let opened = bank
        .write_many((0..ACCOUNTS).map(|account| BankCommand::Open { account, cents: 10_000 }))
        .await;
    ensure!(opened.iter().all(|result| *result == Ok(BankResponse::Open(true))), "{opened:?}");
    println!("opened {ACCOUNTS} accounts across {GROUPS} shards");

    for _ in 0..kills {
        // Wait until every shard has a leader.
        read_totals(&bank).await;

        // Some recipients do not exist, which exercises refunds.
        let payments = (0..400_u32).map(|n| BankCommand::Pay {
            from: u64::from(n) % ACCOUNTS,
            to: u64::from(n) * 7 % (ACCOUNTS + 3),
            cents: 1 + n % 50,
        });
        let kill = async {
            sleep(Duration::from_millis(40)).await;
            kill_busiest(&mut machines).await
        };
        let (paid, victim) =
            join(join_all(payments.map(|payment| bank.write(payment))), kill).await;
        let accepted = paid.iter().filter(|result| **result == Ok(BankResponse::Pay(true))).count();
        println!("{accepted} payments were accepted");

        machines[victim] = start_machine(victim as u64 + 1, &addrs, dir.path(), &bank).await?;
    }

    Ok((ACCOUNTS * 10_000, settled_total(&bank).await))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let (deposited, total) = run(1).await?;
    ensure!(deposited == total, "deposited {deposited} cents, but the balances total {total}");
    println!("all {total} cents are accounted for");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn total_balance_is_conserved_when_leaders_are_killed() {
    let (deposited, total) = run(4).await.unwrap();
    assert_eq!(deposited, total);
}

#[test]
fn messages_are_applied_once_and_in_order() {
    let mut bank = Bank::default();
    bank.open(2, 0);
    let message = |number| Message { number, from: 1, to: 2, cents: 5, is_refund: false };
    assert_eq!([2, 1, 1, 2].map(|number| bank.receive(message(number))), [false, true, true, true]);
    assert_eq!(bank.books(), (10, 0));
}

/// Fails if the key's type changes in a way that would send accounts to other shards.
#[test]
fn keys_stay_on_their_shards() {
    let shards = [1, 2, 3, 1_000, 5_000_000_000].map(|key| Bank::group_of(&key, 1_024).unwrap());
    assert_eq!(shards, [1017, 440, 76, 75, 297]);
}
