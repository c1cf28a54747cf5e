//! Runs the script against a cluster, and records what the clients observe.
//!
//! Balance reads are open-loop: each starts on schedule even if earlier reads are still waiting, so
//! an outage cannot hide by slowing the clients down.
//!
//! Each read method is measured on its own counter by two sequential clients. The roaming client
//! increments the counter on the majority side and reads it on both sides, because session
//! guarantees are only at risk when a client changes nodes. The resident client only reads, at the
//! isolated node.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use futures_util::future::join_all;
use sixbells::{
    Client, ClientConfig, Error, Mode, Settled, Token,
    runtime::{AsyncRuntime, Instant},
};

use super::{
    CUSTOMERS, DEADLINE, END, HEAL_AT, MAJORITY_WITHDRAWS_AT, MINORITY_WITHDRAWS_AT, NODES,
    OPENING_BALANCE, PARTITION_AT, READ_INTERVAL, STALENESS_BOUND, WITHDRAWAL,
    pinned::Pinned,
    recording::{Account, Action, Partition, ReadMethod, Recording, Reply, Request, Withdrawal},
    testbed::Testbed,
};
use crate::{
    machine::{
        Answer, Command, Query, Response, Workbench, bank,
        instrumented::{Numbered, Question, Subject},
    },
    nemesis::Link,
};

/// The shared account. A withdrawal moves money from it to the customer's wallet, so that the state
/// shows which customer was paid.
const ACCOUNT: u64 = 0;
/// The customers' account numbers, which are also their client IDs in the history.
const WALLETS: [u64; 2] = [4, 5];

const ROAMING_CLIENT: u64 = 1;
const RESIDENT_CLIENT: u64 = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(700);

/// How long to wait for the cluster to start, or to converge after the partition.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// One pinned client per node. Each activity has its own set, so that none uses up the retry budget
/// of another.
type Clients<T> = BTreeMap<u64, Client<Subject<Workbench, <T as Testbed>::Witness>>>;

struct Driver<'a, T: Testbed> {
    testbed: &'a T,
    mode: Mode,
    epoch: <T::Runtime as AsyncRuntime>::Instant,
    commands: Cell<u64>,
}

/// Runs the script. It cuts off the node `isolated`, or the leader if that is `None`.
pub(super) async fn run<T: Testbed>(
    testbed: &T,
    mode: Mode,
    isolated: Option<u64>,
) -> anyhow::Result<Recording> {
    let mut driver = Driver { testbed, mode, epoch: Instant::now(), commands: Cell::new(0) };
    let readers = driver.connect().await?;
    let customers = driver.connect().await?;
    let observers = driver.connect().await?;
    let mut probes = Vec::new();
    for method in ReadMethod::for_mode(mode) {
        probes.push((method, driver.connect().await?));
    }

    driver.open_accounts(&observers).await.context("cannot open the bank accounts")?;
    let minority = match isolated {
        Some(node) => node,
        None => driver.retry(|| testbed.current_leader()).await.context("no leader was elected")?,
    };
    let majority = minority % NODES.len() as u64 + 1;

    driver.epoch = Instant::now();
    let (partition, reads, withdrawals, states, probes) = tokio::join!(
        driver.partition(minority),
        driver.read_balances(&readers),
        join_all([
            driver.withdraw(&customers, 0, majority, MAJORITY_WITHDRAWS_AT),
            driver.withdraw(&customers, 1, minority, MINORITY_WITHDRAWS_AT),
        ]),
        join_all(NODES.map(|node| driver.sample_states(&observers, node))),
        join_all(
            probes
                .iter()
                .map(|(method, clients)| driver.probe(clients, *method, majority, minority))
        ),
    );

    Ok(Recording {
        mode,
        partition: partition?,
        reads,
        withdrawals,
        states: NODES.into_iter().zip(states).collect(),
        converged: driver.retry(|| Driver::<T>::common_state(&observers)).await,
        probes,
        crash: None,
    })
}

