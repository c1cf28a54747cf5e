//! A workload that retries finished calls, as the sender of a payment does after its own crash.
//!
//! The nodes keep only [`KEYS_MAX`] keys by count, but every key for [`KEYS_TIME`], so only that
//! promise protects a retry. A replay carries its original's operation number, so the exactly-once
//! oracle reports it if it is applied. A cluster that is restored from a backup gets the replays too.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use sixbells::{Config, Mode, Refusal, StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::{Op, OpResult, Suite},
    machine::instrumented::Numbered,
    sim::{
        Host, SimRuntime,
        client::Clients,
        cluster::{AcknowledgedKey, Cluster},
        invariants::{
            convergence::strong_members,
            liveness::{eventually, next_command},
        },
        plan::{Plan, RoutingPolicy, variation},
        world,
    },
};

const KEYS_MAX: u64 = 2;

/// Longer than any run, even one whose clocks jump.
const KEYS_TIME: Duration = Duration::from_hours(168);

const PAUSE_MAX: Duration = Duration::from_millis(400);

/// The first process ID that these calls use in the history.
const PROCESS_ID_BASE: u64 = 1 << 44;

/// When the application begins to use idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyReplays {
    /// The time of the first call, relative to the start of the safety phase. A fault may be active.
    first_use: Duration,
}

impl KeyReplays {
    /// Enables replays for about a quarter of the strong-mode plans.
    pub(crate) fn draw(plan: &Plan) -> Option<Self> {
        let rng = &mut SmallRng::seed_from_u64(variation::root(plan.seed) ^ 0x6b65_7973);
        let is_enabled = plan.mode == Mode::Strong && rng.random_ratio(1, 4);
        is_enabled.then(|| Self { first_use: plan.active * rng.random_range(0..70) / 100 })
    }

    pub(crate) fn set_limits(config: &mut Config) {
        config.keys_max = KEYS_MAX;
        config.keys_time = KEYS_TIME;
    }

    /// Spawns the caller, which stops at the end of the safety phase.
    pub(crate) fn spawn<S: StateMachine>(
        self,
        cluster: &Arc<Cluster<S>>,
        suite: &Suite<S>,
        clients: &mut Clients<S>,
        plan: &Plan,
    ) {
        let nodes: Vec<Host> = (1..=plan.nodes).collect();
        let caller = clients.new_client(&nodes, RoutingPolicy::Sticky);
        let (host, client) = (caller.host, caller.primary_client());
        let record = clients.record().clone();
        let cluster = cluster.clone();
        let mut generator = (suite.generator)();
        let mut rng = SmallRng::seed_from_u64(variation::root(plan.seed) ^ (host << 32));
        let deadline = world::now() + plan.active;

        world::spawn_on(host, async move {
            SimRuntime::sleep(self.first_use).await;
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

fn key_of(number: u64) -> String {
    format!("operation {number}")
}

/// Checks that a restored cluster still has `keys`, after a new key has given it cause to evict them.
pub(crate) async fn replay_after_restore<S: StateMachine>(
    cluster: &Cluster<S>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    keys: &[AcknowledgedKey],
) -> Result<(), String> {
    // Any command will do: a known key either returns the stored response, or is rejected as reused.
    let command = next_command(&mut *(suite.generator)(), &mut SmallRng::seed_from_u64(0));
    let Some(command) = command else { return Ok(()) };
    let client = clients.new_client(&cluster.all(), RoutingPolicy::Sticky).primary_client();
    let write = async |number| {
        let write = Numbered::<S> { number, command: command.clone() };
        eventually("a write with a key has not succeeded", async || {
            match client.write_once_checked(key_of(number), write.clone()).await {
                Err(error) if error.refusal() != Some(Refusal::KeyReused) => None,
                _ => Some(()),
            }
        })
        .await
    };
    let applied_commands = async || {
        let position = async || Some(strong_members(cluster).await?.first()?.position);
        eventually("the replicas have not converged", position).await
    };

    // No operation has the number 0.
    write(0).await?;
    let before = applied_commands().await?;
    for key in keys {
        write(key.number).await?;
    }

    match applied_commands().await? - before {
        0 => Ok(()),
        repeated => Err(format!("{repeated} of {} retries were applied again", keys.len())),
    }
}
