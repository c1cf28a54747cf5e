//! Injects a [`TriggeredFault`].

use std::{sync::Arc, time::Duration};

use sixbells::runtime::AsyncRuntime;

use crate::{
    machine::Workbench,
    sim::{
        SimRuntime,
        cluster::Cluster,
        plan::{
            Plan, Step,
            trigger::{Trigger, TriggeredFault},
        },
        world,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Injects `triggered` in the background, during a safety phase that starts now.
pub(crate) fn spawn(cluster: &Arc<Cluster<Workbench>>, plan: &Plan, triggered: &TriggeredFault) {
    let start = world::now();
    let fsync_max = plan.sync.end;
    // The fault must end before the cluster is healed.
    let latest = plan.active.saturating_sub(triggered.lasting);

    for (index, step) in plan.steps.iter().enumerate() {
        let armed_after = step.at + step.lasting;
        let deadline = start + plan.steps.get(index + 1).map_or(latest, |next| next.at.min(latest));
        let TriggeredFault { trigger, lasting, fault } = triggered.clone();
        let cluster = cluster.clone();
        world::spawn_on(world::HARNESS, async move {
            SimRuntime::sleep(armed_after).await;
            let timeout = deadline.saturating_sub(world::now());
            if SimRuntime::timeout(timeout, wait_for(&cluster, trigger, fsync_max)).await.is_ok() {
                let step = Step { at: Duration::ZERO, lasting, fault };
                super::run(&cluster, &[step], world::now(), &[]).await;
            }
        });
    }
}

async fn wait_for(cluster: &Cluster<Workbench>, trigger: Trigger, fsync_max: Duration) {
    match trigger {
        Trigger::Election => {
            wait_for_next(world::LEADER_ELECTED).await;
            // A fault finds its target in the node's status, which is updated after the vote.
            while cluster.leader().is_none() {
                SimRuntime::sleep(POLL_INTERVAL).await;
            }
        }
        Trigger::Truncation => {
            wait_for_next(world::LOG_TRUNCATED).await;
            // The truncation may have to wait for an fsync that is already in flight.
            SimRuntime::sleep(2 * fsync_max).await;
        }
    }
}

async fn wait_for_next(coverage_point: &str) {
    let before = world::times_reached(coverage_point);
    while world::times_reached(coverage_point) == before {
        SimRuntime::sleep(POLL_INTERVAL).await;
    }
}
