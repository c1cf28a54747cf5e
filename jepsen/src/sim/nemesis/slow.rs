//! Injects the slowdowns of a [`SlowPlan`](crate::sim::plan::slow::SlowPlan).
//!
//! A slowdown belongs to the host, so it outlasts a restart of the node.

use std::{sync::Arc, time::Duration};

use sixbells::{StateMachine, runtime::AsyncRuntime};

use super::{links_between, resolve_target};
use crate::sim::{
    Host, SimRuntime,
    cluster::Cluster,
    plan::slow::{SlowStep, Slowdown},
    world::{self, pair_coverage},
};

/// Injects `steps` in the background, during a safety phase that starts now and lasts for `active`.
pub(crate) fn spawn<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    steps: &[SlowStep],
    active: Duration,
) {
    for &SlowStep { at, lasting, target, slowdown } in steps.iter().filter(|step| step.at < active)
    {
        let cluster = cluster.clone();
        // Shrinking may have shortened the safety phase.
        let lasting = lasting.min(active - at);
        world::spawn_on(world::HARNESS, async move {
            SimRuntime::sleep(at).await;
            let Some(node) = resolve_target(&cluster, target) else { return };
            let coverage_point = slowdown.kind().coverage_point();
            pair_coverage::record(coverage_point, lasting);
            world::reach(coverage_point);
            inject(&cluster, node, slowdown, world::now() + lasting);
        });
    }
}

/// Slows `node` down until the given time.
pub(crate) fn inject<S: StateMachine>(
    cluster: &Cluster<S>,
    node: Host,
    slowdown: Slowdown,
    until: Duration,
) {
    world::trace("fault", node, || format!("{slowdown:?} on node {node}"));
    match slowdown {
        Slowdown::Bandwidth(rate) => {
            cluster.network.limit_bandwidth(
                &links_between(&[node], &cluster.active_nodes()),
                rate,
                until,
            );
        }
        Slowdown::SlowApply(cost) => world::set_apply_cost(node, cost, until),
        Slowdown::SlowQuery(cost) => world::set_query_cost(node, cost, until),
        Slowdown::BlockedApply => world::set_apply_cost(node, Duration::MAX, until),
    }
}
