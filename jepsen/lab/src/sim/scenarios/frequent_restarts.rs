//! Strong-mode scenario: every node restarts more often than `Config::keys_time`.
//!
//! The keys of one retention period fit in `Config::keys_bytes_max`, but those of the whole scenario
//! do not fit in twice that. It checks that:
//!
//! - No write with a new key is refused.
//! - The keys stay within twice their limit.
//!
//! A pause of the timers would suspend both guarantees, so the scenario runs before any fault.

use std::{sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{Error, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::{
        Links, SimRuntime,
        client::Clients,
        cluster::Cluster,
        machine::instrumented::Numbered,
        plan::{Plan, RoutingPolicy},
        scenarios::{Run, Scenario, Steps},
        world,
    },
};

use super::slow_member::wait_until_all_ready;
use crate::machine::{Command, Workbench};

const KEYS_TIME: Duration = Duration::from_secs(12);
const KEYS_BYTES_MAX: u64 = 2 << 10;

/// A key counts as more than this, so twice the limit holds fewer than 32 of them.
const KEY_BYTES_MIN: u64 = 128;

const ROUNDS: u32 = 12;
const KEYS_PER_ROUND: u32 = 3;
const ROUND_TIME_MIN: Duration = Duration::from_secs(5);

/// The first process ID that these calls use in the history.
const PROCESS_ID_BASE: u64 = 1 << 45;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FrequentRestarts;

impl Scenario<Workbench> for FrequentRestarts {
    fn draw(plan: &mut Plan, _rng: &mut SmallRng) -> Option<Self> {
        can_run(plan).then_some(Self)
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            // Shrinking may have changed the plan.
            if !can_run(&run.plan) {
                return Ok(());
            }
            let result = run_scenario(&run.cluster, &mut run.clients).await;
            result.map_err(|error| format!("with frequent restarts: {error}"))
        })
    }
}

/// Keys expire by cluster time, which follows the clocks.
fn can_run(plan: &Plan) -> bool {
    plan.has_steady_clocks() && !plan.needs_old_version()
}

/// Runs the scenario, and leaves the cluster healthy. An error describes the check that failed.
async fn run_scenario(
    cluster: &Arc<Cluster<Workbench>>,
    clients: &mut Clients<Workbench>,
) -> Result<(), String> {
    cluster.network.set_links(Links { loss: 0.0, duplicate: 0.0, ..cluster.baseline_links() });
    let original = cluster.config();
    cluster.configure(|config| {
        config.keys_time = KEYS_TIME;
        config.keys_bytes_max = KEYS_BYTES_MAX;
        // A node that starts from a snapshot cannot know whether timers were paused.
        config.snapshot_entries = config.snapshot_entries.min(5);
    });
    // The keys of the workload's setup must not count against the lower limit.
    SimRuntime::sleep(2 * KEYS_TIME).await;

    for _ in 0..ROUNDS {
        let round_ends = world::now() + ROUND_TIME_MIN;
        restart_all(cluster).await?;
        write_new_keys(cluster, clients).await?;
        check_key_count(cluster)?;
        SimRuntime::sleep(round_ends.saturating_sub(world::now())).await;
    }

    cluster.configure(|config| *config = original);
    restart_all(cluster).await?;
    cluster.network.set_links(cluster.baseline_links());
    world::reach("keys: the nodes restarted more often than keys expire");
    Ok(())
}

async fn restart_all(cluster: &Arc<Cluster<Workbench>>) -> Result<(), String> {
    for node in cluster.active_nodes() {
        cluster.shut_down(node, world::now()).await;
        wait_until_all_ready(cluster).await?;
    }
    Ok(())
}

async fn write_new_keys(
    cluster: &Cluster<Workbench>,
    clients: &mut Clients<Workbench>,
) -> Result<(), String> {
    let caller = clients.new_client(&cluster.active_nodes(), RoutingPolicy::Sticky);
    let record = clients.record();
    for _ in 0..KEYS_PER_ROUND {
        let process = PROCESS_ID_BASE + record.next_number();
        let route = (1, RoutingPolicy::Sticky);
        let number = record.invoke(caller.host, process, Op::Write(Command::Nothing), route);
        let write = Numbered::<Workbench> { number, command: Command::Nothing };
        let result =
            caller.primary_client().write_once_checked(format!("restart {number}"), write).await;
        record.complete(caller.host, number, result.clone().map(OpResult::Response));
        if let Err(error @ Error::Overloaded(_)) = result {
            return Err(format!("a write with a new key was refused: {error}"));
        }
    }
    Ok(())
}

fn check_key_count(cluster: &Cluster<Workbench>) -> Result<(), String> {
    let statuses = cluster.active_nodes().into_iter().filter_map(|node| cluster.status(node));
    let keys = statuses.map(|status| status.idempotency_keys).max().unwrap_or(0);
    if keys * KEY_BYTES_MIN > 2 * KEYS_BYTES_MAX {
        return Err(format!("{keys} keys exceed twice `keys_bytes_max`"));
    }
    Ok(())
}
