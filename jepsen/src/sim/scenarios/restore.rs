//! Restores a backup into a new cluster.
//!
//! The new cluster runs in a separate simulation, so it cannot depend on anything from the original
//! cluster. The caller checks that the restored state is one that the original had, and that it
//! includes every write acknowledged before the backup was requested.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use rand::{SeedableRng, rngs::SmallRng};
use sixbells::{At, Config, Refusal, StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::Suite,
    machine::instrumented::Numbered,
    sim::{
        Observation, SimRuntime,
        client::{Clients, history::Record},
        cluster::{AcknowledgedKey, BootstrapOptions, Cluster, backups::BackupFile},
        invariants::{
            convergence::strong_members,
            liveness::{eventually, next_command, wait_for_write},
        },
        plan::{Plan, PlanConstraints, RoutingPolicy},
        world::{Settings, World},
    },
};

/// The state of a cluster that was restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestoredState {
    pub applied_commands: u64,
    pub digest: u64,
    /// The timer ticks that the new cluster had applied by then.
    pub ticks: Vec<At>,
}

/// The timer ticks of the new cluster, by log index.
type Ticks = RefCell<BTreeMap<Option<u64>, At>>;

impl BackupFile {
    /// Starts a three-node cluster from this backup, and returns its initial state.
    ///
    /// # Errors
    /// Fails if the new cluster does not start, converge and accept a write, or if it applies a
    /// retry with one of `keys`.
    pub(crate) fn restore<S: StateMachine>(
        &self,
        seed: u64,
        suite: &Suite<S>,
        keys: &[AcknowledgedKey],
    ) -> Result<RestoredState, String> {
        let constraints =
            PlanConstraints { nodes: vec![3], faults: Vec::new(), ..Default::default() };
        let plan = Plan::draw(seed, &constraints);

        let failure = Rc::new(RefCell::new(None));
        let failure_slot = failure.clone();
        let ticks = Rc::<Ticks>::default();
        let observed_ticks = ticks.clone();
        let observer = Box::new(move |_, event: &Observation| {
            if let Observation::Ticked { at, .. } = event {
                observed_ticks.borrow_mut().insert(at.index(), *at);
            }
            let Observation::Failed { node, reason, expected: false } = event else { return false };
            *failure_slot.borrow_mut() = Some(format!("node {node} {reason}"));
            true
        });
        let settings = Settings {
            seed,
            mode: plan.mode,
            shuffle: plan.shuffle,
            compares_content: suite.is_user_machine,
            observer: Some(observer),
            ..Settings::default()
        };

        let (result, stats) =
            World::run(settings, self.run_restored_cluster(&plan, suite, keys, &ticks));
        if let Some((host, message)) = stats.panics.first() {
            return Err(format!("a task on host {host} panicked: {message}"));
        }
        result.map_err(|stop| failure.take().unwrap_or_else(|| stop.to_string()))?
    }

    async fn run_restored_cluster<S: StateMachine>(
        &self,
        plan: &Plan,
        suite: &Suite<S>,
        keys: &[AcknowledgedKey],
        ticks: &Ticks,
    ) -> Result<RestoredState, String> {
        let bootstrap =
            BootstrapOptions { backup: Some(self.path().to_owned()), ..BootstrapOptions::strong() };
        let cluster = Cluster::<S>::with_bootstrap(plan, None, bootstrap);
        if !keys.is_empty() {
            cluster.configure(keep_keys_by_time);
        }
        for node in cluster.all() {
            let cluster = cluster.clone();
            drop(SimRuntime::spawn(async move { cluster.start(node).await }));
        }
        eventually("the restored cluster has no leader", async || cluster.leader()).await?;

        // Compare the members at the same entry, because timer ticks may be changing the state.
        let members = eventually("a node does not have the backup's state", async || {
            let members = strong_members(&cluster).await?;
            let all = members.len() == cluster.all().len();
            let restored = members.iter().all(|member| member.applied > Some(self.last));
            (all && restored).then_some(members)
        });
        let mut states = Vec::new();
        for member in members.await? {
            let applied = member.applied.map(|id| id.index);
            let ticks = ticks.borrow().range(..=applied).map(|(_, tick)| *tick).collect();
            states.push(RestoredState {
                applied_commands: member.position,
                digest: member.state,
                ticks,
            });
        }
        if states.iter().any(|other| *other != states[0]) {
            return Err(format!("the restored members have different states: {states:?}"));
        }

        let mut clients = Clients::new(cluster.clone(), Record::default(), plan.mode);
        wait_for_write(&cluster, suite, &mut clients).await?;
        if !keys.is_empty() {
            replay_after_restore(&cluster, suite, &mut clients, keys).await?;
        }
        Ok(states.swap_remove(0))
    }
}

const KEYS_MAX: u64 = 2;

/// Longer than any run, even one whose clocks jump.
const KEYS_TIME: Duration = Duration::from_hours(168);

/// Makes the nodes keep few keys by count, so that only `Config::keys_time` protects a retry.
pub fn keep_keys_by_time(config: &mut Config) {
    config.keys_max = KEYS_MAX;
    config.keys_time = KEYS_TIME;
}

/// Returns the idempotency key of an operation that is retried later.
pub fn key_of(number: u64) -> String {
    format!("operation {number}")
}

/// Checks that a restored cluster still has `keys`, after a new key has given it cause to evict them.
async fn replay_after_restore<S: StateMachine>(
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
