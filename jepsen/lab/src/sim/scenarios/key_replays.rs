//! A workload that retries finished calls, as the sender of a payment does after its own crash.
//!
//! The nodes keep few keys by count, but every key for longer than the run, so only that time limit
//! protects a retry. A replay carries its original's operation number, so the exactly-once
//! oracle reports it if it is applied. A cluster that is restored from a backup gets the replays too.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::{
        Host, SimRuntime,
        cluster::{AcknowledgedKey, Cluster},
        invariants::liveness::next_command,
        machine::instrumented::Numbered,
        plan::{Plan, RoutingPolicy, variation},
        scenarios::{
            Run, Scenario,
            restore::{keep_keys_by_time, key_of},
        },
        world,
    },
};

const PAUSE_MAX: Duration = Duration::from_millis(400);

/// The first process ID that these calls use in the history.
const PROCESS_ID_BASE: u64 = 1 << 44;

/// When the application begins to use idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyReplays {
    /// The time of the first call, relative to the start of the safety phase. A fault may be active.
    first_use: Duration,
}

impl<S: StateMachine> Scenario<S> for KeyReplays {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        Some(Self { first_use: plan.active * rng.random_range(0..70) / 100 })
    }

    fn configure(&self, cluster: &Cluster<S>) {
        cluster.configure(keep_keys_by_time);
    }

    /// Spawns the caller, which stops at the end of the safety phase.
    fn spawn(&self, run: &mut Run<S>) {
        let Run { plan, suite, cluster, clients, .. } = run;
        let first_use = self.first_use;
        let nodes: Vec<Host> = (1..=plan.nodes).collect();
        let caller = clients.new_client(&nodes, RoutingPolicy::Sticky);
        let (host, client) = (caller.host, caller.primary_client());
        let record = clients.record().clone();
        let cluster = cluster.clone();
        let mut generator = (suite.generator)();
        let mut rng = SmallRng::seed_from_u64(variation::root(plan.seed) ^ (host << 32));
        let deadline = world::now() + plan.active;

        world::spawn_on(host, async move {
            SimRuntime::sleep(first_use).await;
            let mut finished = Vec::new();
            while world::now() < deadline
                && let Some(command) = next_command(&mut *generator, &mut rng)
            {
                let process = PROCESS_ID_BASE + record.next_number();
                let route = (1, RoutingPolicy::Sticky);
                let number = record.invoke(host, process, Op::Write(command.clone()), route);
                let write = Numbered::<S> { number, command };
                let result = client.write_once_checked(key_of(number), write.clone()).await;
                if result.is_ok() {
                    cluster.acknowledged_keys().push(AcknowledgedKey { number, at: world::now() });
                    finished.push(write);
                }
                record.complete(host, number, result.map(OpResult::Response));

                if let Some(write) = finished.choose(&mut rng).cloned()
                    && world::now() < deadline
                    && client.write_once_checked(key_of(write.number), write).await.is_ok()
                {
                    world::reach("a finished call was retried");
                }
                SimRuntime::sleep(rng.random_range(Duration::ZERO..=PAUSE_MAX)).await;
            }
        });
    }
}
