//! A workload of workers that wait for [`Jobs`], and of watchers that follow the queues.
//!
//! Both call through a `Client` or a node's `Handle`, and some workers are far from the cluster. A
//! worker uses `wait` or `turn`, sometimes from a leader task. It may cancel its call, drop its turn,
//! or hold it until it has expired. It may also die: it then keeps its place in line, but never uses
//! its turn.
//!
//! The calls go into the run's history, so the usual oracles find a command that ran twice, or
//! despite a definite error. A `turn` that is cancelled or dropped counts as a definite error.
//!
//! The waits and watches outlast the faults. After healing, [`Waiters::check`] requires that:
//!
//! - No job stays waiting beside a live waiter, down to the last one.
//! - Every watch receives its latest result.
//!
//! Each queue has one reliable worker. Every other worker can hold it up for one turn, which lasts a
//! second, and then rejoins behind it. So [`eventually`] allows far more time than a job needs.

use std::{
    cell::RefCell, collections::BTreeMap, future::pending, ops::Range, pin::pin, rc::Rc, sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, Either, select};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use sixbells::{Client, Error, Handle, Lead, Node, call::Write, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::{
        Host, OpOutcome, SimRuntime,
        client::Clients,
        cluster::{Cluster, observer::Subject, process::RunningNode},
        invariants::liveness::eventually,
        machine::instrumented::{Answer, Numbered, Question},
        plan::{Plan, RoutingPolicy, variation},
        scenarios::{Run, Scenario, Steps},
        world,
    },
};
use tokio::sync::{mpsc, oneshot};

use crate::machine::jobs::{Command, Count, Jobs, QUEUES, Query};

/// The most workers per queue.
const WORKERS_MAX: u64 = 10;

/// A limit that no run reaches, so only a turn can end the wait.
const LONG_LIMIT: Duration = Duration::from_hours(24);

/// How long a dead worker stays in line, before it starts again.
const DEAD_TIME: Duration = Duration::from_secs(5);

/// How long a slow worker holds its turn before it sends its command. A turn lasts one second.
const HOLD_TIME: Duration = Duration::from_millis(1_500);

/// The one-way latency of the distant workers. A turn is long enough for their round trip.
const DISTANCE: Range<Duration> = Duration::from_millis(40)..Duration::from_millis(200);

/// How many jobs each queue gets on the healed cluster, before its workers begin to leave.
const ROUNDS: u32 = 5;

const CLIENT_DEADLINE: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The first process ID that these calls use in the history.
const PROCESS_ID_BASE: u64 = 1 << 44;

type Take = Write<Subject<Jobs>, Option<u64>>;
type Reply = Result<Option<u64>, Error>;

/// Runs and checks the workload. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Waiters(Rc<RefCell<Progress>>);

#[derive(Default)]
struct Progress {
    /// The host of the watchers and of most workers.
    near_host: Host,
    /// The host of the distant workers, which call only through clients.
    far_host: Host,
    /// How many workers each queue has left.
    workers: [u64; QUEUES],
    /// Whether the workers of each queue leave after their current call.
    is_closing: [bool; QUEUES],
    /// The latest result of each watcher.
    seen: BTreeMap<(Query, Access), u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Client,
    Handle,
}

/// What a caller calls through. A client tries `node` first.
#[derive(Clone)]
struct Route {
    node: Host,
    client: Option<Client<Subject<Jobs>>>,
}

/// How a worker behaves while it waits in one call.
#[derive(Clone, Copy)]
enum Behaviour {
    Waits,
    WaitsFor(Duration),
    CancelsAfter(Duration),
    DiesAfter(Duration),
}

/// How a worker asks for its turn in one call, and what it does with it.
#[derive(Clone, Copy, PartialEq)]
enum Method {
    Wait,
    SendTurn,
    HoldTurn,
    DropTurn,
}

/// What protects the command of one call.
enum Protection {
    None,
    Key(u64),
    Fence(Lead<Subject<Jobs>>),
}

/// A worker, a watcher, or the producer of the final check.
struct Caller {
    host: Host,
    cluster: Arc<Cluster<Jobs>>,
    clients: Clients<Jobs>,
    waiters: Waiters,
    rng: SmallRng,
}

