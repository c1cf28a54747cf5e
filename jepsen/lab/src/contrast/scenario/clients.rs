//! Runs the script against a cluster, and records what the clients observe.
//!
//! Balance reads and steady writes are open-loop: each starts on schedule even if earlier ones are
//! still waiting, so an outage cannot hide by slowing the clients down.
//!
//! Each read method is measured on its own counter by two sequential clients. The roaming client
//! increments the counter on the majority side and reads it on both sides, because session
//! guarantees are only at risk when a client changes nodes. The resident client only reads, at the
//! isolated node.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use futures_util::future::join_all;
use sixbells::{
    Client, ClientConfig, Error, Mode, Settled, Token,
    runtime::{AsyncRuntime, Instant},
};
use sixbells_jepsen::internal::machine::instrumented::{Numbered, Question, Subject};

use super::{
    ALICE, BOB, Customer, DEADLINE, END, FAULT, NODES, OPENING_BALANCE, REQUEST_INTERVAL,
    STALENESS_BOUND,
    pinned::Pinned,
    recording::{
        Account, Action, Partition, ReadMethod, Recording, Reply, Request, Settlement,
        SteadyWrites, Withdrawal, Write,
    },
    testbed::Testbed,
};
use crate::{
    machine::{Answer, Command, Query, Response, Workbench, bank},
    processes::nemesis::Link,
};

/// The shared account. A withdrawal moves money from it to the customer's wallet, so that the state
/// shows which customer was paid.
const ACCOUNT: u64 = 0;
/// The counter of the steady writes. The read methods use the keys from 0 upwards.
const STEADY_COUNTER: i64 = -1;

const ROAMING_CLIENT: u64 = 1;
const RESIDENT_CLIENT: u64 = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(700);

/// How long to wait for the cluster to start, or to converge after the partition.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// One pinned client per node. Each activity has its own set, so that none uses up the retry budget
/// of another.
type Clients<T> = BTreeMap<u64, Client<Subject<Workbench, <T as Testbed>::Witness>>>;

/// Sends the script's requests, and keeps its time.
pub(super) struct Driver<'a, T: Testbed> {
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
    let mut driver = Driver::new(testbed, mode);
    let readers = driver.connect().await?;
    let writers = driver.connect().await?;
    let customers = driver.connect().await?;
    let observers = driver.connect().await?;
    let mut probes = Vec::new();
    for method in ReadMethod::for_mode(mode) {
        probes.push((method, driver.connect().await?));
    }

    driver.open_accounts(&observers).await.context("cannot open the bank accounts")?;
    let minority = driver.node_or_leader(isolated).await?;
    let majority = minority % NODES.len() as u64 + 1;
    let [default_read, ..] = ReadMethod::for_mode(mode);

    driver.reset_clock();
    let (partition, reads, local_reads, withdrawals, steady, states, probes) = tokio::join!(
        driver.partition(minority),
        driver.read_balances(&readers, &NODES, default_read),
        driver.read_balances(&observers, slice::from_ref(&minority), ReadMethod::Local),
        join_all([
            driver.withdraw(&customers, minority, BOB),
            driver.withdraw(&customers, majority, ALICE),
        ]),
        driver.write_steadily(&writers, &NODES, END),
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
        local_reads,
        withdrawals,
        steady,
        states: NODES.into_iter().zip(states).collect(),
        converged: driver.retry(|| Driver::<T>::common_state(&observers)).await,
        probes,
        crash: None,
    })
}

impl<'a, T: Testbed> Driver<'a, T> {
    pub(super) fn new(testbed: &'a T, mode: Mode) -> Self {
        Self { testbed, mode, epoch: Instant::now(), commands: Cell::new(0) }
    }

    /// Makes the present the script's time zero.
    pub(super) fn reset_clock(&mut self) {
        self.epoch = Instant::now();
    }

    /// Returns `node`, or waits for a leader if it is `None`.
    pub(super) async fn node_or_leader(&self, node: Option<u64>) -> anyhow::Result<u64> {
        match node {
            Some(node) => Ok(node),
            None => {
                self.retry(|| self.testbed.current_leader()).await.context("no leader was elected")
            }
        }
    }

    fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    pub(super) async fn sleep_until(&self, time: Duration) {
        T::Runtime::sleep(time.saturating_sub(self.now())).await;
    }

