//! Workload clients. Each runs the library's real [`Client`] on its own simulated host.
//!
//! A client takes operations from a generator, performs them one at a time, and logs them in the
//! run's [`Record`]. As in Jepsen, it continues under a new process ID after an indeterminate
//! result, because that operation may still be in flight.
//!
//! Clients use their own random stream, so removing a fault from a plan does not change the
//! operations that they generate.

pub mod history;
pub mod watcher;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{
    Client, ClientConfig, Error, ErrorCode, Mode, StateMachine, Token, runtime::AsyncRuntime,
};

use self::history::{CLIENT_ID_BASE, Record};
use super::{
    Host, Observation, OpOutcome, SimRuntime,
    cluster::{self, Cluster, observer::Subject, upgrade::OldVersion},
    plan::{Plan, RoutingPolicy, variation},
    world::{self, Stream, runtime::reference_time},
};
use crate::{
    generator::{Generator, Op, OpResult},
    machine::instrumented::{Numbered, Question},
};

/// Creates the clients of a run and records their operations.
#[derive(Clone)]
pub struct Clients<S: StateMachine> {
    cluster: Arc<Cluster<S>>,
    record: Record<S>,
    mode: Mode,
    last_host: Host,
}

/// One simulated client and its routing state.
pub struct SimClient<S: StateMachine> {
    pub host: Host,
    routing: RoutingPolicy,
    /// One library client per preferred node. Each tries that node before the others.
    clients: Vec<(Host, Client<Subject<S>>)>,
    /// The index into `clients` for the next operation.
    current_index: usize,
    token: Token,
    old_version: Option<OldVersion<S>>,
    /// When to cancel the next operation, measured from its start.
    cancel_after: Option<Duration>,
}

impl<S: StateMachine> SimClient<S> {
    /// Returns the library client that prefers the first node.
    pub fn primary_client(&self) -> Client<Subject<S>> {
        self.clients[0].1.clone()
    }

    /// Picks the node for the next operation. A sticky client keeps its node.
    fn pick_node(&mut self, rng: &mut SmallRng) {
        if self.routing != RoutingPolicy::Sticky {
            self.current_index = rng.random_range(0..self.clients.len());
        }
    }

    async fn write(
        &mut self,
        command: Numbered<S>,
        key: Option<Vec<u8>>,
    ) -> Result<S::Response, Error> {
        let (node, client) = &self.clients[self.current_index];

        // Send every other command as a client on the old application version. Session clients are
        // exempt, because this path would not advance their token.
        let use_old_client = command.number % 2 == 1 && self.routing != RoutingPolicy::Session;
        let old_version = self.old_version.filter(|_| use_old_client);
        if let Some(result) =
            old_version.and_then(|o| o.write(client.clone(), &command, key.clone()))
        {
            let result = result.await;
            if let Err(error @ Error::Refused(reason)) = &result
                && error.code() != ErrorCode::Panicked
            {
                // The rejection protects the cluster, but it locks old clients out, so the run
                // fails.
                let reason =
                    format!("rejected a command from a client on the old version: {reason}");
                world::observe(&Observation::Failed { node: *node, reason, expected: false });
            }
            return result;
        }

        match key {
            // Session clients ignore the idempotency key: all their writes go through the session.
            Some(key) if self.routing != RoutingPolicy::Session => {
                client.write_once_checked(key, command).await
            }
            _ if self.routing == RoutingPolicy::Session => {
                let mut session = client.session(self.token.clone());
                let result = session.write(command).await;
                self.token = session.token().clone();
                result
            }
            _ => client.write(command).await,
        }
    }

    async fn read(&mut self, query: S::Query) -> Result<S::Answer, Error> {
        let (_, client) = &self.clients[self.current_index];
        let question = Question::Machine(query);
        let answer = if self.routing == RoutingPolicy::Session {
            let mut session = client.session(self.token.clone());
            let answer = session.read(question).await;
            self.token = session.token().clone();
            answer?
        } else {
            client.read(question).await?
        };
        answer.of_machine()
    }
}

impl<S: StateMachine> Clients<S> {
    pub fn new(cluster: Arc<Cluster<S>>, record: Record<S>, mode: Mode) -> Self {
        Self { cluster, record, mode, last_host: CLIENT_ID_BASE }
    }

    /// Creates a client on a new host. It knows the addresses of `nodes` and tries them in order.
    pub fn new_client(&mut self, nodes: &[Host], routing: RoutingPolicy) -> SimClient<S> {
        let host = self.boot_host();
        let connect = self.connector(host, Duration::from_secs(4));

        let (routing, first) = match (routing, self.mode) {
            (RoutingPolicy::Sticky, _) => (routing, 1),
            // Reads are linearizable in strong mode, so session tokens are unnecessary.
            (RoutingPolicy::Session, Mode::Strong) => (RoutingPolicy::Roaming, nodes.len()),
            (RoutingPolicy::Roaming | RoutingPolicy::Session, _) => (routing, nodes.len()),
        };
        let client = |first: usize| {
            let (before, from_first) = nodes.split_at(first);
            (nodes[first], connect(&[from_first, before].concat()))
        };
        let clients = (0..first).map(client).collect();

        let old_version = self.cluster.old_version();
        SimClient {
            host,
            routing,
            clients,
            current_index: 0,
            token: Token::default(),
            old_version,
            cancel_after: None,
        }
    }