impl Scenario<Jobs> for Waiters {
    fn spawn(&self, run: &mut Run<Jobs>) {
        self.spawn_callers(&run.cluster, &mut run.clients, &run.plan);
    }

    fn client_hosts(&self) -> Vec<Host> {
        self.hosts().into()
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<Jobs>) -> Steps<'a> {
        Box::pin(async move {
            self.serve_all(&run.cluster, &run.clients).await?;
            run.wait_for_replicas().await
        })
    }
}

impl Waiters {
    /// Spawns the workers and watchers, which run until the end of [`Self::serve_all`].
    fn spawn_callers(
        &self,
        cluster: &Arc<Cluster<Jobs>>,
        clients: &mut Clients<Jobs>,
        plan: &Plan,
    ) {
        let mut rng = SmallRng::seed_from_u64(variation::root(plan.seed) ^ 0x7761_6974);
        let faults_end = world::now() + plan.active;

        let near_host = clients.boot_host();
        let far_host = clients.boot_host();
        cluster.network.set_distance(far_host, rng.random_range(DISTANCE));
        self.0.replace(Progress { near_host, far_host, ..Progress::default() });

        for queue in 0..QUEUES {
            let workers = rng.random_range(2..=WORKERS_MAX);
            self.0.borrow_mut().workers[queue] = workers;
            for index in 0..workers {
                let host = if rng.random_bool(0.3) { far_host } else { near_host };
                let worker = Caller { host, ..self.new_caller(cluster, clients, rng.random()) };
                world::spawn_on(host, worker.work_loop(queue, index == 0, faults_end));
            }
        }
        for key in watchers() {
            let watcher = self.new_caller(cluster, clients, rng.random());
            world::spawn_on(near_host, watcher.watch_loop(key));
        }
    }

    fn hosts(&self) -> [Host; 2] {
        let Progress { near_host, far_host, .. } = *self.0.borrow();
        [near_host, far_host]
    }

    /// Adds jobs one at a time to the healed cluster, until every worker has left.
    async fn serve_all(
        &self,
        cluster: &Arc<Cluster<Jobs>>,
        clients: &Clients<Jobs>,
    ) -> Result<(), String> {
        let producer = self.new_caller(cluster, clients, 0);
        for queue in 0..QUEUES {
            for _ in 0..ROUNDS {
                producer.serve_job(queue).await?;
            }

            // A waiter that has lost its place would go unnoticed while others take the jobs.
            self.0.borrow_mut().is_closing[queue] = true;
            while self.0.borrow().workers[queue] > 0 {
                producer.serve_job(queue).await?;
            }
        }

        for host in self.hosts() {
            world::kill(host);
        }
        Ok(())
    }

    fn new_caller(
        &self,
        cluster: &Arc<Cluster<Jobs>>,
        clients: &Clients<Jobs>,
        seed: u64,
    ) -> Caller {
        Caller {
            host: self.0.borrow().near_host,
            cluster: cluster.clone(),
            clients: clients.clone(),
            waiters: self.clone(),
            rng: SmallRng::seed_from_u64(seed),
        }
    }
}

fn watchers() -> impl Iterator<Item = (Query, Access)> {
    Query::all().flat_map(|query| [(query, Access::Client), (query, Access::Handle)])
}

