//! A workload that calls the cluster as ordinary applications do, according to a seed's [`Habits`].
//!
//! Each caller acts like a web server's handler: it makes a few calls in a row, and pauses. The
//! calls go through a `Client` or a node's `Handle`, and may share a trace, time out early or be
//! cancelled.
//!
//! Every command stores its operation number in a register of its own and returns it, so a response
//! shows which command it belongs to. Writes and reads go into the run's history, where a read is
//! backdated by the staleness that its method allows.

mod call;
pub(crate) mod habits;

use std::{sync::Arc, time::Duration};

use futures_util::future::Either;
use rand::{
    RngExt, SeedableRng,
    rngs::SmallRng,
    seq::{IndexedRandom, IteratorRandom},
};
use sixbells::{Client, Error, Mode, runtime::AsyncRuntime, within_trace};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::{
        Host, Observation, SimRuntime,
        client::{Clients, history::Record},
        cluster::{Cluster, observer::Subject},
        machine::instrumented::Numbered,
        plan::{Plan, RoutingPolicy, variation},
        workload::leader_tasks::shared_trace,
        world,
    },
};

use self::{
    call::{Call, Caller, Reply, echo, echoed, read_echo},
    habits::{Access, Habits, Method},
};
use crate::machine::Workbench;

const CALLERS: u64 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The deadline of an ordinary client. Each call is dropped a little later, because some methods
/// wait indefinitely.
const DEADLINE: Duration = Duration::from_secs(4);
const CALL_TIME_MAX: Duration = Duration::from_secs(6);

/// The first process ID that these calls use in the history.
const PROCESS_ID_BASE: u64 = 1 << 42;

/// Spawns the callers, which stop at the end of the safety phase.
fn spawn(
    cluster: &Arc<Cluster<Workbench>>,
    clients: &mut Clients<Workbench>,
    plan: &Plan,
    habits: &Habits,
) {
    let deadline = world::now() + plan.active;
    for _ in 0..CALLERS {
        let host = clients.boot_host();
        let mut rng = SmallRng::seed_from_u64(variation::root(plan.seed) ^ (host << 32));
        let mut nodes: Vec<Host> = (1..=plan.nodes).collect();
        nodes.rotate_left(rng.random_range(0..plan.nodes).try_into().unwrap_or(0));

        let mut deadlines = vec![DEADLINE];
        if habits.has_short_deadlines {
            deadlines.extend([2, 8].map(|delays| plan.links.delay.end * delays));
        }
        let connect = |deadline| clients.connector(host, deadline)(&nodes);

        let application = Application {
            cluster: cluster.clone(),
            record: clients.record().clone(),
            habits: habits.clone(),
            has_steady_clocks: plan.has_steady_clocks(),
            host,
            clients: deadlines.into_iter().map(connect).collect(),
            nodes,
            rng,
            last_key: None,
        };
        world::spawn_on(host, application.call_loop(deadline));
    }
}

/// One caller, on a host of its own.
struct Application {
    cluster: Arc<Cluster<Workbench>>,
    record: Record<Workbench>,
    habits: Habits,
    has_steady_clocks: bool,
    host: Host,
    /// One client for each deadline.
    clients: Vec<Client<Subject<Workbench>>>,
    nodes: Vec<Host>,
    rng: SmallRng,
    /// The idempotency key of the last checked write.
    last_key: Option<u128>,
}

impl Application {
    async fn call_loop(mut self, deadline: Duration) {
        loop {
            SimRuntime::sleep(self.rng.random_range(Duration::ZERO..=PAUSE_MAX)).await;
            for _ in 0..self.rng.random_range(1..=4) {
                let method = self.habits.methods.iter().copied().choose(&mut self.rng);
                let Some(method) = method.filter(|_| world::now() < deadline) else { return };
                self.perform(method).await;
            }
        }
    }