    /// Repeats `attempt` until it returns a value, for at most [`WAIT_MAX`].
    async fn retry<V, F: Future<Output = Option<V>>>(&self, attempt: impl Fn() -> F) -> Option<V> {
        let deadline = self.now() + WAIT_MAX;
        while self.now() < deadline {
            if let Some(value) = attempt().await {
                return Some(value);
            }
            T::Runtime::sleep(REQUEST_INTERVAL).await;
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
    pub(super) async fn connect(&self) -> anyhow::Result<Clients<T>> {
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
        for (account, deposit) in [(ALICE.wallet, 0), (BOB.wallet, 0), (ACCOUNT, OPENING_BALANCE)] {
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
        self.sleep_until(FAULT.start).await;
        self.testbed.cut_links(links).await?;
        let start = self.now();
        self.sleep_until(FAULT.end).await;
        let during = start..self.now();
        self.testbed.cut_links(BTreeSet::new()).await?;
        Ok(Partition { isolated, during })
    }

    async fn read_balances(
        &self,
        clients: &Clients<T>,
        nodes: &[u64],
        method: ReadMethod,
    ) -> Vec<Request> {
        let mut reads = Vec::new();
        // The offset keeps reads from racing with the scripted events, which are on whole seconds.
        let mut due = REQUEST_INTERVAL / 2;
        while due < END {
            reads.extend(nodes.iter().map(|&node| async move {
                self.sleep_until(due).await;
                self.read(clients, node, node, method, balance(ACCOUNT), &mut Token::default())
                    .await
            }));
            due += REQUEST_INTERVAL;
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

    async fn withdraw(&self, clients: &Clients<T>, node: u64, customer: Customer) -> Withdrawal {
        let Customer { wallet, amount, at, .. } = customer;
        self.sleep_until(at).await;
        let pay = bank::Command::Pay { from: ACCOUNT, to: wallet, amount: amount.into() };
        let write = self.write(clients, wallet, node, Action::Withdraw(amount), Command::Bank(pay));
        Withdrawal { customer, write: write.await }
    }

    /// Increments the steady counter at each of `nodes` until `end`, and then reads it.
    pub(super) async fn write_steadily(
        &self,
        clients: &Clients<T>,
        nodes: &[u64],
        end: Duration,
    ) -> SteadyWrites {
        // The nodes take turns. Simultaneous writes would confirm each other, and become final
        // sooner than a single write does.
        let step = REQUEST_INTERVAL.div_f64(nodes.len() as f64);
        let mut due = step / 2;
        let mut writes = Vec::new();
        for &node in nodes.iter().cycle() {
            if due >= end {
                break;
            }
            writes.push(async move {
                self.sleep_until(due).await;
                let increment = Command::Increment { key: STEADY_COUNTER, by: 1 };
                self.write(clients, node, node, Action::Increment, increment).await
            });
            due += step;
        }
        let writes = join_all(writes).await;

        let count = self.retry(|| async {
            let query = Question::Machine(Query::Count(STEADY_COUNTER));
            let answer = clients[&nodes[0]].read(query).await.ok()?;
            number(&answer.of_machine().ok()?).ok()
        });
        SteadyWrites { writes, count: count.await }
    }

    /// Sends a write, and waits until its response is final or revoked.
    async fn write(
        &self,
        clients: &Clients<T>,
        client: u64,
        node: u64,
        action: Action,
        command: Command,
    ) -> Write {
        let command = self.numbered(command);
        let start = self.now();
        let mut receipt = None;
        let result = match self.mode {
            Mode::Strong => clients[&node].write(command).await.map(|response| reply(&response)),
            Mode::Eventual => {
                let written = clients[&node].write_with_receipt(command).await;
                written.map(|written| reply(&receipt.insert(written).response))
            }
        };
        let request = Request { client, node, action, start, end: self.now(), result };

        let Some(receipt) = receipt else {
            // A response in strong mode is final at once.
            let settled = Settlement { at: request.end, is_revoked: false };
            return Write { settled: request.result.is_ok().then_some(settled), request };
        };
        let outcome = self
            .retry(|| async { T::Runtime::timeout(WAIT_MAX, receipt.settled()).await.ok()?.ok() });
        let settled = outcome.await.map(|outcome| Settlement {
            at: self.now(),
            is_revoked: matches!(outcome, Settled::Revoked(_)),
        });
        Write { request, settled }
    }

    async fn local_state(clients: &Clients<T>, node: u64) -> Option<Account> {
        let query = Query::All([ACCOUNT, BOB.wallet, ALICE.wallet].map(balance).into());
        let answer = clients[&node].read_local(Question::Machine(query)).await.ok()?;
        let Ok(Answer::All(balances)) = answer.of_machine() else { return None };
        let (account, wallets) = balances.split_first()?;
        let paid = wallets
            .iter()
            .zip([BOB.name, ALICE.name])
            .filter(|(wallet, _)| **wallet != Answer::Money(0));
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
            T::Runtime::sleep(REQUEST_INTERVAL).await;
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
        _ => Err(Error::Unknown("the query result is not a number".into())),
    }
}