    /// Starts a new client host.
    pub fn boot_host(&mut self) -> Host {
        self.last_host += 1;
        world::boot(self.last_host);
        self.last_host
    }

    /// Returns a function that creates library clients on `host`, given the nodes to try in order.
    pub fn connector(
        &self,
        host: Host,
        deadline: Duration,
    ) -> impl Fn(&[Host]) -> Client<Subject<S>> {
        let name = format!("client-{host}:1");
        let transport = self.cluster.network.client(host, name, cluster::CLUSTER);
        let config = ClientConfig {
            cluster: cluster::CLUSTER.to_owned(),
            mode: self.mode,
            deadline,
            attempt_timeout: deadline.min(ClientConfig::default().attempt_timeout),
            ..ClientConfig::default()
        };

        move |nodes| {
            let addrs = nodes.iter().map(|node| self.cluster.address_of(*node));
            Client::with_transport::<SimRuntime>(transport.clone(), addrs, config.clone())
                .unwrap_or_else(|error| unreachable!("invalid client configuration: {error}"))
        }
    }

    pub fn record(&self) -> &Record<S> {
        &self.record
    }

    /// Returns the numbers of all operations that have been invoked.
    pub fn operation_numbers(&self) -> BTreeSet<u64> {
        self.record.entries().iter().map(|entry| entry.number).collect()
    }

    /// Returns a host ID that none of these clients uses.
    pub fn next_host(&self) -> Host {
        self.last_host + 1
    }

    /// Returns a copy whose operations are left out of the run's history.
    pub(crate) fn unrecorded(&self) -> Self {
        Self { record: Record::default(), ..self.clone() }
    }

    /// Returns whether no client operation is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.record.in_flight() == 0
    }

    /// Spawns one of the plan's clients and returns its host. The client stops at the deadline, or
    /// once it has performed the planned number of operations.
    pub(crate) fn spawn_worker(
        &mut self,
        client_index: u64,
        generator: Box<dyn Generator<S>>,
        plan: &Plan,
        deadline: Duration,
    ) -> Host {
        let mut nodes: Vec<Host> = (1..=plan.nodes).collect();
        if plan.roaming {
            nodes.rotate_left(usize::try_from(client_index % plan.nodes).unwrap_or(0));
        }
        let client = self.new_client(&nodes, plan.routing(client_index));
        let host = client.host;
        let clients = self.clone();
        let plan = plan.clone();
        world::spawn_on(host, async move {
            clients.worker_loop(client, generator, plan, deadline).await;
        });
        host
    }

    async fn worker_loop(
        self,
        mut client: SimClient<S>,
        mut generator: Box<dyn Generator<S>>,
        plan: Plan,
        deadline: Duration,
    ) {
        let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
        // A separate stream, so that cancellations do not shift the draws for operations.
        let mut cancel_rng =
            SmallRng::seed_from_u64(variation::root(plan.seed) ^ (client.host << 32));
        let mut process = client.host;
        for _ in 0..plan.operations {
            SimRuntime::sleep(rng.random_range(Duration::ZERO..=plan.think)).await;
            if world::now() >= deadline {
                return;
            }

            client.pick_node(&mut rng);
            let op = generator.next_at(&mut rng, reference_time());
            let keyed = plan.keyed > 0 && rng.random_range(0..plan.keyed) == 0;
            let key = keyed.then(|| rng.random::<u128>().to_be_bytes().to_vec());
            if plan.cancels && cancel_rng.random_bool(0.1) {
                // From less than a round trip to more than a failover.
                client.cancel_after =
                    Some(Duration::from_millis(1 << cancel_rng.random_range(0..12)));
            }

            match self.perform(&mut client, process, op.clone(), key).await {
                (_, Some(result)) => generator.observe(&op, &result),
                // The operation may still take effect, so its process ID cannot be reused.
                (OpOutcome::Info, None) => process += CLIENT_ID_BASE,
                (OpOutcome::Ok | OpOutcome::Fail, None) => {}
            }
        }
    }

    /// Performs and records one operation. Returns its outcome, and its result if it succeeded.
    pub async fn perform(
        &self,
        client: &mut SimClient<S>,
        process: u64,
        op: Op<S>,
        key: Option<Vec<u8>>,
    ) -> (OpOutcome, Option<OpResult<S>>) {
        let (node, _) = client.clients[client.current_index];
        let host = client.host;
        let route = (node, client.routing);
        let number = self.record.invoke(host, process, op.clone(), route);

        let cancel_after = client.cancel_after.take();
        let call = async {
            match op {
                Op::Write(command) => {
                    client.write(Numbered { number, command }, key).await.map(OpResult::Response)
                }
                Op::Read(query) => client.read(query).await.map(OpResult::Answer),
            }
        };
        let result = match cancel_after {
            None => call.await,
            Some(delay) => SimRuntime::timeout(delay, call).await.unwrap_or_else(|_elapsed| {
                world::reach("a client cancelled an operation");
                Err(Error::Unknown("the caller cancelled the operation".into()))
            }),
        };

        let op_result = result.as_ref().ok().cloned();
        (self.record.complete(host, number, result), op_result)
    }
}