impl Caller {
    /// Takes jobs until the queue closes. A reliable worker uses every turn at once.
    async fn work_loop(mut self, queue: usize, is_reliable: bool, faults_end: Duration) {
        let mut route = None;
        while !self.waiters.0.borrow().is_closing[queue] {
            // From less than a round trip to more than a failover.
            let time = Duration::from_millis(1 << self.rng.random_range(0..13));
            let behaviour = match self.rng.random_range(0..6) {
                _ if is_reliable => Behaviour::Waits,
                0 => Behaviour::CancelsAfter(time),
                1 => Behaviour::DiesAfter(time),
                // A wait writes at its limit, which would keep the replicas from converging.
                2 if world::now() < faults_end => Behaviour::WaitsFor(time),
                _ => Behaviour::Waits,
            };
            let method = match self.rng.random_range(0..10) {
                0 if !is_reliable => Method::HoldTurn,
                1 if !is_reliable => Method::DropTurn,
                0..6 => Method::SendTurn,
                _ => Method::Wait,
            };

            let uses_client = self.is_far() || self.rng.random();
            let access = if uses_client { Access::Client } else { Access::Handle };
            let current = route.take().unwrap_or_else(|| self.draw_route(access));
            let outcome = if !is_reliable && !self.is_far() && self.rng.random_bool(0.2) {
                self.take_as_leader(queue, behaviour, method).await
            } else {
                self.take(&current, queue, behaviour, method).await
            };
            if outcome != OpOutcome::Ok {
                SimRuntime::sleep(RETRY_DELAY).await;
            } else if self.rng.random_bool(0.7) {
                route = Some(current);
            }
        }
        self.waiters.0.borrow_mut().workers[queue] -= 1;
    }

    /// Waits for a job, as one operation of the history.
    async fn take(
        &mut self,
        route: &Route,
        queue: usize,
        behaviour: Behaviour,
        method: Method,
    ) -> OpOutcome {
        let guard = if self.rng.random_bool(0.3) { Count::AnyWaiting } else { Count::Waiting };
        let command = self.invoke(route, Command::Take { queue, guard });
        let number = command.number;
        let key = self.rng.random_bool(0.4).then_some(number);
        let send = |route: &Route, command, method: Method| {
            let client = route.client.clone();
            move |handle| {
                let write = prepare(client.as_ref(), &handle, command);
                method.call(write, key.map_or(Protection::None, Protection::Key), behaviour)
            }
        };
        let mut reply = self.call(route, send(route, command.clone(), method)).await;

        // A caller may also repeat a successful call, if it crashed before it saved the job.
        if key.is_some() && (reply.is_err() || self.rng.random_bool(0.3)) {
            world::reach("waiters: a call was repeated with its key");
            let other_route = self.draw_route(Access::Client);
            // `turn` does not know the key, so it would wait although the job has been taken.
            let retry = send(&other_route, command, Method::Wait);
            reply = match (reply, self.call(&other_route, retry).await) {
                (Err(error), second) if error.is_definite() => second,
                (_, Ok(job)) => Ok(job),
                (first, Err(_)) => first,
            };
        }

        if let Ok(Some(_)) = reply {
            world::reach(match route.client {
                Some(_) if self.is_far() => "waiters: a distant client took a job",
                Some(_) => "waiters: a client took a job",
                None => "waiters: a handle took a job",
            });
        }
        self.complete(number, reply)
    }

    /// Like [`take`](Self::take), but from a leader task, to which the command is fenced.
    async fn take_as_leader(
        &self,
        queue: usize,
        behaviour: Behaviour,
        method: Method,
    ) -> OpOutcome {
        let Some(leader) = self.cluster.leader() else { return OpOutcome::Fail };
        let Some(node) = self.cluster.running(leader).and_then(RunningNode::strong) else {
            return OpOutcome::Fail;
        };

        let route = Route { node: leader, client: None };
        let command = self.invoke(&route, Command::Take { queue, guard: Count::Waiting });
        let number = command.number;
        let send = move |handle| {
            let write = prepare(None, &handle, command);
            with_lead(node, move |lead| method.call(write, Protection::Fence(lead), behaviour))
        };
        let reply = self.call(&route, send).await;
        self.complete(number, reply)
    }

    /// Watches a query, and moves to another route if one keeps failing.
    async fn watch_loop(mut self, (query, access): (Query, Access)) {
        loop {
            let waiters = self.waiters.clone();
            let follow = async move |handle: Handle<Subject<Jobs>>| {
                let mut watch = handle.watch(Question::Machine(query));
                let mut has_failed = false;
                loop {
                    match watch.next().await.and_then(Answer::of_machine) {
                        Ok(count) => {
                            waiters.0.borrow_mut().seen.insert((query, access), count);
                            has_failed = false;
                        }
                        Err(error) if error.is_retryable() && !has_failed => has_failed = true,
                        Err(error) => return Err::<(), _>(error),
                    }
                }
            };
            let route = self.draw_route(access);
            drop(self.call(&route, follow).await);
            SimRuntime::sleep(RETRY_DELAY).await;
        }
    }