impl<T: Testbed> Driver<'_, T> {
    fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    async fn sleep_until(&self, time: Duration) {
        T::Runtime::sleep(time.saturating_sub(self.now())).await;
    }

    /// Repeats `attempt` until it returns a value, for at most [`WAIT_MAX`].
    async fn retry<V, F: Future<Output = Option<V>>>(&self, attempt: impl Fn() -> F) -> Option<V> {
        let deadline = self.now() + WAIT_MAX;
        while self.now() < deadline {
            if let Some(value) = attempt().await {
                return Some(value);
            }
            T::Runtime::sleep(READ_INTERVAL).await;
        }
        None
    }

    fn numbered(&self, command: Command) -> Numbered<Workbench> {
        self.commands.set(self.commands.get() + 1);
        Numbered { number: self.commands.get(), command }
    }

    /// Retries an idempotent set-up command until it succeeds.
    async fn set_up(&self, clients: &Clients<T>, node: u64, command: Command) -> Option<Response> {
        self.retry(|| async { clients[&node].write(self.numbered(command.clone())).await.ok() })
            .await
    }

    /// Connects to every node and opens a session there, so that neither step is measured.
    async fn connect(&self) -> anyhow::Result<Clients<T>> {
        let mut clients = BTreeMap::new();
        for node in NODES {
            let (inner, address) = self.testbed.endpoint(node)?;
            let config = ClientConfig {
                cluster: self.testbed.cluster_name().to_owned(),
                mode: self.mode,
                deadline: DEADLINE,
                ..ClientConfig::default()
            };
            let pinned = Arc::new(Pinned { inner, address: address.clone() });
            clients.insert(node, Client::with_transport::<T::Runtime>(pinned, [address], config)?);
            self.set_up(&clients, node, Command::Nothing)
                .await
                .with_context(|| format!("node {node} did not accept a write during set-up"))?;
        }
        Ok(clients)
    }

    /// Opens the accounts, and waits until every node has them.
    async fn open_accounts(&self, clients: &Clients<T>) -> Option<()> {
        for (account, deposit) in [(WALLETS[0], 0), (WALLETS[1], 0), (ACCOUNT, OPENING_BALANCE)] {
            let open = bank::Command::Open { account, deposit: deposit.into() };
            self.set_up(clients, NODES[0], Command::Bank(open)).await?;
        }
        self.retry(|| async { (Self::common_state(clients).await?.balance > 0).then_some(()) })
            .await
    }

    async fn partition(&self, isolated: u64) -> anyhow::Result<Partition> {
        let mut links = BTreeSet::new();
        for peer in NODES.into_iter().filter(|node| *node != isolated) {
            links.extend([Link { from: isolated, to: peer }, Link { from: peer, to: isolated }]);
        }
        self.sleep_until(PARTITION_AT).await;
        self.testbed.cut_links(links).await?;
        let start = self.now();
        self.sleep_until(HEAL_AT).await;
        let during = start..self.now();
        self.testbed.cut_links(BTreeSet::new()).await?;
        Ok(Partition { isolated, during })
    }

    async fn read_balances(&self, clients: &Clients<T>) -> Vec<Request> {
        let [method, ..] = ReadMethod::for_mode(self.mode);
        let mut reads = Vec::new();
        // The offset keeps reads from racing with the scripted events, which are on whole seconds.
        let mut due = READ_INTERVAL / 2;
        while due < END {
            reads.extend(NODES.map(|node| async move {
                self.sleep_until(due).await;
                self.read(clients, node, node, method, balance(ACCOUNT), &mut Token::default())
                    .await
            }));
            due += READ_INTERVAL;
        }
        join_all(reads).await
    }

    async fn read(
        &self,
        clients: &Clients<T>,
        client: u64,
        node: u64,
        method: ReadMethod,
        query: Query,
        token: &mut Token,
    ) -> Request {
        let connection = &clients[&node];
        let query = Question::Machine(query);
        let start = self.now();
        let result = match method {
            ReadMethod::Linearizable | ReadMethod::Eventual => connection.read(query).await,
            ReadMethod::Within => connection.read_within(STALENESS_BOUND, query).await,
            ReadMethod::Local => connection.read_local(query).await,
            ReadMethod::Stable => connection.read_stable(query).await,
            ReadMethod::Session => {
                let mut session = connection.session(token.clone());
                let result = session.read(query).await;
                token.clone_from(session.token());
                result
            }
        };
        let result = result.and_then(|answer| number(&answer.of_machine()?)).map(Reply::Value);
        Request { client, node, action: Action::Read, start, end: self.now(), result }
    }

    /// Withdraws at time `at`. In eventual mode, it then waits for the response to become final.
    async fn withdraw(
        &self,
        clients: &Clients<T>,
        customer: usize,
        node: u64,
        at: Duration,
    ) -> Withdrawal {
        self.sleep_until(at).await;
        let client = WALLETS[customer];
        let pay = bank::Command::Pay { from: ACCOUNT, to: client, amount: WITHDRAWAL.into() };
        let command = self.numbered(Command::Bank(pay));

        let start = self.now();
        let mut receipt = None;
        let result = match self.mode {
            Mode::Strong => clients[&node].write(command).await.map(|response| reply(&response)),
            Mode::Eventual => {
                let written = clients[&node].write_with_receipt(command).await;
                written.map(|written| reply(&receipt.insert(written).response))
            }
        };
        let end = self.now();

        let mut revoked = None;
        if let Some(receipt) = &receipt {
            let settled = self.retry(|| async { receipt.settled().await.ok() }).await;
            revoked = matches!(settled, Some(Settled::Revoked(_))).then(|| self.now());
        }
        let request = Request { client, node, action: Action::Withdraw, start, end, result };
        Withdrawal { customer: CUSTOMERS[customer], request, revoked }
    }

    async fn local_state(clients: &Clients<T>, node: u64) -> Option<Account> {
        let query = Query::All([ACCOUNT, WALLETS[0], WALLETS[1]].map(balance).into());
        let answer = clients[&node].read_local(Question::Machine(query)).await.ok()?;
        let Ok(Answer::All(balances)) = answer.of_machine() else { return None };
        let (account, wallets) = balances.split_first()?;
        let paid = wallets.iter().zip(CUSTOMERS).filter(|(wallet, _)| **wallet != Answer::Money(0));
        Some(Account { balance: number(account).ok()?, paid: paid.map(|(_, name)| name).collect() })
    }

    /// The state of the account, if every node reports the same one.
    async fn common_state(clients: &Clients<T>) -> Option<Account> {
        let first = Self::local_state(clients, NODES[0]).await?;
        for node in &NODES[1..] {
            if Self::local_state(clients, *node).await? != first {
                return None;
            }
        }
        Some(first)
    }

    async fn sample_states(&self, clients: &Clients<T>, node: u64) -> Vec<(Duration, Account)> {
        let mut samples = Vec::new();
        while self.now() < END {
            let state = Self::local_state(clients, node).await;
            samples.extend(state.map(|state| (self.now(), state)));
            T::Runtime::sleep(READ_INTERVAL).await;
        }
        samples.dedup_by(|later, earlier| later.1 == earlier.1);
        samples
    }

    /// Runs the roaming client and the resident client of one read method.
    async fn probe(
        &self,
        clients: &Clients<T>,
        method: ReadMethod,
        majority: u64,
        minority: u64,
    ) -> (ReadMethod, Vec<Request>) {
        let run = |client: u64, route: Vec<u64>| async move {
            let mut token = Token::default();
            let mut requests = Vec::new();
            while self.now() < END {
                if client == ROAMING_CLIENT {
                    requests.push(self.increment(clients, majority, method, &mut token).await);
                }
                for node in &route {
                    let query = Query::Count(method as i64);
                    requests
                        .push(self.read(clients, client, *node, method, query, &mut token).await);
                }
                T::Runtime::sleep(PROBE_INTERVAL).await;
            }
            requests
        };
        let roaming = run(ROAMING_CLIENT, vec![majority, minority]);
        let resident = run(RESIDENT_CLIENT, vec![minority]);
        (method, join_all([roaming, resident]).await.concat())
    }

    async fn increment(
        &self,
        clients: &Clients<T>,
        node: u64,
        method: ReadMethod,
        token: &mut Token,
    ) -> Request {
        let command = self.numbered(Command::Increment { key: method as i64, by: 1 });
        let start = self.now();
        let result = if method == ReadMethod::Session {
            let mut session = clients[&node].session(token.clone());
            let result = session.write(command).await;
            token.clone_from(session.token());
            result
        } else {
            clients[&node].write(command).await
        };
        let result = result.map(|response| reply(&response));
        let action = Action::Increment;
        Request { client: ROAMING_CLIENT, node, action, start, end: self.now(), result }
    }
}

fn balance(account: u64) -> Query {
    Query::Bank(bank::Query::Balance(account))
}

fn reply(response: &Response) -> Reply {
    if response.is_done() { Reply::Done } else { Reply::Declined }
}

fn number(answer: &Answer) -> Result<i64, Error> {
    match answer {
        Answer::Count(count) => Ok(*count),
        Answer::Money(amount) => Ok(amount.cast_signed()),
        _ => Err(Error::Unknown("the query result is not a number".to_owned())),
    }
}
