//! Faults that wait for an event in the cluster instead of a point in time.
//!
//! Some bugs show only if a fault hits a short window, such as the one between an election and the
//! new leader's first commit. A fixed start time misses that window whenever the library's timing
//! changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sixbells::runtime::AsyncRuntime;
use sixbells_jepsen::internal::{
    SimRuntime,
    cluster::Cluster,
    nemesis,
    plan::{Fault, Step},
    scenarios::{Run, Scenario},
    world,
};

use crate::machine::Workbench;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An event that a fault can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Trigger {
    /// A node has become the leader.
    Election,
    /// A node has truncated its log, and has had time to make that durable.
    Truncation,
}

/// A fault that starts at the first `trigger` after each of the plan's steps has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TriggeredFault {
    pub(crate) trigger: Trigger,
    pub(crate) lasting: Duration,
    pub(crate) fault: Fault,
}

impl Scenario<Workbench> for TriggeredFault {
    fn spawn(&self, run: &mut Run<Workbench>) {
        let Run { plan, cluster, .. } = run;
        let start = world::now();
        let fsync_max = plan.sync.end;
        // The fault must end before the cluster is healed.
        let latest = plan.active.saturating_sub(self.lasting);

        for (index, step) in plan.steps.iter().enumerate() {
            let armed_after = step.at + step.lasting;
            let deadline =
                start + plan.steps.get(index + 1).map_or(latest, |next| next.at.min(latest));
            let TriggeredFault { trigger, lasting, fault } = self.clone();
            let cluster = cluster.clone();
            world::spawn_on(world::HARNESS, async move {
                SimRuntime::sleep(armed_after).await;
                let timeout = deadline.saturating_sub(world::now());
                if SimRuntime::timeout(timeout, wait_for(&cluster, trigger, fsync_max))
                    .await
                    .is_ok()
                {
                    let step = Step { at: Duration::ZERO, lasting, fault };
                    nemesis::run(&cluster, &[step], world::now(), &[]).await;
                }
            });
        }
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