    /// Adds a job. Waits until the workers empty the queue or leave, and the watchers know it.
    async fn serve_job(&self, queue: usize) -> Result<(), String> {
        eventually("no job could be added", async || {
            let route = Route { node: self.cluster.leader()?, client: None };
            let command = self.invoke(&route, Command::Put { queue, count: 1 });
            let number = command.number;
            let reply = self.call(&route, |handle| handle.write(command)).await;
            (self.complete(number, reply) == OpOutcome::Ok).then_some(())
        })
        .await?;

        eventually(
            &format!("a job still waits beside a live waiter of queue {queue}"),
            async || {
                let is_empty = self.read(Query { queue, count: Count::Waiting }).await? == 0;
                (is_empty || self.waiters.0.borrow().workers[queue] == 0).then_some(())
            },
        )
        .await?;

        for key @ (query, access) in watchers() {
            let message =
                format!("a {access:?} has missed the latest result of watching {query:?}");
            eventually(&message, async || {
                let count = self.read(query).await?;
                (self.waiters.0.borrow().seen.get(&key) == Some(&count)).then_some(())
            })
            .await?;
        }
        Ok(())
    }

    async fn read(&self, query: Query) -> Option<u64> {
        let route = Route { node: self.cluster.leader()?, client: None };
        let answer = self.call(&route, |handle| handle.read(Question::Machine(query))).await;
        answer.and_then(Answer::of_machine).ok()
    }

    fn is_far(&self) -> bool {
        self.host == self.waiters.0.borrow().far_host
    }

    /// Picks a voter, or any node while all are down.
    fn draw_route(&mut self, access: Access) -> Route {
        let mut nodes = Vec::from_iter(self.cluster.voters());
        if nodes.is_empty() {
            nodes = self.cluster.all();
        }
        nodes.shuffle(&mut self.rng);

        let client = match access {
            Access::Client => Some(self.clients.connector(self.host, CLIENT_DEADLINE)(&nodes)),
            Access::Handle => None,
        };
        Route { node: nodes[0], client }
    }

    /// Runs `call` on the route's client, or on the host of its node. Unlike [`Cluster::ask`], this
    /// has no timeout, and cancels the call if it is dropped.
    async fn call<T: 'static, F: Future<Output = Result<T, Error>> + 'static>(
        &self,
        route: &Route,
        call: impl FnOnce(Handle<Subject<Jobs>>) -> F,
    ) -> Result<T, Error> {
        if let Some(client) = &route.client {
            return call(client.clone().into()).await;
        }

        let running = self.cluster.running(route.node);
        let running = running.ok_or_else(|| Error::Unavailable("the node is down".into()))?;
        let call = world::on(route.node, move || call(running.handle()));
        let (mut sender, receiver) = oneshot::channel();
        world::spawn_on(route.node, async move {
            let result = match select(pin!(call), pin!(sender.closed())).await {
                Either::Left((result, _)) => result,
                Either::Right(_) => return,
            };
            drop(sender.send(result));
        });
        receiver.await.unwrap_or_else(|_| Err(Error::Unknown("the node died".into())))
    }

    /// Records an invocation as the harness's, because a run waits for the clients to become idle.
    fn invoke(&self, route: &Route, command: Command) -> Numbered<Jobs> {
        let record = self.clients.record();
        let process = PROCESS_ID_BASE + record.next_number();
        let op = Op::Write(command.clone());
        let number =
            record.invoke(world::HARNESS, process, op, (route.node, RoutingPolicy::Roaming));
        Numbered { number, command }
    }

    fn complete(&self, number: u64, reply: Reply) -> OpOutcome {
        self.clients.record().complete(world::HARNESS, number, reply.map(OpResult::Response))
    }
}

