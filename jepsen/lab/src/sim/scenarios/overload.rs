//! Strong-mode scenario: clients offer more writes than any member can apply.
//!
//! It checks that:
//!
//! - Writes keep succeeding while the overload lasts.
//! - Writes are prompt again within [`RECOVERY_TIMEOUT`] after it ends, although `apply` is as slow
//!   as before.
//!
//! These guarantees need a healthy cluster, so the scenario runs before any other fault. Its writes
//! do not change the state, and are checked with the rest of the history.

use std::{cell::Cell, rc::Rc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::runtime::AsyncRuntime;
use sixbells_jepsen::internal::{
    Links, SimRuntime,
    client::Clients,
    cluster::Cluster,
    invariants::liveness::poll_until,
    plan::Plan,
    scenarios::{Run, Scenario, Steps},
    world,
};

use super::slow_member::{Writer, can_run, tune, wait_until_all_ready};
use crate::{
    machine::{Command, Workbench},
    sim::scenarios::registry::ScenarioKind,
};

/// The duration of each `apply` call, on every member.
const APPLY_COST: Duration = Duration::from_millis(200);

/// The number of writers. Applying one write from each takes three times a client's deadline.
const WRITERS: u32 = 60;

/// The time between the starts of two writers, and between two writes of one.
const START_INTERVAL: Duration = Duration::from_millis(50);
const WRITER_PAUSE: Duration = Duration::from_secs(1);

/// How long the cluster may take to adapt to the load, and how long its goodput is then measured.
const SETTLE: Duration = Duration::from_secs(5);
const MEASURED: Duration = Duration::from_secs(4);

/// A quarter of the capacity, because the plan's disks and links may be slow too.
const SUCCESSES_MIN: u32 = 5;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const PROMPT_WRITE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Overload;

impl Scenario<Workbench> for Overload {
    fn draw(plan: &mut Plan, _rng: &mut SmallRng) -> Option<Self> {
        can_run(plan).then(|| {
            tune(plan);
            Self
        })
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            // Shrinking may have changed the plan.
            if !can_run(&run.plan) {
                return Ok(());
            }
            let result = run_scenario(&run.cluster, &mut run.clients).await;
            result.map_err(|error| format!("with an overload: {error}"))
        })
    }
}

/// Runs the scenario, and leaves the cluster healthy. An error describes the check that failed.
async fn run_scenario(
    cluster: &Cluster<Workbench>,
    clients: &mut Clients<Workbench>,
) -> Result<(), String> {
    let nodes = cluster.active_nodes();
    cluster.network.set_links(Links { loss: 0.0, duplicate: 0.0, ..cluster.baseline_links() });
    wait_until_all_ready(cluster).await?;
    let mut probe = Writer::new(clients, &nodes);
    nodes.iter().for_each(|node| world::set_apply_cost(*node, APPLY_COST, Duration::MAX));
    probe.write_until_ok(&Command::Nothing).await?;

    let load_ends = world::now() + WRITERS * START_INTERVAL + SETTLE + MEASURED;
    let successes = Rc::new(Cell::new(0));
    for _ in 0..WRITERS {
        let mut writer = Writer::new(clients, &nodes);
        let successes = successes.clone();
        world::spawn_on(writer.host(), async move {
            while world::now() < load_ends {
                let is_ok = writer.write(Command::Nothing).await;
                successes.set(successes.get() + u32::from(is_ok));
                SimRuntime::sleep(WRITER_PAUSE).await;
            }
        });
        SimRuntime::sleep(START_INTERVAL).await;
    }

    SimRuntime::sleep(SETTLE).await;
    successes.set(0);
    SimRuntime::sleep(MEASURED).await;
    if successes.get() < SUCCESSES_MIN {
        return Err(format!("only {} writes succeeded in {MEASURED:?}", successes.get()));
    }

    let is_prompt = async || {
        let started = world::now();
        let is_ok = probe.write(Command::Nothing).await;
        (is_ok && world::now() - started < PROMPT_WRITE).then_some(())
    };
    poll_until(RECOVERY_TIMEOUT, "the load has ended, but writes are still slow", is_prompt)
        .await?;

    nodes.iter().for_each(|node| world::set_apply_cost(*node, APPLY_COST, world::now()));
    cluster.network.set_links(cluster.baseline_links());
    wait_until_all_ready(cluster).await?;
    world::reach(ScenarioKind::Overload.coverage_point());
    Ok(())
}