    /// Calls `method` once, and records its operations.
    async fn perform(&mut self, method: Method) {
        let node = self.nodes[self.rng.random_range(0..self.nodes.len())];
        let (numbers, commands) = self.invoke(method, node);
        let call = Call {
            method,
            commands,
            key: self.draw_key(method),
            node,
            cluster: self.cluster.clone(),
        };
        if method == Method::Backup {
            // Each backup is a real file, which is restored after the run.
            self.habits.methods.remove(&method);
        }

        let mut replies = self.send(call).await.unwrap_or_default().into_iter();
        for number in numbers {
            let dropped = || Err(Error::Unknown("the call was dropped".into()));
            self.complete(number, node, replies.next().unwrap_or_else(dropped));
        }
    }

    /// Records the operations of one call. Returns their numbers, and the commands of a write.
    fn invoke(&mut self, method: Method, node: Host) -> (Vec<u64>, Vec<Numbered<Workbench>>) {
        let write_count = match method {
            Method::WriteMany => self.rng.random_range(2..=4),
            _ => usize::from(method.is_write()),
        };
        let invoke = |op| {
            // Any operation may end with an unknown outcome, so each has its own process.
            let process = PROCESS_ID_BASE + self.record.next_number();
            self.record.invoke(self.host, process, op, (node, RoutingPolicy::Roaming))
        };

        let mut numbers = Vec::new();
        let mut commands = Vec::new();
        for _ in 0..write_count {
            let command = echo(self.record.next_number());
            let number = invoke(Op::Write(command.clone()));
            numbers.push(number);
            commands.push(Numbered { number, command });
        }
        if method.is_read() {
            numbers.push(invoke(Op::Read(read_echo())));
        }
        (numbers, commands)
    }

    /// Returns a new idempotency key. `WriteOnceChecked` sometimes reuses the last one, and must
    /// then be rejected. Eventual mode may instead revoke its response, so it gets no reused keys.
    fn draw_key(&mut self, method: Method) -> u128 {
        let may_reuse = method == Method::WriteOnceChecked && self.cluster.mode() == Mode::Strong;
        if !may_reuse {
            return self.rng.random();
        }
        match self.last_key {
            Some(key) if self.rng.random_bool(0.3) => key,
            _ => *self.last_key.insert(self.rng.random()),
        }
    }

    /// Makes the call through a client or a handle. Returns `None` if the call was dropped.
    async fn send(&mut self, call: Call) -> Option<Vec<Result<Reply, Error>>> {
        let time_limit = if self.habits.cancels && self.rng.random_bool(0.2) {
            // From less than a round trip to more than a failover.
            Duration::from_millis(1 << self.rng.random_range(0..12))
        } else {
            CALL_TIME_MAX
        };
        let uses_handle = match self.habits.access {
            _ if call.method.needs_client() => false,
            _ if call.method == Method::ReadWith => true,
            Access::Client => false,
            Access::Handle => true,
            Access::Both => self.rng.random(),
        };

        let node = call.node;
        let shares_traces = self.habits.shares_traces;
        let run = move |caller| async move {
            let call = if shares_traces {
                Either::Left(within_trace(&shared_trace(), call.run(caller)))
            } else {
                Either::Right(call.run(caller))
            };
            SimRuntime::timeout(time_limit, Box::pin(call)).await.ok()
        };
        if uses_handle {
            self.cluster.ask_any(node, |running| run(Caller::Handle(running.handle()))).await?
        } else {
            run(Caller::Client(self.clients.choose(&mut self.rng)?.clone())).await
        }
    }

    /// Checks and records the result of operation `number`.
    fn complete(&self, number: u64, node: Host, reply: Result<Reply, Error>) {
        let result = reply.map(|reply| match reply {
            Reply::Written(response) => {
                if echoed(&response) != Some(number) {
                    let reason = format!(
                        "answered operation {number} with {response:?}, which is the response to \
                         another command"
                    );
                    world::observe(&Observation::Failed { node, reason, expected: false });
                }
                OpResult::Response(response)
            }
            Reply::Read { answer, staleness } => {
                // A node measures staleness with its own clock.
                let is_reliable = self.has_steady_clocks || staleness.is_zero();
                let staleness = if is_reliable { staleness } else { Duration::MAX };
                self.record.backdate_invocation(number, staleness);
                OpResult::Answer(answer)
            }
        });
        self.record.complete(self.host, number, result);
    }
}