impl Behaviour {
    /// Awaits `call`. Returns `None` if the worker cancels it or dies first.
    async fn run<T>(self, call: impl Future<Output = T> + Send) -> Option<T> {
        let (Self::CancelsAfter(time) | Self::DiesAfter(time)) = self else {
            return Some(call.await);
        };

        let mut call = pin!(call);
        if let Ok(output) = SimRuntime::timeout(time, &mut call).await {
            return Some(output);
        }
        if let Self::DiesAfter(_) = self {
            world::reach("waiters: a worker died");
            // The call stays alive, but is never polled again.
            SimRuntime::sleep(DEAD_TIME).await;
        } else {
            world::reach("waiters: a worker cancelled its call");
        }
        None
    }
}

impl Method {
    async fn call(self, write: Take, protection: Protection, behaviour: Behaviour) -> Reply {
        match self {
            Self::Wait => call_wait(write, protection, behaviour).await,
            _ => call_turn(write, protection, behaviour, self).await,
        }
    }
}

/// Runs `call` with the guard of a leader task. Like a task that the leader task has spawned, `call`
/// is not cancelled when the node loses its leadership, so only the fence can stop its command.
async fn with_lead<F: Future<Output = Reply>>(
    node: Arc<Node<Subject<Jobs>>>,
    call: impl FnOnce(Lead<Subject<Jobs>>) -> F,
) -> Reply {
    let (sender, mut leads) = mpsc::unbounded_channel();
    let leader_task = node.while_leading(|lead| {
        drop(sender.send(lead));
        pending()
    });
    let call = async {
        let lead = SimRuntime::timeout(CLIENT_DEADLINE, leads.recv()).await.ok().flatten();
        call(lead.ok_or(Error::NotLeader { leader: None })?).await
    };
    match select(pin!(call), pin!(leader_task)).await {
        Either::Left((reply, _)) => reply,
        Either::Right(((), call)) => call.await,
    }
}

async fn call_wait(write: Take, protection: Protection, behaviour: Behaviour) -> Reply {
    world::reach("Write::wait");
    let limit = if let Behaviour::WaitsFor(limit) = behaviour { limit } else { LONG_LIMIT };
    let call: BoxFuture<'static, Reply> = match protection {
        Protection::None => write.wait(limit).into_future(),
        Protection::Key(key) => Box::pin(write.wait(limit).once(key.to_be_bytes())),
        Protection::Fence(lead) => {
            world::reach("Write::fenced");
            Box::pin(async move { write.wait(limit).fenced(&lead).await })
        }
    };
    behaviour.run(call).await.unwrap_or_else(|| Err(Error::Unknown("the call was dropped".into())))
}

async fn call_turn(
    write: Take,
    protection: Protection,
    behaviour: Behaviour,
    method: Method,
) -> Reply {
    world::reach("Write::turn");
    let write = if let Behaviour::WaitsFor(limit) = behaviour { write.wait(limit) } else { write };
    let Some(turn) = behaviour.run(write.turn()).await else {
        world::reach("waiters: a worker gave up before its turn");
        return Err(Error::Unavailable("the wait was dropped".into()));
    };
    let turn = turn?;

    if method == Method::DropTurn {
        world::reach("waiters: a turn was dropped");
        return Err(Error::Unavailable("the turn was dropped".into()));
    }
    if method == Method::HoldTurn {
        world::reach("waiters: a turn was held too long");
        SimRuntime::sleep(HOLD_TIME).await;
    }

    match protection {
        Protection::None => {
            world::reach("Turn::send");
            turn.send().await
        }
        Protection::Key(key) => {
            world::reach("Turn::once");
            turn.once(key.to_be_bytes()).await
        }
        Protection::Fence(lead) => {
            world::reach("Turn::fenced");
            turn.fenced(&lead).await
        }
    }
}

/// Prepares `command` on the route's client if it has one, and otherwise on its node's handle.
fn prepare(
    client: Option<&Client<Subject<Jobs>>>,
    handle: &Handle<Subject<Jobs>>,
    command: Numbered<Jobs>,
) -> Take {
    match client {
        Some(client) => {
            world::reach("Client::prepare");
            client.prepare(command)
        }
        None => {
            world::reach("Handle::prepare");
            handle.prepare(command)
        }
    }
}
