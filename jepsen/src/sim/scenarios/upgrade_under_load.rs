//! Makes every run of a user's upgrade test exercise both application versions.
//!
//! A random plan may upgrade no node while the clients run. Even if it upgrades them all, the new
//! version is activated only once every member is reachable, which faults can prevent until the
//! clients have stopped. [`schedule_upgrades`] solves the first problem, and [`LoadAfterUpgrade`]
//! the second.

use std::time::Duration;

use sixbells::{StateMachine, runtime::AsyncRuntime};

use super::{Run, Scenario, Steps};
use crate::sim::{
    SimRuntime,
    invariants::liveness::{eventually, wait_for_write},
    plan::{Fault, Plan, Step},
    world,
};

/// A rough latency of an operation, to estimate how long the clients run.
const OPERATION_LATENCY: Duration = Duration::from_millis(10);

/// Adds one upgrade step per node, spread evenly over the time for which the clients run.
pub(crate) fn schedule_upgrades(plan: &mut Plan) {
    let per_operation = plan.think / 2 + OPERATION_LATENCY;
    let load_duration = per_operation.mul_f64(plan.operations as f64).min(plan.active);

    for nth in 1..=plan.nodes {
        let at = load_duration.mul_f64(nth as f64 / (plan.nodes + 1) as f64);
        plan.steps.push(Step { at, lasting: Duration::ZERO, fault: Fault::Upgrade });
    }
    plan.steps.sort_by_key(|step| step.at);
}

/// Runs the clients again once the healed cluster has activated the new application version.
pub(crate) struct LoadAfterUpgrade;

impl<S: StateMachine> Scenario<S> for LoadAfterUpgrade {
    fn after_healing<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async move {
            let Run { plan, suite, cluster, clients, .. } = run;
            eventually("the new application version has not been activated", async || {
                let status = cluster.status(cluster.leader()?)?;
                (status.release == S::RELEASE).then_some(())
            })
            .await?;

            let duration = plan.active / 3;
            let deadline = world::now() + duration;
            for client in 0..plan.clients {
                clients.spawn_worker(client, (suite.generator)(), plan, deadline);
            }
            SimRuntime::sleep(duration).await;
            // Slow clients may have sent only reads.
            wait_for_write(cluster, suite, clients).await?;

            run.wait_for_idle_clients().await?;
            run.wait_for_replicas().await
        })
    }
}
